"""Decides what the kernel reads when a page of the data file is not in memory. By default it also reads hundreds of
adjacent pages. This read-ahead makes scans several times as fast, but lets point reads evict the working set.

- A *run* is a series of reads that belong together, such as a scan. reads.py counts the bytes that a run has used.
  Read-ahead is on only while the run has read less than READ_FACTOR times these bytes from the disk. So a longer run
  may read further ahead.
- Each request looks for the locks of its keys first, so a read of LOCK ends the run. A scan that begins where a run has
  ended continues that run, so the successive requests of a long scan count as one run.
- Read-ahead never changes a result, so its failures are ignored.
"""

import sys
from typing import Final

from nokv.storage.keys import TS_BYTES
from nokv.system import mappings
from nokv.system.processes import thread_usage

RUN_BYTES: Final = 16 << 10
"""Read-ahead is decided anew whenever a run has used this many more bytes. A shorter run covers only a few pages, and
needs no read-ahead."""
STEP_BYTES: Final = 4 << 10
"""Replaces RUN_BYTES as the interval between decisions while read-ahead is on, because each missing page may then read
WINDOW_BYTES."""
WINDOW_BYTES: Final = 1 << 20
"""The bytes that the kernel is assumed to read for one missing page while read-ahead is on.

The true size depends on the device.
"""
READ_FACTOR: Final = 8
PAUSED_MAX: Final = 256
"""Number of recently ended runs (series of related reads) that are remembered, so that a later scan can continue
them."""
LONG_VALUE_BYTES: Final = 16 << 10
QUIET_CHECKS: Final = 64
"""After this many calls of `check` without a read from the disk, the engine assumes that values are in memory, and
stops prefetching them."""


class ReadAhead:
    """The read-ahead of one mapping of a file. It is on at first. Without a mapping, it stays on."""

    def __init__(self, fd: int = -1, map_bytes: int = 0) -> None:
        self.is_on = self.is_running = True
        self.bytes_left = self._step_bytes = sys.maxsize
        """Bytes that the run may use before `step` is due."""
        self.last_key = b""
        self.paused: dict[bytes, tuple[int, int]] = {}
        """The runs that a scan can continue, by the encoded key at which each has ended. A value has two counts: the
        bytes that the run has used, and the bytes that it has read from the disk.
        """
        self._used_bytes = self._read_bytes = self._run_blocks = 0
        self.cold_checks = QUIET_CHECKS
        self._blocks = 0
        addresses = mappings.addresses_of(fd, map_bytes) if fd >= 0 else []  # LMDB does not tell the address
        self._ranges: Final = [(address, map_bytes) for address in addresses]

    @property
    def mapping(self) -> tuple[int, int]:
        """The address and the size of the mapping. The size is 0 if the address is not certain."""
        return self._ranges[0] if len(self._ranges) == 1 else (0, 0)

    def step(self) -> None:
        """Switch read-ahead on or off, by comparing the bytes that the current run has used with the bytes that it has
        read from the disk."""
        self._count()
        self._switch(on=0 < self._read_bytes <= READ_FACTOR * self._used_bytes - WINDOW_BYTES)
        self.bytes_left = self._step_bytes = STEP_BYTES if self.is_on else RUN_BYTES

    def begin_bulk(self) -> None:
        """Read ahead without a limit until the run ends, for work that goes through whole regions."""
        self._switch(on=True)
        self.bytes_left = self._step_bytes = sys.maxsize
        self.is_running = True

    def end_run(self) -> None:
        """Switch read-ahead off, and remember the run for a scan that continues it."""
        if self._step_bytes < sys.maxsize:
            self._count()
        if self._read_bytes:
            self.paused[self.last_key[:-TS_BYTES]] = self._used_bytes, self._read_bytes
            if len(self.paused) > PAUSED_MAX:
                del self.paused[next(iter(self.paused))]
        self._switch(on=False)
        self._used_bytes = self._read_bytes = 0
        self._step_bytes = RUN_BYTES
        self.is_running = False

    def resume(self, key: bytes) -> None:
        """Continue the run that has ended at a key of `paused`."""
        self._used_bytes, self._read_bytes = self.paused.pop(key)
        self.bytes_left = self._step_bytes
        self.step()

    def _count(self) -> None:
        """Add what was used and read since the last step. The reads before the first step are not known."""
        blocks = thread_usage().ru_inblock
        if self.is_running:
            self._read_bytes += (blocks - self._run_blocks) * 512
        self._used_bytes += self._step_bytes - self.bytes_left
        self._run_blocks = blocks
        self.is_running = True

    def _switch(self, *, on: bool) -> None:
        """Switch read-ahead on or off. The time for this does not depend on the size of the mapping."""
        was_on = self.is_on
        self.is_on = on
        if on != was_on:
            for start, size in self._ranges:
                mappings.set_read_ahead(start, size, on=on)

    def check(self) -> None:
        """Update `cold_checks`, which is above 0 if the thread has lately read from the disk."""
        blocks = thread_usage().ru_inblock
        self.cold_checks = QUIET_CHECKS if blocks != self._blocks else max(self.cold_checks - 1, 0)
        self._blocks = blocks
