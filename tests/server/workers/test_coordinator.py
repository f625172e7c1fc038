"""The leader of a primary's region commits a small transaction over several regions, exactly once."""

import pytest

from nokv.commits.machine import LOCK_TTL_MS
from nokv.mvcc.key_state import read_lock
from nokv.mvcc.reader import get
from nokv.proto import errors, kv
from nokv.proto.control import RegionRoute, TransferLeaderRequest
from nokv.proto.coordination import CoordinatedRequest
from nokv.proto.fixed_texts import HANDED_BACK
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, physical_ms
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.transactions.coordinator import PATIENCE_MS
from tests.server.workers.cluster import Cluster, region

KEYS = (b"a", b"k", b"z")
BACK = errors.ServerIsBusy(HANDED_BACK)
FORMS = pytest.mark.parametrize("has_two_phases", [False, True], ids=["one phase", "two phases"])


class Bank:
    """Store 1 leads the regions of a and k, and store 2 the region of z."""

    def __init__(self, data_format=None):
        self.cluster = cluster = Cluster(region(1, b"", b"h"), region(2, b"h", b"t"), region(3, b"t", b""))
        cluster.data_format = data_format or cluster.data_format
        cluster.send(cluster.leader(3), Kind.TRANSFER_LEADER, TransferLeaderRequest(2), region_id=3)
        assert [cluster.leader(1), cluster.leader(2), cluster.leader(3, among=[2])] == [1, 1, 2]

    def request(self, **fields):
        puts = tuple(kv.Mutation(kv.MutationOp.PUT, key, b"new") for key in KEYS)
        routes = (RegionRoute(self.cluster.regions[1], 1), RegionRoute(self.cluster.regions[2], 2))
        defaults = {"mutations": puts, "start_ts": self.cluster.timestamp(), "routes": routes}
        return CoordinatedRequest(FIRST_EPOCH, **defaults | fields)

    def send(self, request, store_id=1):
        return self.cluster.send(store_id, Kind.KV_COORDINATED, request, deadline_ms=1000)

    def commit(self, request, store_id=1):
        answer = self.cluster.answer(self.send(request, store_id))
        return answer.detail if answer.refused else kv.REPLY_DECODERS[Kind.KV_ONE_PHASE].decode(answer.frame.body)

    def put(self, key, value):
        region_id = 1 + KEYS.index(key)
        token = self.cluster.put(self.cluster.leader(region_id), key, value, region_id=region_id)
        assert not self.cluster.answer(token).refused

    def lock(self, key):
        region_id = 1 + KEYS.index(key)
        put = kv.Mutation(kv.MutationOp.PUT, key, b"other")
        prewrite = kv.PrewriteRequest(FIRST_EPOCH, (put,), key, self.cluster.timestamp(), 10_000)
        self.cluster.answer(
            self.cluster.send(self.cluster.leader(region_id), Kind.KV_PREWRITE, prewrite, region_id=region_id)
        )

    def state(self, store_id=3):
        """The value or the lock of each key, after the cleanup."""
        self.cluster.run(400)
        engine = self.cluster.core(store_id).engine
        return [read_lock(engine, key) or get(engine, key, LATEST).value for key in KEYS]


@FORMS
def test_a_commit_writes_all_keys_and_a_repetition_finds_the_same_outcome(has_two_phases):
    bank = Bank()
    request = bank.request(has_two_phases=has_two_phases)

    first = bank.commit(request)
    assert isinstance(first, kv.OnePhaseReply) and bank.state() == [b"new"] * 3
    bank.put(b"z", b"later")

    assert bank.commit(request) == first and bank.state() == [b"new", b"new", b"later"]


@FORMS
@pytest.mark.parametrize("key", KEYS)
def test_a_conflict_is_reported_after_the_rollback_of_the_primary(has_two_phases, key):
    bank = Bank()
    request = bank.request(has_two_phases=has_two_phases)
    bank.put(key, b"first")

    assert isinstance(bank.commit(request), errors.WriteConflict)

    status = kv.CheckTxnStatusRequest(FIRST_EPOCH, b"a", request.start_ts, 0, 0, rollback_if_not_exist=False)
    assert not bank.cluster.answer(bank.cluster.send(1, Kind.KV_CHECK_TXN_STATUS, status)).refused
    assert bank.state() == [b"first" if one == key else None for one in KEYS]


@FORMS
@pytest.mark.parametrize("key", KEYS)
def test_each_region_checks_the_conditions_on_its_keys(has_two_phases, key):
    bank = Bank()
    bank.put(key, b"old")

    refusal = bank.commit(bank.request(has_two_phases=has_two_phases, conditions=(kv.Condition(key),)))
    assert isinstance(refusal, errors.ReadConflict) and refusal.key == key

    reply = bank.commit(bank.request(has_two_phases=has_two_phases, conditions=(kv.Condition(key, b"old"),)))
    assert isinstance(reply, kv.OnePhaseReply) and bank.state() == [b"new"] * 3


@pytest.mark.parametrize("read", [(b"z", None), (b"b", b"")])
def test_reads_in_other_regions_are_refreshed_and_not_locked(read):
    bank = Bank()
    fields = {"mutations": (kv.Mutation(kv.MutationOp.PUT, b"a", b"new"),), "reads": (read,), "has_two_phases": True}
    request = bank.request(**fields)
    bank.put(b"z", b"first")

    assert isinstance(bank.commit(request), errors.ReadConflict)
    assert isinstance(bank.commit(bank.request(**fields)), kv.OnePhaseReply)
    assert bank.state() == [b"new", None, b"first"]


