"""The data format of a cluster is raised only when no older program can run in it any more.

An operator's raise needs a format above the serving one, so these tests let the nodes know a further format.
"""

import msgspec
import pytest

from nokv.manifest.group_zero import data_format
from nokv.manifest.group_zero.data_format import FormatDriver
from nokv.proto.control import Assign, Register, Stores, WorkerHeartbeat
from nokv.proto.errors import ErrorDetail, FormatTooLow, InvalidArgument, ServerIsBusy, StoreRefused, decode_error
from nokv.proto.formats import SERVING_FORMAT, NodeFormats, RaiseFormat, RaiseFormatReply, RaiseFormatRequest
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import Incarnation, StoreId, WorkerId
from nokv.proto.settings import ChangeSettingsRequest
from nokv.proto.stats import WorkerStats
from nokv.proto.stores import JoinReply, JoinRequest, ReadmitRequest, StoreRefusalReason
from nokv.proto.vitals import ABSENT_MS
from nokv.workers.base.effects import Effects
from tests.server.control.builders import store
from tests.server.manifest import cores as test_cores
from tests.server.manifest.cores import GROUP, TICK_MS, Cores

SERVING, NEXT = SERVING_FORMAT, SERVING_FORMAT + 1
OLD_NODE = JoinRequest(store(0, port=9000), b"old", known_format=SERVING)


@pytest.fixture(autouse=True)
def further_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_format, "NEWEST_FORMAT", NEXT)
    monkeypatch.setattr(test_cores, "NEWEST_FORMAT", NEXT)


def report_workers(cores: Cores, *stores: int, known: int = NEXT) -> None:
    """Let the workers of these stores report the highest format that they know."""
    heartbeat = WorkerHeartbeat(WorkerId(0), Incarnation(1), 100, (), WorkerStats(state="up"), known_format=known)
    for at in stores:
        cores.nodes[at].inbox.append((b"W", encode(Kind.WORKER_HEARTBEAT, 0, 0, encode_body(heartbeat))))


def restart_holding(cores: Cores, at: int) -> None:
    cores.holding.add(at)
    cores.crash(at)
    cores.start(at)
    report_workers(cores, at)


def upgraded(*, old: tuple[int, ...] = (), holding: tuple[int, ...] = ()) -> Cores:
    """Three stores with directories of the serving format, which have heard from each other."""
    cores = Cores(heartbeat_ms=300)
    for at in holding:
        restart_holding(cores, at)
    report_workers(cores, 1, 2, 3)
    report_workers(cores, *old, known=SERVING)
    cores.leader()
    cores.run(500)
    return cores


def founded(*running: int) -> Cores:
    """Three stores with directories of the next format, some of which have started."""
    cores = Cores(heartbeat_ms=300)
    for at, node in cores.nodes.items():
        cores.crash(at)
        node.data_format = NEXT
    for at in running:
        cores.start(at)
    return cores


def with_absent_store(directory_format: int) -> Cores:
    """A cluster of format 1 whose stores 1 and 2 have started again with this version."""
    cores = Cores(heartbeat_ms=300)
    cores.crash(3)
    with pytest.MonkeyPatch.context() as earlier_version:
        earlier_version.setattr(FormatDriver, "command", lambda _self: None)
        cores.leader()
        cores.run(500)
        for at in (1, 2):
            cores.stop(at)
    for node in cores.nodes.values():
        node.data_format = directory_format
    for at in (1, 2):
        cores.start(at)
    report_workers(cores, 1, 2)
    cores.leader()
    cores.run(ABSENT_MS + 500)
    return cores


def request(cores: Cores) -> RaiseFormatReply | ErrorDetail:
    """Request the next format until the answer is final, as a client does."""
    for _ in range(200):
        code, body = cores.ask_store(cores.leader(), Kind.RAISE_FORMAT, RaiseFormatRequest(NEXT))
        if code == Kind.OK:
            return msgspec.msgpack.decode(body, type=RaiseFormatReply)
        if not isinstance(detail := decode_error(body), ServerIsBusy):
            return detail
        cores.run(detail.retry_after_ms)
    raise AssertionError(f"no final answer: {detail}")


