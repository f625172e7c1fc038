"""Stores that join and leave the cluster, and the members of group 0."""

import msgspec
import pytest
from msgspec import structs

from nokv.config import NodeConfig, ScheduleSection
from nokv.manifest.bootstrap import start
from nokv.manifest.identity import RetiredError
from nokv.manifest.status_reporter import JOINING_MS
from nokv.proto.control import AllocIdsReply, AllocIdsRequest, StoreHeartbeat, Stores, WorkerHeartbeat
from nokv.proto.errors import ClusterMismatch, InvalidArgument, NotLeader, StoreRefused, decode_error
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import ClusterId, Incarnation, StoreId, WorkerId
from nokv.proto.stats import WorkerStats
from nokv.proto.stores import (
    DecommissionReply,
    DecommissionRequest,
    JoinReply,
    JoinRequest,
    StoreRefusalReason,
    StoresReply,
    StoresRequest,
    StoreState,
)
from nokv.workers.base.effects import Effects
from tests.server.control.builders import region, snapshot_of, store
from tests.server.manifest.cores import CLUSTER, GROUP, TICK_MS, Cores


def all_list(cores: Cores, count: int) -> bool:
    cores_up = [node.core for node in cores.nodes.values() if node.core is not None]
    return all(len(core.processes.stores) == count for core in cores_up)


def states_of(cores: Cores) -> dict[int, StoreState]:
    reply = cores.ask(Kind.STORE_LIST, StoresRequest(include_removed=True), StoresReply)
    return {view.info.id: view.state for view in reply.stores}


def join_store(cores: Cores, **asked: object) -> int:
    """Let a store join, and wait until it has the state of group 0."""
    new = cores.join(**asked)  # type: ignore[arg-type]
    cores.until(lambda: cores.core(new).machine.state.store(StoreId(new)) is not None)
    cores.until(lambda: all_list(cores, len(cores.nodes)))
    return new


def test_heartbeats_arrive_at_once_and_in_every_interval() -> None:
    """No heartbeat is older than an interval and a tick, except for those of a silent store."""
    cores = Cores(heartbeat_ms=300)
    silent = cores.leader() % 3 + 1

    def ages() -> dict[int, int]:
        reply = cores.ask(Kind.STORE_LIST, StoresRequest(), StoresReply)
        return {view.info.id: view.heard_ms for view in reply.stores}

    for _ in range(6):
        assert all(0 <= age < 410 for age in ages().values())
        cores.run(170)
    cores.crash(silent)
    cores.run(1000)
    assert {at for at, age in ages().items() if age >= 410} == {silent}


# ---- joining --------------------------------------------------------------------------------------------------------


def test_a_joining_store_gets_a_snapshot_and_then_a_vote() -> None:
    cores = Cores(2)
    cores.leader()
    for _ in range(50):  # the beginning of the log is gone
        cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(1), AllocIdsReply)
    new = join_store(cores)
    assert new >= 1000
    cores.until(lambda: cores.roles()[new] == "voter")
    leader = cores.core(cores.leader())
    newcomer = cores.core(new)
    cores.until(lambda: snapshot_of(newcomer.machine.state) == snapshot_of(leader.machine.state))
    assert newcomer.host.snapshot_receiver is not None
    assert newcomer.host.meter.snapshots_taken >= 1
    assert newcomer.host.replicas[GROUP].log.first_index() > 5


def joining(cores: Cores) -> tuple[int, ...]:
    return cores.core(1).node_status(cores.now_ms).joining


def test_a_new_store_is_joining_until_its_first_heartbeat_and_never_again() -> None:
    cores = Cores()
    new = cores.join()
    cores.crash(new)
    cores.until(lambda: joining(cores) == (new,))

    cores.start(new)
    cores.until(lambda: new in cores.core(1).machine.state.runs())
    assert joining(cores) == ()

    cores.crash(new)
    cores.crash(1)
    cores.start(1)
    cores.run(2000)
    assert joining(cores) == ()


