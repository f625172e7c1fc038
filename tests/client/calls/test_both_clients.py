"""The behaviour of both clients over real sockets."""

import time
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.proto.control import StoreInfo
from nokv.proto.errors import EpochNotMatch, KeyIsLocked, NotLeader, ServerIsBusy, SnapshotTooOld
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.runtime.topology import Topology, encode
from tests.client.fakes.any_client import AnyClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.fake_nodes import FakeNodes


def test_a_key_can_be_set_read_and_deleted(db: AnyClient) -> None:
    assert db.get(b"k") is None
    assert db.get(b"k", b"none") == b"none"
    assert db.get(b"k", 7) == 7
    db.put(b"k", b"v")
    assert db.get(b"k") == b"v"
    assert db.get(b"k", b"none") == b"v"
    assert db.exists(b"k")
    db.put(bytearray(b"k"), memoryview(b""))
    assert db.get(b"k", b"none") == b""
    assert db.exists(b"k")
    db.delete(b"k")
    assert db.get(b"k") is None
    assert not db.exists(b"k")
    db.delete(b"k")


def test_several_keys_in_different_regions_can_be_written_and_read(db: AnyClient) -> None:
    pairs = [(b"%c%d" % (97 + i % 26, i), b"%d" % i) for i in range(300)]
    for key, value in pairs[:60]:
        db.put(key, value)
    found = db.get_many([key for key, _ in reversed(pairs)])
    assert list(found.items()) == pairs[:60][::-1]
    db.put_many({b"a": b"1", b"b": bytearray(b"2")})
    db.put_many(iter([(b"q", b"3"), (b"r", b"4")]))
    db.delete_many([b"a", b"q"][:1])
    assert db.get_many([b"a", b"b", b"q", b"r"]) == {b"b": b"2", b"q": b"3", b"r": b"4"}
    db.put_many({b"a": b"5", b"k": b"6", b"z": b"7"})
    assert db.get_many([b"a", b"k", b"z"]) == {b"a": b"5", b"k": b"6", b"z": b"7"}
    db.delete_many([b"b", b"k", b"r"])
    assert db.get_many([b"a", b"b", b"k", b"r", b"z"]) == {b"a": b"5", b"z": b"7"}


def test_scans_return_pairs_in_order_in_both_directions(db: AnyClient, cluster: FakeCluster) -> None:
    """Over region boundaries, with limits and pages of any size."""
    keys = sorted(
        {b"a", b"ab", b"ab\0", b"ab\0\0", b"ab\x01", b"gz", b"h", b"h\0", b"oo", b"p", b"zz", b"\xff", b"\xff\xff"}
    )
    cluster.put((key, b"v" + key) for key in keys)
    pairs = [(key, b"v" + key) for key in keys]
    for page in (1, 2, 1000):
        assert db.scan(page=page) == pairs
        assert db.scan(reverse=True, page=page) == pairs[::-1]
        assert db.scan(b"ab", b"h\0", page=page) == [p for p in pairs if b"ab" <= p[0] < b"h\0"]
        assert db.scan(b"ab", b"p", reverse=True, page=page) == [p for p in pairs if b"ab" <= p[0] < b"p"][::-1]
        assert db.scan(prefix=b"ab", page=page) == [p for p in pairs if p[0].startswith(b"ab")]
        assert db.scan(prefix=b"\xff", page=page) == pairs[-2:]
        assert db.scan(b"ab", limit=6, page=page) == pairs[1:7]
        assert db.scan(limit=6, reverse=True, page=page) == pairs[::-1][:6]
        assert db.scan(b"h", b"h", page=page) == db.scan(b"z", b"a", page=page) == []
    assert db.scan(keys_only=True, limit=3) == [(key, b"") for key in keys[:3]]
    first = db.scan(limit=1)[0]
    assert (first.key, first.value) == pairs[0]
    with pytest.raises(nokv.UsageError):
        db.scan(limit=0)


