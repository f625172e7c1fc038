"""The limit for writes of the same key, and requests that need a newer data format."""

import pytest
from msgspec.structs import replace

from nokv.config import LimitsSection, NodeConfig
from nokv.proto import control, errors, kv
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.updates import Add, Assign, encode_steps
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


@pytest.mark.parametrize("kind", sorted(kv.FORMAT_OF))
def test_a_new_kind_of_request_is_refused_until_the_cluster_has_its_format(kind: Kind) -> None:
    cluster = Cluster()
    cluster.data_format = 1
    leader, start_ts = cluster.leader(), cluster.timestamp()
    updates = (kv.Mutation(kv.MutationOp.UPDATE, b"k", encode_steps([Add(1)])),)
    request = {
        Kind.KV_EXTENDED_ONE_PHASE: kv.ExtendedOnePhaseRequest(FIRST_EPOCH, updates, start_ts),
        Kind.KV_PREWRITE_UPDATES: kv.PrewriteUpdatesRequest(FIRST_EPOCH, updates, b"k", start_ts, 3000),
        Kind.KV_REFRESH: kv.RefreshRequest(FIRST_EPOCH, ((b"a", b"b"),), start_ts, cluster.timestamp()),
        Kind.KV_CONDITIONAL_WRITE: kv.ConditionalWriteRequest(FIRST_EPOCH, updates, start_ts),
        Kind.KV_SEQUENCE: kv.SequenceRequest(FIRST_EPOCH, b"receipt", start_ts, b"item:", ((b"", b"v"),)),
    }[kind]
    assert cluster.answer(cluster.send(leader, kind, request)).detail == errors.FormatTooLow(kv.FORMAT_OF[kind])
    assert isinstance(cluster.answer(cluster.send(leader % 3 + 1, kind, request)).detail, errors.NotLeader)
    for data_format in (kv.FORMAT_OF[kind], 1):  # a manifest that has restarted may not know the format yet
        stores = control.Stores(cluster.core(leader).stores.stores, data_format=data_format)
        cluster.stores[leader].inbox.append((b"M", encode(Kind.STORES, 0, 0, encode_body(stores))))
    assert not cluster.answer(cluster.send(leader, kind, request)).refused


NAMES = (kv.Mutation(kv.MutationOp.PUT, b"k", b"v", kv.Until(1 << 41)),)
KEEPS = (kv.Mutation(kv.MutationOp.UPDATE, b"k", encode_steps([Assign(b"v")])),)
CHECKS = (kv.Condition(b"k", kv.WithExpiry(b"v", 0)),)
CLAIM = kv.Claim(1, (kv.Mark(kv.MutationOp.UPDATE, b"mark:", b"", KEEPS[0].value),))


@pytest.mark.parametrize(
    "write",
    [
        kv.OnePhaseRequest(FIRST_EPOCH, NAMES, Ts(0)),
        kv.PrewriteRequest(FIRST_EPOCH, NAMES, b"k", Ts(0), 3000),
        kv.ExtendedOnePhaseRequest(FIRST_EPOCH, KEEPS, Ts(0)),
        kv.PrewriteUpdatesRequest(FIRST_EPOCH, KEEPS, b"k", Ts(0), 3000),
        kv.ConditionalWriteRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.DELETE, b"k"),), Ts(0), conditions=CHECKS),
        kv.SequenceRequest(FIRST_EPOCH, b"receipt", Ts(0), b"item:", claim=CLAIM),
    ],
)
def test_a_write_that_names_keeps_or_checks_an_expiry_is_refused_in_format_4(write: kv.WriteRequest) -> None:
    cluster = Cluster()
    cluster.data_format = 4
    kind = next(Kind(kind) for kind, body in kv.REQUEST_OF.items() if body is type(write))
    sent = cluster.send(cluster.leader(), kind, replace(write, start_ts=cluster.timestamp()))
    assert cluster.answer(sent).detail == errors.ServerIsBusy("the region's leader waits for data format 5")
