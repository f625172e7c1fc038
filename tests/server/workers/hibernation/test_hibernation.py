"""Hibernating regions: when replicas hibernate, which events wake them up, and which guarantees hold during
hibernation."""

from collections.abc import Callable

import msgspec
import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.proto import errors, kv
from nokv.proto.control import TransferLeaderRequest
from nokv.proto.frame import Frame, Kind, encode
from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.raft import Message, MessageType, decode_message, encode_message
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.group_heartbeats import (
    EVERY_WORKER,
    GroupHeartbeats,
    GroupMessage,
    GroupMessageKind,
    decode_group_heartbeats,
    encode_group_heartbeats,
)
from nokv.storage.engine import ColumnFamily
from nokv.workers.hibernation.store_heartbeats import interval_ticks
from nokv.workers.replica.replica import Replica
from tests.server.workers.cluster import TICK_MS, Cluster, region

ONE = RegionId(1)
TICKS = 5
RAFT = RaftSection(hibernate_ticks=TICKS, log_retain_entries=16)
CONFIG = NodeConfig(raft=RAFT)
TIMEOUT_MS = RAFT.election_ticks * TICK_MS
HEARTBEAT_MS = interval_ticks(RAFT) * TICK_MS


def replica_on(cluster: Cluster, store_id: int, region_id: RegionId = ONE) -> Replica:
    return cluster.core(store_id).host.replicas[region_id]


def replicas(cluster: Cluster) -> list[Replica]:
    return [
        replica
        for store in cluster.stores.values()
        if store.core is not None
        for replica in store.core.host.replicas.values()
    ]


def followers_of(cluster: Cluster, leader: int) -> list[int]:
    return [int(store_id) for store_id in cluster.stores if store_id != leader]


def all_hibernate(cluster: Cluster) -> bool:
    return all(replica.hibernating for replica in replicas(cluster))


def none_hibernate(cluster: Cluster) -> bool:
    return not any(replica.hibernating for replica in replicas(cluster))


def hibernating(**arguments: object) -> tuple[Cluster, int]:
    """A cluster whose regions hibernate after a write, and the leader of the first region."""
    cluster = Cluster(config=CONFIG, **arguments)  # type: ignore[arg-type]
    leader = cluster.leader()
    assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
    cluster.until(lambda: all_hibernate(cluster))
    assert replica_on(cluster, leader).leads
    return cluster, leader


# ---- idle regions ---------------------------------------------------------------------------------------------------


def test_an_idle_region_hibernates_and_sends_no_messages() -> None:
    cluster, _leader = hibernating()
    terms = {replica.term for replica in replicas(cluster)}
    cluster.sent.clear()
    cluster.run(20 * TIMEOUT_MS)
    assert all_hibernate(cluster) and {replica.term for replica in replicas(cluster)} == terms
    assert set(cluster.sent) == {Kind.GROUP_HEARTBEATS}
    expected = 20 * TIMEOUT_MS // HEARTBEAT_MS * len(cluster.stores) * 2
    assert cluster.sent[Kind.GROUP_HEARTBEATS] <= expected + 6


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(6))
def test_group_heartbeats_are_in_time_while_a_worker_begins_to_hibernate(seed: int) -> None:
    """The ticks of the worker become long. Heartbeats that waited for the end of such a tick would wake all other
    stores."""
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""), config=CONFIG, seed=seed)
    last_ms: dict[tuple[int, int], int] = {}
    gaps_ms: list[int] = []

    def note(source: int, target: int, frame: Frame) -> bool:
        if frame.kind == Kind.GROUP_HEARTBEATS:
            gaps_ms.append(cluster.now_ms - last_ms.get((source, target), cluster.now_ms))
            last_ms[source, target] = cluster.now_ms
        return False

    cluster.loses = note
    for _ in range(4):
        cluster.run(cluster.rng.randrange(5 * TICK_MS))
        cluster.answer(cluster.put(cluster.leader(), b"k", b"v"))
        cluster.until(lambda: all_hibernate(cluster))
        cluster.run(3 * HEARTBEAT_MS)
    assert max(gaps_ms) <= HEARTBEAT_MS + TICK_MS // 2


