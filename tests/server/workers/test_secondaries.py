"""Leaders commit the secondaries that a deciding request names, on virtual time."""

import pytest

from nokv.mvcc.key_state import read_lock
from nokv.proto import errors, kv
from nokv.proto.control import TransferLeaderRequest
from nokv.proto.frame import Kind, encode
from nokv.proto.ids import LATEST
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.link import TO_ROUTER
from nokv.proto.replication.region_changes import SplitRequest
from nokv.proto.waiting.changes import AwaitChangeRequest
from nokv.proto.waiting.reservations import AwaitUnlockRequest, ReserveRequest, decode_reserve_reply
from tests.server.workers.cluster import TICK_MS, Cluster, region

KEY = b"q:" + kv.name_at(1)


def puts(key: bytes) -> tuple[kv.Mutation]:
    return (kv.Mutation(kv.MutationOp.PUT, key, b"new"),)


class Txn:
    """A transaction that has locked KEY in region 2. Its primary is in region 1."""

    def __init__(self) -> None:
        self.cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""))
        self.cluster.run(1000)
        self.ts = self.cluster.timestamp()
        self.ask(2, Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, puts(KEY), b"a", self.ts, 60_000))

    def ask(self, region_id, kind, request):
        cluster = self.cluster
        answer = cluster.answer(cluster.send(cluster.leader(region_id), kind, request, region_id=region_id))
        if answer.refused:
            return answer.detail
        return kv.REPLY_DECODERS[kind].decode(answer.frame.body) if kind in kv.REPLY_OF else None

    def decide(self, store_id: int = 1, **fields):
        """Decide just after a tick, so that the next tick comes after the test's next request."""
        timer = self.cluster.stores[self.cluster.leader(2)].ticking
        self.cluster.run(timer.due_ms - self.cluster.now_ms)
        fields["secondaries"] = ((store_id, 2, (KEY,)),)
        request = kv.ConditionalWriteRequest(FIRST_EPOCH, puts(b"a"), self.ts, **fields)
        return self.ask(1, Kind.KV_CONDITIONAL_WRITE, request)

    def is_unlocked(self) -> bool:
        return read_lock(self.cluster.core(self.cluster.leader(2)).engine, KEY) is None


def test_the_commit_joins_the_entry_of_the_next_writer_ahead_of_its_write() -> None:
    txn = Txn()
    replica = txn.cluster.core(1).host.replicas[2]
    applied, commit_ts = replica.applied, txn.decide().commit_ts

    reply = txn.ask(2, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, puts(KEY), txn.cluster.timestamp()))

    assert reply.commit_ts > commit_ts
    assert replica.applied == applied + 1
    assert txn.ask(2, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, KEY, commit_ts)) == kv.GetReply(b"new", commit_ts)


def test_reads_see_the_commit_before_its_log_entry() -> None:
    txn = Txn()
    commit_ts = txn.decide().commit_ts

    assert txn.ask(2, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, KEY, LATEST)) == kv.GetReply(b"new", commit_ts)
    assert txn.ask(2, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, KEY, commit_ts - 1)).value is None
    assert txn.ask(2, Kind.KV_SCAN, kv.ScanRequest(FIRST_EPOCH, b"m", b"", 9, commit_ts)).pairs == ((KEY, b"new"),)
    assert txn.ask(2, Kind.KV_LOOKUP, kv.LookupRequest(FIRST_EPOCH, (KEY,), LATEST)).values == {KEY: b"new"}
    refresh = kv.RefreshRequest(FIRST_EPOCH, ((KEY, None),), txn.ts + 1, commit_ts)
    assert isinstance(txn.ask(2, Kind.KV_REFRESH, refresh), errors.ReadConflict)
    assert not txn.is_unlocked()


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_that_skips_deleted_keys_sees_a_commit_among_them_before_its_log_entry(reverse: bool) -> None:
    txn = Txn()
    keys = [b"%c%d" % (side, number) for side in b"pr" for number in range(40)]
    for op in (kv.MutationOp.PUT, kv.MutationOp.DELETE):
        mutations = tuple(kv.Mutation(op, key) for key in keys)
        txn.ask(2, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, mutations, txn.cluster.timestamp()))
    txn.decide()

    request = kv.ScanRequest(FIRST_EPOCH, b"m", b"", 9, txn.cluster.timestamp(), reverse=reverse)

    assert txn.ask(2, Kind.KV_SCAN, request).pairs == ((KEY, b"new"),)
    assert not txn.is_unlocked()


