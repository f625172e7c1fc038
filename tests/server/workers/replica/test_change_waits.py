"""Leaders answer clients that wait for changes, and record recent changes only while there are such clients."""

from random import Random

import pytest

from nokv.proto import errors, kv
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, Ts, physical_ms
from nokv.proto.region import FIRST_EPOCH, RegionEpoch
from nokv.proto.waiting.changes import AwaitChangeReply, AwaitChangeRequest, Turn, decode_await_reply
from nokv.storage.keys import encode_key
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.waiting.waiting_ranges import Waiting, WaitingRanges
from tests.server.workers.cluster import NEVER, Cluster
from tests.server.workers.regions import replica_on, request_split, split_regions, transfer_leadership

Token = tuple[bytes, int]


def wait(cluster: Cluster, start: bytes = b"", end: bytes = b"", *, after: Ts = NEVER, ms: int = 1000) -> Token:
    request = AwaitChangeRequest(FIRST_EPOCH, start, end, after, ms)
    return cluster.send(cluster.leader(), Kind.KV_AWAIT_CHANGE, request)


def reply(cluster: Cluster, token: Token) -> AwaitChangeReply:
    answer = cluster.answer(token)
    assert not answer.refused, answer.detail
    return decode_await_reply(answer.frame.body)


def changes(cluster: Cluster, after: Ts, until: Ts, recorder: int = 0) -> list[bytes]:
    request = kv.ChangesRequest(FIRST_EPOCH, b"", b"", after, until, 100, recorder=recorder)
    answer = cluster.answer(cluster.send(cluster.leader(), Kind.KV_CHANGES, request))
    assert not answer.refused, answer.detail
    found = kv.REPLY_DECODERS[Kind.KV_CHANGES].decode(answer.frame.body)
    assert isinstance(found, kv.ChangesReply)
    return [change.key for change in found.changes]


def machine(cluster: Cluster) -> RegionStateMachine:
    replica = replica_on(cluster, cluster.leader(), 1)
    assert replica is not None
    assert isinstance(replica.machine, RegionStateMachine)
    return replica.machine


def watch(cluster: Cluster) -> Ts:
    """Do what a client does at first. Returns the timestamp up to which it knows all changes."""
    recorder = reply(cluster, wait(cluster)).recorder
    now = cluster.timestamp()
    changes(cluster, Ts(0), now, recorder)
    return now


def test_a_change_in_the_range_answers_a_waiting_request_and_other_changes_do_not() -> None:
    cluster = Cluster()
    now = watch(cluster)
    near, far = wait(cluster, b"k", b"l", after=now), wait(cluster, b"x", after=now, ms=900)
    cluster.run(100)
    assert near not in cluster.answers
    assert cluster.core(cluster.leader()).metrics.stats().watches == 2
    cluster.answer(cluster.put(cluster.leader(), b"k1", b"v"))
    assert reply(cluster, near).changed
    assert far not in cluster.answers
    assert not reply(cluster, far).changed, "without a change, the answer comes when the time has passed"


def test_a_change_between_a_read_and_the_next_request_is_not_missed() -> None:
    cluster = Cluster()
    now = watch(cluster)
    cluster.answer(cluster.put(cluster.leader(), b"k", b"v"))
    assert reply(cluster, wait(cluster, after=now, ms=60_000)).changed
    assert changes(cluster, now, cluster.timestamp()) == [b"k"]


def test_the_first_request_is_answered_at_once_because_earlier_changes_are_not_recorded() -> None:
    cluster = Cluster()
    cluster.answer(cluster.put(cluster.leader(), b"k", b"v"))
    assert reply(cluster, wait(cluster, after=cluster.timestamp(), ms=60_000)).changed


