"""Checks and refuses the requests that do not go through Admission, such as waits and changes of regions."""

from collections.abc import Callable

from nokv.proto import errors
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode
from nokv.workers.base.effects import Effects


def decode_or_refuse[T](address: bytes, frame: Frame, decode: Callable[[bytes], T], effects: Effects) -> T | None:
    """The body of a request. A malformed, duplicate or late request is refused, and the result is None."""
    detail: errors.ErrorDetail
    try:
        request = decode(frame.body)
    except DECODE_ERRORS as error:
        detail = errors.MalformedFrame(str(error))
    else:
        if (address, frame.request_id) in effects.pending:
            detail = errors.DuplicateRequest(frame.request_id)
        elif not frame.deadline_ms:
            detail = errors.DeadlineExceeded("arrival")
        else:
            return request
    refuse(address, frame, detail, effects)
    return None


def refuse(address: bytes, frame: Frame, detail: errors.ErrorDetail, effects: Effects) -> None:
    """Refuse a request that was not admitted."""
    effects.reply_untracked(address, encode(Kind.ERROR, frame.request_id, frame.region_id, errors.encode_error(detail)))