def test_scans_can_continue_behind_a_key(db: AnyClient, cluster: FakeCluster) -> None:
    """In both directions, on a client and on a snapshot, with a prefix and bounds."""
    cluster.put((b"%c%d" % (letter, number), b"v") for letter in b"agz" for number in range(5))
    for reverse in (False, True):
        pages: list[nokv.KV] = db.scan(prefix=b"g", limit=2, reverse=reverse)
        while page := db.scan(prefix=b"g", after=pages[-1].key, limit=2, reverse=reverse):
            pages += page
        assert pages == db.scan(prefix=b"g", reverse=reverse)
        assert len(pages) == 5
    assert [key for key, _ in db.scan(b"g2", b"g4", prefix=b"g")] == [b"g2", b"g3"]
    assert [key for key, _ in db.scan(b"a", prefix=b"z", after=b"z3")] == [b"z4"]
    assert db.scan(b"h", prefix=b"g") == []
    assert db.snapshot_reads(None, lambda snapshot: snapshot.scan(after=b"z3"))[1] == [(b"z4", b"v")]


def test_a_limited_scan_fetches_no_more_than_its_limit(db: AnyClient, cluster: FakeCluster) -> None:
    cluster.put((b"a%03d" % i, b"v") for i in range(100))
    assert len(db.scan(limit=4)) == 4
    assert [request.limit for request in cluster.requests(Kind.KV_SCAN)] == [4]  # type: ignore[attr-defined]