def test_a_new_store_that_never_starts_stops_joining() -> None:
    cores = Cores()
    new = cores.join()
    cores.crash(new)
    cores.until(lambda: joining(cores) == (new,))

    assert cores.core(1).node_status(cores.now_ms + JOINING_MS).joining == ()

    cores.run(2000)
    cores.checkpoint(1)
    cores.crash(1)
    cores.start(1)
    cores.run(2000)
    assert joining(cores) == ()


def test_a_joining_store_gets_a_snapshot_even_if_the_log_is_complete() -> None:
    """The log does not contain the state with which the cluster was founded."""
    cores = Cores()
    new = join_store(cores)
    cores.until(lambda: tuple(cores.core(new).machine.state.directory) == (region(1),))


def test_a_member_that_missed_a_join_learns_it_from_the_new_store() -> None:
    """The new store has become the leader of group 0. A leader sends the log, which has its address,
    only to stores that can answer."""
    cores = Cores(4)
    leader = cores.leader()
    away = leader % 3 + 1
    cores.crash(away)
    new = cores.join()
    cores.until(lambda: cores.roles().get(new) == "voter")
    cores.run(500)  # a store always knows its own address
    host = cores.core(cores.leader()).host
    assert host.replicas[GROUP].transfer_leader(StoreId(new)) is None
    host.touch(host.replicas[GROUP])
    cores.until(lambda: cores.core(new).host.replicas[GROUP].serves_reads)
    cores.checkpoint(new)  # snapshots are made from them
    cores.start(away)
    cores.until(lambda: all_list(cores, 5))
    assert cores.leader() == new


def test_the_list_of_stores_is_repeated_to_the_workers() -> None:
    """A message may have met a full queue, and a worker must know a store to answer its replicas."""
    cores = Cores()
    new = join_store(cores)
    lists = []
    for after_ms in range(0, 5000, TICK_MS):
        effects = Effects({})
        cores.core(1).processes.tick(effects, cores.now_ms + after_ms)
        lists += [frame for _to, message in effects.local for frame in split(message) if frame.kind == Kind.STORES]
    assert 4 <= len(lists) <= 6
    assert all(new in {info.id for info in msgspec.msgpack.decode(frame.body, type=Stores).stores} for frame in lists)


def test_ids_that_were_allocated_before_a_join_stay_allocated() -> None:
    cores = Cores()
    before = cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(5), AllocIdsReply)
    new = join_store(cores)
    after = cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(1), AllocIdsReply)
    assert before.first + 5 <= new < after.first


def test_a_repeated_request_with_the_same_nonce_gives_the_same_store() -> None:
    cores = Cores()
    first, again = cores.join(nonce=b"a" * 16), cores.join(nonce=b"a" * 16)
    other = cores.join(nonce=b"b" * 16, port=8000)
    assert first == again != other


@pytest.mark.slow
@pytest.mark.parametrize("wait_ms", [1, 50, 200, 700, 1500, 3000])
def test_a_joining_store_continues_after_a_crash_at_any_time(wait_ms: int) -> None:
    cores = Cores(2, seed=wait_ms)
    new = cores.join()
    cores.run(wait_ms)
    cores.crash(new)
    cores.run(50)
    cores.start(new)
    cores.until(lambda: cores.roles().get(new) == "voter")
    leader = cores.core(cores.leader())
    cores.until(lambda: snapshot_of(cores.core(new).machine.state) == snapshot_of(leader.machine.state))


def test_a_join_continues_when_the_leader_of_group_zero_changes() -> None:
    cores = Cores(4)
    new = cores.join()
    for _ in range(3):
        cores.run(400)
        leader = cores.leader()
        cores.crash(leader)
        cores.leader()
        cores.start(leader)
    cores.until(lambda: cores.roles().get(new) == "voter")


@pytest.mark.parametrize(
    ("request_", "why"),
    [
        (JoinRequest(store(2, port=9000), b"n"), StoreRefusalReason.ID_TAKEN),
        (JoinRequest(store(0, port=7010), b"n"), StoreRefusalReason.ADDRESS_TAKEN),
        (JoinRequest(store(0, port=9000), b""), StoreRefusalReason.WRONG_STATE),
    ],
)
def test_joins_with_a_used_id_or_address_are_refused(request_: JoinRequest, why: StoreRefusalReason) -> None:
    refused = Cores().refusal(Kind.JOIN, request_)
    assert isinstance(refused, StoreRefused) and refused.code == why