def test_a_region_hibernates_between_rare_writes() -> None:
    """A write costs its replication and one more exchange of messages, however much time passes between writes."""
    cluster, leader = hibernating()
    for _ in range(20):
        assert not cluster.answer(cluster.put(leader, b"k", b"v")).refused
        cluster.until(lambda: all_hibernate(cluster), within_ms=4 * TICK_MS)
        cluster.sent.clear()
        cluster.run(500)
        assert set(cluster.sent) <= {Kind.GROUP_HEARTBEATS}


def test_hibernating_followers_accept_entries() -> None:
    cluster, leader = hibernating()
    followers = followers_of(cluster, leader)
    woken = [cluster.core(follower).host.hibernation.woken for follower in followers]
    for number in range(50):
        assert not cluster.answer(cluster.put(leader, b"k", b"%d" % number)).refused
        cluster.run(cluster.rng.randrange(2 * TICK_MS))
    cluster.until(lambda: all_hibernate(cluster))
    assert [cluster.core(follower).host.hibernation.woken for follower in followers] == woken
    assert {replica_on(cluster, follower).applied for follower in followers} == {replica_on(cluster, leader).applied}


def test_followers_hibernate_under_constant_load() -> None:
    cluster, leader = hibernating()
    woken = sum(cluster.core(follower).host.hibernation.woken for follower in followers_of(cluster, leader))
    for _ in range(300):
        cluster.put(leader, b"k", b"v")
        cluster.run(10)
    assert sum(cluster.core(follower).host.hibernation.woken for follower in followers_of(cluster, leader)) == woken


def test_a_single_replica_hibernates_without_a_request() -> None:
    cluster, leader = hibernating(stores=1)
    assert not cluster.answer(cluster.put(leader, b"k", b"w")).refused
    cluster.until(lambda: all_hibernate(cluster))


@pytest.mark.slow
@pytest.mark.parametrize("awake_store", [1, 2, 3])
def test_a_follower_with_hibernation_disabled_keeps_its_leader_awake(awake_store: int) -> None:
    cluster = Cluster(config=CONFIG)
    cluster.config = NodeConfig(raft=RaftSection(hibernate_ticks=0))
    cluster.crash(awake_store)
    cluster.restart(awake_store)
    leader = cluster.leader()
    cluster.answer(cluster.put(leader, b"k", b"v"))
    cluster.run(5000)
    assert not replica_on(cluster, leader).hibernating
    assert not replica_on(cluster, awake_store).hibernating


def test_a_region_hibernates_while_a_store_is_down() -> None:
    """If regions stayed awake, one failed store would keep the leaders of all its regions busy. The replicas of the
    failed store catch up when it returns."""
    cluster, leader = hibernating()
    away, present = followers_of(cluster, leader)
    cluster.crash(away)
    cluster.run(2 * TIMEOUT_MS)
    assert not cluster.answer(cluster.put(leader, b"k", b"w")).refused
    cluster.until(lambda: replica_on(cluster, leader).hibernating and replica_on(cluster, present).hibernating)
    cluster.sent.clear()
    cluster.run(3000)
    assert set(cluster.sent) == {Kind.GROUP_HEARTBEATS}
    cluster.restart(away)
    cluster.until(lambda: len(replicas(cluster)) == 3 and all_hibernate(cluster))
    assert replica_on(cluster, away).applied == replica_on(cluster, leader).applied
    assert replica_on(cluster, leader).leads


@pytest.mark.slow
@pytest.mark.parametrize("cut_off", ["cannot send", "cannot receive"])
def test_a_store_that_is_disconnected_in_one_direction_causes_no_election(cut_off: str) -> None:
    cluster, leader = hibernating()
    away = followers_of(cluster, leader)[0]
    others = {store_id for store_id in (1, 2, 3) if store_id != away}
    cluster.blocked |= {(away, other) if cut_off == "cannot send" else (other, away) for other in others}
    term = replica_on(cluster, leader).term
    cluster.run(10 * TIMEOUT_MS)
    assert replica_on(cluster, leader).leads and replica_on(cluster, leader).term == term
    assert not cluster.answer(cluster.put(leader, b"k", b"w")).refused
    cluster.heal()
    cluster.until(lambda: all_hibernate(cluster))
    assert replica_on(cluster, leader).term == term
    assert replica_on(cluster, away).applied == replica_on(cluster, leader).applied


