"""Requests that wait at a region's leader until keys are free: for a reservation, or for the end of a lock.

Both requests only avoid conflicts and polling. They write nothing, and no guarantee depends on their replies. The store
in memory answers UnknownKind, and the client then retries after a delay.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.errors import ErrorDetail, KeyIsLocked, ServerIsBusy
from nokv.proto.fixed_texts import RESERVED
from nokv.proto.ids import Ts
from nokv.proto.region import KEY_BYTES_MAX, RegionEpoch

RESERVED_KEYS_MAX: Final = 10_000
"""Maximum number of keys in one request. A larger reservation has several parts."""
RESERVED_RANGES_MAX: Final = 32
"""Maximum number of ranges in one reservation. The limit is low because the leader compares every write with each
range."""
CONTENDED_KEYS_MAX: Final = 64
"""Maximum number of contended keys that one reply names."""
WAIT_MS_MAX: Final = 2000
"""Longest wait of one request. The client then asks again, which shows that it is alive."""
HOLD_MS_MAX: Final = 3000
"""The longest time for which a reservation lasts after its reply.

With this limit, the reservation of a crashed client delays other writers about as long as its lock would.
"""

_Key = Annotated[bytes, Meta(min_length=1, max_length=KEY_BYTES_MAX)]
_WaitMs = Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)]


class ReserveRequest(Struct, array_like=True, frozen=True):
    """Wait until the keys have no lock and no reservation with a lower `priority`, for at most `wait_ms`.

    `priority` is the first timestamp of the client's call. `priority` and `part` together identify the reservation, so
    a request replaces an earlier request with the same two values. A request without keys releases all parts. A request
    with `outlasts_writes` and without keys renews all parts instead, and is `granted` if a part exists.

    The reservation lasts until a write with the trace id of this request is answered, and for at most `hold_ms` after
    the reply. With `hold_ms` 0, the caller only waits for the older reservations. With `outlasts_writes`, no write ends
    the reservation, because the commit may need many requests.

    With `strict`, the leader also refuses the writes of callers that have not asked for a reservation. A client sets
    `strict` after an attempt has failed although its reservation was granted.

    `ranges` has the (start, end) of keys that the call only reads. While the reservation is granted, younger calls do
    not write these keys, but may read them too.
    """

    epoch: RegionEpoch
    keys: Annotated[tuple[_Key, ...], Meta(max_length=RESERVED_KEYS_MAX)]
    priority: Ts
    wait_ms: _WaitMs
    hold_ms: Annotated[int, Meta(ge=0, le=HOLD_MS_MAX)]
    strict: bool = False
    ranges: Annotated[tuple[tuple[bytes, bytes], ...], Meta(max_length=RESERVED_RANGES_MAX)] = ()
    part: int = 0
    outlasts_writes: bool = False


class ReserveReply(Struct, array_like=True, frozen=True):
    """The result of a ReserveRequest.

    `contended` has the keys that had another reservation when the request arrived. `lock` is set if this lock is the
    only remaining obstacle, and has lasted so long that the caller should resolve it.
    """

    granted: bool
    contended: tuple[bytes, ...] = ()
    lock: KeyIsLocked | None = None


class AwaitUnlockRequest(Struct, array_like=True, frozen=True, gc=False):
    """Wait until the key has no lock of the transaction `lock_ts`, for at most `wait_ms`."""

    epoch: RegionEpoch
    key: _Key
    lock_ts: Ts
    wait_ms: _WaitMs


class AwaitUnlockReply(Struct, array_like=True, frozen=True, gc=False):
    """`unlocked` is False if `wait_ms` has passed or the replica has lost its leadership."""

    unlocked: bool


def reserved_key(detail: ErrorDetail) -> bytes:
    """The reserved key for which a write was refused, or b"" if the refusal has another reason."""
    return detail.key if isinstance(detail, ServerIsBusy) and detail.reason == RESERVED else b""


decode_reserve: Final = msgspec.msgpack.Decoder(ReserveRequest).decode
decode_reserve_reply: Final = msgspec.msgpack.Decoder(ReserveReply).decode
decode_await_unlock: Final = msgspec.msgpack.Decoder(AwaitUnlockRequest).decode
decode_await_unlock_reply: Final = msgspec.msgpack.Decoder(AwaitUnlockReply).decode
