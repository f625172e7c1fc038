"""`lookup` returns what a dict returns, wherever the boundaries of the regions lie."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nokv.client.key_range import KeyRange
from nokv.client.lookup import Found, Query
from nokv.proto.errors import ServerIsBusy
from nokv.proto.fixed_texts import ORACLE_IS_SILENT
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST
from nokv.proto.kv import Follow, LookupReply, ScanReply
from nokv.testing import MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import Simulation

KEYS = st.sampled_from([prefix + bytes([letter]) for prefix in (b"i", b"r") for letter in b"abcd"])
VALUES = st.sampled_from([b"-a", b"-b", b"-c", b"-x"])


@pytest.mark.slow
@settings(max_examples=150)
@given(
    stored=st.dictionaries(KEYS, VALUES),
    own=st.dictionaries(KEYS, st.none() | VALUES, max_size=2),
    splits=st.sets(KEYS, max_size=2),
    keys=st.lists(KEYS, unique=True, max_size=3),
    bounds=st.tuples(KEYS, KEYS),
    limit=st.integers(0, 4),
    reverse=st.booleans(),
)
def test_a_lookup_agrees_with_a_dict(stored, own, splits, keys, bounds, limit, reverse) -> None:
    query = Query(keys, KeyRange(*bounds), limit, reverse, Follow(b"r", 1))

    def check(view, data: dict) -> None:
        pairs = [(key, value) for key, value in data.items() if value and bounds[0] <= key < bounds[1]]
        pairs = sorted(pairs, reverse=reverse)[:limit]
        found = view.lookup(query)
        assert found.pairs == pairs
        assert found.values == {key: data.get(key) for key in (*keys, *(b"r" + value[1:] for _, value in pairs))}

    with MemoryClient(splits=sorted(splits)) as db:
        db.put_many(stored)
        check(db, stored)
        with db.snapshot() as snapshot:
            db.run(lambda tx: (check(tx, stored), tx.write_many(own), check(tx, stored | own)))
            check(snapshot, stored)


STORED = {b"i": b"1", b"r1": b"record", b"z": b"definition"}


def three_regions() -> FakeCluster:
    cluster = FakeCluster(store_count=1, cuts=(b"m", b"t"))
    cluster.put(STORED.items())
    return cluster


def find(cluster: FakeCluster, times: int = 1) -> Found:
    """The cluster keeps only the requests of the last lookup."""
    sim = Simulation(cluster)

    async def scenario() -> Found:
        async with sim.client() as db:
            for _ in range(times):
                cluster.received.clear()
                found = await db.lookup(Query((b"z",), KeyRange(b"i", b"j"), 1, follow=Follow(b"r")))
            return found

    return sim.run(scenario())


@pytest.mark.parametrize("event", ["nothing", "change", "missing record", "silent oracle"])
def test_a_lookup_without_a_timestamp_begins_again_unless_the_other_values_are_older(event: str) -> None:
    cluster = three_regions()
    page = ScanReply(((b"i", b"2" if event == "missing record" else b"1"),))
    replies = [LookupReply(LATEST, {}, {}, page, False, issued_ts=cluster.next_ts())]
    cluster.fail_next(Kind.KV_LOOKUP, *replies, *[ServerIsBusy(ORACLE_IS_SILENT)] * (event == "silent oracle"))
    if event == "change":
        cluster.put([(b"r1", b"record")])

    found = find(cluster)

    assert dict(found.pairs) | found.values == STORED
    assert (found.ts == LATEST) == (event == "nothing")


@pytest.mark.parametrize(("keys_read", "regions"), [(2, [1, 3]), (1, [1, 3, 2])], ids=["both", "one is left out"])
def test_the_regions_of_a_worker_share_a_request(keys_read: int, regions: list[int]) -> None:
    cluster = three_regions()

    @cluster.rule
    def second_worker(one) -> LookupReply | None:
        if one.kind != Kind.KV_LOOKUP or one.region_id == 1:
            return None
        request = one.decoded()
        values = {key: STORED[key] for key in request.keys[:keys_read]}
        return LookupReply(request.ts, values, {}, ScanReply(()), len(values) == len(request.keys), group=2)

    found = find(cluster, times=2)

    assert dict(found.pairs) | found.values == STORED
    assert [one.region_id for one in cluster.received] == regions


@pytest.mark.parametrize("is_behind", [False, True])
def test_each_value_of_a_lookup_must_be_older_than_the_reads_of_all_other_workers(is_behind: bool) -> None:
    cluster = three_regions()
    old, changed, new = (cluster.next_ts() for _ in range(3))
    cluster.fail_next(
        Kind.KV_LOOKUP,
        LookupReply(LATEST, {}, {}, ScanReply(((b"i", b"1"),)), False, issued_ts=new),
        LookupReply(LATEST, {b"z": b"definition"}, {}, ScanReply(()), True, old, old if is_behind else new),
        LookupReply(LATEST, {b"r1": b"record"}, {}, ScanReply(()), True, changed, old),
    )

    assert (find(cluster).ts != LATEST) == is_behind
