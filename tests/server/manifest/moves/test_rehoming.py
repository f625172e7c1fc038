"""A node that starts with another number of workers keeps all replicas, even if the power fails at any time."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from msgspec import structs

from nokv.manifest.catalog import Catalog
from nokv.manifest.identity import IDENTITY_FORMAT, StoreIdentity, read_identity, write_identity
from nokv.manifest.moves.placement import Progress, needs_rehoming
from nokv.manifest.moves.rehoming import Rehoming, dependent_regions, orphan_logs, replica_records
from nokv.manifest.moves.rehoming_main import remove_directories
from nokv.manifest.reconciliation import missing_replicas, place_replicas
from nokv.proto.frame import encode_body
from nokv.proto.ids import ClusterId, LogIndex, PeerId, RegionId, StoreId, Term, Ts, WorkerId
from nokv.proto.raft import (
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    Snapshot,
    SnapshotHead,
    SnapshotMetadata,
    encode_message,
)
from nokv.proto.region import Peer, Region, RegionEpoch, RegionState
from nokv.proto.replication.command import ADMIN, ORIGIN
from nokv.proto.replication.region_changes import Split
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, CorruptionError
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.raft_log import RaftLog
from nokv.storage.snapshot import (
    BEGIN,
    END,
    SnapshotInstaller,
    Staged,
    extent_of,
    read_chunk,
    stage_chunk,
    write_staged,
)
from nokv.storage.wal.log import Wal
from nokv.workers.replica.startup import begin_log
from nokv.workers.state.merge_entries import write_absorbed
from nokv.workers.state.move_record import read_move_records, recover_moves
from nokv.workers.state.stored_state import (
    conf_state_of,
    stored_applied,
    stored_region,
    stored_regions,
    write_applied,
    write_region,
)
from tests.sim.environment.memory_disk import MemoryDisk

STORE = StoreId(1)
FAMILIES = (ColumnFamily.DEFAULT, ColumnFamily.LOCK, ColumnFamily.WRITE)


class PowerFailure(Exception):
    """The power has failed, and the process has ended."""


class Power:
    """A power supply that fails at the n-th durable step, either before or right after the step."""

    def __init__(self) -> None:
        self.left = -1
        self.steps = 0

    def step(self, action: Callable[[], None]) -> None:
        """Do a durable step, unless the power fails before the step. The power may also fail right after the step."""
        self.steps += 1
        if self.left == 0:
            raise PowerFailure
        self.left -= 1
        action()
        if self.left == 0:
            raise PowerFailure
        self.left -= 1


class TestEngine(MemoryEngine):
    """A MemoryEngine that stops when the power fails."""

    __test__ = False

    def __init__(self, power: Power) -> None:
        super().__init__()
        self.power = power

    def checkpoint(self) -> None:
        self.power.step(super().checkpoint)


class TestDisk(MemoryDisk):
    """A MemoryDisk that stops when the power fails."""

    __test__ = False

    def __init__(self, power: Power) -> None:
        super().__init__()
        self.power = power

    def sync(self, name: str) -> None:
        self.power.step(lambda: super(TestDisk, self).sync(name))


class Part:
    """The engine and the log of one worker."""

    def __init__(self, power: Power) -> None:
        self.engine = TestEngine(power)
        self.disk = TestDisk(power)
        self.wal = Wal(self.disk)

    def crash(self, rng: Random) -> None:
        """Lose all data that is not durable."""
        self.engine.crash()
        self.disk.crash(rng)

    def open(self) -> None:
        """Open the data as a new process does."""
        self.wal = Wal(self.disk)


def region(number: int, count: int, version: int = 1) -> Region:
    """One of `count` regions that divide the keys r00 .. r99 evenly."""
    start = b"" if number == 1 else b"r%02d" % ((number - 1) * 100 // count)
    end = b"" if number == count else b"r%02d" % (number * 100 // count)
    peers = tuple(Peer(PeerId(10 * number + store), StoreId(store)) for store in (1, 2, 3))
    return Region(RegionId(number), start, end, RegionEpoch(version, 1), peers)


class Store:
    """A stopped node, whose regions have data, logs and votes."""

    def __init__(self, workers: int, regions: int) -> None:
        self.power = Power()
        self.manifest = TestEngine(self.power)
        self.parts: dict[WorkerId, Part] = {}
        self.rng = Random(1)
        self.count = regions
        write_identity(self.manifest, StoreIdentity(IDENTITY_FORMAT, ClusterId(5), STORE, workers))
        catalog = Catalog(self.manifest, STORE)
        for number in range(1, regions + 1):
            one = region(number, regions)
            catalog.place(one, WorkerId(number % workers))
            catalog.confirm(one.id)
            self._fill(self.part(WorkerId(number % workers)), one)
        self.end()
        self.before = self.picture()

    def part(self, worker_id: WorkerId) -> Part:
        """The data of a worker. A new worker gets an empty engine and log."""
        if worker_id not in self.parts:
            self.parts[worker_id] = Part(self.power)
        return self.parts[worker_id]

    def serve(self) -> None:
        """Open the replicas, as workers do when they start."""
        identity, catalog = read_identity(self.manifest), Catalog(self.manifest, STORE)
        assert identity is not None
        for index in range(identity.workers):
            part = self.part(WorkerId(index))
            here = {seed.region.id for seed in catalog.regions_for(WorkerId(index))}
            elsewhere = frozenset(catalog.placed_elsewhere(WorkerId(index), range(identity.workers)))
            recover_moves(part.engine, part.wal, here=here, elsewhere=elsewhere, checkpoint_bytes=600)

    def end(self) -> None:
        """Stop the node regularly."""
        for part in self.parts.values():
            part.wal.flush()
            part.wal.sync()
            part.engine.checkpoint()
        self.manifest.checkpoint()

    def _fill(self, part: Part, one: Region) -> None:
        log = RaftLog(part.wal, one.id)
        write_region(part.engine, one)
        log.set_conf_state(conf_state_of(one))
        for at in range(100):
            key = b"r%02d" % at
            if one.covers(key):
                for family in FAMILIES:
                    stored = keys.encode_key(key) if family is ColumnFamily.LOCK else keys.versioned_key(key, 7)  # type: ignore[arg-type]
                    part.engine.put(family, stored, b"%d of %d" % (family, at))
        part.engine.put(ColumnFamily.META, keys.gc_state_key(one.id), b"points %d" % one.id)
        part.engine.put(ColumnFamily.META, keys.staged_chunk_key(one.id, 3), b"piece %d" % one.id)
        log.append([entry(index, one.id) for index in range(1, 21)])
        log.compact(LogIndex(4))
        log.set_hard_state(HardState(Term(3), PeerId(2), LogIndex(18)))
        write_applied(part.engine, one.id, LogIndex(15), Term(2))

    def rehome(self, workers: int, note: Callable[[Progress], None] = lambda _progress: None) -> Progress:
        """Start the node with this number of workers, until the power fails."""

        def part(worker_id: WorkerId) -> Part:
            found = self.part(worker_id)
            found.open()
            return found

        return Rehoming(self.manifest, part, store_id=STORE, workers=workers, checkpoint_bytes=600, note=note).run()

    def crash(self) -> None:
        """Let the power fail for all workers."""
        self.manifest.crash()
        for part in self.parts.values():
            part.crash(self.rng)

    def owners(self) -> dict[RegionId, WorkerId]:
        """The worker of each region, according to the catalog on disk."""
        return dict(Catalog(self.manifest, STORE).placement())

    def picture(self) -> dict[RegionId, object]:
        """The complete content of a replica, read from the worker that the catalog names."""
        found: dict[RegionId, object] = {}
        for region_id, worker_id in self.owners().items():
            part = self.parts[worker_id]
            one = stored_region(part.engine, region_id)
            assert one is not None, f"worker {worker_id} has no replica of region {region_id}"
            log = RaftLog(part.wal, region_id)
            entries = log.entries(log.first_index(), LogIndex(log.last_index() + 1), 1 << 30)
            found[region_id] = (
                one,
                stored_applied(part.engine, region_id),
                list(replica_records(part.engine, one)),
                entries,
                log.initial_state(),
                log.term(LogIndex(log.first_index() - 1)),
            )
        return found

    def check(self, workers: int) -> None:
        """Check that each replica exists once and on the right worker, and that no other data is left."""
        assert self.picture() == self.before
        identity = read_identity(self.manifest)
        assert identity is not None
        assert identity.workers == workers
        assert not needs_rehoming(identity, Catalog(self.manifest, STORE).entries(), workers)
        owners = self.owners()
        for worker_id, part in self.parts.items():
            if worker_id >= workers:
                continue  # the directory of this worker is deleted
            held = {one.id: one for one in stored_regions(part.engine)}
            assert set(held) == {region_id for region_id, owner in owners.items() if owner == worker_id}
            assert read_move_records(part.engine) == {}
            assert orphan_logs(part) == []
            own = [record for one in held.values() for record in replica_records(part.engine, one)]
            for family in FAMILIES:
                there = [key for key, _value in part.engine.scan(family, b"", b"")]
                assert there == sorted(key for cf, key, _value in own if cf is family)


def end_replica(part: Part, tombstone: Region) -> None:
    """Remove a replica, as its worker does, so that only the tombstone remains."""
    write_region(part.engine, tombstone)
    part.engine.delete(ColumnFamily.META, keys.apply_state_key(tombstone.id))
    RaftLog(part.wal, tombstone.id).destroy()


def entry(index: int, region_id: int) -> Entry:
    """An entry that no state machine in this test applies."""
    return Entry(Term(1 + index // 8), LogIndex(index), EntryType.NORMAL, b"%d in %d" % (index, region_id))


@pytest.mark.parametrize(("old", "new"), [(8, 3), (3, 8), (2, 1), (1, 2), (3, 3)])
def test_every_replica_is_complete_after_its_move(old: int, new: int) -> None:
    store = Store(old, 10)
    reports: list[Progress] = []
    done = store.rehome(new, reports.append)
    store.end()
    store.check(new)
    assert reports == sorted(reports, key=lambda progress: progress.moved)
    assert done.moved == done.regions == (0 if old == new else len(store.before) - unmoved(store, old))
    assert (done.bytes > 0) == (done.records > 0) == (old != new)


def unmoved(store: Store, old: int) -> int:
    return sum(WorkerId(region_id % old) == worker for region_id, worker in store.owners().items())


def test_replicas_can_move_to_other_workers_and_back() -> None:
    store = Store(8, 16)
    for workers in (3, 8, 1, 5):
        store.rehome(workers)
        store.end()
        store.check(workers)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(("old", "new", "then"), [(3, 1, 1), (3, 2, 3), (2, 3, 3), (2, 4, 2), (3, 2, 4), (2, 3, 1)])
def test_a_power_failure_after_any_step_loses_no_replica(old: int, new: int, then: int) -> None:
    whole = Store(old, 5)
    whole.power.steps = 0
    whole.rehome(new)
    steps = whole.power.steps
    assert steps > 10
    for cut in range(2 * steps):
        store = Store(old, 5)
        store.power.left = cut
        with pytest.raises(PowerFailure):
            store.rehome(new)
        store.power.left = -1
        store.crash()
        store.rehome(then)
        store.serve()
        store.end()
        store.check(then)


@pytest.mark.soak
def test_two_power_failures_in_a_row_lose_no_replica() -> None:
    rng = Random(3)
    for _ in range(150):
        store = Store(3, 4)
        for _ in range(2):
            store.power.left = rng.randrange(40)
            with suppress(PowerFailure):
                store.rehome(rng.choice((1, 2, 4)))
            store.power.left = -1
            store.crash()
        store.rehome(2)
        store.serve()
        store.end()
        store.check(2)


def test_a_missing_replica_is_an_error_and_not_an_empty_one() -> None:
    store = Store(2, 4)
    store.parts[WorkerId(1)] = Part(store.power)
    with pytest.raises(CorruptionError, match="is missing in that worker's data directory"):
        store.rehome(1)


def test_a_merged_region_that_was_not_reported_does_not_move() -> None:
    """The node stopped after the merge and before the worker's next heartbeat."""
    store = Store(2, 4)
    gone = structs.replace(region(1, 4), epoch=RegionEpoch(9, 9), state=RegionState.TOMBSTONE)
    end_replica(store.parts[WorkerId(1)], gone)
    store.end()
    store.rehome(1)
    store.end()
    assert store.owners() == {2: 0, 3: 0, 4: 0}
    entry = Catalog(store.manifest, STORE).get(gone.id)
    assert entry is not None
    assert entry.region == gone


