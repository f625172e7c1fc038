"""Decides what the kernel reads when a page of the data file is not in memory. By default it also reads hundreds of
adjacent pages. That makes scans several times as fast, but lets point reads evict the working set.

Read-ahead is on only during a *run* of reads, which reads.py counts. Each request looks for the locks of its keys
first, so a read of LOCK ends the run. Read-ahead never changes a result, so its failures are ignored.
"""

import ctypes
import mmap
import os
import resource
from contextlib import suppress
from typing import Final

RUN_RECORDS: Final = 128
"""Length of a run from which the kernel reads ahead. Fewer records fill only a few pages."""
LONG_VALUE_BYTES: Final = 16 << 10
QUIET_CHECKS: Final = 64
"""After this many checks without a read from the disk, values are expected in memory."""
_LIBC: Final = ctypes.CDLL(None)


class ReadAhead:
    """The read-ahead of one mapping of a file. It is on at first. Without a mapping, it stays on."""

    def __init__(self, fd: int = -1, map_bytes: int = 0) -> None:
        self.is_on, self.records_left = True, 0
        self.cold_checks, self._blocks = QUIET_CHECKS, 0
        self._ranges: list[tuple[int, int]] = []
        with suppress(OSError), open("/proc/self/maps", "rb") as maps:  # LMDB does not tell the address
            inode = os.fstat(fd).st_ino
            for low, high in [row[0].split(b"-") for row in map(bytes.split, maps) if int(row[4]) == inode]:
                if 0 <= int(high, 16) - int(low, 16) - map_bytes < mmap.PAGESIZE:
                    self._ranges.append((int(low, 16), map_bytes))

    def switch(self, *, on: bool) -> None:
        """Switch read-ahead on or off. The time does not depend on the size of the mapping."""
        self.is_on = on
        for start, size in self._ranges:
            _LIBC.madvise(ctypes.c_void_p(start), ctypes.c_size_t(size), mmap.MADV_NORMAL if on else mmap.MADV_RANDOM)

    def check(self) -> None:
        """Update `cold_checks`, which is above 0 if the thread has lately read from the disk."""
        blocks = resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
        self.cold_checks = QUIET_CHECKS if blocks != self._blocks else max(self.cold_checks - 1, 0)
        self._blocks = blocks