def test_old_locks_are_resolved_in_hibernating_regions() -> None:
    """The client that wrote a lock may be gone, and perhaps no other client reads its keys."""
    cluster = Cluster(config=CONFIG)
    leader = cluster.leader()
    start_ts = cluster.timestamp()
    lock = kv.PrewriteRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"k", b"v"),), b"k", start_ts, 3000)
    assert not cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, lock)).refused
    engine = cluster.stores[StoreId(leader)].engine
    cluster.until(lambda: all_hibernate(cluster), within_ms=1000)
    assert list(engine.scan(ColumnFamily.LOCK, b"", b""))
    cluster.until(lambda: not list(engine.scan(ColumnFamily.LOCK, b"", b"")), within_ms=20_000)
    assert cluster.value(cluster.answer(cluster.get(leader, b"k"))) is None


# ---- reads ----------------------------------------------------------------------------------------------------------


def test_a_hibernating_leader_has_a_lease_from_group_heartbeats() -> None:
    cluster, leader = hibernating()
    replica = replica_on(cluster, leader)
    cluster.answer(cluster.get(leader, b"k"))  # group heartbeats become frequent
    cluster.run(1000)
    cluster.sent.clear()
    for _ in range(30):
        lease_reads = replica.pipeline.meter.lease_reads
        assert cluster.value(cluster.answer(cluster.get(leader, b"k"), within_ms=5)) == b"v"
        assert replica.pipeline.meter.lease_reads == lease_reads + 1
        cluster.run(cluster.rng.randrange(2 * TICK_MS))
    assert all_hibernate(cluster)
    assert set(cluster.sent) == {Kind.GROUP_HEARTBEATS}


def test_group_heartbeats_without_a_quorum_of_echoes_give_no_lease() -> None:
    cluster, leader = hibernating()
    cluster.loses = lambda _source, target, _frame: target == leader
    cluster.run(TIMEOUT_MS)
    token = cluster.get(leader, b"k")
    cluster.run(300)
    assert token not in cluster.answers


def test_a_leader_notices_a_lost_wake_message() -> None:
    """If the leader did not notice this, it would rely on a lease that the follower no longer grants."""
    cluster, leader = hibernating()
    follower = followers_of(cluster, leader)[0]
    woke = []

    def loses(source: int, target: int, frame: Frame) -> bool:
        lost = (source, target) == (follower, leader) and GroupMessageKind.WAKE in {
            note.kind for note in notes_of(frame)
        }
        woke.extend([cluster.now_ms] if lost else [])
        return lost

    cluster.loses = loses
    wake_by_vote_request(cluster, follower, of=followers_of(cluster, leader)[1])
    cluster.until(lambda: bool(woke))
    cluster.loses = lambda _source, _target, _frame: False
    cluster.until(lambda: not replica_on(cluster, leader).hibernating, within_ms=HEARTBEAT_MS + TICK_MS)
    cluster.until(lambda: all_hibernate(cluster))


def test_a_late_request_to_hibernate_commits_no_entry_that_another_leader_has_replaced() -> None:
    """The new leader does not know the log of the store that it asks, because that store is disconnected."""
    cluster = Cluster(config=CONFIG)
    old = cluster.leader()
    assert not cluster.answer(cluster.put(old, b"k", b"v")).refused
    held: list[Frame] = []

    def holds(source: int, target: int, frame: Frame) -> bool:
        is_append = frame.kind == Kind.RAFT and decode_message(frame.body).type is MessageType.APP
        if target == old and not is_append:
            held.append(frame)
        return old in (source, target)

    cluster.loses = holds
    cluster.put(old, b"k", b"only in the log of the old leader")
    new = cluster.leader(among=iter(followers_of(cluster, old)))
    cluster.run(2 * TIMEOUT_MS)
    heartbeats = [decode_group_heartbeats(frame.body) for frame in held if frame.kind == Kind.GROUP_HEARTBEATS]
    kinds = [message.kind for one in heartbeats for message in one.messages]
    assert GroupMessageKind.SLEEP_REQUEST in kinds
    cluster.stores[StoreId(old)].inbox += [(b"P", frame.whole) for frame in held]
    cluster.run(1)
    former, leader = replica_on(cluster, old), replica_on(cluster, new)
    assert former.term == leader.term
    assert former.log.term(former.commit) == leader.log.term(former.commit)


