"""A lookup reads another region of its worker under the same rules as a request to that region."""

import msgspec
import pytest

from nokv.proto import kv
from nokv.proto.errors import KeyIsLocked
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, RegionId, StoreId, Ts
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.replica.replica import Replica
from tests.server.workers import regions
from tests.server.workers.cluster import Cluster, region

BOTH = {b"r1": b"record", b"z": b"definition"}
timed_or_not = pytest.mark.parametrize("ts", [LATEST, 0])


@pytest.fixture
def cluster() -> Cluster:
    """Store 1 leads an index (region 1), its record (2) and its definition (3), and has their leases."""
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b"t"), region(3, b"t", b""))
    assert [cluster.leader(one) for one in (1, 2, 3)] == [1, 1, 1]
    for key, value in {b"i": b"1", **BOTH}.items():
        regions.put(cluster, key, value)
        regions.get(cluster, key)
    return cluster


def records(cluster: Cluster) -> Replica:
    return cluster.core(1).host.replicas[RegionId(2)]


def find(cluster: Cluster, ts: int = LATEST, *, may_continue: bool = True) -> kv.LookupReply:
    request = kv.LookupRequest(FIRST_EPOCH, (b"z",), Ts(ts), b"i", b"j", 1, False, kv.Follow(b"r"), may_continue)
    answer = cluster.answer(cluster.send(1, Kind.KV_LOOKUP, request))
    assert not answer.refused, answer.detail
    return msgspec.msgpack.decode(answer.frame.body, type=kv.LookupReply)


@timed_or_not
def test_one_request_reads_all_regions_and_counts_for_their_load(cluster: Cluster, ts: int) -> None:
    reads = records(cluster).traffic.reads

    reply = find(cluster, ts)

    assert (reply.values, reply.is_complete, reply.ts == LATEST) == (BOTH, True, ts == LATEST)
    assert records(cluster).traffic.reads == reads + 1


@timed_or_not
def test_a_write_with_an_old_timestamp_commits_after_the_lookup(cluster: Cluster, ts: int) -> None:
    write = kv.AtomicRequest(FIRST_EPOCH, kv.AtomicOp.ADD, b"r2", b"1", cluster.timestamp())
    before_lookup = cluster.timestamp()
    assert find(cluster, ts).is_complete

    answer = cluster.answer(cluster.send(1, Kind.KV_ATOMIC, write, region_id=2))

    assert msgspec.msgpack.decode(answer.frame.body, type=kv.AtomicReply).commit_ts > before_lookup


@timed_or_not
@pytest.mark.parametrize("obstacle", ["write", "lock", "transfer", "partition", "move", "merge", "split"])
@pytest.mark.pure_python
def test_a_region_that_cannot_answer_at_once_is_left_out(cluster: Cluster, obstacle: str, ts: int) -> None:
    assert find(cluster, 0).is_complete
    if obstacle == "write":
        cluster.sync_delay_ms = 100
        cluster.put(1, b"r1", b"new", region_id=2)
        cluster.until(lambda: len(records(cluster).pipeline) > 0)
    elif obstacle == "lock":
        put = kv.Mutation(kv.MutationOp.PUT, b"r1", b"new")
        lock = kv.PrewriteRequest(FIRST_EPOCH, (put,), b"a", cluster.timestamp(), 3000)
        cluster.answer(cluster.send(1, Kind.KV_PREWRITE, lock, region_id=2))
    elif obstacle == "transfer":
        assert records(cluster).transfer_leader(StoreId(2)) is None
    elif obstacle == "partition":
        cluster.cut(1)
        records(cluster).lease.drop()
    elif obstacle == "move":
        records(cluster).begin_leaving()
    elif obstacle == "merge":
        regions.freeze_source(cluster, 2, 3)
    else:
        split = regions.request_split(cluster, 1, b"r", region=records(cluster).region)
        regions.transfer_leadership(cluster, regions.split_regions(cluster.answer(split))[1].id, 2)

    reply = find(cluster, ts)

    assert b"r1" not in reply.values and not reply.is_complete


def test_a_region_is_not_read_below_its_safe_point(cluster: Cluster) -> None:
    ts = cluster.timestamp()
    records(cluster).machine.promised_safe_point = cluster.timestamp()

    assert list(find(cluster, ts).values) == [b"z"]


def test_a_region_that_was_split_off_takes_part(cluster: Cluster) -> None:
    cluster.answer(regions.request_split(cluster, 1, b"r", region=records(cluster).region))
    regions.get(cluster, b"r1")

    assert find(cluster).values == BOTH


def test_only_a_client_that_can_continue_gets_a_part_without_a_timestamp(cluster: Cluster) -> None:
    records(cluster).begin_leaving()

    older, newer = find(cluster, may_continue=False), find(cluster)

    assert newer.ts == LATEST
    assert 0 < newer.changed_ts < older.ts <= newer.issued_ts < cluster.timestamp()


@pytest.mark.parametrize(("region_id", "key"), [(1, b"i"), (3, b"z")])
def test_a_later_lock_commits_above_the_timestamp_that_a_part_names(cluster: Cluster, region_id, key) -> None:
    put = kv.Mutation(kv.MutationOp.PUT, key, b"new")
    lock = kv.PrewriteRequest(FIRST_EPOCH, (put,), b"r1", cluster.timestamp(), 3000, assign_min_commit_ts=True)
    cluster.answer(cluster.send(1, Kind.KV_LOOKUP, kv.LookupRequest(FIRST_EPOCH, (b"r1",), Ts(0)), region_id=2))
    records(cluster).begin_leaving()
    part = find(cluster)

    answer = cluster.answer(cluster.send(1, Kind.KV_PREWRITE, lock, region_id=region_id))

    assert part.ts == LATEST
    assert msgspec.msgpack.decode(answer.frame.body, type=kv.PrewriteReply).min_commit_ts > part.issued_ts


def test_a_prefix_of_the_range_has_the_value_of_the_lookups_moment(cluster: Cluster) -> None:
    def lookup(ts: int) -> object:
        request = kv.LookupRequest(FIRST_EPOCH, (b"i",), Ts(ts), b"i/", b"j", 1)
        answer = cluster.answer(cluster.send(1, Kind.KV_LOOKUP, request))
        return type(answer.detail) if answer.refused else decode(answer.frame.body).values[b"i"]

    decode, before = msgspec.msgpack.Decoder(kv.LookupReply).decode, cluster.timestamp()
    assert lookup(LATEST) == b"1"

    regions.put(cluster, b"i", b"2")
    assert [lookup(LATEST), lookup(before), lookup(0)] == [b"2", b"1", b"2"]

    lock = kv.PrewriteRequest(
        FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"i", b"3"),), b"i", cluster.timestamp(), 3000
    )
    cluster.answer(cluster.send(1, Kind.KV_PREWRITE, lock))
    assert [lookup(LATEST), lookup(0)] == [KeyIsLocked, KeyIsLocked]
