"""Group 0 stores the settings of the cluster, and every manifest uses them."""

import msgspec

from nokv.proto.control import Assign, Register, Routing
from nokv.proto.errors import InvalidArgument, ServerIsBusy, decode_error
from nokv.proto.frame import Kind, split
from nokv.proto.ids import Incarnation, WorkerId
from nokv.proto.placement.scheduling import SchedulersReply, SchedulersRequest
from nokv.proto.settings import ChangeSettingsRequest, SettingsReply, SettingsRequest
from nokv.workers.base.effects import Effects
from tests.server.manifest.cores import Cores


def started_cluster() -> Cores:
    cores = Cores(heartbeat_ms=300)
    cores.leader()
    cores.run(1000)
    return cores


def change(cores: Cores, changes: dict[str, object]) -> object:
    for _ in range(200):
        code, body = cores.ask_store(cores.leader(), Kind.CHANGE_SETTINGS, ChangeSettingsRequest(changes))
        if code == Kind.OK or not isinstance(decode_error(body), ServerIsBusy):
            return None if code == Kind.OK else decode_error(body)
        cores.run(50)
    raise AssertionError("no final answer")


def used(cores: Cores, at: int, path: str) -> tuple[object, str]:
    reply = msgspec.msgpack.decode(cores.ask_store(at, Kind.SETTINGS, SettingsRequest())[1], type=SettingsReply)
    return reply.values[path], reply.origins[path]


def test_a_scheduler_stays_off_with_another_leader_and_after_a_restart_of_all_nodes() -> None:
    cores = started_cluster()
    assert change(cores, {"schedule.repair": "false"}) is None
    for stopped in ([cores.leader()], [1, 2, 3]):
        for at in stopped:
            if cores.nodes[at].core is not None:
                cores.crash(at)
        for at in stopped if len(stopped) > 1 else ():
            cores.start(at)
        cores.leader()
        cores.run(300)
        schedulers = cores.ask(Kind.SCHEDULERS, SchedulersRequest(), SchedulersReply).schedulers
        assert not next(one.on for one in schedulers if one.name == "repair")


def test_a_node_that_was_down_and_a_node_that_joins_get_the_settings() -> None:
    cores = started_cluster()
    away = cores.leader() % 3 + 1
    cores.crash(away)
    assert change(cores, {"gc.lifetime_ms": "1h"}) is None
    cores.start(away)
    new = cores.join()
    cores.until(
        lambda: used(cores, away, "gc.lifetime_ms") == used(cores, new, "gc.lifetime_ms") == (3_600_000, "cluster")
    )
    assert change(cores, {"gc.lifetime_ms": None}) is None
    cores.until(lambda: used(cores, new, "gc.lifetime_ms") == (600_000, "default"))


def test_a_restarted_node_has_the_limits_in_its_first_messages_to_workers_and_routers() -> None:
    cores = started_cluster()
    assert change(cores, {"limits.txn_keys_max": 5}) is None
    at = cores.leader()
    cores.checkpoint(at)
    cores.crash(at)
    cores.start(at)
    effects, processes = Effects({}), cores.core(at).processes
    processes.register(Register(WorkerId(0), Incarnation(1), 100), effects)
    processes.push_routing(effects)
    bodies = {frame.kind: frame.body for _to, message in effects.local for frame in split(message)}
    settings = msgspec.msgpack.decode(bodies[Kind.ASSIGN], type=Assign).settings
    assert settings == {"limits.txn_keys_max": 5, "limits.commit_keys_max": 5}
    assert msgspec.msgpack.decode(bodies[Kind.ROUTING], type=Routing).limits["txn_keys_max"] == 5


def test_an_invalid_change_does_not_write_its_valid_part() -> None:
    cores = started_cluster()
    assert isinstance(change(cores, {"gc.turn_ms": 5, "gc.lifetime_ms": -1}), InvalidArgument)
    cores.run(1000)
    assert used(cores, 1, "gc.turn_ms") == (100, "default")


def test_the_receiving_node_logs_the_author_of_each_change_that_takes_effect() -> None:
    cores = started_cluster()
    leader = cores.leader()

    cores.send(leader, Kind.CHANGE_SETTINGS, ChangeSettingsRequest({"gc.lifetime_ms": "1h"}))
    overtaken, _ = cores.ask_store(leader, Kind.CHANGE_SETTINGS, ChangeSettingsRequest({"gc.lifetime_ms": "2h"}))
    for value in ("1h", "invalid", None):
        change(cores, {"gc.lifetime_ms": value})
    cores.run(500)

    assert overtaken == Kind.ERROR
    records = [(at, one) for at in cores.nodes for one in cores.core(at).host.journal.take()]
    assert [(at, one.message) for at, one in records if "by" in one.fields] == [
        (leader, "a client of a node without CURVE has set gc.lifetime_ms to 3600000 for the cluster"),
        (leader, "a client of a node without CURVE has unset gc.lifetime_ms for the cluster"),
    ]