def test_a_replica_that_is_not_created_yet_needs_no_copy() -> None:
    """The replica was removed and added again, and the node stopped before the worker had stored the new replica."""
    store = Store(2, 4)
    before = region(1, 4)
    tombstone = structs.replace(before, epoch=RegionEpoch(1, 2), state=RegionState.TOMBSTONE, peers=before.peers[1:])
    end_replica(store.parts[WorkerId(1)], tombstone)
    catalog = Catalog(store.manifest, STORE)
    catalog.update(tombstone)
    again = structs.replace(before, epoch=RegionEpoch(1, 3), peers=(*before.peers[1:], Peer(PeerId(99), STORE)))
    assert list(place_replicas([again], catalog, workers=2)) == [1]
    store.end()
    store.rehome(1)
    store.end()
    assert store.owners() == {1: 0, 2: 0, 3: 0, 4: 0}
    assert stored_region(store.parts[WorkerId(0)].engine, again.id) is None
    catalog = Catalog(store.manifest, STORE)
    assert missing_replicas([again], [], catalog, STORE) == [again]
    assert list(place_replicas([again], catalog, workers=1)) == [0]


def test_old_data_of_a_moved_and_merged_replica_is_deleted() -> None:
    """The replica had moved to another worker and its region was then merged, before the old worker had deleted its
    data."""
    store = Store(2, 2)
    catalog, moved = Catalog(store.manifest, STORE), region(2, 2)
    catalog.move(moved.id, WorkerId(1))
    catalog.update(structs.replace(moved, epoch=RegionEpoch(9, 9), state=RegionState.TOMBSTONE))
    part = store.parts[WorkerId(0)]
    RaftLog(part.wal, moved.id).destroy()
    store.end()
    store.serve()
    assert stored_regions(part.engine) == []
    assert list(replica_records(part.engine, moved)) == []