def directories(cores: Cores) -> set[int]:
    return {node.data_format for node in cores.nodes.values()}


def recorded(cores: Cores) -> set[int]:
    return {node.core.machine.state.data_format for node in cores.nodes.values() if node.core is not None}


def test_an_upgraded_cluster_keeps_its_format_until_an_operator_requests_a_higher_one() -> None:
    cores = upgraded()
    cores.run(1000)
    assert directories(cores) == recorded(cores) == {SERVING}
    began_ms = cores.now_ms
    assert request(cores) == RaiseFormatReply(NEXT)
    assert directories(cores) == {NEXT}
    assert cores.now_ms - began_ms < 6 * TICK_MS


def without_founder_3() -> Cores:
    """A new cluster that serves, although store 3 has never started."""
    cores = founded(1, 2)
    report_workers(cores, 1, 2)
    cores.until(lambda: recorded(cores) == {SERVING})
    cores.run(ABSENT_MS)
    assert recorded(cores) == {SERVING}
    return cores


def test_a_new_cluster_gets_the_newest_format_when_its_last_founder_has_started() -> None:
    cores = without_founder_3()
    assert request(cores) == FormatTooLow(NEXT, silent=(StoreId(3),))
    cores.start(3)
    cores.until(lambda: recorded(cores) == {NEXT}, within_ms=1500)
    assert len(cores.core(1).machine.state.nonces()) == 3


def test_a_late_founder_with_an_older_version_finds_a_format_that_it_knows() -> None:
    cores = without_founder_3()
    cores.nodes[3].data_format = SERVING
    cores.start(3)
    report_workers(cores, 3, known=SERVING)
    cores.run(1500)
    assert recorded(cores) == {SERVING}
    assert request(cores) == FormatTooLow(NEXT, outdated=(StoreId(3),))


def test_directories_of_the_first_format_reach_the_serving_format_although_they_are_held() -> None:
    cores = upgraded(holding=(1, 2, 3))
    assert directories(cores) == recorded(cores) == {SERVING}


def test_every_node_names_the_absent_store_that_keeps_the_format_too_low_until_it_returns() -> None:
    cores = with_absent_store(1)
    assert recorded(cores) == {1}
    for at in (1, 2):
        (problem,) = [one for one in cores.core(at).node_status(cores.now_ms).problems if one.kind == "data-format"]
        assert problem.others == (3,)
        assert "store 3 is absent" in problem.cause and "decommission 3" in problem.remedy
    change = ChangeSettingsRequest({"gc.lifetime_ms": 60_000})
    assert cores.refusal(Kind.CHANGE_SETTINGS, change) == FormatTooLow(SERVING, silent=(StoreId(3),))

    cores.start(3)
    cores.until(lambda: recorded(cores) == {SERVING})
    cores.run(TICK_MS)
    assert "data-format" not in [one.kind for one in cores.core(1).node_status(cores.now_ms).problems]


def test_an_older_node_is_named_at_once_and_all_nodes_can_still_go_back() -> None:
    cores = upgraded(old=(1, 3))
    assert cores.refusal(Kind.RAISE_FORMAT, RaiseFormatRequest(NEXT)) == FormatTooLow(NEXT, outdated=(1, 3))
    cores.run(1000)
    assert directories(cores) == recorded(cores) == {SERVING}


@pytest.mark.slow
@pytest.mark.parametrize("holding", [(1,), (2,), (1, 2, 3)])
def test_an_operator_raises_a_format_that_a_node_holds(holding: tuple[int, ...]) -> None:
    cores = upgraded(holding=holding)
    cores.run(1000)
    assert directories(cores) == recorded(cores) == {SERVING}
    assert request(cores) == RaiseFormatReply(NEXT)
    assert directories(cores) == {NEXT}


