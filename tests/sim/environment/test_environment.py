"""The parts of the simulator (event loop, clocks, disks, fault sites and network) behave as the simulation assumes."""

import asyncio
from collections.abc import Iterator
from functools import partial
from random import Random
from unittest.mock import Mock

import pytest

from nokv.proto.ids import PeerId, RegionId, StoreId
from nokv.proto.region import FIRST_EPOCH, Peer, Region
from nokv.runtime.fault_sites import arm
from nokv.storage.engine import ColumnFamily, StorageError
from nokv.storage.wal.log import Wal
from nokv.storage.wal.records import RecordKind
from tests.sim.environment import loop as loop_module
from tests.sim.environment.clock import NodeClock
from tests.sim.environment.disk import DiskPace, Part, SimSyncer
from tests.sim.environment.loop import US_PER_S, Livelock, VirtualLoop
from tests.sim.environment.network import FIRST_CLIENT, Cut, Network
from tests.sim.environment.process import LoopProcess
from tests.sim.environment.sites import Crashed, Sites
from tests.sim.trace import Trace
from tests.sim.watch import Broken, check_tiling


@pytest.fixture
def loop() -> Iterator[VirtualLoop]:
    """A new event loop."""
    made = VirtualLoop()
    yield made
    made.end()


# ---- the event heap -------------------------------------------------------------------------------------------------


def test_events_run_in_order_of_time_and_then_of_scheduling(loop: VirtualLoop) -> None:
    """After a run, the time is that of the last event or the given end."""
    seen: list[str] = []
    for at_us, name in ((20, "c"), (10, "a"), (10, "b")):
        loop.at(at_us, seen.append, name)
    assert not loop.run_until(lambda: False, until_us=15)
    assert (seen, loop.now_us) == (["a", "b"], 15)
    assert loop.run_until(lambda: len(seen) == 3, until_us=100)
    assert (seen, loop.now_us) == (["a", "b", "c"], 20)


def test_asyncio_tasks_and_timers_run_on_virtual_time(loop: VirtualLoop) -> None:
    """Hours of virtual time pass at once, timeouts work, and cancelled timers do nothing."""

    async def work() -> float:
        await asyncio.sleep(3600)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(10):
                await asyncio.sleep(1000)
        first, second = await asyncio.gather(asyncio.sleep(1, "one"), asyncio.sleep(2, "two"))
        assert (first, second) == ("one", "two")
        return asyncio.get_running_loop().time()

    assert loop.run_until_complete(work()) == pytest.approx(3612)
    with pytest.raises(TimeoutError):
        loop.run_until_complete(asyncio.sleep(5), within_us=1_000_000)


def test_many_cancelled_timers_are_removed_from_the_heap(loop: VirtualLoop) -> None:
    """The remaining timers still fire."""
    fired: list[int] = []
    for number in range(3 * loop_module.CANCELLED_MAX):
        timer = loop.call_later(1 + number, fired.append, number)
        if number % 1000:
            timer.cancel()
    assert len(loop._heap) < 2 * loop_module.CANCELLED_MAX
    loop.run_for(10**12)
    assert fired == [number for number in range(3 * loop_module.CANCELLED_MAX) if number % 1000 == 0]


def test_events_without_progress_of_time_end_the_run(loop: VirtualLoop) -> None:
    """Events that schedule each other for the current moment end the run."""

    def again() -> None:
        loop.after(0, again)

    again()
    with pytest.raises(Livelock):
        loop.run_for(1)


def test_too_many_events_end_the_run(loop: VirtualLoop) -> None:
    """Messages that trigger each other without end let time pass, but the run would never reach its end."""
    loop.events_max = 50

    def again() -> None:
        loop.after(1, again)

    again()
    with pytest.raises(Livelock):
        loop.run_for(US_PER_S)


def test_an_exception_that_no_code_awaits_ends_the_run(loop: VirtualLoop) -> None:
    """The rule holds for tasks that use the loop's callback `note_end`."""

    async def fail() -> None:
        raise Broken("found")

    task = loop.create_task(fail())
    task.add_done_callback(loop.note_end)
    with pytest.raises(Broken, match="found"):
        loop.run_for(10)


# ---- clocks and disks -----------------------------------------------------------------------------------------------


def test_a_clock_computes_when_it_will_show_a_time(loop: VirtualLoop) -> None:
    """`true_us_at` returns the first moment at which the clock shows the time, at every rate of the clock."""
    rng = Random(1)
    for _ in range(500):
        clock = NodeClock(
            loop, boot_ms=rng.randrange(1 << 31), drift_ppm=rng.randint(-50_000, 50_000), wall_offset_ms=0
        )
        wanted_ms = clock.boot_ms() + rng.randrange(1, 5000)
        at_us = clock.true_us_at(wanted_ms)
        assert clock.boot_us(at_us) >= wanted_ms * 1000 > clock.boot_us(at_us - 1)
        before = clock.boot_ms()
        clock.drift(rng.randint(-50_000, 50_000))
        assert clock.boot_ms() == before, "the clock must not jump when its rate changes"
        loop.run_for(rng.randrange(100_000))


