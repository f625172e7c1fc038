"""A request to one region, and the classes of its refusals."""

from typing import NamedTuple, TypeGuard

import msgspec

from nokv.proto import errors
from nokv.proto.control import RegionRoute
from nokv.proto.errors import REMEDY, ErrorDetail, Remedy
from nokv.proto.fixed_texts import APPEND_LIMIT


class RegionRequest(NamedTuple):
    """One request to one region."""

    kind: int
    route: RegionRoute
    body: msgspec.Struct
    trace: int = 0
    """The trace id of the request. With 0, the request gets the trace id of the call that sends it."""


def is_temporary(result: object) -> TypeGuard[ErrorDetail]:
    """Whether the same request is sent again, because the answer concerns only its route or the load of a node."""
    remedies = Remedy.REROUTE, Remedy.BACK_OFF, Remedy.RETRY_SAME
    return REMEDY.get(type(result)) in remedies or isinstance(result, errors.DeadlineExceeded)


def is_failed_update(detail: ErrorDetail) -> bool:
    """Whether an update was refused because of the value of its key."""
    is_too_long = isinstance(detail, errors.LimitExceeded) and detail.what == APPEND_LIMIT
    return is_too_long or isinstance(detail, errors.OutOfBounds | errors.TypeMismatch)
