"""The record of an admitted request that has no reply yet. It is apart from effects.py, which is compiled."""

from msgspec import Struct


class PendingRequest(Struct, frozen=True, gc=False):
    """What the metrics need to know about a request when it is answered."""

    kind: int
    arrived_us: int
    """The time of arrival (`Meter.now_us`)."""
    trace: int
    calls: int = 1
    """The number of calls that the client has combined in the request."""