def test_a_wall_clock_can_be_set_and_stopped(loop: VirtualLoop) -> None:
    """A wall clock that was stopped continues with the correct time."""
    clock = NodeClock(loop, boot_ms=0, drift_ppm=0, wall_offset_ms=0)
    began = clock.wall_ms()
    clock.jump(-5000)
    assert clock.wall_ms() == began - 5000
    clock.freeze()
    loop.run_for(2_000_000)
    assert clock.wall_ms() == began - 5000
    clock.thaw()
    assert clock.wall_ms() == began - 3000


def test_a_sync_makes_durable_what_was_flushed_when_it_began(loop: VirtualLoop) -> None:
    """Data that is flushed during a sync is not included. If the power fails before the end of the sync, all new data
    may be lost."""
    survived = set()
    for seed in range(20):
        rng = Random(seed)
        part = Part(loop, pace := DiskPace(loop, rng, sync_us=1000))
        wal, done = Wal(part.disk), list[int]()
        syncer = SimSyncer(wal, loop, pace, partial(done.append, 1), sync=True)
        wal.append(RecordKind.MOVED, RegionId(1), b"\0" * 24)
        syncer.request(wal.flush())
        assert not done
        size = part.disk.used_bytes()
        if seed % 2:
            loop.run_for(10_000)
            assert done == [1]
            assert syncer.finished() is not None
            part.power_failed(rng)
            assert part.disk.used_bytes() == size
        else:
            part.power_failed(rng)
            survived.add(part.disk.used_bytes() == size)
    assert survived == {True, False}


def test_a_killed_process_loses_only_its_open_transaction(loop: VirtualLoop) -> None:
    """A completed checkpoint is kept, and a running checkpoint is lost."""
    part = Part(loop, DiskPace(loop, Random(1), sync_us=1000))
    engine = part.engine
    engine.put(ColumnFamily.META, b"a", b"1")
    engine.begin_checkpoint(lambda: None)
    loop.run_for(100_000)
    engine.finish_checkpoint()
    engine.put(ColumnFamily.META, b"b", b"2")
    engine.begin_checkpoint(lambda: None)
    part.process_died()
    loop.run_for(100_000)
    assert (engine.get(ColumnFamily.META, b"a"), engine.get(ColumnFamily.META, b"b")) == (b"1", None)


def test_a_sync_on_a_failed_disk_returns_the_error(loop: VirtualLoop) -> None:
    """The event loop gets the error of a sync when it asks for the result."""
    part = Part(loop, pace := DiskPace(loop, Random(1), sync_us=1000))
    wal = Wal(part.disk)
    syncer = SimSyncer(wal, loop, pace, lambda: None, sync=True)
    wal.append(RecordKind.MOVED, RegionId(1), b"\0" * 24)
    part.disk.fail_next("sync", StorageError("broken"))
    syncer.request(wal.flush())
    loop.run_for(10_000)
    with pytest.raises(StorageError, match="broken"):
        syncer.finished()


# ---- fault sites ----------------------------------------------------------------------------------------------------


def test_a_process_that_crashes_at_a_site_runs_no_further_line(loop: VirtualLoop) -> None:
    """A crash happens only once, on the armed node, when a process passes the site for the given time."""
    sites, seen = Sites(), list[str]()
    process = LoopProcess(
        loop,
        "worker-0",
        clock=NodeClock(loop, boot_ms=0, drift_ppm=0, wall_offset_ms=0),
        turn_us=1,
        exited=lambda _process, _code: None,
    )

    def die(_process: LoopProcess) -> None:
        raise Crashed(lambda: seen.append("dead"))

    def step() -> None:
        sites.passed("split.apply")
        sites.passed("split.applied")
        seen.append("done")

    sites.arm(1, "split.applied", 2, die)
    sites.passed("split.applied")  # no process is running at this point
    for store_id in (2, 2, 1, 1, 1):
        sites.run(store_id, process, step)
    assert seen == ["done", "done", "done", "dead", "done"]
    assert sites.hit == 1


