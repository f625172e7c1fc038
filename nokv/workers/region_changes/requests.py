"""Functions for all requests that change regions: checks at the arrival of a request, and refusals."""

from nokv.proto import errors
from nokv.proto.frame import Frame, Kind, encode
from nokv.workers.effects import Effects


def arrival_fault(address: bytes, frame: Frame, effects: Effects) -> errors.ErrorDetail | None:
    """Return the error for a request that is a duplicate or whose deadline has passed, otherwise None. The body of the
    request is not examined."""
    if (address, frame.request_id) in effects.pending:
        return errors.DuplicateRequest(frame.request_id)
    return None if frame.deadline_ms else errors.DeadlineExceeded("arrival")


def refuse(address: bytes, frame: Frame, detail: errors.ErrorDetail, effects: Effects) -> None:
    """Refuse a request that was not admitted."""
    effects.refuse(address, encode(Kind.ERROR, frame.request_id, frame.region_id, errors.encode_error(detail)))
