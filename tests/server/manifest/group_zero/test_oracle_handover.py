"""An orderly change of the oracle's leader does not move time, and timestamps rise whatever interrupts the change."""

from random import Random

import msgspec
import pytest

from nokv.control.replicated.state import ControlState
from nokv.proto.control import ExtendTsoWindow, TransferLeaderReply, TransferLeaderRequest, TsoReply, TsoRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId, Ts, physical_ms, ts_of
from nokv.storage.memory_engine import MemoryEngine
from tests.server.manifest.cores import WALL_MS, Cores

HOUR_MS = 3_600_000


def timestamp(cores: Cores) -> Ts:
    return cores.ask(Kind.TSO, TsoRequest(1), TsoReply).first


def assert_continues(cores: Cores, last: Ts) -> None:
    """The next timestamp is above `last`, and not ahead of the clock."""
    following = timestamp(cores)
    assert following > last
    assert physical_ms(following) <= WALL_MS + cores.now_ms


def transfer(cores: Cores) -> int:
    """Begin a transfer of the leadership. Returns the successor."""
    successor = cores.leader() % len(cores.nodes) + 1
    cores.ask(Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(successor)), TransferLeaderReply)
    return successor


def test_transfers_of_the_leadership_do_not_move_time() -> None:
    cores = Cores(3)
    for _ in range(4):
        last = timestamp(cores)
        cores.run(300)
        successor = transfer(cores)
        cores.until(lambda: cores.leader() == successor)  # noqa: B023
        assert_continues(cores, last)


@pytest.mark.slow
@pytest.mark.parametrize("stores", [1, 2, 3])
def test_an_orderly_restart_of_the_leader_does_not_move_time(stores: int) -> None:
    cores = Cores(stores)
    for _ in range(2):
        last, leader = timestamp(cores), cores.leader()
        cores.core(leader).stop(cores.now_ms)
        cores.until(lambda: cores.nodes[leader].core is None)  # noqa: B023
        cores.start(leader)
        cores.run(300)
        assert_continues(cores, last)


def test_the_oracle_continues_after_a_transfer_that_fails() -> None:
    cores = Cores(3)
    last, leader = timestamp(cores), cores.leader()
    cores.run(300)
    cores.crash(leader % 3 + 1)
    transfer(cores)
    assert_continues(cores, last)
    assert cores.leader() == leader


def test_a_leader_without_a_quorum_still_stops() -> None:
    cores = Cores(3)
    timestamp(cores)
    leader = cores.leader()
    for other in cores.nodes.keys() - {leader}:
        cores.crash(other)
    cores.core(leader).stop(cores.now_ms)
    cores.until(lambda: cores.nodes[leader].core is None)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(8))
def test_timestamps_rise_when_crashes_interrupt_handovers(seed: int) -> None:
    """The clocks are far behind the oracle, so only the log can keep the timestamps in order."""
    rng, cores = Random(seed), Cores(3, seed=seed)
    last = timestamp(cores)
    cores.wall_off_ms = dict.fromkeys(cores.nodes, -HOUR_MS)
    for _ in range(12):
        leader = cores.leader()
        cores.send(leader, Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(rng.randint(1, 3))))
        asked = []
        for _ in range(rng.choice((1, 2, 4, 8, 200))):
            asked += [cores.send(at, Kind.TSO, TsoRequest(1)) for at in cores.nodes]
            cores.run(1)
        victim = rng.choice((leader, rng.randint(1, 3)))
        cores.crash(victim)
        cores.start(victim)
        answers = [cores.answers[one] for one in asked if one in cores.answers]
        issued = [msgspec.msgpack.decode(body, type=TsoReply).first for kind, body in answers if kind == Kind.OK]
        cores.run(3000)
        following = timestamp(cores)
        assert len(set(issued)) == len(issued)
        assert last < following and all(last < one < following for one in issued)
        last = following


def test_a_release_is_stored_and_counts_only_until_the_next_window() -> None:
    engine = MemoryEngine()
    ControlState(engine).apply(ExtendTsoWindow(ts_of(5000), ts_of(2100)))
    state = ControlState(engine)
    assert (state.tso_ahead, state.tso_unused_from) == (ts_of(5000), ts_of(2100))
    state.apply(ExtendTsoWindow(ts_of(5001)))
    assert state.tso_unused_from == ts_of(5001)


def test_a_node_that_knows_no_releases_reads_a_release_as_a_window() -> None:
    class Window(msgspec.Struct, array_like=True, tag=1):
        until: int

    assert msgspec.msgpack.decode(encode_body(ExtendTsoWindow(Ts(64), Ts(32))), type=Window) == Window(64)