def test_a_scan_reads_from_one_snapshot(db: AnyClient, cluster: FakeCluster) -> None:
    """Later writes are not visible, and splits have no effect."""
    cluster.put((b"%c%d" % (97 + i, i), b"old") for i in range(20))
    scanned = []

    def disturb(received: Any) -> None:
        if received.kind == Kind.KV_SCAN:
            scanned.append(received)
            if len(scanned) in (2, 4):
                cluster.put((b"%c%d" % (97 + i, i), b"new") for i in range(26))
                cluster.split((b"d", b"r")[len(scanned) // 4])

    cluster.rule(disturb)
    pairs = db.scan(page=3)
    assert len(pairs) == 20
    assert {pair.value for pair in pairs} == {b"old"}
    assert len({request.ts for request in cluster.requests(Kind.KV_SCAN)}) == 1  # type: ignore[attr-defined]
    assert len(db.scan()) == 26


def test_snapshots_do_not_see_later_writes(db: AnyClient) -> None:
    db.put(b"a", b"1")
    db.put(b"z", b"1")
    before = db.now()
    db.put(b"a", b"2")
    db.delete(b"z")
    reads = (lambda s: s.get(b"a"), lambda s: s.get_many([b"a", b"z"]), lambda s: s.scan(), lambda s: s.get(b"q", b"-"))
    assert db.snapshot_reads(before, *reads) == [
        before,
        b"1",
        {b"a": b"1", b"z": b"1"},
        [(b"a", b"1"), (b"z", b"1")],
        b"-",
    ]
    ts, *found = db.snapshot_reads(None, *reads)
    assert ts > before
    assert found == [b"2", {b"a": b"2"}, [(b"a", b"2")], b"-"]
    with pytest.raises(nokv.UsageError, match="enter its with block"):
        db.client.snapshot().ts  # noqa: B018
    for wrong in (0, -5, 1 << 64):
        with pytest.raises(nokv.UsageError):
            db.client.snapshot(wrong)


def test_a_snapshot_below_the_safe_point_is_refused(db: AnyClient, cluster: FakeCluster) -> None:
    cluster.rule(lambda received: SnapshotTooOld(Ts(5), Ts(9)) if received.kind == Kind.KV_GET else None)
    with pytest.raises(nokv.SnapshotTooOldError) as caught:
        db.snapshot_reads(5, lambda s: s.get(b"k"))
    assert (caught.value.ts, caught.value.safepoint) == (5, 9)


def test_the_store_evaluates_atomic_operations(db: AnyClient) -> None:
    assert db.cas(b"k", None, b"1") == nokv.CasResult(True, b"1")
    assert db.cas(b"k", None, b"2") == (False, b"1")
    assert db.cas(b"k", b"1", b"2").swapped
    assert db.cas(b"k", b"2", None) == (True, None)
    assert db.get(b"k") is None
    assert [db.add(b"n"), db.add(b"n", 41), db.add(b"n", -2)] == [1, 42, 40]
    assert [db.min(b"n", 50), db.min(b"n", 7), db.max(b"n", 3), db.max(b"n", 9)] == [40, 7, 7, 9]
    assert [db.append(b"s", b"ab"), db.append(b"s", b"c")] == [2, 3]
    assert db.get(b"s") == b"abc"
    with pytest.raises(nokv.WrongTypeError) as caught:
        db.add(b"s")
    assert caught.value.key == b"s"
    assert caught.value.outcome == "not_applied"


@pytest.mark.parametrize("method", ["get", "exists", "delete", "put", "cas", "add", "append"])
def test_invalid_keys_are_refused_before_anything_is_sent(db: AnyClient, cluster: FakeCluster, method: str) -> None:
    more: tuple[Any, ...] = {"put": (b"v",), "cas": (None, b"v"), "append": (b"x",)}.get(method, ())
    call = getattr(db, method)
    with pytest.raises(TypeError, match="encode"):
        call("text", *more)
    with pytest.raises(TypeError, match="int"):
        call(5, *more)
    with pytest.raises(nokv.UsageError, match="at least one byte"):
        call(b"", *more)
    with pytest.raises(nokv.LimitError) as caught:
        call(b"k" * 401, *more)
    assert (caught.value.what, caught.value.limit, caught.value.actual) == ("key_bytes_max", 400, 401)
    assert cluster.received == []


def test_invalid_values_and_numbers_are_refused(db: AnyClient, cluster: FakeCluster) -> None:
    with pytest.raises(TypeError, match="value is a str"):
        db.put(b"k", "text")
    with pytest.raises(nokv.LimitError, match="value_bytes_max"):
        db.put(b"k", b"x" * ((1 << 20) + 1))
    with pytest.raises(nokv.LimitError, match="txn_bytes_max"):
        db.put_many((b"%d" % i, b"x" * (1 << 20)) for i in range(17))
    for wrong in ({"limit": 0}, {"limit": -1}, {"page": 0}, {"end": b""}, {"after": b""}):
        with pytest.raises(nokv.UsageError):
            db.client.scan(**wrong)
    assert [request.region_id for request in cluster.received] == [0, 0, 0], "only limits and routes were requested"


def test_the_client_uses_the_limits_of_the_nodes(kind: str) -> None:
    with FakeNodes(FakeCluster(limits={"key_bytes_max": 10, "value_bytes_max": 5})) as nodes:
        db = AnyClient(kind, nodes.url)
        db.put(b"k", b"v")
        assert db.get(b"written before") is None and db.delete(b"written before") is None
        with pytest.raises(nokv.LimitError, match="key_bytes_max"):
            db.put(b"k" * 11, b"v")
        with pytest.raises(nokv.LimitError, match="value_bytes_max"):
            db.put(b"k", b"vvvvvv")
        db.end()


def test_a_write_succeeds_after_redirects_to_other_leaders(db: AnyClient, cluster: FakeCluster) -> None:
    """The write succeeds after several refusals."""
    wrong = NotLeader(RegionId(1), StoreId(2)), NotLeader(RegionId(1)), EpochNotMatch(RegionId(1))
    cluster.fail_next(Kind.KV_ONE_PHASE, *wrong, ServerIsBusy("x", 5))
    db.put(b"a", b"v")
    assert db.get(b"a") == b"v"
    assert cluster.count(Kind.KV_ONE_PHASE) == 5


def test_the_client_finds_split_regions_and_new_leaders(db: AnyClient, cluster: FakeCluster) -> None:
    """The client learns of both from the nodes."""
    db.put(b"a", b"1")
    cluster.split(b"b")
    for region_id in cluster.regions:
        cluster.set_leader(region_id, 2)
    cluster.set_leader(0, 3)
    db.put(b"c", b"2")
    assert db.get_many([b"a", b"c"]) == {b"a": b"1", b"c": b"2"}


@pytest.mark.sample(1)
def test_a_write_with_a_lost_reply_is_applied_once(db: AnyClient, cluster: FakeCluster) -> None:
    cluster.fail_next(Kind.KV_ATOMIC, Fault.LOSE_REPLY)
    assert db.add(b"n", 5) == 5
    assert db.add(b"n", 5) == 10
    stamps = [request.start_ts for request in cluster.requests(Kind.KV_ATOMIC)]  # type: ignore[attr-defined]
    assert len(stamps) > 2
    assert len(set(stamps)) == 2


def test_a_write_without_an_answer_has_an_unknown_outcome(db: AnyClient, cluster: FakeCluster) -> None:
    db.put(b"k", b"v")
    cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind in (Kind.KV_GET, Kind.KV_ONE_PHASE) else None)
    began = time.monotonic()
    with nokv.deadline(0.3), pytest.raises(nokv.TimeoutError) as caught:
        db.put(b"k", b"w")
    assert 0.29 < time.monotonic() - began < 3.0
    assert caught.value.outcome == "unknown"
    assert caught.value.attempts >= 2
    assert 0.29 < caught.value.elapsed < 3.0
    with nokv.deadline(0.2), pytest.raises(nokv.TimeoutError) as caught:
        db.get(b"k")
    assert caught.value.outcome == "not_applied"


def test_an_expired_lock_is_resolved(db: AnyClient, cluster: FakeCluster) -> None:
    lock = KeyIsLocked(b"k", b"k", Ts(5), 50, 0, Ts(0))
    cluster.fail_next(Kind.KV_GET, lock)
    assert db.get(b"k") is None
    assert cluster.count(Kind.KV_CHECK_TXN_STATUS) == 1
    assert cluster.count(Kind.KV_RESOLVE_LOCK) == 1


def test_the_client_survives_the_restart_of_a_node(kind: str, cluster: FakeCluster, nodes: FakeNodes) -> None:
    causes: list[str] = []

    class Log:
        def start(self, operation: str) -> None: ...

        def retry(self, operation: str, attempt: int, cause: nokv.NokvError, delay_s: float, trace: str) -> None:
            causes.append(str(cause))

        def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None: ...

        def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None: ...

    db = AnyClient(kind, nodes.url, hooks=[Log()])
    db.put(b"a", b"1")
    nodes.kill(1)
    cluster.set_leader(1, 2)
    cluster.set_leader(0, 2)
    db.put(b"a", b"2")
    assert db.get(b"a") == b"2"
    nodes.revive(1)
    cluster.set_leader(1, 1)
    assert db.get(b"a") == b"2"
    db.end()
    # The client notices the lost connection while a request waits for its answer, or before it sends the next one.
    seen = ("closed by the node", "refused", "no connection")
    assert any(text in cause for cause in causes for text in seen), f"the lost connection is noticed: {causes}"
    assert not any("in time" in cause for cause in causes), "and no request waited for a timeout"


def test_the_client_connects_if_the_first_seed_is_down(kind: str, cluster: FakeCluster, nodes: FakeNodes) -> None:
    nodes.kill(1)
    cluster.set_leader(0, 2)
    cluster.set_leader(1, 2)
    db = AnyClient(kind, nodes.url)
    db.put(b"a", b"1")
    assert db.get(b"a") == b"1"
    db.end()


def test_the_cluster_view_lists_nodes_and_regions(db: AnyClient, cluster: FakeCluster, nodes: FakeNodes) -> None:
    stores = db.wait(db.client.cluster.nodes())
    assert [store.id for store in stores] == [1, 2, 3]
    routes = db.wait(db.client.cluster.regions())
    assert [(r.region.start, r.region.end, r.leader_store) for r in routes] == [
        (b"", b"h", 1),
        (b"h", b"p", 2),
        (b"p", b"", 3),
    ]
    assert db.wait(db.client.cluster.status()).state == "healthy"
    cluster.leaders[RegionId(2)] = StoreId(0)
    nodes.kill(3)
    status = db.wait(db.client.cluster.status())
    assert (status.state, status.regions, status.regions_without_leader) == ("degraded", 3, 1)
    assert [node.status is not None for node in status.nodes] == [True, True, False]
    assert (
        "refused" in status.nodes[2].error
        or "no connection" in status.nodes[2].error
        or "closed" in status.nodes[2].error
    )


def test_long_lists_of_regions_are_loaded_in_pages(kind: str) -> None:
    cuts = tuple(b"%05d" % i for i in range(1, 2500))
    with FakeNodes(FakeCluster(cuts=cuts)) as nodes:
        db = AnyClient(kind, nodes.url)
        db.connect()
        assert nodes.cluster.count(Kind.ROUTES) == 3
        db.put(b"01234x", b"v")
        assert db.get(b"01234x") == b"v"
        assert nodes.cluster.count(Kind.ROUTES) == 3
        assert len(db.wait(db.client.cluster.regions())) == 2500
        db.end()


def test_a_client_with_a_topology_file_needs_no_directory(
    kind: str, cluster: FakeCluster, nodes: FakeNodes, tmp_path: Path
) -> None:
    """Regions, leaders and addresses come from the file, so the client does not load the routes."""
    stores = tuple(StoreInfo(s.id, s.client_addr, f"peer-{s.id}.invalid:7000") for s in cluster.stores.values())
    leaders = {RegionId(region_id): StoreId(region_id) for region_id in cluster.regions}
    path = tmp_path / "topology.json"
    path.write_bytes(encode(Topology(cluster.cluster_id, stores, tuple(cluster.regions.values()), leaders)))
    cluster.put([(b"a", b"1"), (b"k", b"2"), (b"z", b"3")])
    db = AnyClient(kind, None, topology=str(path))
    assert [db.get(key) for key in (b"a", b"k", b"z")] == [b"1", b"2", b"3"]
    assert cluster.count(Kind.ROUTES) == 0
    assert {received.store_id for received in cluster.received} == {1, 2, 3}
    assert cluster.count(Kind.KV_GET) == 3, "each request goes directly to the leader"
    db.put(b"z", b"4")
    assert db.get(b"z") == b"4"
    db.end()


def test_the_client_sends_its_name(kind: str, cluster: FakeCluster, nodes: FakeNodes) -> None:
    db = AnyClient(kind, nodes.url, client_name="reporter")
    db.connect()
    db.end()
    assert set(cluster.names) == {"reporter"}


def test_a_closed_client_refuses_calls(db: AnyClient) -> None:
    db.put(b"k", b"v")
    db.wait(db.client.close())
    for name, *arguments in (("get", b"k"), ("put", b"k", b"v"), ("scan",), ("now",)):
        with pytest.raises(nokv.ClientClosedError):
            getattr(db, str(name))(*arguments)


def test_hooks_are_called_for_calls_and_retries(kind: str, cluster: FakeCluster, nodes: FakeNodes) -> None:
    class Log:
        def __init__(self) -> None:
            self.lines: list[tuple[Any, ...]] = []

        def start(self, operation: str) -> None:
            self.lines.append(("start", operation))

        def retry(self, operation: str, attempt: int, cause: nokv.NokvError, delay_s: float, trace: str) -> None:
            assert delay_s >= 0
            self.lines.append(("retry", operation, attempt, cause.code))

        def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
            assert elapsed_s >= 0
            self.lines.append(("end", operation, type(error).__name__))

        def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
            raise AssertionError("there is no transaction")

    hooks = Log()
    db = AnyClient(kind, nodes.url, hooks=[hooks])
    db.connect()
    hooks.lines.clear()
    cluster.fail_next(Kind.KV_GET, ServerIsBusy("x", 1), ServerIsBusy("x", 1))
    db.get(b"k")
    db.put(b"s", b"x")
    with pytest.raises(nokv.WrongTypeError):
        db.add(b"s")
    db.end()
    assert hooks.lines == [
        ("start", "get"), ("retry", "get", 1, "busy"), ("retry", "get", 2, "busy"), ("end", "get", "NoneType"),
        ("start", "put"), ("end", "put", "NoneType"),
        ("start", "add"), ("end", "add", "WrongTypeError"),
    ]  # fmt: skip


def test_a_call_has_the_same_trace_in_hooks_errors_logs_and_requests(
    kind: str, cluster: FakeCluster, nodes: FakeNodes, caplog: pytest.LogCaptureFixture
) -> None:
    """With the trace, an operator finds a slow call of a client in the slow logs of the nodes."""
    ends: list[tuple[str, float, str]] = []
    retried: list[str] = []

    class Watch:
        def start(self, operation: str) -> None: ...

        def retry(self, operation: str, attempt: int, cause: nokv.NokvError, delay_s: float, trace: str) -> None:
            retried.append(trace)

        def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
            ends.append((operation, elapsed_s, trace))

        def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None: ...

    caplog.set_level("DEBUG", "nokv.net")
    db = AnyClient(kind, nodes.url, hooks=[Watch()])
    db.connect()
    ends.clear()
    cluster.received.clear()
    cluster.rule(lambda _asked: time.sleep(0.002))  # uvloop's clock has a resolution of 1 ms
    cluster.fail_next(Kind.KV_ONE_PHASE, ServerIsBusy("x", 1))
    db.put(b"k", b"text")
    db.get_many([b"a", b"z"])
    with pytest.raises(nokv.WrongTypeError) as caught:
        db.add(b"k")
    db.end()
    (put, many, add), received = [trace for _, _, trace in ends], cluster.received
    assert len({put, many, add}) == 3 and all(len(trace) == 8 for trace in (put, many, add))
    assert retried == [put]
    sent = [(one.kind, f"{one.trace:08x}") for one in received if one.kind != Kind.HELLO]
    assert sent[:3] == [(Kind.TSO, put), (Kind.KV_ONE_PHASE, put), (Kind.KV_ONE_PHASE, put)]
    assert {trace for sort, trace in sent if sort == Kind.KV_LOOKUP} == {many}
    assert sent[-1] == (Kind.KV_ATOMIC, add) and caught.value.trace == add
    lines = [record.getMessage() for record in caplog.records if f"trace {put}" in record.getMessage()]
    assert len(lines) == 2 and "attempt 1" in lines[0] and lines[1].startswith("put: ok after")
    assert all(elapsed_s > 0 for _, elapsed_s, _ in ends), "the time is measured when the answer arrives"


def test_logs_above_debug_contain_no_keys_or_values(
    kind: str, cluster: FakeCluster, nodes: FakeNodes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "nokv")
    cluster.fail_next(Kind.KV_ONE_PHASE, ServerIsBusy("x", 1))
    cluster.fail_next(Kind.KV_GET, KeyIsLocked(b"secret-key", b"secret-key", Ts(5), 1, 0, Ts(0)))
    db = AnyClient(kind, nodes.url)
    db.put(b"secret-key", b"secret-value")
    assert db.get(b"secret-key") == b"secret-value"
    nodes.kill(3)
    with nokv.deadline(0.3), pytest.raises(nokv.NokvError):
        db.get(b"secret-key")
    db.end()
    assert {record.name for record in caplog.records} >= {"nokv.net", "nokv.txn"}
    assert any("attempt 1" in record.getMessage() for record in caplog.records)
    assert not any("secret" in record.getMessage() for record in caplog.records if record.levelname != "DEBUG")
