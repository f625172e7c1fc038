"""The messages of a commit that the leader of its primary coordinates.

The reply to a CoordinatedRequest is one of these:

- OnePhaseReply: the transaction is committed.
- ServerIsBusy with HANDED_BACK: this request will commit nothing. Its keys may have locks, and the client continues the
  same transaction itself.
- OutcomeUnknown, or a refusal by the router or by admission: as for any other write.
- Any other error: the log of the primary's region has rolled the transaction back.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.control import RegionRoute
from nokv.proto.ids import Ts
from nokv.proto.kv import SECONDARIES_MAX, Condition, ConditionalWriteRequest

KEYS_MAX: Final = SECONDARIES_MAX
BYTES_MAX: Final = 128 << 10
"""The largest commit that a leader coordinates. Larger values would cross the network twice."""
ROUTES_MAX: Final = 2 * KEYS_MAX
"""The most regions that the keys and the reads of such a commit may lie in."""


class CoordinatedRequest(ConditionalWriteRequest, frozen=True):
    """A whole commit, sent to the region of its first key. It is never blind, and names no secondaries.

    Each condition concerns a written key, or else lies in this region and needs a commit in one phase.
    """

    routes: Annotated[tuple[RegionRoute, ...], Meta(max_length=ROUTES_MAX)] = ()
    """The other regions of the keys and reads, as the client knows them."""
    leased: tuple[Condition, ...] = ()
    leased_until: Ts = Ts(0)
    """See nokv.commits.attempt.CommitAttempt."""
    age_ms: Annotated[int, Meta(ge=0, lt=1 << 40)] = 0
    """The time since `start_ts` was issued, which the lifetime of the locks includes."""
    has_two_phases: bool = False
    is_disposable: bool = False
    """Whether the client would continue with another start_ts. The coordinator then rolls the transaction back and
    replies RolledBack, instead of handing it back."""


class RelayedRequest(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A frame of a coordinator for the leader of another region. The leader admits it from `address`, which names the
    client and the coordinator (nokv.workers.transactions.relay)."""

    address: bytes
    frame: bytes


class RelayedReplies(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """The replies to relayed requests, for the worker of the coordinator's region."""

    frames: bytes


decode_coordinated: Final = msgspec.msgpack.Decoder(CoordinatedRequest).decode
decode_relayed: Final = msgspec.msgpack.Decoder[RelayedRequest | RelayedReplies](RelayedRequest | RelayedReplies).decode
