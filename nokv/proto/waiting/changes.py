"""Waiting for changes. A client that watches a range waits with AwaitChangeRequest until a key of the range changes,
and then reads the changes (kv.ChangesRequest). The leader keeps no other state of a watcher."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.ids import Ts
from nokv.proto.kv import Span
from nokv.proto.region import RegionEpoch, prefix_end


class Turn(Struct, array_like=True, frozen=True, gc=False):
    """Wait until the client is first in a kv.Line and an item is due and free.

    The client's ticket is the key `line + ticket`. An item is free if the key `claims + name` has no value.

    `until_ms` is the oracle's time at which the client stops waiting. With `checks`, the leader also replies at once if
    the line may be stuck. That is the case if an item is locked, or if an item is free although other clients wait
    ahead in the line.
    """

    line: bytes
    ticket: bytes
    claims: bytes
    until_ms: Annotated[int, Meta(ge=0)]
    checks: bool = False

    @property
    def spans(self) -> list[Span]:
        """The keys that the leader reads, except for the items."""
        return [(prefix, prefix_end(prefix)) for prefix in (self.line, self.claims)]


class AwaitChangeRequest(Struct, array_like=True, frozen=True, gc=False):
    """Wait for at most `wait_ms` until the leader has applied a change of `start <= key < end` (b"" as end: the end of
    the region) that was committed above `after_ts`.

    With `turn`, the range is a sequence with the prefix `start`, and `after_ts` is any recent timestamp.
    """

    epoch: RegionEpoch
    start: bytes
    end: bytes
    after_ts: Ts
    wait_ms: int
    turn: Turn | None = None


class AwaitChangeReply(Struct, array_like=True, frozen=True, gc=False):
    """If `changed` is False, the range has certainly not changed. If it is True, the range may have changed.

    `recorder` is the id of the leader's record of recent changes. The client takes a new timestamp after this reply,
    and sends it with the id in its next ChangesRequest. The leader then knows that its record has all changes above
    that timestamp, and can answer later requests without searching the range. The id is 0 if there is no record.

    If the request has a `turn`, `free_item` is the checksum of the name of an item that a claim will probably get.
    `changed` without a `free_item` means that the client must read the line and the items. If `due_ms` is above 0, an
    item may become free at that time without any write. That time is before `until_ms`.
    """

    changed: bool
    recorder: int = 0
    free_item: int | None = None
    due_ms: int = 0


decode_await: Final = msgspec.msgpack.Decoder(AwaitChangeRequest).decode
decode_await_reply: Final = msgspec.msgpack.Decoder(AwaitChangeReply).decode
