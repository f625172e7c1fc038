"""The manifest finds replicas that should exist on its store and are missing, and replicas of regions that were
merged."""

from msgspec import structs

from nokv.control.replicated.directory import Directory
from nokv.manifest.catalog import Catalog
from nokv.manifest.reconciliation import merged_replicas, missing_replicas, place_replicas
from nokv.proto.control import RegionStatus
from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.region import Peer, Region, RegionEpoch, RegionState
from nokv.storage.memory_engine import MemoryEngine

STORE = StoreId(3)


def region(
    region_id: int, start: bytes, end: bytes, *, version: int = 2, stores: tuple[int, ...] = (1, 2, 3)
) -> Region:
    peers = tuple(Peer(PeerId(10 * region_id + store), StoreId(store)) for store in stores)
    return Region(RegionId(region_id), start, end, RegionEpoch(version, 1), peers)


def status(one: Region) -> RegionStatus:
    zero = LogIndex(0)
    return RegionStatus(one, PeerId(1), WorkerId(0), "follower", PeerId(0), Term(1), zero, zero, zero, zero)


LEFT, RIGHT = region(1, b"", b"m"), region(2, b"m", b"")
WHOLE = region(1, b"", b"", version=1)


def test_a_missing_replica_is_not_created_if_a_split_will_create_it() -> None:
    """Another replica on this store has the keys of the missing region, so the log of that replica
    contains the split."""
    catalog = Catalog(MemoryEngine(), STORE)
    assert missing_replicas([LEFT, RIGHT], [status(WHOLE)], catalog, STORE) == []
    assert missing_replicas([LEFT, RIGHT], [status(LEFT)], catalog, STORE) == [RIGHT]
    assert missing_replicas([LEFT, RIGHT], [status(LEFT), status(RIGHT)], catalog, STORE) == []


def test_keys_in_a_snapshot_that_is_being_restored_count_as_present() -> None:
    """The region was split after the snapshot was made, so the log that follows contains the split."""
    catalog = Catalog(MemoryEngine(), STORE)
    restoring = structs.replace(status(LEFT), snapshot_range=WHOLE)
    assert missing_replicas([LEFT, RIGHT], [restoring], catalog, STORE) == []


def test_a_replica_that_moves_between_workers_counts_as_present() -> None:
    """While a replica moves between workers, neither worker reports it."""
    catalog = Catalog(MemoryEngine(), STORE)
    catalog.place(WHOLE, WorkerId(0))
    catalog.confirm(WHOLE.id)
    assert missing_replicas([LEFT, RIGHT], [], catalog, STORE) == []
    assert missing_replicas([LEFT, RIGHT], [status(LEFT)], catalog, STORE) == [RIGHT]


def test_regions_without_a_peer_on_this_store_are_ignored() -> None:
    catalog = Catalog(MemoryEngine(), STORE)
    assert missing_replicas([region(2, b"m", b"", stores=(1, 2))], [status(LEFT)], catalog, STORE) == []


def test_a_missing_replica_goes_to_the_worker_with_the_fewest() -> None:
    catalog = Catalog(MemoryEngine(), STORE)
    catalog.place(LEFT, WorkerId(0))
    assigned = place_replicas([RIGHT], catalog, workers=2)
    assert list(assigned) == [1]
    (seed,) = assigned[WorkerId(1)]
    assert seed.awaits_snapshot and seed.region.id == 2 and seed.region.state is RegionState.NEW
    assert catalog.regions_for(WorkerId(1)) == (), (
        "only the assignment creates the replica, not each start of the worker"
    )
    assert missing_replicas([RIGHT], [status(LEFT)], catalog, STORE) == [RIGHT], (
        "the replica is assigned again until a worker reports it"
    )
    assert list(place_replicas([RIGHT], catalog, workers=2)) == [1]


def test_a_replica_that_is_created_again_keeps_its_worker() -> None:
    """If a crash undoes the new entry, the catalog must still name the worker that has the replica."""
    catalog = Catalog(MemoryEngine(), STORE)
    for number, worker in ((3, 0), (4, 0), (2, 0), (5, 7)):
        catalog.place(region(number, b"%d" % number, b"%d" % (number + 1)), WorkerId(worker))
    for number in (2, 5):
        gone = region(number, b"%d" % number, b"%d" % (number + 1), version=3)
        catalog.update(structs.replace(gone, state=RegionState.TOMBSTONE))
    back = [region(number, b"%d" % number, b"%d" % (number + 1), version=4) for number in (2, 5)]
    assigned = place_replicas(back, catalog, workers=2)
    assert {worker: [seed.region.id for seed in seeds] for worker, seeds in assigned.items()} == {0: [2], 1: [5]}