@pytest.mark.parametrize(
    ("field", "text"),
    [
        ("client_addr", ""),
        ("client_addr", "host"),
        ("peer_addr", "x" * 254 + ":1"),
        ("peer_addr", "host:1\n"),
        ("http_addr", "x" * 1_000_000),
        ("server_key", "k" * 41),
        ("server_key", "k" * 39 + " "),
    ],
)
def test_joins_with_an_invalid_address_or_key_are_refused(field: str, text: str) -> None:
    """An invalid address would stay in group 0 for ever, and all nodes would try it."""
    info = structs.replace(store(0, port=9000), **{field: text})
    assert isinstance(Cores(1).refusal(Kind.JOIN, JoinRequest(info, b"n")), InvalidArgument)


def test_with_curve_a_store_can_join_only_if_its_key_is_listed() -> None:
    """A member's key gives access to the peer plane for ever, so a client must not be able to add it."""
    listed, other = "l" * 40, "o" * 40
    cores = Cores(1, may_join=lambda key: key == listed)
    for key in (other, ""):
        info = structs.replace(store(0, port=9000), server_key=key)
        refused = cores.refusal(Kind.JOIN, JoinRequest(info, b"n"))
        assert isinstance(refused, StoreRefused) and refused.code == StoreRefusalReason.KEY_NOT_LISTED
        assert f"keygen allow DIR '{key}' --plane peer" in refused.reason
    info = structs.replace(store(0, port=9000), server_key=listed)
    assert info.peer_addr in {one.peer_addr for one in cores.ask(Kind.JOIN, JoinRequest(info, b"n"), JoinReply).stores}


def test_a_join_with_a_too_high_store_id_is_refused() -> None:
    """New ids of peers and regions are above the highest id in use."""
    cores = Cores()
    for store_id in (1 << 54, (1 << 63) - 1, (1 << 64) - 1):
        info = structs.replace(store(9, port=9000), id=StoreId(store_id))
        assert isinstance(cores.refusal(Kind.JOIN, JoinRequest(info, b"n")), InvalidArgument)


def test_a_join_for_another_cluster_is_refused_and_a_follower_names_the_leader() -> None:
    cores = Cores()
    request = JoinRequest(store(0, port=9000), b"n", ClusterId(CLUSTER + 1))
    assert cores.refusal(Kind.JOIN, request) == ClusterMismatch(ours=CLUSTER, theirs=CLUSTER + 1)
    leader = cores.leader()
    _code, body = cores.ask_store(leader % 3 + 1, Kind.JOIN, request)
    detail = decode_error(body)
    assert isinstance(detail, NotLeader) and detail.leader_store == leader


@pytest.mark.slow
def test_at_most_voters_max_stores_vote_and_the_others_are_learners() -> None:
    cores = Cores(voters_max=3)
    new = [join_store(cores), join_store(cores, nonce=b"b" * 16, port=8000)]
    cores.run(5000)
    assert cores.roles() == {1: "voter", 2: "voter", 3: "voter"} | dict.fromkeys(new, "learner")
    leader = cores.core(cores.leader())
    for at in new:
        cores.until(lambda at=at: snapshot_of(cores.core(at).machine.state) == snapshot_of(leader.machine.state))


@pytest.mark.soak
def test_a_dead_voter_is_replaced_so_that_another_store_can_fail() -> None:
    """With the dead voter there would be four voters, and all three living ones would be needed."""
    cores = Cores()
    leader = cores.leader()
    lost, other = (at for at in (1, 2, 3) if at != leader)
    new = join_store(cores)
    cores.crash(lost)
    cores.run(30_000)
    assert cores.roles()[new] == "learner"
    cores.until(lambda: cores.roles()[new] == "voter", within_ms=60_000)
    cores.until(lambda: cores.roles()[lost] == "learner", within_ms=5000)
    cores.crash(other)
    cores.run(5000)
    assert cores.leader() in (leader, new)
    assert cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(1), AllocIdsReply).first


