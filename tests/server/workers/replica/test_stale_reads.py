"""A replica answers reads with `max_staleness` without the leader, as long as it is proven to be recent enough."""

import msgspec
import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.proto import errors, kv
from nokv.proto.frame import Frame, Kind, encode_body
from nokv.proto.ids import LATEST, LogIndex, RegionId, StoreId, Term, Ts
from nokv.proto.raft import MessageType, decode_message
from nokv.proto.region import FIRST_EPOCH, RegionEpoch
from nokv.workers.replica.lease import Lease
from nokv.workers.replica.reads import ReadQueue, StaleRead
from tests.server.workers.cluster import Answer, Cluster
from tests.server.workers.regions import (
    ONE,
    freeze_source,
    is_frozen,
    merged_region,
    put,
    replica_on,
    replicas_agree,
    request_merge,
    request_split,
    split_regions,
    two_regions,
)

FOLLOWER = 3
"""Store 1 leads all regions at first."""


def ask(
    cluster: Cluster, staleness_ms: int, key: bytes = b"k", *, region_id: int = 1, epoch: RegionEpoch | None = None
) -> tuple[bytes, int]:
    """Send a read to the follower, by default with the epoch that the follower knows."""
    replica = replica_on(cluster, FOLLOWER, region_id)
    assert replica is not None
    assert not replica.leads
    request = kv.GetRequest(epoch or replica.region.epoch, key, LATEST, kv.ReadMode.FOLLOWER, staleness_ms)
    return cluster.send(FOLLOWER, Kind.KV_GET, request, region_id=region_id, deadline_ms=200)


def read(cluster: Cluster, staleness_ms: int, key: bytes = b"k", *, region_id: int = 1) -> Answer:
    return cluster.answer(ask(cluster, staleness_ms, key, region_id=region_id))


def at_once(cluster: Cluster, staleness_ms: int) -> bytes | None:
    """The value that the follower returns in its next pass."""
    return cluster.value(cluster.answer(ask(cluster, staleness_ms), within_ms=2))


def after_first_read(config: NodeConfig | None = None) -> Cluster:
    """A cluster whose follower has just returned b"old" after a round."""
    cluster = Cluster(config=config)
    put(cluster, b"k", b"old")
    assert cluster.value(read(cluster, 60_000)) == b"old"
    return cluster


def is_raft(frame: Frame, kind: MessageType) -> bool:
    return frame.kind == Kind.RAFT and decode_message(frame.body).type is kind


def test_a_follower_that_is_cut_off_answers_only_reads_that_allow_its_age() -> None:
    cluster = after_first_read()
    cluster.cut(FOLLOWER)
    put(cluster, b"k", b"new")
    cluster.run(300)
    assert at_once(cluster, 1000) == b"old"
    assert read(cluster, 300).refused
    assert read(cluster, 0).refused


def test_a_follower_without_a_leader_answers_until_its_state_is_too_old() -> None:
    cluster = after_first_read()
    follower = replica_on(cluster, FOLLOWER, ONE)
    assert follower is not None
    cluster.cut(FOLLOWER)
    cluster.until(lambda: not follower.leader)
    assert at_once(cluster, 5000) == b"old"
    assert isinstance(read(cluster, 900).detail, errors.NotLeader)


def test_a_read_that_allows_less_than_the_age_waits_for_the_newest_write() -> None:
    cluster = after_first_read()
    cluster.run(50)
    put(cluster, b"k", b"new")
    assert cluster.value(read(cluster, 20)) == b"new"


def test_steady_reads_never_wait_need_few_rounds_and_let_the_follower_hibernate() -> None:
    cluster = after_first_read()
    rounds: list[bool] = []

    def count(_source: int, _target: int, frame: Frame) -> bool:
        rounds.append(is_raft(frame, MessageType.READ_INDEX))
        return False

    cluster.loses = count
    for _ in range(20):
        cluster.run(49)
        assert at_once(cluster, 400) == b"old"
    assert 4 <= sum(rounds) <= 6, "one round each 200 ms"
    assert ONE not in cluster.core(FOLLOWER).host.hibernation.awake


def test_a_read_does_not_wait_for_the_disk_of_the_follower() -> None:
    cluster = after_first_read()
    cluster.stores[StoreId(FOLLOWER)].slow_ms = 5000
    follower = replica_on(cluster, FOLLOWER, ONE)
    assert follower is not None
    put(cluster, b"other", b"v")
    cluster.until(lambda: bool(follower.pending_sync))
    assert [at_once(cluster, 5000), at_once(cluster, 5000)] == [b"old", b"old"]


def test_a_round_counts_only_when_its_index_is_applied_and_the_round_before_counts_until_then() -> None:
    cluster = after_first_read()
    cluster.loses = lambda _source, target, frame: target == FOLLOWER and is_raft(frame, MessageType.APP)
    put(cluster, b"k", b"new")
    cluster.run(100)
    assert read(cluster, 50).refused, "the round of this read is confirmed, but the write does not arrive"
    assert read(cluster, 320).refused
    assert at_once(cluster, 5000) == b"old"


