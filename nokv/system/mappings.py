"""The pages of a file that a library has mapped into this process. Advice about them never changes a result, so
failures are ignored.

The portable form finds no address, so the other functions are not called, and the kernel decides alone which pages it
reads and keeps.
"""

import ctypes
import mmap
import os
import sys
from contextlib import suppress
from typing import Final

from nokv.system import IS_LINUX

_LIBC: Final = ctypes.CDLL(None)

if sys.platform == "linux" and IS_LINUX:

    def addresses_of(fd: int, size_bytes: int) -> list[int]:
        """The addresses at which this process has mapped so many bytes of a file."""
        found = []
        with suppress(OSError), open("/proc/self/maps", "rb") as maps:
            inode = os.fstat(fd).st_ino
            for low, high in [row[0].split(b"-") for row in map(bytes.split, maps) if int(row[4]) == inode]:
                if 0 <= int(high, 16) - int(low, 16) - size_bytes < mmap.PAGESIZE:
                    found.append(int(low, 16))
        return found

else:

    def addresses_of(fd: int, size_bytes: int) -> list[int]:
        return []


def set_read_ahead(address: int, size_bytes: int, *, on: bool) -> None:
    """Set whether the kernel also reads the neighbours of a missing page."""
    _LIBC.madvise(ctypes.c_void_p(address), ctypes.c_size_t(size_bytes), mmap.MADV_NORMAL if on else mmap.MADV_RANDOM)


def is_in_memory(address: int) -> bool:
    """Whether the page at an address is in memory. True if that is unknown."""
    state = ctypes.c_ubyte(1)
    _LIBC.mincore(ctypes.c_void_p(address), ctypes.c_size_t(1), ctypes.byref(state))
    return bool(state.value & 1)


def release(address: int, size_bytes: int) -> None:
    """Unmap pages until their next use, so that the page cache can drop them."""
    _LIBC.madvise(ctypes.c_void_p(address), ctypes.c_size_t(size_bytes), mmap.MADV_DONTNEED)
