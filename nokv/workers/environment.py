"""The loop's interface to the machine: clocks, wake-ups, the link to the router, and a thread that syncs the log.

A simulator implements the same protocols, so it runs the real loop on clocks that drift and disks that stall. Boot time
never goes back and includes suspension. The wall clock can jump.
"""

import queue
import threading
import time
from collections.abc import Sequence
from typing import Final, Protocol

from nokv.storage.wal.log import Wal
from nokv.system import cgroups, polling, processes
from nokv.system.clocks import boot_ms, wall_ms


class LogSyncer:
    """Syncs the log on its own thread, so that a slow disk does not delay heartbeats. The loop calls all methods.

    A sync releases the interpreter lock, so the loop continues during a sync. There is at most one sync at a time,
    which covers everything that was flushed before the sync began. If a sync fails, `finished` raises the error in the
    loop, and the process ends.
    """

    def __init__(self, wal: Wal, *, sync: bool) -> None:
        self._wal: Final = wal
        self._sync: Final = sync
        self._requests: Final[queue.SimpleQueue[int | None]] = queue.SimpleQueue()
        self._ended: Final = polling.WakeUp()
        self.fd: Final = self._ended.fd

        self.busy = False
        """Whether a sync is in progress, or has ended and `finished` was not called yet."""
        self._wanted = 0
        self._done = 0
        self.durable = wal.durable_position
        """The log is known to be durable up to this position."""
        self._last_us = 0
        self._error: BaseException | None = None

        self._thread = threading.Thread(target=self._work, name="log-sync", daemon=True)
        self._thread.start()

    def request(self, position: int) -> None:
        """Sync the log at least up to `position`. REQUIRES: the log is flushed up to `position`."""
        if position > self._wanted:
            self._wanted = position
            self._start()

    def finished(self) -> tuple[int, int] | None:
        """Called when `fd` is readable. Returns (durable position, duration in microseconds), or None if no sync has
        ended.

        Raises:
            StorageError: the disk failed. Nothing after the last durable position may be acknowledged.
        """
        try:
            self._ended.take()
        except BlockingIOError:
            return None
        if self._error is not None:
            raise self._error
        self.busy = False
        self.durable = self._done
        result = self._done, self._last_us
        self._start()
        return result

    def stop(self) -> None:
        """End the thread after its current sync."""
        self._requests.put(None)
        self._thread.join(timeout=30)

    def _start(self) -> None:
        if not self.busy and self._wanted > self._done:
            self.busy = True
            self._requests.put(self._wanted)

    def _work(self) -> None:
        while True:
            position = self._requests.get()
            if position is None:
                return
            began = time.monotonic_ns()
            try:
                self._wal.sync(to_disk=self._sync)
            except Exception as error:  # noqa: BLE001 - a thread's main: the loop raises it and the process ends
                self._error = error
            self._last_us = (time.monotonic_ns() - began) // 1000
            self._done = position
            self._ended.set()


class WakeUp(Protocol):
    """Wakes the loop: `fd` is readable from `set` until `clear`."""

    @property
    def fd(self) -> int: ...
    def set(self) -> None: ...
    def clear(self) -> None: ...


class Syncer(Protocol):
    """See LogSyncer."""

    @property
    def fd(self) -> int: ...
    @property
    def durable(self) -> int: ...
    @property
    def busy(self) -> bool: ...
    def request(self, position: int) -> None: ...
    def finished(self) -> tuple[int, int] | None: ...
    def stop(self) -> None: ...


class Link(Protocol):
    """The links to the other processes of this node, see ProcessLinks."""

    @property
    def fd(self) -> int: ...
    @property
    def has_unsent(self) -> bool: ...
    def unsent_bytes(self) -> dict[bytes, int]: ...
    def watch(self, fd: int, *, wakes: bool = True) -> None: ...
    def wait(self, timeout_ms: int) -> dict[int, int]: ...
    def receive(self, most: int) -> list[list[bytes]]: ...
    def send(self, parts: Sequence[bytes]) -> bool: ...
    def close(self) -> None: ...


class Environment(Protocol):
    """The machine, as the loop uses it."""

    def boot_ms(self) -> int: ...
    def wall_ms(self) -> int: ...

    def stopwatch_ns(self) -> int:
        """A monotonic clock for measuring durations."""
        ...

    def wake_up(self) -> WakeUp: ...
    def syncer(self, wal: Wal, *, sync: bool) -> Syncer: ...

    def used(self) -> tuple[int, int, int]:
        """CPU microseconds and resident bytes of this process, and bytes that this thread has read from disks."""
        ...

    def cpu_times(self) -> tuple[int, int]:
        """Microseconds in which the calling thread ran, and in which it waited for a CPU. Zeros if they are unknown."""
        ...

    def cpu_quota(self) -> float | None:
        """The quota of this process's control groups in CPUs, or None. The call reads several files."""
        ...


class RealEnvironment:
    """The machine on which the process runs."""

    def __init__(self) -> None:
        self.boot_ms: Final = boot_ms
        self.wall_ms: Final = wall_ms
        self.stopwatch_ns: Final = time.monotonic_ns
        self.cpu_times: Final = processes.thread_times_us
        self.cpu_quota: Final = cgroups.read_quota

    def wake_up(self) -> WakeUp:
        """A new `WakeUp`, which signal handlers and other threads may set."""
        return polling.WakeUp()

    def syncer(self, wal: Wal, *, sync: bool) -> LogSyncer:
        """Start the sync thread of `wal`."""
        return LogSyncer(wal, sync=sync)

    def used(self) -> tuple[int, int, int]:
        """See Environment."""
        read_bytes = processes.thread_usage().ru_inblock * 512
        return time.process_time_ns() // 1000, processes.resident_bytes(), read_bytes
