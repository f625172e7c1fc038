"""The processes of a simulated node: when they run, how they are killed and suspended, and which environment they see.

A process executes passes of its loop. Between two passes, the process sleeps until a message arrives or a tick is due.
A killed process loses its memory. A suspended process (SIGSTOP) only loses time.

- A pass takes virtual time. Messages that arrive during a pass wait for the next one, and the pass sends its
  own messages at its end.
- An exception that is neither a storage error nor the refusal of an empty disk is a bug and ends the run.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from nokv.manifest.identity import LostDataError
from nokv.proto.frame import split
from nokv.proto.placement.repairs import Action
from nokv.proto.replication.link import FROM_CLIENT, FROM_COMBINER
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_FINE, EXIT_RETIRED, EXIT_UNEXPECTED
from nokv.storage.engine import CorruptionError, LogDamageError, StorageError
from nokv.storage.wal.log import Wal
from nokv.workers.damage.quarantine import REPORT_MS, Quarantine
from nokv.workers.loop import Core, Loop
from nokv.workers.worker import Worker
from tests.sim.environment.clock import NodeClock
from tests.sim.environment.cpu import Cpu, Quota
from tests.sim.environment.disk import SYNC_FD, DiskPace, SimSyncer, run_directly
from tests.sim.environment.loop import NEVER_US, VirtualLoop

CHECKPOINT_FD: Final = 2
STOP_FD: Final = 3
LINK_FD: Final = 4
WRITTEN_FD: Final = 5


class Process:
    """One process. `name` is unique in its node. `exited` is called once, with the exit code."""

    def __init__(self, loop: VirtualLoop, name: str, *, turn_us: int, exited: Callable[[Process, int], None]) -> None:
        self._events: Final = loop
        self.name: Final = name
        self._exited: Final = exited

        self.on_damage: Callable[[CorruptionError], int] = lambda _error: EXIT_DATA_DIR
        """Handles the damage that ends the process, and returns the exit code."""
        self.turn_us = turn_us
        self.alive = True
        self.stopped = False
        self.stall_us = 0
        """Time that a fault has taken within the current pass."""
        self._free_at_us = 0
        self._wake_at_us = NEVER_US

    def wake(self, at_us: int) -> None:
        """Run a pass at this time, or later when the process is free."""
        at_us = max(at_us, self._free_at_us, self._events.now_us)
        if at_us < self._wake_at_us and self.alive:
            self._wake_at_us = at_us
            self._events.at(at_us, self._woken, at_us)

    def stop(self) -> None:
        """Suspend the process (SIGSTOP)."""
        self.stopped = True

    def cont(self) -> None:
        """Resume the process (SIGCONT)."""
        self.stopped = False
        self.wake(self._events.now_us)

    def kill(self) -> None:
        """Kill the process (SIGKILL)."""
        self.alive = False

    def run_pass(self) -> int:
        """Run one pass. Returns the time of the next pass if no message arrives before."""
        raise NotImplementedError

    def _woken(self, at_us: int) -> None:
        if at_us == self._wake_at_us and self.alive:  # otherwise the process was woken earlier
            self._wake_at_us = NEVER_US
            if not self.stopped:
                self._run()

    def _run(self) -> None:
        self.stall_us = 0
        try:
            again_us = self.run_pass()
        except LostDataError:
            if not (isinstance(self, LoopProcess) and self.core.founders.is_waiting):
                raise
            self.exit(EXIT_RETIRED)
            return
        except CorruptionError as error:
            self.exit(self.on_damage(error))
            return
        except StorageError:
            self.exit(EXIT_UNEXPECTED)
            return
        if self.alive:
            self._free_at_us = self._events.now_us + self.turn_us + self.stall_us
            self.wake(again_us)

    def exit(self, code: int) -> None:
        """End the process with an exit code."""
        if self.alive:
            self.kill()
            self._exited(self, code)


class SimLink:
    """The connection of a process to its node's router."""

    fd: Final = LINK_FD

    def __init__(self, send: Callable[[list[bytes]], bool], arrived: Callable[[], None], *, receive_max: int) -> None:
        """`send` returns False if the pipe is full. Up to `receive_max` messages wait in the process, and further
        messages wait in the router."""
        self._send: Final = send
        self._arrived: Final = arrived
        self._receive_max: Final = receive_max
        self.inbox: deque[list[bytes]] = deque()
        self.in_flight = 0
        self.deliver: Callable[[list[bytes]], None] = self.append
        """Receives a message of the router."""

    @property
    def full(self) -> bool:
        """Whether the router cannot send any more messages."""
        return len(self.inbox) + self.in_flight >= self._receive_max

    def append(self, parts: list[bytes]) -> None:
        """Give a message to the process."""
        self.inbox.append(parts)
        self._arrived()

    has_unsent = False

    def unsent_bytes(self) -> dict[bytes, int]:
        """See ProcessLinks. The simulated router accepts all messages at once."""
        return {}

    def watch(self, fd: int, *, wakes: bool = True) -> None:
        """Do nothing, because the simulated process knows its readable descriptors."""

    def wait(self, timeout_ms: int) -> dict[int, int]:
        """See ProcessLinks. Virtual time does not pass in a call."""
        return {self.fd: 1} if self.inbox else {}

    def send(self, parts: Sequence[bytes]) -> bool:
        """See ProcessLinks."""
        return self._send(list(parts))

    def receive(self, most: int) -> list[list[bytes]]:
        """See ProcessLinks."""
        return [self.inbox.popleft() for _ in range(min(most, len(self.inbox)))]

    def close(self) -> None:
        """See ProcessLinks."""