@pytest.mark.slow
def test_changed_settings_apply_to_voters_and_leaving_stores_without_a_restart() -> None:
    """The test starts with a `store_gone_s` of one minute."""
    cores = Cores()
    lost = next(at for at in (1, 2, 3) if at != cores.leader())
    new = join_store(cores)
    for node in cores.nodes.values():
        assert node.core is not None
        node.core.apply_settings(NodeConfig(schedule=ScheduleSection(store_gone_s=6.0, repair=False)))
    cores.crash(lost)
    cores.until(lambda: cores.roles()[new] == "voter", within_ms=10_000)
    leave(cores, lost)
    view = next(v for v in cores.ask(Kind.STORE_LIST, StoresRequest(), StoresReply).stores if v.info.id == lost)
    assert "schedule.repair is off" in view.waits


# ---- leaving --------------------------------------------------------------------------------------------------------


def leave(cores: Cores, at: int, **how: bool) -> StoreState:
    return cores.ask(Kind.DECOMMISSION, DecommissionRequest(StoreId(at), **how), DecommissionReply).state


@pytest.mark.slow
def test_an_empty_store_leaves_ends_and_cannot_come_back() -> None:
    """After the store has left, no list of stores contains it."""
    cores = Cores()
    new = join_store(cores)
    cores.put_region(region(1, conf_ver=2, stores=(1, 2, new)))
    cores.run(100)
    assert leave(cores, 3) is StoreState.LEAVING  # it has no replica any more
    cores.until(lambda: cores.nodes[3].core is None)
    cores.until(lambda: states_of(cores)[3] is StoreState.TOMBSTONE)
    assert set(cores.roles()) == {1, 2, new}
    cores.until(lambda: all_list(cores, 3))
    node = cores.nodes[3]
    with pytest.raises(RetiredError):
        start(node.engine, node.founding, store_id=StoreId(3), workers=1, random_cluster_id=CLUSTER, nonce=b"n")
    refused = cores.refusal(Kind.JOIN, JoinRequest(store(3, port=9000), b"x", known_format=NEWEST_FORMAT))
    assert isinstance(refused, StoreRefused) and refused.code == StoreRefusalReason.ID_TAKEN
    assert cores.join(nonce=b"again" * 3, port=7000 - 60) > new  # its address is free again


@pytest.mark.slow
def test_the_leader_of_group_zero_can_leave_like_any_other_store() -> None:
    cores = Cores()
    new = join_store(cores)
    leader = cores.leader()
    others = tuple(at for at in (1, 2, 3, new) if at != leader)
    cores.put_region(region(1, conf_ver=2, stores=others))
    cores.run(100)
    leave(cores, leader)
    cores.until(lambda: cores.nodes[leader].core is None)
    cores.until(lambda: states_of(cores)[leader] is StoreState.TOMBSTONE)


@pytest.mark.slow
def test_a_store_stays_while_it_has_replicas_and_can_cancel() -> None:
    """The list of stores shows what the leaving store waits for."""
    cores = Cores()
    new = join_store(cores)
    assert leave(cores, 3) is StoreState.LEAVING
    cores.run(3000)
    assert states_of(cores)[3] is StoreState.LEAVING
    view = next(v for v in cores.ask(Kind.STORE_LIST, StoresRequest(), StoresReply).stores if v.info.id == 3)
    assert view.replicas == 1 and "1 replicas must be moved" in view.waits
    assert leave(cores, 3, cancel=True) is StoreState.UP
    assert leave(cores, 3) is StoreState.LEAVING
    cores.put_region(region(1, conf_ver=2, stores=(1, 2, new)))
    cores.until(lambda: states_of(cores)[3] is StoreState.TOMBSTONE)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("dead", [False, True])