def test_a_tombstone_does_not_delete_the_keys_of_another_region() -> None:
    """The replica of a region is now in another worker. A new region, which was split off from this region, has moved
    to the first worker."""
    store = Store(2, 4)
    part, here = store.parts[WorkerId(0)], region(2, 4)
    old = Region(RegionId(1), b"", b"r50", RegionEpoch(1, 1), region(1, 4).peers, RegionState.TOMBSTONE)
    write_region(part.engine, old)
    store.end()
    store.serve()
    assert store.picture() == store.before
    assert list(replica_records(part.engine, here)) != []


def test_a_new_region_that_was_not_reported_moves_too() -> None:
    """The node stopped after the split and before the worker's next heartbeat."""
    store = Store(2, 2)
    part, parent = store.parts[WorkerId(1)], region(1, 2)
    child = Region(RegionId(77), b"r30", parent.end, RegionEpoch(2, 1), parent.peers)
    left = Region(parent.id, parent.start, b"r30", RegionEpoch(2, 1), parent.peers)
    for one in (left, child):
        write_region(part.engine, one)
        write_applied(part.engine, one.id, LogIndex(15), Term(2))
    begin_log(RaftLog(part.wal, child.id), child)
    store.end()
    store.rehome(1)
    store.end()
    assert store.owners() == {1: 0, 2: 0, 77: 0}
    engine = store.parts[WorkerId(0)].engine
    assert {one.id for one in stored_regions(engine)} == {1, 2, 77}
    assert stored_region(engine, RegionId(77)) == child