def test_outdated_group_heartbeats_let_no_replica_hibernate() -> None:
    """The follower has sent SLEEP_READY and has woken up again since, so the leader must not rely on
    the old message."""
    cluster, leader = hibernating()
    follower = followers_of(cluster, leader)[0]
    held: list[bytes] = []

    def holds(source: int, target: int, frame: Frame) -> bool:
        ready = (source, target) == (follower, leader) and GroupMessageKind.SLEEP_READY in {
            note.kind for note in notes_of(frame)
        }
        held.extend([frame.whole] if ready else [])
        return False

    cluster.loses = holds
    cluster.answer(cluster.put(leader, b"k", b"w"))
    cluster.until(lambda: all_hibernate(cluster))
    assert held
    cluster.loses = lambda source, target, frame: (
        GroupMessageKind.SLEEP_REQUEST in {note.kind for note in notes_of(frame)}
    )
    wake_by_vote_request(cluster, follower, of=followers_of(cluster, leader)[1])
    cluster.until(lambda: not replica_on(cluster, leader).hibernating)
    cluster.run(TICK_MS)
    assert not replica_on(cluster, leader).hibernating
    cluster.stores[StoreId(leader)].inbox.append((b"P", held[-1]))
    cluster.run(3 * TICK_MS)
    assert not replica_on(cluster, leader).hibernating


# ---- replicas that wake up ------------------------------------------------------------------------------------------


def wake_by_vote_request(cluster: Cluster, store_id: int, *, of: int) -> None:
    """Let another replica ask a follower for a pre-vote."""
    replica, other = replica_on(cluster, store_id), replica_on(cluster, of)
    term, last = Term(replica.term + 1), replica.log.last_index()
    request = Message(MessageType.PRE_VOTE, replica.peer_id, other.peer_id, term, log_term=replica.term, index=last)
    frame = encode(Kind.RAFT, 0, ONE, encode_message(request))
    cluster.stores[StoreId(store_id)].inbox.append((b"P", frame))


def by_transfer(cluster: Cluster, leader: int) -> None:
    target = followers_of(cluster, leader)[0]
    token = cluster.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(target)))
    assert not cluster.answer(token).refused
    assert cluster.leader(among=iter([target])) == target


def by_campaign(cluster: Cluster, leader: int) -> None:
    """Let a replica campaign as if it had not heard from its leader."""
    follower = followers_of(cluster, leader)[0]
    term = replica_on(cluster, leader).term
    replica_on(cluster, follower).node.campaign()
    cluster.core(follower).host.touch(replica_on(cluster, follower))
    cluster.until(lambda: none_hibernate(cluster))
    cluster.run(2 * TICK_MS)
    assert replica_on(cluster, leader).leads and replica_on(cluster, leader).term == term


def by_vote_request(cluster: Cluster, leader: int) -> None:
    one, other = followers_of(cluster, leader)
    wake_by_vote_request(cluster, one, of=other)
    cluster.until(lambda: not replica_on(cluster, one).hibernating)


@pytest.mark.parametrize("begin_election", [by_transfer, by_campaign, by_vote_request])
def test_an_election_wakes_the_leader(begin_election: Callable[[Cluster, int], None]) -> None:
    cluster, leader = hibernating()
    woken = cluster.core(leader).host.hibernation.woken
    begin_election(cluster, leader)
    cluster.until(lambda: cluster.core(leader).host.hibernation.woken > woken, within_ms=3 * TICK_MS)
    cluster.until(lambda: all_hibernate(cluster))
    assert len({replica.term for replica in replicas(cluster)}) == 1


def test_a_hibernating_follower_refuses_requests_without_waking_up() -> None:
    cluster, leader = hibernating()
    detail = cluster.answer(cluster.get(followers_of(cluster, leader)[0], b"k")).detail
    assert isinstance(detail, errors.NotLeader) and detail.leader_store == leader
    cluster.run(300)
    assert all_hibernate(cluster)


def test_visits_without_work_do_not_wake_replicas() -> None:
    """The test uses a visit without a reason, and messages that arrive after their receiver began to hibernate."""
    cluster, leader = hibernating()
    woken = [cluster.core(store_id).host.hibernation.woken for store_id in (1, 2, 3)]
    replica, sender = replica_on(cluster, leader), replica_on(cluster, followers_of(cluster, leader)[0])
    for kind, index in ((MessageType.HEARTBEAT_RESP, LogIndex(0)), (MessageType.APP_RESP, replica.applied)):
        late = Message(kind, replica.peer_id, sender.peer_id, replica.term, index=index)
        cluster.stores[StoreId(leader)].inbox.append((b"P", encode(Kind.RAFT, 0, ONE, encode_message(late))))
    for one in replicas(cluster):
        cluster.core(one.region.peer(one.peer_id).store_id).host.touch(one)  # type: ignore[union-attr]
    cluster.run(500)
    assert [cluster.core(store_id).host.hibernation.woken for store_id in (1, 2, 3)] == woken


