"""The limit for writes of the same key, and requests that need a newer data format."""

import pytest
from msgspec.structs import astuple, replace

from nokv.config import LimitsSection, NodeConfig
from nokv.proto import control, errors, kv
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import LATEST, Ts, physical_ms, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.stats import Problem
from nokv.proto.updates import Add, encode_steps
from nokv.workers.gc import old_versions
from nokv.workers.policies.contention import KeyThrottle
from tests.server.workers.cluster import Answer, Cluster


def busy(wait_ms: int) -> errors.ServerIsBusy:
    return errors.ServerIsBusy("limits.key_writes_per_s_max", wait_ms, b"k")


def test_the_writes_of_a_key_per_second_are_limited() -> None:
    throttle = KeyThrottle(3)
    refusals = [throttle.refusal((b"k",), 1000 + at) for at in range(5)]
    assert refusals == [None, None, None, busy(997), busy(996)]
    assert throttle.refusal((b"other", b"k"), 1500) == busy(500), "the refusal must name the key with too many writes"
    assert throttle.refusal((b"other",), 1500) is None, "refused writes must not count"
    assert throttle.refusal((b"k",), 2000) is None


@pytest.mark.pure_python
def test_a_nearly_full_disk_refuses_only_the_key_whose_old_versions_fill_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_versions, "NOTED_BYTES", 10_000)
    cluster, needed_bytes = Cluster(), NodeConfig().storage.free_bytes_resume
    core = cluster.core(leader := cluster.leader())

    def put(key: bytes, size_bytes: int = 5000) -> Answer:
        mutation = kv.Mutation(kv.MutationOp.PUT, key, bytes(size_bytes))
        request = kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), cluster.timestamp(), True)
        return cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, request))

    assert not any(put(b"bits").refused for _ in range(5))
    assert [(one.key, one.old_bytes) for one in core.metrics.report().hot] == [('"bits"', 20_000)]

    core.set_disk(free_bytes=needed_bytes + 19_000, full=False)
    assert not put(b"bits").refused, "the guard is an option"
    core.apply_settings(replace(core.host.config, limits=LimitsSection(guard_old_versions=True)))
    assert 'old versions of the key "bits"' in str(put(b"bits").detail)
    assert not any(answer.refused for answer in (put(b"other"), put(b"other"), put(b"bits", 1)))

    core.old_versions.collect(ts_of(physical_ms(cluster.timestamp()) + old_versions.PERIOD_MS))
    assert not put(b"bits").refused


def test_a_throttled_key_refuses_new_writes_but_not_the_end_of_transactions() -> None:
    """A client must be able to commit a transaction whose keys are throttled. A refused commit would leave a lock."""
    cluster = Cluster(config=NodeConfig(limits=LimitsSection(key_writes_per_s_max=2)))
    leader = cluster.leader()

    def ask(kind: Kind, request: kv.WriteRequest) -> Answer:
        return cluster.answer(cluster.send(leader, kind, request))

    start_ts = cluster.timestamp()
    mutation = kv.Mutation(kv.MutationOp.PUT, b"k", b"v")
    locked = ask(Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, (mutation,), b"k", start_ts, 3000))
    assert not locked.refused, locked.detail
    committed = ask(Kind.KV_COMMIT, kv.CommitRequest(FIRST_EPOCH, (b"k",), start_ts, cluster.timestamp()))
    assert not committed.refused, committed.detail
    answers = [
        ask(Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, (mutation,), cluster.timestamp(), True))
        for _ in range(4)
    ]
    refused = [answer.detail for answer in answers if answer.refused]
    assert 2 <= len(refused) <= 3, "one of four writes may pass the limit, because a new second may have begun"
    assert all(isinstance(detail, errors.ServerIsBusy) and detail.retry_after_ms > 0 for detail in refused)
    assert cluster.core(leader).metrics.stats().throttled == len(refused)


def tell_format(cluster: Cluster, leader: int, data_format: int, problem: Problem | None = None) -> None:
    stores = control.Stores(cluster.core(leader).stores.stores, data_format=data_format, format_problem=problem)
    cluster.stores[leader].inbox.append((b"M", encode(Kind.STORES, 0, 0, encode_body(stores))))


