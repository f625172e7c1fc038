"""Checks the state inside the cluster, during the run and after healing:

- A Raft group has at most one leader in each term, and no new leader while an earlier leader has a lease.
- A definition is locked as long as any worker may use its value lease without a timestamp.
- The applied index is never above the commit index, and all replicas apply the same entry at each index.
- A restarted replica still has the votes and entries that it has acknowledged.
- Replicas with the same applied index have equal data and equal descriptions of their region.
- The summaries of each replica hide no change and no expiry from a watch.
- Regions cover all keys, without overlaps.
- After healing, all replicas reach the same applied index, and no lock is left.

nokv.testing.checkers checks the results that clients have seen.
"""

from collections.abc import Callable, Container, Iterable
from itertools import pairwise
from typing import Final

from nokv.config import GcSection
from nokv.mvcc.garbage import survey
from nokv.mvcc.key_state import read_lock
from nokv.mvcc.records import decode_lock
from nokv.proto.frame import Kind, split
from nokv.proto.ids import GROUP_ZERO, LogIndex
from nokv.proto.raft import MessageType, decode_message
from nokv.proto.region import Region
from nokv.region.split import FIRST_INDEX
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.storage.sizes.buckets import Buckets
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.state.garbage_map import GarbageMap
from nokv.workers.transactions.value_leases import is_lease
from tests.server.control.builders import snapshot_of
from tests.server.storage.sizes.true_changes import missed_by_summaries
from tests.server.storage.sizes.true_size import true_size
from tests.sim.cluster import Cluster
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.process import LoopProcess
from tests.sim.faults.value_leases import trusted_keys

LOOK_EVERY_US: Final = US_PER_S
NEW_REGION_CHECK_US: Final = 500
NEW_REGION_CHECKS: Final = 60
"""How often a new region is checked after a split. If entries of the parent region change the new region by mistake,
the difference is visible only until all stores have applied these entries."""
_FAMILIES: Final = tuple(family for family in ColumnFamily if family is not ColumnFamily.META)

Position = tuple[int, int]
"""The store of a replica, and its applied index."""


class Broken(AssertionError):
    """A check has failed."""


