"""Counts, range deletions and drops work on pages, and in several regions at once. The clients use real sockets."""

import threading
from itertools import pairwise
from typing import Any

import pytest

import nokv
from nokv.client._async import interface as async_interface
from nokv.client._async import range_deletions as async_deletions
from nokv.client._sync import interface as sync_interface
from nokv.client._sync import range_deletions as sync_deletions
from nokv.proto import kv
from nokv.proto.access import denial, throttling
from nokv.proto.errors import NotLeader
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId
from nokv.tables._async import drops as async_drops
from nokv.tables._sync import drops as sync_drops
from tests.client.fakes.any_client import AnyClient
from tests.client.fakes.fake_cluster import FakeCluster, ReceivedRequest

KEYS = [b"%c%03d" % (letter, number) for letter in b"ajq" for number in range(40)]
"""Forty keys in each of the three regions."""


@pytest.fixture(autouse=True)
def small_pages(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.limits["scan_page_keys_max"] = 7
    for module in (async_deletions, sync_deletions):
        monkeypatch.setattr(module, "DELETE_PAGE_KEYS", 10)
    for module in (async_drops, sync_drops):
        monkeypatch.setattr(module, "DROP_KEYS", 5)
        monkeypatch.setattr(module, "SMALL_BATCHES", 2)


@pytest.fixture
def filled(db: AnyClient) -> AnyClient:
    db.put_many(dict.fromkeys(KEYS, b"v"))
    return db


def count(db: AnyClient, *bounds: bytes) -> int:
    interface = sync_interface if db.kind == "blocking" else async_interface
    return db.wait(interface.count_pairs(db.client.scan(*bounds, keys_only=True)))


# ---- counts ---------------------------------------------------------------------------------------------------------


def test_a_count_asks_all_regions_at_one_timestamp_and_gets_no_keys(filled: AnyClient, cluster: FakeCluster) -> None:
    assert count(filled) == len(KEYS)

    requests: list[Any] = cluster.requests(Kind.KV_SCAN)
    assert all(request.count_only for request in requests)
    assert len({request.ts for request in requests}) == 1
    assert {request.start for request in requests[:6]} >= {b"", b"h", b"p"}


def test_the_workers_count_spaces_tables_and_selections(table: Any, filled: AnyClient, cluster: FakeCluster) -> None:
    space = filled.client.space(b"j", key=nokv.Raw(), value=nokv.Raw())
    cluster.received.clear()

    counts = [filled.wait(one.count()) for one in (space, table, table.find("n", start=30))]

    assert counts == [40, 40, 10]
    assert all(request.count_only or request.limit == 1 for request in cluster.requests(Kind.KV_SCAN))


def test_a_count_has_bounds(filled: AnyClient) -> None:
    assert [count(filled, b"a035", b"q002"), count(filled, b"h", b"j"), count(filled, b"j005", b"p")] == [47, 0, 35]


def test_a_count_is_exact_with_a_split_and_a_new_leader(filled: AnyClient, cluster: FakeCluster) -> None:
    @cluster.rule
    def split_and_new_leader(received: ReceivedRequest) -> object:
        if received.kind != Kind.KV_SCAN:
            return None
        if cluster.count(Kind.KV_SCAN) == 4:
            cluster.split(b"q020")
            cluster.put([(b"a039+", b"too late")])
            return NotLeader(RegionId(received.region_id))
        return None

    assert count(filled) == len(KEYS)


def test_a_count_reads_one_region_at_a_time_after_a_rate_limit(filled: AnyClient, cluster: FakeCluster) -> None:
    assert len(filled.scan()) == len(KEYS)  # resolves the last locks
    cluster.received.clear()
    waits = [throttling("rate", wait_ms) for wait_ms in (600_000, 600_000, 1)]
    cluster.rule(lambda received: waits.pop() if waits and received.kind == Kind.KV_SCAN else None)

    assert count(filled) == len(KEYS)

    starts = [request.start for request in cluster.requests(Kind.KV_SCAN)[3:]]
    assert starts == sorted(starts)


def test_each_page_of_a_count_has_a_whole_timeout(filled: AnyClient, cluster: FakeCluster, nodes: Any) -> None:
    class Calls(nokv.Hooks):
        pages = 0

        def start(self, operation: str) -> None:
            self.pages += operation == "scan"

    assert len(filled.scan()) == len(KEYS)  # resolves the last locks
    cluster.received.clear()

    @cluster.rule
    def one_page_for_each_call(received: ReceivedRequest) -> object:
        if received.kind != Kind.KV_SCAN or received.store_id != cluster.leaders[received.region_id]:
            return None
        if calls.pages in served:
            return throttling("rate", 1)
        served.add(calls.pages)
        return None

    served: set[int] = set()
    hooked = AnyClient(filled.kind, nodes.url, hooks=[calls := Calls()])
    try:
        assert count(hooked) == len(KEYS)
    finally:
        hooked.end()

    assert cluster.count(Kind.KV_SCAN) > calls.pages


def test_entries_that_an_imported_definition_has_left_are_no_records(db: AnyClient, cluster: FakeCluster) -> None:
    kind = nokv.Table if db.kind == "blocking" else nokv.AsyncTable
    plain, indexed = (
        kind(db.client, "t", nokv.Json(dict[str, str]), key=("shop", "id"), indexes=indexes)
        for indexes in ({}, {"state": nokv.Index("shop", "state", local=True)})
    )
    db.wait(plain.create())
    db.wait(plain.put_many([{"shop": "a/b", "id": f"\0x/{number}", "state": "new"} for number in range(10)]))
    exported = dict(db.scan())
    db.wait(indexed.create())
    db.put_many(exported)

    assert len(db.scan(prefix=b"_table/t/r/")) == 20
    assert db.wait(plain.count()) == 10


# ---- range deletions ------------------------------------------------------------------------------------------------


def test_concurrent_deletions_have_one_timestamp(filled: AnyClient, cluster: FakeCluster) -> None:
    assert filled.delete_range(b"a005", b"q035", concurrency=4) == 110

    assert [pair.key for pair in filled.scan()] == KEYS[:5] + KEYS[-5:]
    assert len({request.start_ts for request in cluster.requests(Kind.KV_DELETE_RANGE)}) == 1


@pytest.mark.parametrize("concurrency", [1, 3])
def test_a_failed_deletion_reports_its_applied_part(filled: AnyClient, cluster: FakeCluster, concurrency: int) -> None:
    @cluster.rule
    def refuse(received: ReceivedRequest) -> object:
        return denial("no") if received.kind == Kind.KV_DELETE_RANGE and received.decoded().start >= b"j010" else None

    with pytest.raises(nokv.PermissionDeniedError) as raised:
        filled.delete_range(b"a", b"p", concurrency=concurrency)

    left = [pair.key for pair in filled.scan()]
    assert raised.value.outcome == "unknown"
    assert left[-70:] == KEYS[50:]
    assert concurrency > 1 or len(left) == 70


@pytest.mark.parametrize("concurrency", [0, -1, "4", None])
def test_the_concurrency_must_be_a_positive_int(db: AnyClient, concurrency: object) -> None:
    with pytest.raises(nokv.UsageError, match="concurrency must be an int above 0"):
        db.delete_range(prefix=b"a", concurrency=concurrency)


def test_a_repeated_deletion_begins_at_the_first_key_with_a_value(filled: AnyClient, cluster: FakeCluster) -> None:
    assert filled.delete_range(b"a", b"j030") == 70
    cluster.received.clear()

    assert filled.delete_range(b"a", b"j033") == 3

    assert [request.start for request in cluster.requests(Kind.KV_DELETE_RANGE)] == [b"j030"]


def test_a_short_page_is_followed_by_a_scan(filled: AnyClient, cluster: FakeCluster) -> None:
    filled.delete_many(KEYS[:30])
    pages = [kv.DeleteRangeReply(0, True, b"a010", 0)]
    cluster.rule(lambda received: pages.pop() if pages and received.kind == Kind.KV_DELETE_RANGE else None)

    assert filled.delete_range(prefix=b"a") == 10

    assert [request.start for request in cluster.requests(Kind.KV_DELETE_RANGE)] == [b"a", b"a030"]


def test_a_user_who_may_only_write_can_repeat_a_deletion(filled: AnyClient, cluster: FakeCluster) -> None:
    cluster.rule(lambda received: denial("no") if received.kind == Kind.KV_SCAN else None)

    assert [filled.delete_range(b"a", end) for end in (b"a025", b"j025")] == [25, 40]


# ---- drops ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def table(db: AnyClient, cluster: FakeCluster) -> Any:
    """A table with its definition, its index and each half of its records in different regions."""
    kind = nokv.Table if db.kind == "blocking" else nokv.AsyncTable
    table = kind(db.client, "t", nokv.Json(dict[str, int]), key="id", indexes={"n": nokv.Index("n")})
    for boundary in (b"_table/t/i/", b"_table/t/r/", table.partition_key(20)):
        cluster.split(boundary)
    db.wait(table.create())
    db.wait(table.put_many([{"id": number, "n": number} for number in range(40)]))
    return table


def test_a_drop_empties_its_regions_at_the_same_time(table: Any, db: AnyClient, cluster: FakeCluster) -> None:
    cluster.received.clear()

    assert db.wait(table.drop())

    scanned = [received.region_id for received in cluster.received if received.kind == Kind.KV_SCAN]
    index, last = cluster.region_of(b"_table/t/i/").id, cluster.region_of(b"_table/t/s").id
    assert scanned[: scanned.index(last)].count(index) < 8
    assert db.scan() == []


def is_serial(cluster: FakeCluster, first: int = 0) -> bool:
    """Whether a drop has scanned its keys in ascending order, apart from the final rescan."""
    starts = [request.start for request in cluster.requests(Kind.KV_SCAN)][first:]
    return sum(later < earlier for earlier, later in pairwise(starts)) <= 1


def test_a_drop_calls_hooks_only_in_its_own_thread(table: Any, db: AnyClient, cluster: FakeCluster, nodes: Any) -> None:
    threads = set()

    class Threads(nokv.Hooks):
        def start(self, operation: str) -> None:
            threads.add(threading.get_ident())

    hooked = AnyClient(db.kind, nodes.url, hooks=[Threads()])
    cluster.received.clear()
    try:
        assert hooked.wait(table.on(hooked.client).drop())
    finally:
        hooked.end()

    assert len(threads) == 1
    assert is_serial(cluster)


@pytest.mark.parametrize("scans", [1, 5], ids=["at first", "in a part"])
def test_a_drop_has_no_parts_after_a_rate_limit(table: Any, db: AnyClient, cluster: FakeCluster, scans: int) -> None:
    cluster.received.clear()
    waits = [throttling("rate", 1)]
    cluster.rule(lambda _received: waits.pop() if waits and cluster.count(Kind.KV_SCAN) >= scans else None)

    assert db.wait(table.drop())

    assert is_serial(cluster, first=0 if scans == 1 else 12)
    assert db.scan() == []


def test_a_failed_part_keeps_the_definition_until_a_create_finishes_the_drop(
    table: Any, db: AnyClient, cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    last = cluster.region_of(b"_table/t/s").id
    cluster.rule(lambda received: denial("no") if received.region_id == last else None)
    with pytest.raises(nokv.PermissionDeniedError, match="a part of the call may be done"):
        db.wait(table.drop())
    assert b"dropping" in db.get(b"_table/t/")
    cluster.rules.clear()

    db.wait(table.create())

    assert db.scan(b"_table/t/i/", b"_table/t/s") == []
    assert 'create() first finishes the drop of the earlier table "t"' in caplog.text