def undone_split(store: Store, worker: int, parent: Region) -> Region:
    """Undo a split as a crash does, although the new region has already voted. The log of the old region will repeat
    the split."""
    source = store.parts[WorkerId(worker)]
    part = Region(RegionId(88), parent.start + b"x", parent.end, RegionEpoch(2, 1), parent.peers)
    log = RaftLog(source.wal, parent.id)
    body = encode_body(Split((part.start,), 88))
    data = ORIGIN.pack(ADMIN, 1, 1, parent.epoch.version, parent.epoch.conf_ver, 0) + body
    log.append([Entry(Term(4), LogIndex(log.last_index() + 1), EntryType.NORMAL, data)])
    begin_log(RaftLog(source.wal, part.id), part)
    RaftLog(source.wal, part.id).set_hard_state(HardState(Term(6), PeerId(3), LogIndex(5)))
    store.end()
    store.before = store.picture()
    return part


def test_the_log_of_an_undone_split_stays_with_its_parent() -> None:
    store = Store(3, 9)
    part = undone_split(store, 2, region(5, 9))
    store.rehome(2)
    store.end()
    owners = store.owners()
    assert len({owners[RegionId(number)] for number in (2, 5, 8)}) == 2, (
        "the other regions of the parent's worker may go to another worker"
    )
    target = store.parts[owners[RegionId(5)]]
    assert [orphan_logs(store.parts[WorkerId(worker)]) for worker in range(2)].count([part.id]) == 1
    assert orphan_logs(target) == [part.id]
    hard_state, members = RaftLog(target.wal, part.id).initial_state()
    assert hard_state == HardState(Term(6), PeerId(3), LogIndex(5))
    assert members == conf_state_of(part)
    assert store.picture() == store.before