def test_a_store_that_gets_a_late_replica_stays_until_that_is_moved(dead: bool) -> None:
    """The new learner could become the only replica of the region, and would be lost with the store."""
    cores = Cores()
    new = join_store(cores)
    leave(cores, new)
    cores.until(lambda: states_of(cores)[new] is StoreState.OFFLINE)
    cores.put_region(region(1, conf_ver=2, stores=(1, 2, 3, new), learners=(new,)))
    cores.run(500)
    if dead:
        cores.crash(new)
    cores.until(lambda: new not in cores.roles() if dead else cores.roles()[new] == "learner")
    cores.run(5000)
    view = next(v for v in cores.ask(Kind.STORE_LIST, StoresRequest(), StoresReply).stores if v.info.id == new)
    assert view.state is StoreState.OFFLINE and "1 replicas must be moved" in view.waits
    assert dead or not cores.core(new).retired
    cores.put_region(region(1, conf_ver=3))
    cores.until(lambda: states_of(cores)[new] is StoreState.TOMBSTONE)
    if dead:
        cores.start(new)
    cores.until(lambda: cores.nodes[new].core is None)


def test_a_store_that_waits_for_disk_space_on_others_says_so() -> None:
    """The schedulers never give a store a replica that would fill its disk."""
    cores = Cores()
    join_store(cores)
    assert leave(cores, 3) is StoreState.LEAVING

    def waits() -> str:
        return next(v for v in cores.ask(Kind.STORE_LIST, StoresRequest(), StoresReply).stores if v.info.id == 3).waits

    assert "disk" not in waits()
    stats = WorkerStats(state="up", free_bytes=500 << 20)
    heartbeat = encode_body(WorkerHeartbeat(WorkerId(0), Incarnation(1), 100, (), stats))
    for node in cores.nodes.values():
        node.inbox.append((b"W", encode(Kind.WORKER_HEARTBEAT, 0, 0, heartbeat)))
    cores.run(2000)  # until all stores have sent heartbeats
    assert "no other store has 1,024 MiB of free disk space" in waits()


def test_a_decommission_that_would_cost_replicas_or_a_majority_is_refused() -> None:
    """Group 0 refuses the request before any replica moves."""
    cores = Cores()
    cores.run(2000)  # until all stores have sent heartbeats
    refused = cores.refusal(Kind.DECOMMISSION, DecommissionRequest(StoreId(3)))
    assert isinstance(refused, StoreRefused) and refused.code == StoreRefusalReason.TOO_FEW_STORES
    unknown = cores.refusal(Kind.DECOMMISSION, DecommissionRequest(StoreId(99)))
    assert isinstance(unknown, StoreRefused) and unknown.code == StoreRefusalReason.UNKNOWN
    assert leave(cores, 3, forced=True) is StoreState.LEAVING
    assert leave(cores, 3, cancel=True) is StoreState.UP
    cores.crash(cores.leader() % 3 + 1)
    cores.run(6000)
    left = next(at for at, node in cores.nodes.items() if node.core is not None)
    quorum = cores.refusal(Kind.DECOMMISSION, DecommissionRequest(StoreId(left)))
    assert isinstance(quorum, StoreRefused) and quorum.code == StoreRefusalReason.NO_QUORUM


def test_a_surplus_replica_does_not_keep_a_store() -> None:
    """Three stores are left for a region that is to have three replicas."""
    cores = Cores(4)
    cores.run(2000)  # until all stores have sent heartbeats
    assert leave(cores, 4) is StoreState.LEAVING


def test_an_empty_store_stays_while_another_one_needs_it_to_leave() -> None:
    """If both left, the region would have only one replica."""
    cores = Cores(regions=(region(1, stores=(1, 2)),))
    cores.run(2000)  # until all stores have sent heartbeats
    assert leave(cores, 2) is StoreState.LEAVING
    refused = cores.refusal(Kind.DECOMMISSION, DecommissionRequest(StoreId(3)))
    assert isinstance(refused, StoreRefused) and refused.code == StoreRefusalReason.TOO_FEW_STORES
    assert "store 2, which leaves too" in refused.reason


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("curve", [False, True])
def test_a_dead_store_is_removed_and_ends_when_it_comes_back(curve: bool) -> None:
    cores = Cores()
    new = join_store(cores)
    cores.put_region(region(1, conf_ver=2, stores=(1, 2, new)))
    cores.crash(3)
    cores.until(lambda: cores.leader() != 3)
    cores.run(5000)
    leave(cores, 3)
    cores.until(lambda: states_of(cores)[3] is StoreState.TOMBSTONE, within_ms=60_000)
    cores.former = {3} if curve else set()
    cores.start(3)
    cores.until(lambda: cores.nodes[3].core is None)
    with pytest.raises(RetiredError):
        cores.start(3)