def test_a_node_that_holds_its_format_reports_both_formats() -> None:
    cores = upgraded(holding=(2,))
    formats = cores.core(2).node_status(cores.now_ms).formats
    assert (formats.known, formats.highest) == (SERVING, NEXT)


def test_a_node_asks_for_the_serving_format_in_the_field_that_holding_nodes_of_the_last_release_follow() -> None:
    cores = with_absent_store(1)
    last_release = NodeFormats(known=SERVING - 1, directory=SERVING - 1, cluster=SERVING - 1, withheld=SERVING)
    cores.core(1)._format.observe(last_release)
    formats = cores.core(1).node_status(cores.now_ms).formats
    assert (formats.wanted, formats.released) == (SERVING, SERVING)


def test_a_format_of_a_later_version_is_refused() -> None:
    assert upgraded().refusal(Kind.RAISE_FORMAT, RaiseFormatRequest(99)) == FormatTooLow(99, outdated=(1, 2, 3))


def test_a_node_that_is_down_prevents_the_raise() -> None:
    """It may come back with the older version."""
    cores = upgraded()
    away = cores.leader() % 3 + 1
    cores.crash(away)
    cores.run(ABSENT_MS)
    assert request(cores) == FormatTooLow(NEXT, silent=(StoreId(away),))
    cores.run(500)
    assert directories(cores) == recorded(cores) == {SERVING}


def test_no_directory_is_raised_while_the_workers_of_a_node_are_unknown() -> None:
    """Its manifest may have restarted with a newer version than its workers."""
    cores = Cores(heartbeat_ms=300)
    report_workers(cores, 1, 2)
    cores.leader()
    cores.run(500)
    assert "store 3" in cores.refusal(Kind.RAISE_FORMAT, RaiseFormatRequest(NEXT)).reason
    cores.run(500)
    assert directories(cores) == {SERVING}


def test_a_node_that_goes_back_during_the_raise_prevents_it() -> None:
    cores = upgraded()
    away = cores.leader() % 3 + 1
    assert isinstance(cores.refusal(Kind.RAISE_FORMAT, RaiseFormatRequest(NEXT)), ServerIsBusy)
    cores.crash(away)
    cores.start(away)
    report_workers(cores, away, known=SERVING)
    assert request(cores) == FormatTooLow(NEXT, outdated=(StoreId(away),))
    cores.run(1000)
    assert recorded(cores) == {cores.nodes[away].data_format} == {SERVING}


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", [0, 100, 200, 300])
@pytest.mark.parametrize("leads", [True, False])
def test_the_raise_continues_after_a_crash_at_any_step(after_ms: int, leads: bool) -> None:
    cores = upgraded()
    victim = cores.leader() if leads else cores.leader() % 3 + 1
    cores.send(cores.leader(), Kind.RAISE_FORMAT, RaiseFormatRequest(NEXT))
    cores.run(after_ms + 1)
    assert recorded(cores) == {SERVING} or directories(cores) == {NEXT}
    cores.crash(victim)
    cores.start(victim)
    report_workers(cores, victim)
    assert request(cores) == RaiseFormatReply(NEXT)
    cores.until(lambda: directories(cores) == recorded(cores) == {NEXT})


def test_a_recorded_format_needs_no_leader_and_survives_a_restart() -> None:
    cores = founded(1, 2, 3)
    cores.until(lambda: recorded(cores) == {NEXT})
    for at in (1, 2, 3):
        cores.stop(at)
    cores.start(1)
    cores.run(1)
    assert cores.ask_store(1, Kind.RAISE_FORMAT, RaiseFormatRequest(NEXT)) == (
        Kind.OK,
        encode_body(RaiseFormatReply(NEXT)),
    )