class Flag:
    """A wake-up object without a file descriptor."""

    def __init__(self, fd: int, ready: set[int], wake: Callable[[], None]) -> None:
        self.fd: Final = fd
        self._ready: Final = ready
        self._wake: Final = wake

    def set(self) -> None:
        """Make the object readable."""
        self._ready.add(self.fd)
        self._wake()

    def clear(self) -> None:
        """Make the wake-up object unreadable again."""
        self._ready.discard(self.fd)


class SimSurroundings:
    """The environment of the loop of one process: its clocks, its syncer and its wake-up objects."""

    def __init__(
        self,
        loop: VirtualLoop,
        clock: NodeClock,
        pace: DiskPace,
        ready: set[int],
        wake: Callable[[], None],
        *,
        work: Callable[[], int],
        call_us: Callable[[], int],
    ) -> None:
        """`work`: what the process has done since its start, in calls. `call_us`: the CPU time of a call."""
        self._work: Final = work
        self._call_us: Final = call_us
        self._charged = self._cpu_us = 0
        self.busy_us = 0
        """Further CPU time, which has taken virtual time."""
        self._read_us = loop.now_us
        self._loop: Final = loop
        self._pace: Final = pace
        self._ready: Final = ready
        self._wake: Final = wake
        self._fds: Final = iter((CHECKPOINT_FD, STOP_FD, WRITTEN_FD))
        self._clock: Final = clock
        self.late_ms = 0
        """The time that the next reading of the clock returns: the process had read the clock right before it was
        suspended. 0 means the current time."""
        self.wall_ms: Final = clock.wall_ms
        self.guard = run_directly
        """Runs the callbacks of disk operations in the name of the process."""
        self.last_syncer: SimSyncer | None = None

    def boot_ms(self) -> int:
        """The boot clock. After a suspension, the first reading still returns the old time."""
        late_ms, self.late_ms = self.late_ms, 0
        return late_ms or self._clock.boot_ms()

    def stopwatch_ns(self) -> int:
        """Virtual time, which does not advance during a pass. So every duration that a pass measures is 0."""
        return self._loop.now_us * 1000

    def wake_up(self) -> Flag:
        """Create a wake-up object."""
        return Flag(next(self._fds), self._ready, self._wake)

    def syncer(self, wal: Wal, *, sync: bool) -> SimSyncer:
        """Create a syncer for `wal`."""
        self.last_syncer = SimSyncer(wal, self._loop, self._pace, self._synced, sync=sync)
        self.last_syncer.guard = self.guard
        return self.last_syncer

    def used(self) -> tuple[int, int, int]:
        """The CPU time for the work so far, but at most one CPU, and no memory. The work takes no virtual time."""
        work, now_us = self._work(), self._loop.now_us
        self._cpu_us += min((work - self._charged) * self._call_us(), now_us - self._read_us)
        self._charged, self._read_us = work, now_us
        return self._cpu_us + self.busy_us, 0, 0

    def cpu_quota(self) -> float | None:
        """See Environment."""
        return None

    def cpu_times(self) -> tuple[int, int]:
        """No process waits for a CPU."""
        return 0, 0

    def _synced(self) -> None:
        self._ready.add(SYNC_FD)
        self._wake()