def test_a_new_leader_answers_with_all_changes_of_the_old_one() -> None:
    cluster = Cluster()
    now, old = watch(cluster), cluster.leader()
    token = wait(cluster, after=now, ms=60_000)
    cluster.answer(cluster.put(old, b"a", b"v"))
    assert reply(cluster, token).changed
    token = wait(cluster, after=cluster.timestamp(), ms=60_000)
    transfer_leadership(cluster, 1, 1 if old != 1 else 2)
    assert reply(cluster, token).changed, "a client must look for the new leader"
    cluster.answer(cluster.put(cluster.leader(), b"b", b"v"))
    assert changes(cluster, now, cluster.timestamp()) == [b"a", b"b"]


def test_a_split_answers_waiting_requests_and_refuses_those_with_the_old_epoch() -> None:
    cluster = Cluster()
    token = wait(cluster, after=watch(cluster), ms=60_000)
    left, _right = split_regions(cluster.answer(request_split(cluster, cluster.leader(), b"m")))
    assert reply(cluster, token).changed
    assert left.epoch == RegionEpoch(FIRST_EPOCH.version + 1, FIRST_EPOCH.conf_ver)
    assert isinstance(cluster.answer(wait(cluster)).detail, errors.EpochNotMatch)


@pytest.mark.soak
def test_nothing_is_recorded_without_clients_that_wait() -> None:
    cluster = Cluster()
    cluster.leader()
    assert machine(cluster).recent is None
    watch(cluster)
    assert machine(cluster).recent is not None
    cluster.run(40_000)
    assert machine(cluster).recent is None


@pytest.mark.pure_python
def test_idle_regions_leave_the_remembered_changes_to_a_busy_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nokv.workers.waiting.change_waits.ENTRIES_MAX", 1000)
    cluster = Cluster()
    leader = cluster.leader()
    busy, *idle = split_regions(cluster.answer(request_split(cluster, leader, b"m", b"n", b"o")))
    for region in (busy, *idle):
        request = AwaitChangeRequest(region.epoch, region.start, region.end, NEVER, 0)
        reply(cluster, cluster.send(cluster.leader(region.id), Kind.KV_AWAIT_CHANGE, request, region_id=region.id))
    assert len(cluster.core(leader).change_waits.regions) == 4
    sizes = []

    for _ in range(2):
        puts = tuple(kv.Mutation(kv.MutationOp.PUT, b"%03d" % number, b"v") for number in range(700))
        cluster.answer(
            cluster.send(leader, Kind.KV_ONE_PHASE, kv.OnePhaseRequest(busy.epoch, puts, cluster.timestamp()))
        )
        cluster.run(10)
        sizes.append(len(machine(cluster).recent))

    assert sizes == [700, 700]


def test_a_waiting_request_does_not_keep_a_region_awake() -> None:
    cluster = Cluster()
    token = wait(cluster, after=watch(cluster), ms=20_000)
    cluster.run(3000)
    replica = replica_on(cluster, cluster.leader(), 1)
    assert replica is not None
    assert replica.hibernating
    assert token not in cluster.answers
    cluster.answer(cluster.put(cluster.leader(), b"k", b"v"))
    assert reply(cluster, token).changed


def test_requests_outside_the_region_and_to_followers_are_refused() -> None:
    cluster = Cluster()
    follower = next(int(store_id) for store_id in cluster.stores if store_id != cluster.leader())
    request = AwaitChangeRequest(FIRST_EPOCH, b"", b"", Ts(0), 1000)
    assert isinstance(cluster.answer(cluster.send(follower, Kind.KV_AWAIT_CHANGE, request)).detail, errors.NotLeader)
    assert isinstance(cluster.answer(wait(cluster, b"k" * 500)).detail, errors.LimitExceeded)


@pytest.mark.parametrize("seed", range(5))
def test_the_index_finds_exactly_the_ranges_that_contain_a_key(seed: int) -> None:
    rng = Random(seed)

    def key() -> bytes:
        return bytes(rng.choices(b"\0ab\xff", k=rng.randint(0, 4)))

    ranges, present = WaitingRanges(), set[Waiting]()
    for number in range(300):
        waiting = Waiting(b"", number, RegionId(1), AwaitChangeRequest(FIRST_EPOCH, key(), key(), NEVER, 1))
        ranges.add(waiting)
        present.add(waiting)
        keys = sorted(encode_key(key()) for _ in range(rng.randint(0, 4)))
        found = ranges.covering(keys)
        expected = {one for one in present if any(one.low <= at and (not one.high or at < one.high) for at in keys)}
        assert (set(found), len(found)) == (expected, len(expected))
        for one in found[::4]:
            ranges.remove(one)
            present.remove(one)
    assert set(ranges.all()) == present


