"""The disks of one process: files and an engine in memory, syncs without a thread, and checkpoints that take time.

MemoryDisk and MemoryEngine implement the rules about lost and torn data. This module adds time and failures: syncs that
stall, calls that fail, and a full file system that log and engine share.

- A sync makes all data durable that was flushed when the sync began, and reports this at its end.
- A killed process loses the data that was only in its memory. Written data is lost only if the power fails.

The package `faults` decides when disks fail.
"""

from collections.abc import Callable, Generator
from functools import partial
from random import Random
from typing import Final
from zlib import crc32

from nokv.storage.datadir import Condition
from nokv.storage.engine import ColumnFamily, CorruptionError, StorageError
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.wal.log import Wal
from tests.sim.environment.loop import VirtualLoop
from tests.sim.environment.memory_disk import MemoryDisk

SYNC_FD: Final = 1
WRITING_SHARE: Final = 8
"""One part in `WRITING_SHARE` of a checkpoint's time is used for writing. The sync takes the remaining time."""
MIDDLE_BYTES_MIN: Final = 4000
"""Minimum size of a log whose first half contains more than one whole record."""


def run_directly(what: Callable[[], None]) -> None:
    """Call a function directly, without a process that could crash in the function."""
    what()


class DiskPace:
    """The speed of a node's disk. Times are in microseconds of true time, and may change during a run."""

    def __init__(self, loop: VirtualLoop, rng: Random, *, sync_us: int) -> None:
        self._loop: Final = loop
        self._rng: Final = rng
        self.sync_us = sync_us
        self.extra_us = 0
        """Additional time that every sync takes."""
        self.stalled_until_us = 0

    def sync_takes_us(self) -> int:
        """How long a sync that begins now takes."""
        return max(self._usual_us() + self.extra_us, self.stalled_until_us - self._loop.now_us)

    def _usual_us(self) -> int:
        return self.sync_us // 2 + self._rng.randrange(self.sync_us + 1)

    def writes_early(self) -> bool:
        """Whether data reaches the disk at the beginning of a sync. Otherwise the data reaches the disk just before
        the end of the sync."""
        return self._rng.random() < 0.5

    def checkpoint_takes_us(self) -> int:
        """How long a checkpoint that begins now takes."""
        return max(4 * self._usual_us() + 2 * self.extra_us, self.stalled_until_us - self._loop.now_us)