def test_a_follower_that_is_suspended_after_reading_its_clock_returns_nothing_too_old() -> None:
    cluster = after_first_read()
    store, pass_began_ms = cluster.stores[StoreId(FOLLOWER)], cluster.now_ms
    cluster.cut(FOLLOWER)
    store.paused = True
    put(cluster, b"k", b"new")
    cluster.run(300)
    ask(cluster, 200)
    core = cluster.core(FOLLOWER)
    core.receive(*store.inbox.pop(), pass_began_ms)
    effects, _logged = core.apply(pass_began_ms)
    assert not effects.replies
    assert len(core.host.replicas[ONE].reads) == 1


def test_without_leases_no_clock_is_trusted_and_each_read_needs_a_round() -> None:
    cluster = after_first_read(NodeConfig(raft=RaftSection(leases=False)))
    cluster.cut(FOLLOWER)
    assert read(cluster, 60_000).refused


def test_a_follower_that_has_missed_a_split_refuses_its_old_keys_when_its_state_is_too_old() -> None:
    cluster = after_first_read()
    cluster.cut(FOLLOWER)
    split_regions(cluster.answer(request_split(cluster, 1, b"c")))
    put(cluster, b"k", b"new")
    cluster.run(100)
    assert at_once(cluster, 5000) == b"old"
    assert read(cluster, 100).refused


def test_after_a_split_the_old_region_refuses_the_keys_and_the_new_one_needs_its_own_round() -> None:
    cluster = after_first_read()
    left, right = split_regions(cluster.answer(request_split(cluster, 1, b"c")))
    put(cluster, b"k", b"new")
    cluster.until(lambda: replicas_agree(cluster))
    cluster.cut(FOLLOWER)
    assert isinstance(cluster.answer(ask(cluster, 60_000, epoch=FIRST_EPOCH)).detail, errors.EpochNotMatch)
    assert cluster.value(read(cluster, 60_000, b"a", region_id=left.id)) is None
    assert read(cluster, 60_000, region_id=right.id).refused


@pytest.mark.pure_python
def test_a_frozen_region_refuses_reads() -> None:
    cluster = two_regions()
    assert not read(cluster, 60_000).refused
    freeze_source(cluster, 1, 2)
    cluster.until(lambda: is_frozen(cluster, FOLLOWER))
    assert isinstance(read(cluster, 60_000).detail, errors.ServerIsBusy)


def test_a_merged_region_has_all_earlier_writes_of_its_new_keys() -> None:
    cluster = two_regions()
    assert not read(cluster, 60_000, b"z", region_id=2).refused
    put(cluster, b"k", b"new")
    merged_region(cluster.answer(request_merge(cluster, 1, 2)))
    cluster.until(lambda: RegionId(1) not in cluster.core(FOLLOWER).host.replicas)
    cluster.cut(FOLLOWER)
    assert cluster.value(read(cluster, 60_000, region_id=2)) == b"new"


def test_a_lock_of_a_transaction_that_may_have_committed_refuses_the_read() -> None:
    cluster = after_first_read()
    prewrite = kv.PrewriteRequest(
        FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"k", b"new"),), b"primary", cluster.timestamp(), 3000
    )
    assert not cluster.answer(cluster.send(1, Kind.KV_PREWRITE, prewrite)).refused
    cluster.until(lambda: replicas_agree(cluster))
    assert isinstance(read(cluster, 60_000).detail, errors.KeyIsLocked)


@pytest.mark.parametrize(("now_ms", "fresh"), [(1899, True), (1900, False)])
def test_the_age_counts_from_the_beginning_of_the_round_by_a_clock_that_may_be_slow(now_ms: int, fresh: bool) -> None:
    lease = Lease(length_ms=800)
    reads = ReadQueue(lease)
    context = lease.begin_round(Term(3), 1000, asker=b"7.1.")
    assert context is not None
    reads.confirm(context, LogIndex(5))
    stale = StaleRead(b"Cx", 1, kv.GetRequest(FIRST_EPOCH, b"k", LATEST, kv.ReadMode.FOLLOWER, 1000), 9000)
    assert reads.is_fresh_for(stale, LogIndex(5), now_ms) is fresh


def test_an_older_node_takes_the_request_for_a_follower_read() -> None:
    class OlderRequest(msgspec.Struct, array_like=True):
        epoch: RegionEpoch
        key: bytes
        ts: Ts
        mode: kv.ReadMode

    older = OlderRequest(FIRST_EPOCH, b"k", LATEST, kv.ReadMode.FOLLOWER)
    newer = kv.GetRequest(FIRST_EPOCH, b"k", LATEST, kv.ReadMode.FOLLOWER, 1000)
    assert msgspec.msgpack.decode(encode_body(newer), type=OlderRequest) == older
    assert msgspec.msgpack.decode(encode_body(older), type=kv.GetRequest).max_staleness_ms == 0