class Watch:
    """The checks of one cluster."""

    def __init__(self, cluster: Cluster, compare_every_us: int) -> None:
        self._cluster: Final = cluster
        self._compare_every_us: Final = compare_every_us
        self._leaders: dict[tuple[int, int], int] = {}
        self._votes: dict[tuple[int, int], tuple[int, int]] = {}
        self._acks: dict[tuple[int, int], tuple[int, int]] = {}
        self._applied: dict[tuple[int, int], int] = {}
        self._newest_applied: dict[int, int] = {}
        self._has_value_leases = False
        self.compared = 0
        self.further_checks: Final[list[Callable[[LoopProcess], None]]] = []
        """Functions that check a process after each of its passes."""
        cluster.net.on_peer_message = self._note_sent
        cluster.after_turn = self._note_turn
        for node in cluster.nodes.values():
            node.after_turn = self._note_turn
        cluster.loop.after(compare_every_us, self._look)

    # ---- while it runs ---------------------------------------------------------------------------------------------

    def _note_turn(self, process: LoopProcess) -> None:
        for check in self.further_checks:
            check(process)
        seen_applied = process.seen_applied
        host = process.core.host
        self._has_value_leases |= isinstance(host, RegionHost) and bool(host.value_leases)
        for peer in host.replicas.values():
            seen = seen_applied.get(peer.region_id)
            if seen is None:
                self._check_promises(peer)
                if peer.applied == FIRST_INDEX:
                    self._check_new_region(peer.region_id, NEW_REGION_CHECKS)
            if seen != peer.applied:
                self._check_entries(peer, peer.applied - 1 if seen is None else seen)
                seen_applied[peer.region_id] = peer.applied
                if peer.applied > self._newest_applied.get(peer.region_id, 0):
                    self._newest_applied[peer.region_id] = peer.applied
                    self._check_value_leases(process, peer)
            if peer.leads:
                term = (peer.region_id, peer.term)
                if term not in self._leaders:
                    self._check_leases(peer)
                if self._leaders.setdefault(term, peer.peer_id) != peer.peer_id:
                    raise Broken(f"two leaders of r{term[0]} in term {term[1]}: {self._leaders[term]}, {peer.peer_id}")
            if peer.difference is not None:
                raise Broken(f"r{peer.region_id} peer {peer.peer_id} reports {peer.difference}")
            if peer.applied > peer.commit:
                raise Broken(
                    f"r{peer.region_id} peer {peer.peer_id} applied {peer.applied}, committed is {peer.commit}"
                )

    def _check_leases(self, elected: Replica) -> None:
        """Check that no new leader is elected while a leader of an earlier term may still answer reads under its
        lease."""
        for store_id, process, replica in self._running()[elected.region_id]:
            if not replica.leads or replica.term >= elected.term:
                continue
            now_ms = self._cluster.nodes[store_id].clock.boot_ms()
            if isinstance(process.core.host, RegionHost):
                process.core.host.hibernation.renew_lease(replica, now_ms)  # a read would renew it in the same way
            if replica.lease.valid(replica.term, now_ms):
                raise Broken(
                    f"r{replica.region_id} peer {elected.peer_id} is elected during the lease of {replica.peer_id}"
                )

    def _check_value_leases(self, process: LoopProcess, replica: Replica) -> None:
        """Check that the newest state of a region has a lock for each lease that a worker's clock still allows."""
        if not self._has_value_leases or replica.region_id == GROUP_ZERO or replica.frozen:
            return
        if process.core.host.checkpoint.blocks_engine:
            return
        for store_id, key in trusted_keys(self._cluster):
            if replica.region.covers(key) and not ((lock := read_lock(process.core.engine, key)) and is_lease(lock)):
                raise Broken(f"the lease on {key!r} of n{store_id} has no lock in r{replica.region_id}")

    def _check_entries(self, replica: Replica, seen: int) -> None:
        """Check that the entries that a replica has applied since `seen` are those that other replicas have applied at
        the same indexes."""
        for index in range(max(seen + 1, replica.log.first_index() - 1), replica.applied + 1):
            term = replica.log.term(LogIndex(index))
            known = self._applied.setdefault((replica.region_id, index), term)
            if known != term:
                raise Broken(f"r{replica.region_id} peer {replica.peer_id} applied {index} of term {term}, not {known}")

    def _note_sent(self, message: bytes) -> None:
        """Record the votes and the end of the log that a replica has acknowledged to other replicas.

        A candidate has voted for itself.
        """
        for frame in split(message):
            if frame.kind != Kind.RAFT:
                continue
            sent = decode_message(frame.body)
            if sent.reject:
                continue
            who = (frame.region_id, int(sent.sender))
            if sent.type is MessageType.VOTE_RESP:
                self._votes[who] = max(self._votes.get(who, (0, 0)), (sent.term, sent.to))
            elif sent.type is MessageType.VOTE:
                self._votes[who] = max(self._votes.get(who, (0, 0)), (sent.term, sent.sender))
            elif sent.type is MessageType.APP_RESP:
                self._acks[who] = max(self._acks.get(who, (0, 0)), (sent.term, sent.index))

    def _check_promises(self, replica: Replica) -> None:
        """Check that a replica that has just started still has everything that it acknowledged before its restart."""
        who = (replica.region_id, replica.peer_id)
        state, _members = replica.log.initial_state()
        term, voted = self._votes.get(who, (0, 0))
        if state.term < term or (state.term == term and voted and state.vote != voted):
            raise Broken(f"r{who[0]} peer {who[1]} voted for {voted} in term {term} and has forgotten: {state}")
        term, index = self._acks.get(who, (0, 0))
        last = replica.log.last_index()
        if state.term < term or (state.term == term and last < index):
            raise Broken(f"r{who[0]} peer {who[1]} acknowledged {index} in term {term} and has {last}: {state}")

    def _look(self) -> None:
        self.compare_replicas()
        self._cluster.loop.after(self._compare_every_us, self._look)

    def replicas(self) -> dict[int, list[tuple[int, LoopProcess, Replica]]]:
        """The running replicas by region: (store, process, replica).

        Raises:
            Broken: a store has two replicas of a region.
        """
        found = self._running()
        for region_id, replicas in found.items():
            _check_places(region_id, replicas)
        return found

    def _of(self, region_id: int) -> list[tuple[int, LoopProcess, Replica]]:
        """The running replicas of one region: (store, process, replica)."""
        found = [
            (store_id, process, peer)
            for store_id in self._cluster.stores()
            for process in self._cluster.nodes[store_id].processes()
            if (peer := process.core.host.replicas.get(region_id)) is not None
        ]
        _check_places(region_id, found)
        return found

    def _running(self) -> dict[int, list[tuple[int, LoopProcess, Replica]]]:
        found: dict[int, list[tuple[int, LoopProcess, Replica]]] = {}
        for store_id in self._cluster.stores():
            for process in self._cluster.nodes[store_id].processes():
                for region_id, peer in sorted(process.core.host.replicas.items()):
                    found.setdefault(region_id, []).append((store_id, process, peer))
        return dict(sorted(found.items()))

    def compare_replicas(self) -> None:
        """Check that replicas with the same applied index have equal state."""
        for region_id, replicas in self.replicas().items():
            self._compare(region_id, replicas)

    def _compare(
        self, region_id: int, replicas: list[tuple[int, LoopProcess, Replica]], searched: Container[Position] = ()
    ) -> None:
        """The summaries are not checked again for the replicas in `searched`, because that reads all their commits."""
        seen: dict[int, tuple[int, object]] = {}
        applied = [replica.applied for _store_id, _process, replica in replicas]
        for store_id, process, replica in replicas:
            if not replica.applied or process.core.host.checkpoint.blocks_engine:
                continue
            if region_id != GROUP_ZERO and (store_id, replica.applied) not in searched:
                check_summaries(process, replica.region)
            if applied.count(replica.applied) < 2:
                continue
            if region_id == GROUP_ZERO and process.core.founders.is_waiting:
                continue  # its first state is not complete yet
            state = state_of(process, replica.region)
            check_size(process, replica.region)
            if self._cluster.options.config.gc != GcSection():
                check_garbage(process, replica.region)
            other = seen.setdefault(replica.applied, (store_id, state))
            self.compared += 1
            if other[1] != state:
                raise Broken(f"r{region_id} differs at {replica.applied}: stores {other[0]} and {store_id}")

    def _check_new_region(self, region_id: int, looks: int, before: Container[Position] = ()) -> None:
        replicas = self._of(region_id)
        self._compare(region_id, replicas, before if looks > 1 else ())
        if looks > 1:
            now = {(store_id, replica.applied) for store_id, _process, replica in replicas}
            self._cluster.loop.after(NEW_REGION_CHECK_US, self._check_new_region, region_id, looks - 1, now)

    # ---- after healing ---------------------------------------------------------------------------------------------

    def committed(self) -> dict[int, int]:
        """The highest commit index of each region that any replica knows."""
        return {
            region_id: max(replica.commit for _store_id, _process, replica in group)
            for region_id, group in self.replicas().items()
        }

    def lagging_replicas(self, goals: dict[int, int]) -> list[str]:
        """The replicas that are missing, or that have not applied the entries up to `goals`."""
        cluster, lags = self._cluster, []
        replicas = self.replicas()
        dead = {store_id for store_id in cluster.stores() if cluster.nodes[store_id].refuses_to_start}
        damaged = {store_id for store_id, node in cluster.nodes.items() if node.has_findings}  # see damage.py
        for region_id, region in self._newest(replicas).items():
            here = {store_id: replica for store_id, _process, replica in replicas[region_id]}
            wanted = {int(member.store_id) for member in region.peers} - dead
            absent = [store_id for store_id in sorted(wanted - set(here)) if store_id not in damaged]
            lags += [f"r{region_id} does not run on n{store_id}" for store_id in absent]
            lags += [f"r{region_id} runs on n{store_id} unasked" for store_id in sorted(set(here) - wanted)]
            goal = goals.get(region_id, 0)
            lags += [
                f"r{region_id} on n{store_id} applied {replica.applied} of {goal}"
                for store_id, replica in here.items()
                if replica.applied < goal
            ]
        return lags

    def has_merged_leftovers(self) -> bool:
        """Whether a store still has the replica of a region that was merged away while that store was down."""
        newest = [region for region_id, region in self._newest(self.replicas()).items() if region_id != GROUP_ZERO]
        return any(
            one.overlaps(other) and one.epoch.version < other.epoch.version for one in newest for other in newest
        )

    def _newest(self, replicas: dict[int, list[tuple[int, LoopProcess, Replica]]]) -> dict[int, Region]:
        return {
            region_id: max((replica.region for _s, _p, replica in group), key=lambda region: region.epoch)
            for region_id, group in replicas.items()
        }

    def locks(self) -> list[str] | None:
        """All locks, according to the replica of each region that has applied most entries. None if a checkpoint
        prevents reading."""
        found: list[str] = []
        for region_id, replicas in self.replicas().items():
            _store_id, process, replica = max(replicas, key=lambda one: one[2].applied)
            if region_id == GROUP_ZERO:
                continue
            if process.core.host.checkpoint.blocks_engine:
                return None
            low, high = keys.encode_bounds(replica.region.start, replica.region.end)
            found += [
                f"{keys.decode_key(key)!r} in r{region_id} by {decode_lock(raw).start_ts}"
                for key, raw in process.core.engine.scan(ColumnFamily.LOCK, low, high)
            ]
        return found

    def describe(self) -> list[str]:
        """All replicas in one line."""
        return [
            f"r{region_id} on n{store_id} {process.name}: term {replica.term} leader {replica.leader} "
            f"{'leads' if replica.leads else ''} commit {replica.commit} applied {replica.applied} "
            f"last {replica.log.last_index()} lifted {replica.has_timestamp_floor} "
            f"gathered {len(replica.proposals)} under way {len(replica.pipeline)} "
            f"checkpointing {process.core.host.checkpoint.blocks_engine}"
            for region_id, replicas in self._running().items()
            for store_id, process, replica in replicas
        ]

    def regions(self) -> list[Region]:
        """The newest description of each region that has data."""
        return [region for region_id, region in self._newest(self.replicas()).items() if region_id != GROUP_ZERO]

    def check_ranges(self) -> None:
        """Check that the newest descriptions of all regions cover each key once."""
        check_tiling(self.regions())