class SimEngine(MemoryEngine):
    """A MemoryEngine whose checkpoints take the time that the disk needs."""

    __slots__ = ("_begun", "_damaged_share", "_loop", "_pace", "extra_us", "guard")

    def __init__(self, loop: VirtualLoop, pace: DiskPace) -> None:
        super().__init__(manual_checkpoints=True)
        self._loop = loop
        self._pace = pace
        self._begun = 0
        self.extra_us = 0
        """Additional time that the checkpoints of this engine take."""
        self.guard = run_directly

    def begin_checkpoint(self, on_done: Callable[[], None], on_written: Callable[[], None] | None = None) -> None:
        """Begin a checkpoint, which ends by itself."""
        super().begin_checkpoint(on_done, on_written)
        self._begun += 1
        takes_us = self._pace.checkpoint_takes_us() + self.extra_us
        if on_written is not None:
            self._loop.after(takes_us // WRITING_SHARE, self._write_out, self._begun)
        self._loop.after(takes_us, self._complete, self._begun)

    def _write_out(self, begun: int) -> None:
        """Report that the data of a checkpoint is written. The sync still takes most of the checkpoint's time."""
        if begun == self._begun and self._on_done is not None and not self._written:
            self.guard(self.write_checkpoint)

    def _complete(self, begun: int) -> None:
        """Commit the checkpoint, unless the process has died or has already completed the checkpoint by waiting for
        it."""
        if begun == self._begun and self._on_done is not None:
            self.guard(self.complete_checkpoint)

    def damage(self, share: float) -> None:
        """Let checks of the file fail, and reads of this share of the keys. Intact engines keep their fast reads."""
        self._damaged_share = share
        self.__class__ = _DamagedEngine

    def mend(self) -> None:
        """Undo `damage`."""
        self.__class__ = SimEngine

    @property
    def is_damaged(self) -> bool:
        """See `damage`."""
        return isinstance(self, _DamagedEngine)

    def crash(self) -> None:
        """See MemoryEngine.crash."""
        self._begun += 1
        super().crash()


class _DamagedEngine(SimEngine):
    """Each read or write of a key looks for its lock, and meets the damage there. The simulator's checks scan."""

    __slots__ = ()

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        if cf is ColumnFamily.LOCK and crc32(key) % 100 < 100 * self._damaged_share:
            raise CorruptionError(f"simulated damage at {key.hex()}")
        return super().get(cf, key)

    def check_file(self) -> Generator[None]:
        yield
        raise CorruptionError("simulated damage")


class SimDisk(MemoryDisk):
    """A MemoryDisk that shares its file system with an engine."""

    __slots__ = ("engine",)

    def __init__(self, engine: SimEngine) -> None:
        super().__init__()
        self.engine = engine

    def used_bytes(self) -> int:
        """The size of all files."""
        return sum(self.size(name) for name in self.names())

    def fill(self, free_bytes: int) -> None:
        """Limit the free space of the file system."""
        self.capacity_bytes = self.used_bytes() + free_bytes
        self.engine.capacity_bytes = self.engine.statistics().used_bytes + free_bytes

    def clear(self) -> None:
        """Remove the limit of the free space."""
        self.capacity_bytes = self.engine.capacity_bytes = None


class Part:
    """The directory of one process, and the store to which the directory belongs."""

    def __init__(self, loop: VirtualLoop, pace: DiskPace) -> None:
        self.engine: Final = SimEngine(loop, pace)
        self.disk: Final = SimDisk(self.engine)
        self._owner: tuple[int, int] | None = None
        self.condition = Condition()

    def write_condition(self, condition: Condition) -> None:
        """See nokv.storage.datadir."""
        self.condition = condition

    def claim(self, cluster_id: int, store_id: int) -> None:
        """See DataDir.claim."""
        assert self._owner in (None, (cluster_id, store_id)), "the directory belongs to another store"
        self._owner = cluster_id, store_id

    def durable_middle(self, name: str) -> int:
        """The size of the first part of a log file in which damage cannot be mistaken for a torn end. The size is 0 if
        the file is too short."""
        size = self.disk.size(name)
        return size // 2 if size > MIDDLE_BYTES_MIN else 0

    def process_died(self) -> None:
        """Drop the data that a killed process had only in memory."""
        self.engine.crash()

    def power_failed(self, rng: Random) -> None:
        """Drop or tear the data that was not synced when the power failed."""
        self.engine.crash()
        self.disk.crash(rng)


class SimSyncer:
    """Simulates the log's syncer. The syncer runs one sync at a time, and the simulated disk determines how long it
    takes."""

    def __init__(self, wal: Wal, loop: VirtualLoop, pace: DiskPace, on_done: Callable[[], None], *, sync: bool) -> None:
        self.fd: Final = SYNC_FD
        self._wal: Final = wal
        self._loop: Final = loop
        self._pace: Final = pace
        self._on_done: Final = on_done
        self._sync: Final = sync

        self._busy = False
        self._stopped = False
        self._wanted = 0
        self._done = wal.durable_position
        self._finished = wal.durable_position
        self._last_us = 0
        self._error: StorageError | None = None
        self.extra_us = 0
        """Additional time that the syncs of this process take."""
        self.guard = run_directly

    @property
    def durable(self) -> int:
        """The position up to which the log is known to be durable."""
        return self._finished

    @property
    def busy(self) -> bool:
        """See LogSyncer.busy."""
        return self._busy

    def request(self, position: int) -> None:
        """Make everything durable that was flushed up to `position`."""
        if position > self._wanted:
            self._wanted = position
            self._start()

    def finished(self) -> tuple[int, int] | None:
        """See LogSyncer.finished."""
        if self._error is not None:
            raise self._error
        self._busy = False
        self._finished = self._done
        result = self._done, self._last_us
        self._start()
        return result

    def stop(self) -> None:
        """Stop the syncer. A sync that is still running has no effect any more."""
        self._stopped = True

    def _start(self) -> None:
        if self._busy or self._wanted <= self._done:
            return
        self._busy = True
        self._last_us = self._pace.sync_takes_us() + self.extra_us
        early = self._pace.writes_early()
        if early:
            self._write()
        self._loop.after(self._last_us, self._end, self._wanted, early)

    def _end(self, position: int, written: bool) -> None:
        if not self._stopped:
            self.guard(partial(self._end_now, position, written))

    def _end_now(self, position: int, written: bool) -> None:
        if not written:
            self._write()
        self._done = position
        self._on_done()

    def _write(self) -> None:
        try:
            self._wal.sync(to_disk=self._sync)
        except StorageError as error:
            self._error = error