@pytest.mark.sample(1)
@pytest.mark.parametrize("delay_ms", [1, 40, 130, 260])
def test_replicas_hibernate_on_slow_links(delay_ms: int) -> None:
    cluster = Cluster(config=CONFIG)
    leader = cluster.leader()
    cluster.delay_ms = delay_ms
    cluster.answer(cluster.put(leader, b"k", b"v"))
    cluster.until(lambda: all_hibernate(cluster), within_ms=20_000)
    woken = [cluster.core(store_id).host.hibernation.woken for store_id in (1, 2, 3)]
    cluster.run(5000)
    assert all_hibernate(cluster)
    assert [cluster.core(store_id).host.hibernation.woken for store_id in (1, 2, 3)] == woken


# ---- failed leaders -------------------------------------------------------------------------------------------------


@pytest.mark.sample(5)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("how", ["crash", "cut", "pause"])
def test_followers_wake_up_and_elect_a_leader_when_theirs_is_silent(how: str, seed: int) -> None:
    """Each region has a leader again after the usual election time and one heartbeat interval."""
    cluster, old = hibernating(seed=seed)
    cluster.run(seed % 6 * 137)
    if how == "crash":
        cluster.crash(old)
    elif how == "cut":
        cluster.cut(old)
    else:
        cluster.stores[StoreId(old)].paused = True
    others = followers_of(cluster, old)
    began_ms, term = cluster.now_ms, replica_on(cluster, others[0]).term
    new = cluster.leader(among=iter(others))
    elections = replica_on(cluster, new).term - term  # more than one if both have voted for themselves at the same time
    usual_ms = elections * 2 * TIMEOUT_MS + 300  # the longest election timeouts, the votes and the timestamp floor
    assert cluster.now_ms - began_ms <= usual_ms + HEARTBEAT_MS
    assert not cluster.answer(cluster.put(new, b"k", b"w")).refused


def test_followers_do_not_wake_up_after_a_short_silence() -> None:
    cluster, old = hibernating()
    cluster.crash(old)
    cluster.run(TIMEOUT_MS - HEARTBEAT_MS - 2 * TICK_MS)
    assert all_hibernate(cluster)


@pytest.mark.parametrize("seed", range(4))
def test_followers_wake_up_when_the_process_of_their_leader_restarts(seed: int) -> None:
    """The process restarted before its silence was noticed, but its replica does not lead any more."""
    cluster, old = hibernating(seed=seed)
    cluster.crash(old)
    cluster.restart(old)
    cluster.until(lambda: none_hibernate(cluster), within_ms=HEARTBEAT_MS + 2 * TICK_MS)
    began_ms = cluster.now_ms
    new = cluster.leader()
    assert cluster.now_ms - began_ms <= 3 * TIMEOUT_MS
    assert cluster.value(cluster.answer(cluster.get(new, b"k"))) == b"v"


def test_a_leader_that_receives_nothing_is_replaced_within_five_election_timeouts() -> None:
    """Its worker still sends heartbeats, on which the followers rely."""
    cluster, old = hibernating()
    others = followers_of(cluster, old)
    cluster.blocked |= {(other, old) for other in others}
    cluster.until(lambda: not replica_on(cluster, old).leads, within_ms=2 * TIMEOUT_MS + HEARTBEAT_MS)
    cluster.run(2 * TICK_MS)
    assert none_hibernate(cluster)
    cluster.until(lambda: any(replica_on(cluster, other).leads for other in others), within_ms=2 * TIMEOUT_MS)


def test_followers_do_not_hibernate_behind_a_former_leader_that_cannot_campaign() -> None:
    """The first WAKE messages are lost too."""
    cluster, old = hibernating()
    others = followers_of(cluster, old)
    cluster.blocked |= {(other, old) for other in others}
    lost: list[int] = []

    def loses(source: int, target: int, frame: Frame) -> bool:
        if source != old or frame.kind != Kind.GROUP_HEARTBEATS:
            return source == old and frame.kind == Kind.RAFT and decode_message(frame.body).type is MessageType.PRE_VOTE
        messages = decode_group_heartbeats(frame.body).messages
        is_first_wake = target not in lost and any(one.kind is GroupMessageKind.WAKE for one in messages)
        lost.extend([target] * is_first_wake)
        return is_first_wake

    cluster.loses = loses
    cluster.until(lambda: any(replica_on(cluster, other).leads for other in others), within_ms=8 * TIMEOUT_MS)
    assert sorted(lost) == others


