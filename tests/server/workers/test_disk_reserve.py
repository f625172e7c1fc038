"""Followers keep a reserve of disk space, and never stop their region for it."""

import pytest

from nokv.config import MIB
from nokv.proto import errors, kv
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, StoreId
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.region_changes import ChangePeersRequest, PeerChange, PeerChangeKind
from nokv.proto.vitals import Space, StoreSpace
from tests.server.workers.cluster import Cluster

FREE_BYTES = {Space.ENOUGH: 1 << 40, Space.FULL: 200 * MIB, Space.EXHAUSTED: 100 * MIB}


class Disks:
    """Three stores, of which the first one leads."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.leader = self.cluster.leader()
        self.store_ids = sorted(self.cluster.stores, key=lambda store_id: store_id != self.leader)
        self.cores = [self.cluster.core(store_id) for store_id in self.store_ids]
        for core in self.cores:
            core.host.meter.file_bytes = 1000 * MIB

    def set(self, *levels: Space) -> None:
        """Set the disks. A store without a level counts as down."""
        for core, level in zip(self.cores, levels, strict=False):
            core.set_disk(free_bytes=FREE_BYTES[level], full=level is not Space.ENOUGH)
            core.host.reserve.stores = dict(zip(self.store_ids, map(StoreSpace, levels), strict=False))

    def refusal_of_put(self) -> object:
        answer = self.cluster.answer(self.cluster.put(self.leader, b"k", b"v"))
        return answer.detail if answer.refused else None

    def get_a_delete(self) -> list[bool]:
        """Commit a delete, and return which stores have it."""
        cluster = self.cluster
        delete = kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.DELETE, b"k"),), cluster.timestamp(), True)
        assert not cluster.answer(cluster.send(self.leader, Kind.KV_ONE_PHASE, delete)).refused
        cluster.run(500)
        ends = [replica.log.last_index() for core in self.cores for replica in core.host.replicas.values()]
        return [end == ends[0] for end in ends]


def test_an_exhausted_follower_stores_nothing_and_catches_up_when_it_has_space() -> None:
    disks = Disks()
    disks.set(Space.ENOUGH, Space.EXHAUSTED, Space.FULL)
    assert disks.refusal_of_put() is None
    assert disks.get_a_delete() == [True, False, True]
    disks.set(Space.ENOUGH, Space.ENOUGH, Space.FULL)
    assert all(disks.get_a_delete())


def test_an_exhausted_leader_hands_over_although_the_majority_with_space_includes_a_damaged_store() -> None:
    disks = Disks()
    exhausted, damaged, sound = disks.store_ids
    disks.set(Space.EXHAUSTED, Space.ENOUGH, Space.ENOUGH)
    disks.cores[0].host.leader_eviction.set_degraded_stores((exhausted, damaged), exhausted)

    disks.cluster.run(6000)

    assert disks.cluster.leader() == sound


def test_an_exhausted_follower_sends_readers_to_the_leader() -> None:
    disks = Disks()
    disks.set(Space.ENOUGH, Space.EXHAUSTED, Space.ENOUGH)
    assert disks.refusal_of_put() is None
    read = kv.GetRequest(FIRST_EPOCH, b"k", LATEST, mode=kv.ReadMode.FOLLOWER)
    answer = disks.cluster.answer(disks.cluster.send(disks.store_ids[1], Kind.KV_GET, read))
    assert isinstance(answer.detail, errors.NotLeader)


def test_if_a_second_follower_is_exhausted_it_gets_only_deletes_and_the_first_stays_behind() -> None:
    disks = Disks()
    disks.set(Space.ENOUGH, Space.EXHAUSTED, Space.ENOUGH)
    assert disks.refusal_of_put() is None
    disks.cluster.run(500)
    disks.set(Space.ENOUGH, Space.EXHAUSTED, Space.EXHAUSTED)
    assert isinstance(disks.refusal_of_put(), errors.DiskFull)
    assert disks.get_a_delete() == [True, False, True]


def test_an_exhausted_follower_takes_part_again_when_another_store_fails() -> None:
    disks = Disks()
    disks.set(Space.ENOUGH, Space.EXHAUSTED, Space.ENOUGH)
    assert disks.refusal_of_put() is None
    disks.set(Space.ENOUGH, Space.EXHAUSTED)
    assert isinstance(disks.refusal_of_put(), errors.DiskFull)
    assert disks.get_a_delete()[1]


@pytest.mark.parametrize("others", [Space.FULL, Space.EXHAUSTED])
def test_all_replicas_get_deletes_if_all_disks_are_full(others: Space) -> None:
    disks = Disks()
    disks.set(others, Space.EXHAUSTED, others)
    assert all(disks.get_a_delete())


@pytest.mark.parametrize(("removed", "is_refused"), [(1, False), (2, True)])
def test_no_change_of_members_relies_on_a_follower_that_stays_behind(removed: int, is_refused: bool) -> None:
    disks = Disks()
    disks.set(Space.ENOUGH, Space.EXHAUSTED, Space.ENOUGH)
    assert disks.refusal_of_put() is None
    request = ChangePeersRequest(FIRST_EPOCH, (PeerChange(PeerChangeKind.REMOVE, StoreId(disks.store_ids[removed])),))
    assert disks.cluster.answer(disks.cluster.send(disks.leader, Kind.CHANGE_PEERS, request)).refused is is_refused