# ---- turns ----------------------------------------------------------------------------------------------------------

JOB = kv.name_at(Ts(1))


def write(cluster: Cluster, *keys: bytes, op: kv.MutationOp = kv.MutationOp.PUT, ttl_ms: int = 0) -> None:
    mutations = tuple(kv.Mutation(op, key, b"", ttl_ms) for key in keys)
    request = kv.OnePhaseRequest(FIRST_EPOCH, mutations, cluster.timestamp(), True)
    assert not cluster.answer(cluster.send(cluster.leader(), Kind.KV_ONE_PHASE, request)).refused


def wait_for_turn(cluster: Cluster, ticket: bytes, *, checks: bool = False) -> Token:
    ts = cluster.timestamp()
    turn = Turn(b"idle:", ticket, b"claim:", physical_ms(ts) + 1000, checks)
    request = AwaitChangeRequest(FIRST_EPOCH, b"job:", b"job;", ts, 1000, turn)
    token = cluster.send(cluster.leader(), Kind.KV_AWAIT_CHANGE, request)
    cluster.run(20)
    return token


def test_an_item_wakes_only_the_first_waiter_and_a_line_moves_without_waking_anybody() -> None:
    cluster = Cluster()
    write(cluster, b"idle:1", b"idle:2", b"idle:3")
    third, second, first = (wait_for_turn(cluster, ticket, checks=True) for ticket in (b"3", b"2", b"1"))
    write(cluster, b"job:" + JOB)
    assert reply(cluster, first).free_item is not None
    write(cluster, b"claim:" + JOB)
    write(cluster, b"idle:1", op=kv.MutationOp.DELETE)
    cluster.run(20)
    assert second not in cluster.answers
    write(cluster, b"job:" + JOB + b"next")
    assert reply(cluster, second).free_item is not None
    assert third not in cluster.answers
    write(cluster, b"idle:2", op=kv.MutationOp.DELETE)
    assert reply(cluster, third).free_item is not None


def test_a_waiter_must_read_if_its_ticket_is_gone_or_its_check_finds_a_free_item() -> None:
    cluster = Cluster()
    write(cluster, b"idle:1", b"idle:2", b"idle:3", b"job:" + JOB)
    tokens = wait_for_turn(cluster, b"2", checks=True), wait_for_turn(cluster, b"3")
    write(cluster, b"idle:3", op=kv.MutationOp.DELETE)
    for token in tokens:
        found = reply(cluster, token)
        assert (found.changed, found.free_item) == (True, None)


def test_the_first_waiter_learns_when_a_claim_expires() -> None:
    cluster = Cluster()
    write(cluster, b"idle:1", b"job:" + JOB)
    write(cluster, b"claim:" + JOB, ttl_ms=500)
    due_ms = reply(cluster, wait_for_turn(cluster, b"1")).due_ms
    assert 0 < due_ms - physical_ms(cluster.timestamp()) <= 500
    cluster.run(500)
    assert reply(cluster, wait_for_turn(cluster, b"1")).free_item is not None


@pytest.mark.parametrize(
    ("line", "end", "ts"), [(b"", b"k", 1), (b"i" * 9999, b"k", 1), (b"i", b"", 1), (b"i", b"k", -1)], ids=range(4)
)
def test_an_invalid_turn_is_refused(line: bytes, end: bytes, ts: Ts) -> None:
    cluster = Cluster()
    request = AwaitChangeRequest(FIRST_EPOCH, b"j", end, ts, 1000, Turn(line, b"1", b"c", 0))
    assert cluster.answer(cluster.send(cluster.leader(), Kind.KV_AWAIT_CHANGE, request)).refused