def test_a_leader_that_was_disconnected_while_hibernating_answers_no_read() -> None:
    """The lease of the leader has expired, and the leader finds no quorum to renew it. After a while without a quorum,
    the leader steps down."""
    cluster, old = hibernating()
    cluster.cut(old)
    new = cluster.leader(among=iter(followers_of(cluster, old)))
    assert not cluster.answer(cluster.put(new, b"k", b"new")).refused
    stale = cluster.get(old, b"k")
    answer = cluster.answer(stale)
    assert answer.refused
    assert not replica_on(cluster, old).leads


def test_a_leader_wakes_up_when_the_process_of_a_follower_is_silent() -> None:
    """A leader without a quorum must notice it in time."""
    cluster, leader = hibernating()
    for other in followers_of(cluster, leader):
        cluster.crash(other)
    cluster.until(lambda: not replica_on(cluster, leader).hibernating, within_ms=TIMEOUT_MS + HEARTBEAT_MS)
    cluster.until(lambda: not replica_on(cluster, leader).leads, within_ms=TIMEOUT_MS + 2 * TICK_MS)


def notes_of(frame: Frame) -> tuple[GroupMessage, ...]:
    return decode_group_heartbeats(frame.body).messages if frame.kind == Kind.GROUP_HEARTBEATS else ()


# ---- invalid messages -----------------------------------------------------------------------------------------------


def deliver(cluster: Cluster, store_id: int, source: int, *notes: GroupMessage) -> None:
    """Deliver group heartbeats."""
    core = cluster.core(source)
    heartbeats = GroupHeartbeats(StoreId(source), WorkerId(0), core._incarnation, notes, 1000, cluster.now_ms)
    frame = encode(Kind.GROUP_HEARTBEATS, 0, EVERY_WORKER, encode_group_heartbeats(heartbeats))
    cluster.stores[StoreId(store_id)].inbox.append((b"P", frame))
    cluster.run(1)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "change",
    [
        lambda note: note,
        lambda note: msgspec.structs.replace(note, term=Term(note.term - 1)),
        lambda note: msgspec.structs.replace(note, term=Term(note.term + 1)),
        lambda note: msgspec.structs.replace(note, commit=LogIndex(note.commit + 1)),
        lambda note: msgspec.structs.replace(note, to=PeerId(note.to + 1)),
        lambda note: msgspec.structs.replace(note, sender=PeerId(999)),
        lambda note: msgspec.structs.replace(note, region_id=RegionId(77)),
    ],
)
def test_a_follower_hibernates_only_on_a_valid_request_of_its_leader(
    change: Callable[[GroupMessage], GroupMessage],
) -> None:
    """The leader's own node does not hibernate, and the test creates the leader's messages."""
    cluster = Cluster(config=NodeConfig(raft=RaftSection(hibernate_ticks=0)))
    target = followers_of(cluster, cluster.leader())[0]
    cluster.config = CONFIG
    cluster.crash(target)
    cluster.restart(target)
    cluster.run(3000)
    leader = cluster.leader()
    cluster.answer(cluster.put(leader, b"k", b"v"))
    cluster.run(500)
    replica, head = replica_on(cluster, target), replica_on(cluster, leader)
    good = GroupMessage(ONE, GroupMessageKind.SLEEP_REQUEST, replica.peer_id, head.peer_id, head.term, head.applied)
    note = change(good)
    deliver(cluster, target, leader, note)
    assert replica.hibernating == (note == good)


def test_a_leader_ignores_requests_to_hibernate() -> None:
    cluster = Cluster(config=NodeConfig(raft=RaftSection(hibernate_ticks=0)))
    leader = cluster.leader()
    other = followers_of(cluster, leader)[0]
    replica, rival = replica_on(cluster, leader), replica_on(cluster, other)
    for kind in (GroupMessageKind.SLEEP_REQUEST, GroupMessageKind.SLEEP_READY):
        note = GroupMessage(ONE, kind, replica.peer_id, rival.peer_id, replica.term, replica.applied)
        deliver(cluster, leader, other, note)
        assert not replica.hibernating


