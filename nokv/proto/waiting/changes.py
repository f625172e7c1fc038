"""Waiting for changes. A client that watches a range waits with AwaitChangeRequest until a key of the range changes,
and then reads the changes (kv.ChangesRequest). The leader keeps no other state of a watcher."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.ids import Ts
from nokv.proto.kv import Span
from nokv.proto.region import RegionEpoch, prefix_end


class Turn(Struct, array_like=True, frozen=True, gc=False):
    """Wait until `line` + `ticket` is the first ticket of a kv.Line, and a due item has no key `claims` + its name.

    `until_ms`: the oracle's time at which the client stops waiting. `checks`: the request also ends if the line may be
    stuck when it arrives, because an item is locked, or is free while other tickets come first.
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
    """`changed` False: there was certainly no change in the range. True: there may be one.

    `recorder`: the id of the leader's record of recent changes. Every timestamp that the oracle
    issues after this reply is above all changes that the record lacks. So a client sends the id with its next
    ChangesRequest, and later requests need not search the whole range for changes. 0: there is no record.

    For a turn, `free_item` is the checksum of the name of an item that a claim will probably get. `changed` alone means
    that the client must read the line and the items. `due_ms` above 0: an item may become free without a write at this
    time, which is before `until_ms`.
    """

    changed: bool
    recorder: int = 0
    free_item: int | None = None
    due_ms: int = 0


decode_await: Final = msgspec.msgpack.Decoder(AwaitChangeRequest).decode
decode_await_reply: Final = msgspec.msgpack.Decoder(AwaitChangeReply).decode