@pytest.mark.parametrize("origin", [b"F", b"P"])
def test_no_malformed_heartbeat_stops_a_manifest(origin: bytes) -> None:
    """The heartbeat is followed by deeply nested data of an unknown kind."""
    cores = Cores()
    core = cores.core(cores.leader())
    node = core.node_status(cores.now_ms)
    fields = list(msgspec.msgpack.decode(encode_body(StoreHeartbeat(store(3), Incarnation(9), (), node))))
    body = msgspec.msgpack.encode([*fields, 0])[:-1] + b"\x91" * 1_000_000 + b"\xc0"
    refused = core.host.meter.peer_frames_refused
    core.receive(origin, encode(Kind.STORE_HEARTBEAT, 0, 0, body), cores.now_ms)
    assert core.host.meter.peer_frames_refused == refused + 1


# ---- data that are lost ---------------------------------------------------------------------------------------------


def ids(cores: Cores, count: int) -> list[int]:
    return [cores.ask(Kind.ALLOC_IDS, AllocIdsRequest(1), AllocIdsReply).first for _ in range(count)]


def test_a_store_without_its_data_does_not_vote() -> None:
    """Two of three stores have the last ids. One of them is down, and the other one has lost its data. If it voted for
    the third store, the ids would be allocated again."""
    cores = Cores()
    leader = cores.leader()
    lagging, lost = (at for at in (1, 2, 3) if at != leader)
    cores.run(2000)  # until all stores have sent heartbeats
    cores.crash(lagging)
    given = ids(cores, 3)
    cores.crash(leader)
    cores.lose_data(lost)
    cores.run(3000)
    assert cores.nodes[lost].core is not None  # no other store runs that could tell it
    cores.start(lagging)
    cores.until(lambda: cores.nodes[lost].core is None)
    cores.start(leader)
    assert not {*given} & {*ids(cores, 3)}


@pytest.mark.slow
def test_a_store_that_has_left_cannot_be_founded_again() -> None:
    """If the store were founded again from the topology file, it would vote again in its former regions."""
    cores = Cores()
    new = join_store(cores)
    cores.put_region(region(1, conf_ver=2, stores=(1, 2, new)))
    cores.until(lambda: StoreId(3) in dict(cores.core(1).processes.nonces))
    nonce = dict(cores.core(1).processes.nonces)[StoreId(3)]
    leave(cores, 3)
    cores.until(lambda: states_of(cores)[3] is StoreState.TOMBSTONE)
    cores.run(1000)
    assert dict(cores.core(1).processes.nonces)[StoreId(3)] == nonce
    _code, answer = cores.ask_store(1, Kind.STORE_LIST, StoresRequest(include_removed=True, any_store=True))
    views_now = msgspec.msgpack.decode(answer, type=StoresReply).stores
    assert next(view for view in views_now if view.info.id == 3).had_data


def test_every_store_knows_which_stores_had_data() -> None:
    """A new store asks the others before it is founded, even if it starts hours later than they did."""
    cores = Cores()
    cores.crash(3)  # before it has sent a heartbeat
    new = join_store(cores)
    cores.run(1000)
    for at in (1, 2, new):
        code, answer = cores.ask_store(at, Kind.STORE_LIST, StoresRequest(any_store=True))
        assert code == Kind.OK
        listed = msgspec.msgpack.decode(answer, type=StoresReply).stores
        assert {view.info.id: view.had_data for view in listed} == {1: True, 2: True, 3: False, new: True}
    cores.lose_data(3)
    cores.until(lambda: StoreId(3) in dict(cores.core(1).processes.nonces))
    cores.run(3000)
    assert snapshot_of(cores.core(3).machine.state) == snapshot_of(cores.core(1).machine.state)