def test_invalid_group_heartbeats_are_refused_and_counted() -> None:
    cluster, leader = hibernating()
    store = cluster.stores[StoreId(leader)]
    refused = cluster.core(leader).host.meter.peer_frames_refused
    store.inbox.append((b"P", encode(Kind.GROUP_HEARTBEATS, 0, EVERY_WORKER, b"\xc1garbage")))
    cluster.run(1)
    assert cluster.core(leader).host.meter.peer_frames_refused == refused + 1
    assert all_hibernate(cluster)


@pytest.mark.sample(5)
@pytest.mark.parametrize("woken_after_ms", [0, 1, 250, 650, 5000])
@pytest.mark.parametrize("delay_ms", [1, 150, 395])
def test_a_voter_that_wakes_up_has_not_counted_too_many_ticks(woken_after_ms: int, delay_ms: int) -> None:
    """Leader leases rely on this limit for counted ticks. The voter counts ticks from the last heartbeat on, and never
    from a time before its own response to the leader.

    The limit for counted ticks also holds if heartbeats arrive in the middle of a long tick, and if the follower wakes
    up only because its leader is silent.
    """
    cluster, leader = hibernating()
    cluster.delay_ms = delay_ms
    cluster.run(2 * HEARTBEAT_MS)
    follower = followers_of(cluster, leader)[0]
    replica = replica_on(cluster, follower)
    remote = cluster.core(follower).host.hibernation._heartbeats.remote_worker((StoreId(leader), WorkerId(0)))
    assert remote is not None
    cluster.until(lambda: remote.silent_ticks > 0)
    cluster.until(lambda: remote.silent_ticks == 0)
    heard_ms = cluster.now_ms
    cluster.stores[StoreId(leader)].paused = True
    while replica.hibernating and cluster.now_ms < heard_ms + woken_after_ms:
        cluster.run(1)
    wake_by_vote_request(cluster, follower, of=followers_of(cluster, leader)[1])
    cluster.run(1)
    passed_ms = cluster.now_ms - heard_ms
    assert not replica.hibernating
    assert replica.node._raft.election_elapsed <= passed_ms // TICK_MS + 1
    assert passed_ms <= TIMEOUT_MS + TICK_MS, "the voter must wake up after one election timeout without a message"


# ---- heartbeats of many groups --------------------------------------------------------------------------------------


def many(count: int) -> list[object]:
    keys = [b"", *(b"%04d" % number for number in range(1, count)), b""]
    return [region(number + 1, keys[number], keys[number + 1]) for number in range(count)]


def test_the_heartbeats_of_all_groups_are_in_one_frame() -> None:
    cluster = Cluster(*many(40), config=NodeConfig(raft=RaftSection(hibernate_ticks=0)))  # type: ignore[arg-type]
    for number in range(40):
        cluster.leader(number + 1)
    cluster.run(1000)
    cluster.sent.clear()
    cluster.run(2000)
    assert not cluster.sent[Kind.RAFT]
    rounds = 2000 // (RAFT.heartbeat_ticks * TICK_MS)
    assert cluster.sent[Kind.GROUP_HEARTBEATS] <= rounds * 3 * 2 * 3
    assert len({replica.term for replica in replicas(cluster)}) == 1, "no replica has campaigned"


def test_stores_without_group_heartbeats_get_single_messages() -> None:
    """Stores that send no group heartbeats may run an older version, whose router does not know group heartbeats."""
    cluster = Cluster(*many(10), config=CONFIG)  # type: ignore[arg-type]
    cluster.loses = lambda source, target, frame: frame.kind == Kind.GROUP_HEARTBEATS and 3 in (source, target)
    leaders = [cluster.leader(number + 1) for number in range(10)]
    cluster.run(5000)
    assert [cluster.leader(number + 1) for number in range(10)] == leaders
    assert not any(replica.hibernating for replica in replicas(cluster) if replica.leads)


def test_an_idle_region_hibernates_beside_busy_ones() -> None:
    cluster = Cluster(*many(3), config=CONFIG)  # type: ignore[arg-type]
    leader = cluster.leader(1)
    cluster.until(lambda: all_hibernate(cluster))
    idle = [replica_on(cluster, store_id, RegionId(region_id)) for store_id in (1, 2, 3) for region_id in (2, 3)]
    for _ in range(30):
        assert not cluster.answer(cluster.put(leader, b"0", b"v")).refused
        cluster.run(200)
        assert all(replica.hibernating for replica in idle)