def test_a_reported_region_whose_split_was_undone_stays_with_its_parent() -> None:
    """The catalog knows the new region. If this region moved alone, its new worker could never create its replica."""
    for workers in (1, 5):
        store = Store(2, 6)
        part = undone_split(store, 1, region(3, 6))
        catalog = Catalog(store.manifest, STORE)
        catalog.place(part, WorkerId(1), by_split=True)
        store.end()
        store.rehome(workers)
        store.end()
        owners = store.owners()
        assert owners[part.id] == owners[RegionId(3)] == (0 if workers == 1 else 1)
        assert orphan_logs(store.parts[owners[part.id]]) == [part.id]


def test_dependent_regions_stay_if_workers_are_added() -> None:
    store = Store(1, 6)
    undone_split(store, 0, region(3, 6))
    assert dependent_regions(store.parts[WorkerId(0)]) == [3]
    assert store.rehome(3).moved == 4
    assert store.owners()[RegionId(3)] == 0


def test_all_replicas_of_a_worker_move_together_during_a_merge() -> None:
    store = Store(2, 6)
    source = store.parts[WorkerId(1)]
    frozen = structs.replace(region(3, 6), state=RegionState.MERGING)
    write_region(source.engine, frozen)
    store.end()
    assert dependent_regions(source) == [1, 3, 5]
    store.rehome(6)
    store.end()
    assert {store.owners()[RegionId(number)] for number in (1, 3, 5)} == {1}
    store.rehome(1)
    store.end()
    assert set(store.owners().values()) == {0}
    assert stored_region(store.parts[WorkerId(0)].engine, frozen.id) == frozen


@pytest.mark.soak
def test_a_power_failure_does_not_separate_dependent_regions() -> None:
    for cut in range(80):
        store = Store(3, 6)
        undone_split(store, 2, region(2, 6))
        store.power.left = cut
        with suppress(PowerFailure):
            store.rehome(2)
        store.power.left = -1
        store.crash()
        store.rehome(3 if cut % 2 else 1)
        store.serve()
        store.end()
        assert store.picture() == store.before
        owner = store.parts[store.owners()[RegionId(2)]]
        assert RaftLog(owner.wal, RegionId(88)).initial_state()[0].vote == 3