@FORMS
def test_no_form_commits_after_its_time_limit(has_two_phases):
    bank = Bank()

    refusal = bank.commit(bank.request(has_two_phases=has_two_phases, commit_before=bank.cluster.timestamp() + 1))

    assert isinstance(refusal, errors.ReadConflict) and refusal.key == b"a" and bank.state() == [None] * 3


@FORMS
@pytest.mark.parametrize("key", KEYS)
def test_a_lock_hands_the_commit_back_at_once(has_two_phases, key):
    bank = Bank()
    bank.lock(key)
    began_ms = bank.cluster.now_ms

    assert bank.commit(bank.request(has_two_phases=has_two_phases)) == BACK
    assert bank.cluster.now_ms - began_ms < 50


def test_a_disposable_commit_is_rolled_back_instead():
    bank = Bank()
    bank.lock(b"z")

    assert isinstance(bank.commit(bank.request(is_disposable=True)), errors.RolledBack)
    assert bank.state()[:2] == [None, None]


def test_a_silent_region_delays_only_its_own_commits_and_the_locks_outlive_an_old_timestamp():
    bank = Bank()
    request = bank.request(age_ms=8000)
    bank.cluster.run(8000)
    bank.cluster.loses = lambda _source, _target, frame: frame.kind == Kind.PEER_RELAY
    began_ms, now_ts = bank.cluster.now_ms, bank.cluster.timestamp()
    token = bank.send(request)

    others = tuple(kv.Mutation(kv.MutationOp.PUT, key, b"") for key in (b"b", b"l"))
    assert isinstance(bank.commit(bank.request(mutations=others)), kv.OnePhaseReply)
    assert token not in bank.cluster.answers and bank.cluster.answer(token).detail == BACK
    assert PATIENCE_MS <= bank.cluster.now_ms - began_ms < 2 * PATIENCE_MS
    lock = bank.state()[1]
    assert physical_ms(lock.start_ts) + lock.ttl_ms == pytest.approx(physical_ms(now_ts) + LOCK_TTL_MS, abs=20)


def test_a_busy_region_gets_more_time_than_a_silent_one():
    bank = Bank()
    participant = bank.cluster.stores[2]
    for delay_ms in (PATIENCE_MS - 150, PATIENCE_MS + 200):
        participant.paused = True
        token = bank.send(
            bank.request(mutations=tuple(kv.Mutation(kv.MutationOp.PUT, b"%s%d" % (key, delay_ms)) for key in KEYS))
        )
        bank.cluster.run(delay_ms)
        participant.paused = False

        assert not bank.cluster.answer(token).refused


@pytest.mark.slow
@FORMS
@pytest.mark.parametrize("fault", ["crash", "pause", "cut"])
@pytest.mark.parametrize("victim", [1, 2], ids=["coordinator", "participant"])
def test_a_fault_at_each_moment_leaves_one_outcome_which_every_reply_names(has_two_phases, fault, victim):
    for delay_ms in range(0, 26, 2):
        bank = Bank()
        cluster = bank.cluster
        request = bank.request(has_two_phases=has_two_phases)
        token = bank.send(request)
        cluster.run(delay_ms)
        store = cluster.stores[victim]
        store.paused = fault == "pause"
        if not store.paused:
            getattr(cluster, fault)(victim)
        healthy = [one for one in cluster.stores if one != victim]
        leaders = [cluster.leader(region_id, among=healthy) for region_id in (1, 2, 3)]

        repeated = bank.send(request, leaders[0])
        cluster.run(4)
        cluster.heal()
        store.paused = False
        cluster.run(1500)

        status = kv.CheckTxnStatusRequest(FIRST_EPOCH, b"a", request.start_ts, 0, LATEST - 1)
        answer = cluster.answer(cluster.send(cluster.leader(1), Kind.KV_CHECK_TXN_STATUS, status))
        commit_ts = kv.REPLY_DECODERS[Kind.KV_CHECK_TXN_STATUS].decode(answer.frame.body).commit_ts
        for (reply,) in (cluster.answers[one] for one in (token, repeated) if one in cluster.answers):
            if not reply.refused:
                assert kv.REPLY_DECODERS[Kind.KV_ONE_PHASE].decode(reply.frame.body).commit_ts == commit_ts
            elif errors.REMEDY[type(reply.detail)] is errors.Remedy.RETRY_TXN:
                assert not commit_ts
        values = [one for one in bank.state() if not isinstance(one, errors.KeyIsLocked)]
        assert set(values) == {b"new" if commit_ts else None}, delay_ms


def test_no_commit_is_coordinated_below_the_serving_format():
    bank = Bank(SERVING_FORMAT - 1)

    assert "data format" in bank.commit(bank.request()).reason and not bank.cluster.sent[Kind.PEER_RELAY]


@pytest.mark.parametrize(
    "fields",
    [
        {"mutations": ()},
        {"blind": True},
        {"routes": (RegionRoute(region(0), 1),)},
        {"mutations": tuple(kv.Mutation(kv.MutationOp.PUT, b"a%d" % at) for at in range(65))},
        {"routes": ()},
        {"routes": (RegionRoute(region(9), 2),)},
    ],
)
def test_a_wrong_request_is_refused_and_commits_nothing(fields):
    bank = Bank()

    assert isinstance(bank.commit(bank.request(**fields)), errors.ErrorDetail) and bank.state() == [None] * 3