class LoopProcess(Process):
    """A worker or a manifest: the real loop with the real core."""

    def __init__(
        self,
        loop: VirtualLoop,
        name: str,
        *,
        clock: NodeClock,
        turn_us: int,
        exited: Callable[[Process, int], None],
    ) -> None:
        super().__init__(loop, name, turn_us=turn_us, exited=exited)
        self._clock: Final = clock
        self.ready: Final[set[int]] = set()
        self.seen_applied: Final[dict[int, int]] = {}
        """The applied index of each region at the last check of the cluster (watch.py)."""
        self.core: Any = None
        self.link: SimLink | None = None
        self._loop: Loop | None = None
        self._surroundings: SimSurroundings | None = None
        self.after_turn: Callable[[LoopProcess], None] | None = None
        self.guard = run_directly
        """Runs code in the name of this process, so that the process can crash in the middle of the code (sites.py)."""
        self.clock_stall_us: Callable[[], int] | None = None
        """Set by a fault: for how long the process is suspended right after the next pass has read the clock."""
        self._core_free_us = 0
        self.quota: Callable[[], Quota | None] = lambda: None
        """With a quota, the work of a pass delays the next pass."""
        self._cpu: Cpu | None = None
        self.quarantine: tuple[Quarantine, Callable[[Action], None]] | None = None
        """While the files of a worker are closed: its core, and the function that follows the manifest's order."""

    def limit_to_one_core(self, request_us: Callable[[], int]) -> None:
        """From now on, requests of clients queue for a core, and reach the process after `request_us()` on it."""
        link, surroundings = self.link, self._surroundings
        assert link is not None
        assert surroundings is not None

        def served(parts: list[bytes], cost_us: int) -> None:
            surroundings.busy_us += cost_us
            link.append(parts)

        def deliver(parts: list[bytes]) -> None:
            for address, body in zip(parts[::2], parts[1::2], strict=False):
                if address[0] not in (FROM_CLIENT, FROM_COMBINER):
                    link.append([address, body])
                    continue
                for frame in split(body):
                    cost_us = request_us()
                    self._core_free_us = max(self._core_free_us, self._events.now_us) + cost_us
                    self._events.at(self._core_free_us, served, [address, body[frame.start : frame.end]], cost_us)

        link.deliver = deliver

    @property
    def syncer(self) -> SimSyncer:
        """The syncer of the process's log."""
        assert self._surroundings is not None
        assert self._surroundings.last_syncer is not None
        return self._surroundings.last_syncer

    def wake_now(self) -> None:
        """Run a pass because a descriptor is readable."""
        self.wake(self._events.now_us)

    def arrived(self) -> None:
        """Run a pass because the link has received a message."""
        self.ready.add(LINK_FD)
        self.wake(self._events.now_us)

    def clock_ms(self) -> int:
        """The clock as the core reads it during a pass."""
        return self._clock.boot_ms()

    def begin(
        self, core: Core, link: SimLink, loop: Loop, surroundings: SimSurroundings, *, clock: NodeClock | None = None
    ) -> None:
        """Begin with the first pass, after everything was opened."""
        self.core, self.link, self._loop, self._surroundings = core, link, loop, surroundings
        self.wake_now()

    def _run(self) -> None:
        self.guard(super()._run)

    def kill(self) -> None:
        """See Process.kill."""
        super().kill()
        if self._surroundings is not None and self._surroundings.last_syncer is not None:
            self._surroundings.last_syncer.stop()

    def run_pass(self) -> int:
        """See Process.run_pass."""
        if self.quarantine is not None:
            return self._run_quarantine(*self.quarantine)
        loop, core, ready, link = self._loop, self.core, self.ready, self.link
        assert loop is not None
        assert link is not None
        surroundings = self._surroundings
        assert surroundings is not None
        if self.clock_stall_us is not None and not surroundings.late_ms:
            self.stall_us = self.clock_stall_us()
            if self.stall_us:
                surroundings.late_ms = self._clock.boot_ms()
                return self._events.now_us + self.stall_us
        try:
            loop.run_once(ready)
        except LogDamageError:
            if isinstance(core, Worker) and core.assigned:  # see nokv.workers.__main__
                loop.replace_damaged_log()
            raise
        if (quota := self.quota()) is not None:
            self._cpu = self._cpu or Cpu(core.host.meter)
            cpu_us, took_us = self._cpu.charge(quota, self._events.now_us)
            surroundings.busy_us += cpu_us
            self.stall_us += took_us
        else:
            self._cpu = None
        ready.discard(SYNC_FD)
        if not link.inbox:
            ready.discard(LINK_FD)
        if self.after_turn is not None:
            self.after_turn(self)
        if core.stopped:
            loop.finish()
            self.exit(EXIT_RETIRED if getattr(core, "retired", False) else EXIT_FINE)
            return NEVER_US
        if ready:
            return self._events.now_us
        return self._clock.true_us_at(self._clock.boot_ms() + loop.wait_ms())

    def _run_quarantine(self, quarantine: Quarantine, follow: Callable[[Action], None]) -> int:
        quarantine.run_once(self.clock_ms())
        if quarantine.action is not Action.WAIT:
            self.quarantine = None
            follow(quarantine.action)
        return self._events.now_us + REPORT_MS * 1000