def test_a_confirmed_replica_is_never_created_again() -> None:
    """The data of the missing replica was lost, and the start of its worker reports this."""
    catalog = Catalog(MemoryEngine(), STORE)
    catalog.place(RIGHT, WorkerId(0), by_split=True)
    assert missing_replicas([RIGHT], [status(LEFT)], catalog, STORE) == [RIGHT]
    catalog.confirm(RIGHT.id)
    assert missing_replicas([RIGHT], [status(LEFT)], catalog, STORE) == []


# ---- regions that were merged away ----------------------------------------------------------------------------------


def merged_ids(directory: list[Region], reported: list[RegionStatus], catalog: Catalog | None = None) -> list[int]:
    found = merged_replicas(Directory(directory), reported, catalog or Catalog(MemoryEngine(), STORE))
    return [int(status.region.id) for status in found]


GROWN = region(2, b"", b"", version=3)
"""Region RIGHT after region LEFT was merged into it."""


def test_a_replica_of_a_merged_region_is_found() -> None:
    """The store was down during the merge, and has no replica of the merged region."""
    assert merged_ids([GROWN], [status(LEFT)]) == [1]
    assert merged_ids([GROWN], [status(LEFT), status(GROWN)]) == [1], (
        "region LEFT must be found even if another worker got the merged region by a snapshot"
    )


def test_a_merged_replica_stays_while_its_neighbour_may_apply_the_merge() -> None:
    assert merged_ids([GROWN], [status(LEFT), status(RIGHT)]) == []
    catalog = Catalog(MemoryEngine(), STORE)
    catalog.place(RIGHT, WorkerId(0))
    catalog.confirm(RIGHT.id)
    assert merged_ids([GROWN], [status(LEFT)], catalog) == [], (
        "a replica that moves between workers is not reported, but may still apply the merge"
    )


def test_a_merged_replica_stays_even_if_the_merged_region_was_split_again() -> None:
    """The replica that lags still has to apply the merge, whichever regions have the keys now."""
    for cut in (b"f", b"m", b"t"):
        directory = [region(1, b"", cut, version=4), region(9, cut, b"", version=4)]
        assert merged_ids(directory, [status(LEFT), status(RIGHT)]) == []
        assert merged_ids(directory, [status(directory[0]), status(RIGHT)]) == [2], (
            "region 1 has already applied the merge, so the replica of region 2 is not needed"
        )
    catalog = Catalog(MemoryEngine(), STORE)
    catalog.place(LEFT, WorkerId(0))
    catalog.confirm(LEFT.id)
    assert merged_ids(directory, [status(RIGHT)], catalog) == [], (
        "a replica that moves between workers is not reported, but may still apply the merge"
    )


def test_merged_replicas_stay_while_a_neighbour_may_apply_several_merges() -> None:
    """After the first merge the neighbour needs the replica of the next region, and so on."""
    middle, last = region(2, b"m", b"t"), region(3, b"t", b"")
    directory = [region(1, b"", b"f", version=5), region(9, b"f", b"", version=5)]
    assert merged_ids(directory, [status(last), status(middle), status(LEFT)]) == []
    given = structs.replace(status(LEFT), snapshot_range=region(1, b"", b"t", version=3))
    assert merged_ids(directory, [given, status(last)]) == []
    assert merged_ids(directory, [status(LEFT), status(last)]) == [3]


def test_a_region_that_is_not_reported_yet_does_not_count_as_merged() -> None:
    parent = region(1, b"", b"", version=1)
    part = region(3, b"m", b"", version=2)
    assert merged_ids([parent], [status(part)]) == [], (
        "region 3 was just split off, and the directory still has its parent's old description"
    )
    assert merged_ids([region(1, b"", b"m", version=2)], [status(part)]) == []
    assert merged_ids([region(4, b"m", b"t", version=9)], [status(part)]) == [], (
        "no region has the keys from t on, so region 3 was not merged away"
    )
    assert merged_ids([], [status(part)]) == []