def test_a_crash_before_a_commit_loses_it_and_a_crash_after_it_does_not(loop: VirtualLoop) -> None:
    """The data after a crash shows whether the process crashed before or after the commit."""
    found = []
    for name in ("checkpoint.commit", "checkpoint.committed"):
        part, sites = Part(loop, DiskPace(loop, Random(1), sync_us=1000)), Sites()
        part.engine.guard = partial(sites.run, 1, None)  # type: ignore[arg-type]  # nobody looks at it

        def die(_process: LoopProcess, part: Part = part) -> None:
            raise Crashed(part.process_died)

        sites.arm(1, name, 1, die)
        arm(sites.passed)
        try:
            part.engine.put(ColumnFamily.META, b"a", b"1")
            part.engine.begin_checkpoint(lambda: None)
            loop.run_for(100_000)
        finally:
            arm(None)
        assert sites.hit == 1
        found.append(part.engine.get(ColumnFamily.META, b"a"))
    assert found == [None, b"1"]


# ---- the network ----------------------------------------------------------------------------------------------------


class _Router:
    """A router that stores the messages that it receives."""

    alive = True

    def __init__(self) -> None:
        self.connections: dict[bytes, object] = {}
        self.got: list[bytes] = []

    def deliver_peer(self, message: bytes) -> None:
        self.got.append(message)

    def deliver_client(self, identity: bytes, message: bytes) -> None:
        self.got.append(message)


@pytest.mark.parametrize("how", list(Cut))
def test_a_cut_link_drops_or_holds_messages(loop: VirtualLoop, how: Cut) -> None:
    """Held messages arrive in order after the repair. The other direction of the link always works."""
    net = Network(loop, Random(1), Trace(loop), base_us=100)
    routers = {1: _Router(), 2: _Router()}
    net.routers.update({store: [router] for store, router in routers.items()})  # type: ignore[list-item]
    there, back = net.peer_pipe(1, 2, lambda: 0), net.peer_pipe(2, 1, lambda: 0)
    net.cut(1, 2, how)
    for number in range(3):
        there.send(b"%d" % number)
        back.send(b"%d" % number)
    loop.run_for(100_000)
    assert (routers[2].got, routers[1].got) == ([], [b"0", b"1", b"2"])
    net.heal_all()
    loop.run_for(100_000)
    assert sorted(routers[2].got) == ([b"0", b"1", b"2"] if how is Cut.HOLD else [])
    assert there.under_way == 0


def test_messages_are_lost_repeated_and_reordered_at_the_given_rates(loop: VirtualLoop) -> None:
    """Without faults, messages arrive in order."""
    net = Network(loop, Random(1), Trace(loop), base_us=100)
    router = _Router()
    net.routers[2] = [router]  # type: ignore[list-item]
    pipe = net.peer_pipe(1, 2, lambda: 0)

    def sent() -> list[int]:
        router.got.clear()
        for number in range(1000):
            pipe.send(b"%d" % number)
            loop.run_for(50)
        loop.run_for(100_000)
        return [int(message) for message in router.got]

    assert sent() == list(range(1000))
    net.loss, net.duplication, net.reordering = 0.1, 0.2, 0.3
    arrived = sent()
    assert 850 < len(set(arrived)) < 950
    assert 1000 < len(arrived) < 1150
    assert arrived != sorted(arrived)


# ---- invariants -----------------------------------------------------------------------------------------------------


def test_gaps_and_overlaps_of_regions_are_found() -> None:
    """The check also finds a missing range at the end."""

    def region(start: bytes, end: bytes) -> Region:
        return Region(RegionId(1), start, end, FIRST_EPOCH, (Peer(PeerId(1), StoreId(1)),))

    check_tiling([region(b"m", b""), region(b"", b"m")])
    for wrong in (
        [region(b"", b"m")],
        [region(b"a", b"")],
        [region(b"", b"m"), region(b"n", b"")],
        [region(b"", b"n"), region(b"m", b"")],
        [region(b"", b""), region(b"m", b"")],
    ):
        with pytest.raises(Broken):
            check_tiling(wrong)


def test_a_silenced_client_sends_and_receives_nothing_and_its_successor_connects(loop: VirtualLoop) -> None:
    net, router, listener = Network(loop, Random(1), Mock(), base_us=100), Mock(connections={}), Mock()
    net.routers[1] = [router]
    dial, endpoint = net.dialer(FIRST_CLIENT, {"c1:1": 1}), Mock(address="c1:1")
    connection = dial(endpoint, listener)

    net.silence(FIRST_CLIENT)
    successor = net.dialer(FIRST_CLIENT, {"c1:1": 1})(endpoint, Mock())
    connection.send(b"old connection")
    connection.reply(b"reply", 0)
    dial(endpoint, listener).send(b"new connection")
    successor.send(b"successor")
    loop.run_for(US_PER_S)

    router.deliver_client.assert_called_once_with(successor.identity, b"successor")
    assert list(router.connections) == [successor.identity]
    assert not listener.mock_calls
