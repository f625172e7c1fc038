"""Transfers leaderships away from a store whose disk is slow, blocked or full, or whose network loses packets.

Heartbeats need no disk. So followers do not notice such a disk. The followers elect no other leader, although the
region is not served.

- The log cannot be written, or a sync does not end: no entry is applied, so no request is answered. A
  leadership is transferred as soon as the other replicas have committed an entry that is not durable on this
  store.
- A checkpoint hangs, or none can be written, and the engine cannot be used: leaderships of regions with entries to
  apply are transferred at once.
- The disk is nearly full, so writes are refused: leaderships go to stores with space. Damaged files are treated like a
  full disk, but one intact voter suffices, because damage does not delay the log.
- Syncs take much longer than on the other stores, and each write waits for this disk: leaderships go to faster
  stores.

Followers do not reliably notice a lossy network either (transport/stalls.py). A store with such a network transfers
each leadership at once, to any responding voter whose store has no problem.

Limits:

- If all stores are slow or full, they keep their leaderships. A transfer because of a disk needs a majority of
  voters without the problem.
- A store that can serve nothing (`unavailable`) accepts no leadership. If such a store is elected because other stores
  are silent, it transfers the leadership again.
- Delays are counted in ticks. A process or a machine that is suspended has no ticks, so it does not mistake the
  suspension for a slow disk.

Stores learn about the disks of other stores through their manifests. Before a shutdown, leaderships are transferred by
`Worker._drain` and not by this module.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Final

from nokv.config import RaftSection
from nokv.proto.errors import InvalidArgument
from nokv.proto.ids import LogIndex, RegionId, StoreId
from nokv.proto.region import PeerRole
from nokv.proto.vitals import SLOW_SYNC_TICKS, SYNC_US, Speed
from nokv.workers.base.disk_reserve import DiskReserve
from nokv.workers.replica.replica import Replica
from nokv.workers.worker_state import WorkerState

BLOCKED_MS: Final = SYNC_US[Speed.LAGGING] // 1000
"""A sync of the log counts as blocked after this time, or after an election timeout if that is longer. On busy disks,
a sync sometimes takes some hundred milliseconds."""

COMPARED_TICKS: Final = 30
"""The disk is compared with those of other stores after this many ticks with a sync in progress. With a
disk that is always busy, the comparison begins after 3 s."""
SLOW_SYNCS_MAX: Final = 8
"""Number of slow syncs after which a store that leads no region considers its own disk slow. This many slow syncs take
at least 2 s."""
STALL_MS: Final = 1000
"""If syncs are fast for this long after a slow one, the slow sync counts as a brief stall, and the comparison starts
over."""
RECOVERED_MS: Final = 30_000
"""Time without a slow sync after which a slow disk counts as fast again."""

TRANSFER_TICKS: Final = 10
"""Number of ticks for which a region keeps a leader with a bad disk. During these ticks, the leader learns about the
disks of the other stores."""
SIBLING_TRANSFER_TICKS: Final = 30
"""Replaces TRANSFER_TICKS if only another process of the store reports a bad disk. Such a problem may be over
within a second."""
RETRY_TICKS: Final = 50
"""Ticks between two attempts to transfer a leadership. During an attempt the region accepts no writes."""
LOSSY_RETRY_TIMEOUTS: Final = 2
"""Election timeouts between two attempts of a store with a lossy network, whose attempts often fail. An attempt takes
up to one election timeout."""


class LeaderEviction:
    """Observes the log's syncs of one process, and transfers the leaderships of its replicas."""

    def __init__(
        self,
        raft: RaftSection,
        state: WorkerState,
        reserve: DiskReserve,
        replicas: Mapping[RegionId, Replica],
        touch: Callable[[Replica], None],
    ) -> None:
        """`touch` includes a replica in the next pass of the loop."""
        self._state: Final = state
        self._reserve: Final = reserve
        self._replicas: Final = replicas
        self._touch: Final = touch
        self._tick_ms: Final = raft.tick_ms
        self._blocked_ticks: Final = max(raft.election_ticks, BLOCKED_MS // raft.tick_ms)
        self._lossy_retry_ticks: Final = LOSSY_RETRY_TIMEOUTS * raft.election_ticks

        self.unavailable = False
        """Whether this store could serve nothing at the last tick."""
        self.slow = False
        """Whether the disk is much slower than those of the other stores."""
        self.lossy_network = False
        """Whether the network of this store loses packets. Set by RegionHost."""
        self._degraded_stores: frozenset[StoreId] = frozenset()
        """Stores whose disks are slow or nearly full, or whose networks lose packets."""
        self._degraded = False
        """Whether this store is in `_degraded_stores`.

        Another process of the store may have detected the problem first.
        """

        self._flushed = self._durable = 0
        self._sync_ticks = 0
        """Ticks since the current sync began."""
        self._last_indexes: dict[RegionId, LogIndex] = {}
        """Region -> last index of its log when the disk was found to be blocked."""
        self._busy_ticks = self._late_ticks = 0
        """Since the last comparison: number of ticks with a sync in progress, and number of ticks in which other
        stores were faster."""
        self._sync_began_ms = self._slow_sync_ms = 0
        """Time at which the current sync began, and time at which the last slow sync ended. Syncs are measured in
        milliseconds and not in ticks, because followers have few ticks."""
        self._slow_syncs = 0
        """Number of slow syncs since the disk was last fast for STALL_MS."""
        self._transfer_ticks: dict[RegionId, int] = {}
        """Ticks until the leadership of a region is transferred because of a bad disk or network."""

    def set_degraded_stores(self, degraded: Collection[StoreId], own: StoreId) -> None:
        """Store the manifest's report about stores with bad disks or networks."""
        self._degraded_stores = frozenset(degraded)
        self._degraded = own in degraded

    @property
    def declines(self) -> bool:
        """Whether other stores should transfer no leaderships to this store, even if its disk has free space."""
        return self.slow or self.unavailable

    def sync_age_ms(self, now_ms: int) -> int:
        """The age of the sync that has not ended; 0 if there is none."""
        return max(0, now_ms - self._sync_began_ms) if self._durable < self._flushed else 0

    def flushed(self, position: int, now_ms: int) -> None:
        """Handle the beginning of a sync: the log is written up to `position`."""
        if self._durable >= self._flushed:
            self._sync_began_ms = now_ms
        self._flushed = position

    def synced(self, position: int, now_ms: int, took_ms: int | None = None) -> None:
        """Handle the end of a sync: the log is durable up to `position`.

        `took_ms` is the duration of the sync itself, if it is known. A loop with long passes learns of the end much
        later, which is not the fault of the disk.
        """
        if took_ms is None:
            took_ms = now_ms - self._sync_began_ms
        if took_ms >= SLOW_SYNC_TICKS * self._tick_ms:
            self._slow_sync_ms = now_ms
            self._slow_syncs += 1
        elif now_ms - self._slow_sync_ms >= STALL_MS:
            self._busy_ticks = self._late_ticks = self._slow_syncs = 0
        self._sync_began_ms = now_ms
        self._durable = position
        self._sync_ticks = 0

    def tick(self, now_ms: int, ticks: int = 1, *, stuck: bool) -> None:
        """Handle `ticks` passed ticks: transfer the leaderships of regions that other stores can serve better.

        Args:
            stuck: whether nothing can be applied, because a checkpoint hangs or the disk has no space for it.
        """
        if self._durable < self._flushed:
            # the sync may have begun during the first of these ticks
            self._sync_ticks += ticks if self._sync_ticks else 1
        is_log_blocked = self._state.is_log_full or self._sync_ticks > self._blocked_ticks
        self.unavailable = is_log_blocked or stuck
        self._compare(now_ms)
        if not is_log_blocked:
            self._last_indexes.clear()

        if self.unavailable:
            self._leave_blocked_disk(is_log_blocked=is_log_blocked, is_engine_stuck=stuck)
            self._transfer_ticks.clear()
        elif self.lossy_network:
            self._leave_lossy_network(ticks)
        elif self._state.is_full_or_damaged or self.slow or self._degraded:
            self._transfer_to_better_stores()
        else:
            self._transfer_ticks.clear()

    def _leave_blocked_disk(self, *, is_log_blocked: bool, is_engine_stuck: bool) -> None:
        """Transfer the leaderships of the regions that wait for this disk."""
        is_log_full = self._state.is_log_full
        for replica in self._replicas.values():
            # A hibernating leader transfers its leadership only if the log is full, because then the writes that would
            # wake it are refused. A slow disk does not affect a hibernating region.
            is_affected = replica.leads and (is_log_full or not replica.hibernating)
            successor = replica.transfer_target() if is_affected else None
            if successor is None:
                continue

            waits_for_engine = is_engine_stuck and replica.commit > replica.applied
            if waits_for_engine or (is_log_blocked and self._others_commit(replica)):
                self._touch(replica)
                replica.transfer_leader(successor, "its log is full" if is_log_full else "its disk is blocked")

    def _others_commit(self, replica: Replica) -> bool:
        """Whether other replicas have committed a new entry since this disk became blocked.

        In a region without writes, the leader proposes an empty entry to find out, but only after all earlier entries
        are committed. After a slow sync, the disk must also be blocked for twice the usual time. Otherwise, if all
        disks are slow, the sync of each empty entry would cause another empty entry.
        """
        end = self._last_indexes.setdefault(replica.region_id, replica.log.last_index())
        is_due = not self._slow_syncs or self._sync_ticks == 0 or self._sync_ticks > 2 * self._blocked_ticks
        if is_due and replica.log.last_index() == end == replica.commit:
            self._touch(replica)
            replica.propose_empty()
        return replica.commit > end

    def _leave_lossy_network(self, ticks: int) -> None:
        """Transfer all leaderships. Hibernating regions are included, because their requests may fail to arrive."""
        for replica in self._replicas.values():
            if not replica.leads:
                self._transfer_ticks.pop(replica.region_id, None)
                continue
            wait = min(self._transfer_ticks.get(replica.region_id, 0), self._lossy_retry_ticks) - ticks
            successor = self._better_store(replica, needs_majority=False) if wait <= 0 else None
            if successor is not None:
                self._touch(replica)
                replica.transfer_leader(successor, "its network loses packets")
                wait = self._lossy_retry_ticks
            self._transfer_ticks[replica.region_id] = max(wait, 0)

    # ---- slow and nearly full disks --------------------------------------------------------------------------------

    def _compare(self, now_ms: int) -> None:
        """Find out whether writes wait for this disk although a majority of other stores has already stored them."""
        if self._sync_ticks:
            self._busy_ticks += 1
            self._late_ticks += self._sync_ticks >= SLOW_SYNC_TICKS and any(
                map(_waits_for_own_disk, self._replicas.values())
            )
        if self._busy_ticks >= COMPARED_TICKS:
            if 2 * self._late_ticks > self._busy_ticks:
                self.slow = True
                self._slow_sync_ms = now_ms
            self._busy_ticks = self._late_ticks = 0
        if self._slow_syncs >= SLOW_SYNCS_MAX and not any(replica.leads for replica in self._replicas.values()):
            # Only a leader can compare its disk with those of other stores. A store that leads nothing goes by the
            # number of its slow syncs instead, so that it is not given a leadership.
            self.slow = True
        self.slow &= now_ms - self._slow_sync_ms < RECOVERED_MS

    def _transfer_to_better_stores(self) -> None:
        """Transfer the leaderships that this store has had for some time to stores with better disks."""
        for replica in self._replicas.values():
            if not replica.leads:
                self._transfer_ticks.pop(replica.region_id, None)
                continue
            if replica.hibernating and not self._state.is_full_or_damaged:
                continue
            own_problem = self._state.is_full_or_damaged or self.slow
            wait = self._transfer_ticks.get(
                replica.region_id, TRANSFER_TICKS if own_problem else SIBLING_TRANSFER_TICKS
            )
            successor = self._better_store(replica, needs_majority=self._needs_majority(replica)) if wait <= 0 else None
            if successor is not None:
                self._touch(replica)
                replica.transfer_leader(successor, self._problem())
                wait = RETRY_TICKS
            self._transfer_ticks[replica.region_id] = wait - 1

    def _needs_majority(self, replica: Replica) -> bool:
        """Whether a transfer helps only if most voters have no problem. A leader on an exhausted disk refuses all new
        data, so a majority with space is enough, even if it includes a damaged store."""
        if self._state.is_disk_exhausted and self._reserve.others_have_space(replica.region):
            return False
        return not self._state.findings.is_damaged

    def _problem(self) -> str:
        if self._state.is_full_or_damaged:
            return "its disk is nearly full or its files are damaged"
        return "its disk is slow" if self.slow else "another process of the node reports a bad disk or network"

    def _better_store(self, replica: Replica, *, needs_majority: bool = True) -> StoreId | None:
        """The store that should lead the region instead, or None. With `needs_majority`, most voters must be on stores
        without a problem, because each write waits for the disks of a majority."""
        voters = [peer for peer in replica.region.peers if peer.role is PeerRole.VOTER]
        node = replica.node
        good = [peer for peer in voters if peer.store_id not in self._degraded_stores and node.hears(peer.id)]
        good = [peer for peer in good if peer.id != replica.peer_id]
        if not good or (needs_majority and 2 * len(good) <= len(voters)):
            return None
        return replica.best_successor(good)


def _waits_for_own_disk(replica: Replica) -> bool:
    """Whether a majority without this leader has committed an entry that is not durable on its own disk."""
    return replica.leads and replica.commit > replica.node.match_indexes().get(replica.peer_id, LogIndex(0))


def degraded_successor(to_store: StoreId, own: StoreId, degraded: Collection[StoreId]) -> InvalidArgument | None:
    """Refuse a requested transfer from a sound store to a degraded one."""
    if to_store not in degraded or own in degraded:
        return None
    reason = (
        f"the disk of store {to_store} is nearly full or slow, its files are damaged, or its network "
        "loses packets, so the leadership would move away again"
    )
    return InvalidArgument("to_store", reason)