def test_a_tombstone_of_a_merged_region_needs_no_data() -> None:
    """The worker stopped before it could report the tombstone."""
    store = Store(workers=2, regions=4)
    gone = region(1, 4)
    tombstone = structs.replace(gone, epoch=RegionEpoch(2, 2), state=RegionState.TOMBSTONE)
    end_replica(store.part(WorkerId(1)), tombstone)
    store.end()
    assert gone.id in store.owners()
    store.rehome(1)
    assert set(store.owners()) == {RegionId(2), RegionId(3), RegionId(4)}
    entry = Catalog(store.manifest, STORE).get(gone.id)
    assert entry is not None and entry.region == tombstone


@pytest.mark.slow
def test_an_old_replica_does_not_move_into_the_region_that_has_its_keys() -> None:
    """The store missed the merge, and another worker restored the merged region from a snapshot."""
    for cut in range(-1, 40):
        store = Store(workers=2, regions=4)
        part, gone = store.part(WorkerId(0)), region(1, 4)
        target = structs.replace(region(2, 4), start=b"", epoch=RegionEpoch(3, 1))
        write_region(part.engine, target)
        write_absorbed(part.engine, target.id, (gone.id,))
        part.engine.put(ColumnFamily.WRITE, keys.versioned_key(b"r07", Ts(9)), b"newer")
        Catalog(store.manifest, STORE).update(target)
        store.end()
        store.before = {region_id: found for region_id, found in store.picture().items() if region_id != gone.id}
        store.power.left = cut
        with suppress(PowerFailure):
            store.rehome(1)
        store.power.left = -1
        store.crash()
        store.rehome(1)
        store.serve()
        store.end()
        store.check(1)


def test_remains_of_a_deleted_worker_directory_are_removed_first(tmp_path: Path) -> None:
    """One start was killed while it deleted the directory. A later start was killed after it had created the same
    worker again."""
    for name in ("worker-00", "worker-01", "worker-01.gone", "worker-02.gone"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "VERSION").write_text("some")
    remove_directories(tmp_path, workers=1)
    assert [path.name for path in tmp_path.iterdir()] == ["worker-00"]


def test_a_partly_restored_snapshot_is_completed_before_the_move() -> None:
    """The region had grown by a merge, so the restored part is outside the range that the old replica had."""
    store = Store(2, 1)
    part, whole = store.part(WorkerId(1)), region(1, 1, version=3)
    old = structs.replace(whole, start=b"r50", epoch=RegionEpoch(2, 1))
    catalog = Catalog(store.manifest, STORE)
    catalog.update(old)
    write_region(part.engine, old)
    source = MemoryEngine()
    for at in range(100):
        source.put(ColumnFamily.WRITE, keys.versioned_key(b"r%02d" % at, Ts(9)), b"new %d" % at + b"." * 100)
    for family in FAMILIES:
        for key, _value in list(part.engine.scan(family, *keys.encode_bounds(b"", b"r50"))):
            part.engine.delete(family, key)

    metadata = SnapshotMetadata(conf_state_of(whole), LogIndex(30), Term(4))
    message = Message(MessageType.SNAP, snapshot=Snapshot(metadata=metadata))
    staged, at = Staged(1, 12, SnapshotHead(encode_message(message), whole)), BEGIN
    while at != END:
        data, at = read_chunk(source, extent_of(whole), at, 200)
        stage_chunk(part.engine, whole.id, staged, data)
        staged = structs.replace(staged, chunks=staged.chunks + 1, complete=at == END)
    write_staged(part.engine, whole.id, staged)
    RaftLog(part.wal, whole.id).apply_snapshot(metadata)
    installer = SnapshotInstaller(part.engine, whole.id, staged, old)
    while installer.staged.installed < 3:
        installer.step(1000)
    assert installer.staged.installed < staged.chunks
    store.end()

    store.rehome(1)
    engine = store.part(WorkerId(0)).engine
    assert stored_region(engine, whole.id) == whole
    assert stored_applied(engine, whole.id) == (30, 4)
    for family in FAMILIES:
        assert list(engine.scan(family, b"", b"")) == list(source.scan(family, b"", b""))