def test_below_the_serving_format_reads_and_their_lock_resolution_are_served() -> None:
    cluster = Cluster()
    cluster.data_format = 1
    leader, ts = cluster.leader(), cluster.timestamp()
    requests = {
        Kind.KV_GET: kv.GetRequest(FIRST_EPOCH, b"k", ts),
        Kind.KV_CHECK_TXN_STATUS: kv.CheckTxnStatusRequest(FIRST_EPOCH, b"k", ts, ts, ts, True),
        Kind.KV_BATCH_ROLLBACK: kv.BatchRollbackRequest(FIRST_EPOCH, (b"k",), ts),
    }
    assert not [
        kind for kind, request in requests.items() if cluster.answer(cluster.send(leader, kind, request)).refused
    ]


@pytest.mark.parametrize(
    ("kind", "read", "fields"),
    [
        (Kind.KV_LOOKUP, kv.LookupRequest(FIRST_EPOCH, (b"k",), LATEST), 9),
        (Kind.KV_SCAN, kv.ScanRequest(FIRST_EPOCH, b"a", b"z", 10, Ts(1)), 8),
    ],
)
def test_the_reads_of_clients_that_could_damage_data_are_refused(kind: Kind, read: kv.ReadRequest, fields: int) -> None:
    cluster = Cluster()
    leader = cluster.leader()
    refusal = cluster.answer(cluster.send(leader, kind, astuple(read)[:fields])).detail
    assert isinstance(refusal, errors.InvalidArgument) and "upgrade it to NoKV 0.10" in refusal.reason
    assert not cluster.answer(cluster.send(leader, kind, read)).refused


@pytest.mark.parametrize("kind", [Kind.KV_ATOMIC, Kind.KV_EXTENDED_ONE_PHASE, Kind.KV_PREWRITE_UPDATES])
def test_an_addition_with_a_ttl_waits_for_the_format_in_which_all_replicas_apply_the_ttl(kind: Kind) -> None:
    cluster = Cluster()
    cluster.data_format = 7
    leader, ts = cluster.leader(), cluster.timestamp()
    updates = (kv.Mutation(kv.MutationOp.UPDATE, b"k", encode_steps((Add(1),)), 1000),)
    request = {
        Kind.KV_ATOMIC: kv.AtomicRequest(FIRST_EPOCH, kv.AtomicOp.ADD, b"k", b"1", ts, ttl_ms=1000),
        Kind.KV_EXTENDED_ONE_PHASE: kv.ExtendedOnePhaseRequest(FIRST_EPOCH, updates, ts),
        Kind.KV_PREWRITE_UPDATES: kv.PrewriteUpdatesRequest(FIRST_EPOCH, updates, b"k", ts, 3000),
    }[kind]
    assert "data format 8" in cluster.answer(cluster.send(leader, kind, request)).detail.reason

    tell_format(cluster, leader, 8)
    assert not cluster.answer(cluster.send(leader, kind, request)).refused


def test_a_write_is_refused_with_the_cause_until_the_cluster_has_the_serving_format() -> None:
    cluster = Cluster()
    cluster.data_format = 7
    leader, kind = cluster.leader(), Kind.KV_ONE_PHASE
    request = kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"k", b"v"),), cluster.timestamp())
    assert isinstance(cluster.answer(cluster.send(leader, kind, request)).detail, errors.ServerIsBusy)
    assert isinstance(cluster.answer(cluster.send(leader % 3 + 1, kind, request)).detail, errors.NotLeader)

    tell_format(cluster, leader, 7, Problem("data-format", "store 3 is absent", "start it"))
    assert cluster.answer(cluster.send(leader, kind, request)).detail.reason == "store 3 is absent; start it"

    tell_format(cluster, leader, 8)
    tell_format(cluster, leader, 1)  # a manifest that has restarted may not know the format yet
    assert not cluster.answer(cluster.send(leader, kind, request)).refused
