"""Decides how a request gets along with the other users of its keys: the throttle of hot keys, reservations
(waiting/wait_queues.py), leases on values (transactions/value_leases.py), and earlier writes of its own connection.

A write never overtakes a blind stamped write of the same connection and key. (A write is *blind* if it does not
depend on the stored values.) The caller of the earlier write may have given up, and may be cleaning up with the later
write. If the later write is blind too, it also waits for a new timestamp, which keeps the order. A prewrite or
delete_range is bound to its start_ts, so the earlier write is refused instead.
"""

from collections.abc import Callable, Sequence
from typing import Final

from nokv.config import NodeConfig
from nokv.mvcc.evaluate import NEEDS_COMMIT_TS
from nokv.mvcc.footprint import Footprint
from nokv.proto.errors import ErrorDetail, ServerIsBusy
from nokv.proto.fixed_texts import OVERTAKEN
from nokv.proto.kv import (
    BatchRollbackRequest,
    CheckTxnStatusRequest,
    CommitRequest,
    DeleteRangeRequest,
    ResolveLockRequest,
)
from nokv.workers.policies.incoming_write import IncomingWrite
from nokv.workers.replica.waiters import PendingWrite
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.transactions.value_leases import GrantedLeases, HeldLeases
from nokv.workers.waiting.wait_queues import WaitQueues

BEGINNINGS: Final = frozenset(NEEDS_COMMIT_TS - {DeleteRangeRequest})
"""Requests that begin a write. All other writes end transactions or clean up."""
ENDINGS: Final = frozenset({CommitRequest, BatchRollbackRequest, ResolveLockRequest, CheckTxnStatusRequest})
"""Requests that remove locks."""


class ContentionPolicy:
    """Refuses and orders the writes that compete for keys."""

    def __init__(
        self, host: ReplicaHost, wait_queues: WaitQueues, held_leases: HeldLeases, granted_leases: GrantedLeases
    ) -> None:
        self._host: Final = host
        self._wait_queues: Final = wait_queues
        self._held_leases: Final = held_leases
        self._granted_leases: Final = granted_leases
        self._throttle = _throttle_of(host.config)

    def apply_settings(self, config: NodeConfig) -> None:
        """Use other settings from now on."""
        self._throttle = _throttle_of(config)

    def throttle_refusal(self, write: IncomingWrite) -> ServerIsBusy | None:
        """Count a new write of its keys, or refuse it if a key is written too often."""
        if self._throttle is None or type(write.footprint.request) not in BEGINNINGS:
            return None
        refusal = self._throttle.refusal(write.footprint.keys, write.now_ms)
        if refusal is not None:
            self._host.meter.throttled += 1
        return refusal

    def reservation_refusal(self, write: IncomingWrite) -> ServerIsBusy | None:
        """Record a write in the queues of its keys, or refuse it if an older call has reserved a key."""
        queues = self._wait_queues
        if not queues.regions:
            return None
        return queues.admit(write.address, write.frame, write.footprint, write.now_ms, stamped=write.is_stamped)

    def is_awaited(self, write: IncomingWrite) -> bool:
        """Whether other calls may wait for a write: it ends a transaction, or its call has queued for its keys."""
        if type(write.footprint.request) in ENDINGS:
            return True
        return bool(self._wait_queues.regions) and self._wait_queues.has_queued(write.address, write.frame)

    def must_queue_behind_own_write(self, write: IncomingWrite) -> bool:
        """Whether a blind write would overtake a write of the same connection and key that waits for a timestamp."""
        return not write.footprint.observes and bool(_waiting_writes_of_same_keys(write))

    def pause_lease_renewals(self, write: IncomingWrite) -> Callable[[bytes], object] | None:
        """Stop renewing the leases on the keys of a write. Returns the function to call when the write has committed,
        if there is one."""
        if not self._granted_leases.grants:
            return None
        return self._granted_leases.pause_renewals(write.footprint, write.now_ms)

    def offer_in_order(self, write: IncomingWrite, pending: PendingWrite) -> ErrorDetail | None:
        """Give a write to its replica, and refuse the earlier writes of its connection that it overtakes. Returns the
        replica's refusal, or None."""
        replica = write.replica
        can_overtake = write.footprint.observes and not write.is_stamped
        overtaken = _waiting_writes_of_same_keys(write) if can_overtake else []
        if self._held_leases.waiting:
            self._held_leases.refuse_overtaken(write.address, write.footprint)

        refusal = replica.offer_write(pending)
        if refusal is not None:
            self._wait_queues.note_refused(write.address, write.frame)
        elif overtaken:
            replica.refuse_writes(overtaken, ServerIsBusy(OVERTAKEN), self._host.effects)
        return refusal


def _waiting_writes_of_same_keys(later: IncomingWrite) -> list[PendingWrite]:
    """The stamped writes of the same connection that have a key which a later write also writes."""
    waiting = later.replica.proposals.stamped_of(later.address)
    return _overwritten_by(later.footprint, waiting) if waiting else []


def _overwritten_by(later: Footprint, writes: Sequence[PendingWrite]) -> list[PendingWrite]:
    request = later.request
    if isinstance(request, DeleteRangeRequest):
        start, end = request.start, request.end
        return [write for write in writes if any(start <= key and (not end or key < end) for key in write.keys)]
    if type(request) not in BEGINNINGS:
        return []
    keys = set(later.keys)
    return [write for write in writes if not keys.isdisjoint(write.keys)]


SECOND_MS: Final = 1000
KEYS_MAX: Final = 65_536
"""Maximum number of keys that are counted in a second. Further keys would not be throttled, but a worker cannot write
that many in a second."""


def _throttle_of(config: NodeConfig) -> KeyThrottle | None:
    writes_per_s_max = config.limits.key_writes_per_s_max
    return KeyThrottle(writes_per_s_max) if writes_per_s_max else None


class KeyThrottle:
    """Limits how often one key is written per second (`limits.key_writes_per_s_max`, off by default).

    All writes of a key follow each other in the log of one region, so a program that hammers one key slows down the
    whole region, and no split helps. Only requests that begin a write are counted and refused, never those that end a
    transaction.
    """

    def __init__(self, writes_per_s_max: int) -> None:
        assert writes_per_s_max > 0
        self._max: Final = writes_per_s_max

        self._counts: dict[bytes, int] = {}
        self._ends_ms = 0

    def refusal(self, keys: Sequence[bytes], now_ms: int) -> ServerIsBusy | None:
        """Count a write of these keys, or return the refusal if one of them has reached its limit."""
        if now_ms >= self._ends_ms:
            self._counts = {}
            self._ends_ms = now_ms + SECOND_MS
        counts = self._counts
        for key in keys:
            if counts.get(key, 0) >= self._max:
                return ServerIsBusy("limits.key_writes_per_s_max", self._ends_ms - now_ms, key)
        if len(counts) < KEYS_MAX:
            for key in keys:
                counts[key] = counts.get(key, 0) + 1
        return None