def test_running_and_starting_workers_learn_the_format() -> None:
    cores = founded(1, 2, 3)
    cores.until(lambda: recorded(cores) == {NEXT})
    cores.run(TICK_MS)
    effects, processes = Effects({}), cores.core(1).processes
    processes.register(Register(WorkerId(0), Incarnation(1), 100), effects)
    processes.tick(effects, cores.now_ms + 1000)
    bodies = {frame.kind: frame.body for _to, message in effects.local for frame in split(message)}
    assert msgspec.msgpack.decode(bodies[Kind.ASSIGN], type=Assign).data_format == NEXT
    assert msgspec.msgpack.decode(bodies[Kind.STORES], type=Stores).data_format == NEXT


def test_an_older_node_can_neither_join_nor_return_with_an_older_disk() -> None:
    cores = founded(1, 2, 3)
    cores.until(lambda: recorded(cores) == {NEXT})
    returning = ReadmitRequest(StoreId(3), cores.core(3).processes.nonce)
    cores.until(lambda: len(cores.core(cores.leader()).machine.state.nonces()) == 3)
    for refused in (cores.refusal(Kind.JOIN, OLD_NODE), cores.refusal(Kind.READMIT_STORE, returning)):
        assert isinstance(refused, StoreRefused) and refused.code == StoreRefusalReason.OUTDATED
        assert "install a newer nokv" in refused.reason


def test_a_node_that_has_begun_to_join_cannot_continue_with_an_older_version() -> None:
    cores = founded(1, 2, 3)
    cores.until(lambda: recorded(cores) == {NEXT})
    assert cores.ask(Kind.JOIN, msgspec.structs.replace(OLD_NODE, known_format=NEXT), JoinReply).data_format == NEXT
    assert isinstance(cores.refusal(Kind.JOIN, OLD_NODE), StoreRefused)


def test_a_store_that_joins_gets_the_format_with_its_snapshot() -> None:
    cores = founded(1, 2, 3)
    cores.until(lambda: recorded(cores) == {NEXT})
    cores.checkpoint(cores.leader())
    new = cores.join()
    report_workers(cores, new)
    cores.until(lambda: directories(cores) == recorded(cores) == {NEXT})


def test_the_format_is_not_proposed_behind_an_undecided_join() -> None:
    """An older node ends when it meets the command, even if the command has no effect."""
    cores = with_absent_store(NEXT)
    leader = cores.leader()
    cores.blocked = {(leader, at) for at in cores.nodes}
    cores.send(leader, Kind.JOIN, OLD_NODE)
    cores.start(3)
    cores.run(3 * TICK_MS)
    assert cores.core(leader).heartbeats.store(StoreId(3)) is not None
    log = cores.core(leader).host.replicas[GROUP].log
    command = encode_body(RaiseFormat(NEXT, (StoreId(1), StoreId(2), StoreId(3))))
    assert not any(command in entry.data for entry in log.entries(log.first_index(), log.last_index() + 1, 1 << 20))


def test_the_format_is_not_recorded_if_a_store_was_not_checked() -> None:
    state = Cores().core(1).machine.state
    assert isinstance(state.apply(RaiseFormat(NEXT, (StoreId(1), StoreId(2)))), InvalidArgument)
    assert state.data_format == 1


def format_events(cores: Cores, at: int) -> list[str]:
    return [one.type.name for one in cores.core(at).host.journal.take() if "data_format" in one.fields]


def test_a_raise_is_logged_once_and_neither_a_refusal_nor_a_restart_is() -> None:
    cores = upgraded(old=(2,))
    leader = cores.leader()
    assert format_events(cores, leader)[-1] == "data_format_raised"
    assert isinstance(request(cores), FormatTooLow)
    assert not format_events(cores, leader)

    report_workers(cores, 2)
    cores.run(500)
    request(cores)
    assert format_events(cores, leader) == ["data_format_requested", "directory_format_raised", "data_format_raised"]

    cores.checkpoint(leader)
    restart_holding(cores, leader)
    cores.run(500)
    assert not format_events(cores, leader)