def test_a_claim_takes_an_item_whose_commit_waits() -> None:
    txn = Txn()
    txn.decide()
    pop = kv.Claim(1, (kv.Mark(kv.MutationOp.DELETE, b"q:"),))

    reply = txn.ask(2, Kind.KV_SEQUENCE, kv.SequenceRequest(FIRST_EPOCH, b"r", txn.cluster.timestamp(), b"q:", (), pop))

    assert [item.value for item in reply.claimed] == [b"new"]


@pytest.mark.parametrize("waits_before", [False, True])
@pytest.mark.parametrize("kind", [Kind.KV_AWAIT_UNLOCK, Kind.KV_AWAIT_CHANGE])
def test_a_waiting_client_does_not_wait_for_the_tick(kind, waits_before) -> None:
    txn = Txn()
    request = AwaitUnlockRequest(FIRST_EPOCH, KEY, txn.ts, 1000)
    if kind is Kind.KV_AWAIT_CHANGE:
        request = AwaitChangeRequest(FIRST_EPOCH, b"m", b"", txn.ts, 1000)
    steps = [txn.decide, lambda: txn.cluster.send(1, kind, request, region_id=2)]

    for step in reversed(steps) if waits_before else steps:
        step()
    txn.cluster.run(10)

    assert txn.is_unlocked()


@pytest.mark.parametrize("change", ["none", "other leader", "outdated leader", "split before", "split after"])
def test_an_idle_region_commits_the_locks_within_two_ticks(change) -> None:
    txn, split = Txn(), SplitRequest(FIRST_EPOCH, (b"p",))
    if "leader" in change:
        txn.ask(2, Kind.TRANSFER_LEADER, TransferLeaderRequest(3))
    if change == "split before":
        txn.ask(2, Kind.SPLIT_REGION, split)
    txn.cluster.run(200)

    txn.decide(3 if change == "other leader" else 1)
    if change == "split after":
        txn.ask(2, Kind.SPLIT_REGION, split)
    txn.cluster.run(2 * TICK_MS)

    assert txn.is_unlocked()


def test_a_refused_request_commits_no_secondary() -> None:
    txn = Txn()

    assert isinstance(txn.decide(conditions=(kv.Condition(b"b", b"missing"),)), errors.ReadConflict)
    txn.cluster.run(3 * TICK_MS)
    assert not txn.is_unlocked()


def test_a_request_without_secondaries_has_the_fields_of_format_4() -> None:
    assert kv.encode_request(kv.CommitRequest(FIRST_EPOCH, (b"a",), 1, 2))[0] == 0x90 + 4
    assert kv.encode_request(kv.ConditionalWriteRequest(FIRST_EPOCH, puts(b"a"), 1))[0] == 0x90 + 8


@pytest.mark.parametrize("waits_before", [False, True])
def test_the_next_reservation_is_granted_by_the_decision_without_a_log_entry(waits_before) -> None:
    txn = Txn()
    cluster, log = txn.cluster, txn.cluster.core(1).host.replicas[2].log
    last, request = log.last_index(), ReserveRequest(FIRST_EPOCH, (KEY,), cluster.timestamp(), 1000, 1000)
    cluster.run(cluster.stores[1].ticking.due_ms - cluster.now_ms - 1)

    if not waits_before:
        txn.decide()
    sent = cluster.send(1, Kind.KV_RESERVE, request, region_id=2)
    if waits_before:
        txn.decide()

    assert decode_reserve_reply(cluster.answer(sent, within_ms=3).frame.body).granted
    assert log.last_index() == last


def meet_lock(txn: Txn) -> None:
    """For a second, a user who may only read meets the lock."""
    for _ in range(10):
        txn.cluster.stores[1].inbox.append((TO_ROUTER, encode(Kind.LOCK_MET, 0, 2)))
        txn.cluster.run(100)


def test_a_reader_without_rights_spares_a_live_lock_and_does_not_wait_for_a_lost_announcement() -> None:
    txn = Txn()

    meet_lock(txn)
    assert txn.ask(1, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, puts(b"a"), txn.ts)).commit_ts
    meet_lock(txn)

    assert txn.is_unlocked()
