"""Waiting for changes. A client that watches a range waits with AwaitChangeRequest until a key of the range changes,
and then reads the changes (kv.ChangesRequest). The leader keeps no other state of a watcher."""

from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import Ts
from nokv.proto.region import RegionEpoch


class AwaitChangeRequest(Struct, array_like=True, frozen=True, gc=False):
    """Wait for at most `wait_ms` until the leader has applied a change of `start <= key < end` (b"" as end: the end of
    the region) that was committed above `after_ts`."""

    epoch: RegionEpoch
    start: bytes
    end: bytes
    after_ts: Ts
    wait_ms: int


class AwaitChangeReply(Struct, array_like=True, frozen=True, gc=False):
    """`changed` False: there was certainly no change in the range. True: there may be one.

    `recorder`: the id of the leader's record of recent changes. Every timestamp that the oracle
    issues after this reply is above all changes that the record lacks. So a client sends the id with its next
    ChangesRequest, and later requests need not search the whole range for changes. 0: there is no record.
    """

    changed: bool
    recorder: int = 0


decode_await: Final = msgspec.msgpack.Decoder(AwaitChangeRequest).decode
decode_await_reply: Final = msgspec.msgpack.Decoder(AwaitChangeReply).decode