def check_tiling(regions: Iterable[Region]) -> None:
    """Check that regions have neither gaps nor overlaps.

    Raises: Broken: regions have a gap or an overlap.
    """
    at, ordered = b"", sorted(regions, key=lambda region: region.start)
    for number, region in enumerate(ordered):
        if region.start != at or (not region.end and number + 1 < len(ordered)):
            raise Broken(f"regions have gaps or overlaps: {[one.describe() for one in ordered]}")
        at = region.end
    if at:
        raise Broken(f"there is no region from {at!r} on")


def _check_places(region_id: int, replicas: list[tuple[int, LoopProcess, Replica]]) -> None:
    for before, after in pairwise(replicas):
        if before[0] == after[0]:
            raise Broken(f"r{region_id} has two replicas on n{after[0]}: {before[1].name} and {after[1].name}")


def check_size(process: LoopProcess, region: Region) -> None:
    """Check that the counted size of a replica is that of its records. The check changes no bucket."""
    buckets, (low, high) = process.core.engine.tally(), keys.encode_bounds(region.start, region.end)
    if not isinstance(buckets, Buckets):
        return
    inside = buckets.items[slice(*buckets.span(low, high))]
    if any(buckets.items[buckets.index(key)].start != key for key in (low, high)) or any(b.estimated for b in inside):
        return
    counted = sum(bucket.size_bytes for bucket in inside), sum(bucket.keys for bucket in inside)
    if counted != (found := true_size(process.core.engine, region.start, region.end)):
        raise Broken(f"r{region.id} on {process.name} counts {counted} bytes and keys, but has {found}")


def check_summaries(process: LoopProcess, region: Region) -> None:
    """Check that a watch of a replica would find every change and every expiry that a full search finds."""
    if missed := missed_by_summaries(process.core.engine, region.start, region.end):
        raise Broken(f"summary: r{region.id} on {process.name} would miss {missed}")


def check_garbage(process: LoopProcess, region: Region) -> None:
    """Check that the map of garbage has each key of a replica by the time at which the key is due."""
    engine = process.core.engine
    if isinstance(garbage := engine.tracker(), GarbageMap):
        for key, due in survey(engine, *keys.encode_bounds(region.start, region.end), 1 << 30)[0].items():
            if garbage.first_due(key, keys.next_key(key), due) is None:
                raise Broken(f"r{region.id} on {process.name} would miss the garbage of {keys.decode_key(key)!r}")


def state_of(process: LoopProcess, region: Region) -> object:
    """The whole state of a replica, for comparison with others."""
    if region.id == GROUP_ZERO:
        return snapshot_of(process.core.machine.state), region
    low, high = keys.encode_bounds(region.start, region.end)
    engine = process.core.engine
    return region, [list(engine.scan(family, low, high)) for family in _FAMILIES]
