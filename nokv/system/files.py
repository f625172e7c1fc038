"""Syncs, allocation of disk space, and advice for the page cache. All functions raise OSError.

    sync_data(fd)                          make the content and the length of a file durable
    sync_file(fd)                          the same with all metadata; also for a directory
    allocate(fd, start, length)            extend the file to the end of the range, and give the range disk space
    fallocate(fd, mode, start, length)     allocate or free a range, and never write to it; may be unsupported
    advise(fd, start, length, advice)      tell the kernel how a range will be read; may have no effect
    reopen_uncached(fd)                    another descriptor, whose reads bypass the page cache if possible
    read_uncached(fd, size, offset)        read whole blocks from such a descriptor
    send_file(target, source, start, n)    append up to n bytes of one file to another, and return their number
    scratch_file(directory)                a temporary file, and a path by which this process can open it again

In the portable form, `allocate` reserves no space. APFS, the file system of macOS, writes each change to new blocks, so
allocated blocks would not protect a later write from a full disk.
"""

import errno
import mmap
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

from nokv.system import IS_LINUX

BLOCK_BYTES: Final = 4096
"""The offset and the size of an uncached read are multiples of this."""

SYSTEM_ENTRIES: Final = frozenset(
    {"lost+found", ".DS_Store", ".fseventsd", ".Spotlight-V100", ".TemporaryItems", ".Trashes"}
)
"""Names that a system puts into the root of a new volume, or that the Finder of macOS leaves in a directory. A
directory with only these counts as empty."""

KEEP_SIZE: Final = 1
PUNCH_HOLE: Final = 2
"""Flags for the mode of `fallocate`."""

READ_RANDOMLY: Final = 1
WILL_NEED: Final = 3
DONT_NEED: Final = getattr(os, "POSIX_FADV_DONTNEED", 4)  # the only value that depends on the architecture
"""Values for the advice of `advise`."""

sync_data: Callable[[int], None]
sync_file: Callable[[int], None]
allocate: Callable[[int, int, int], None]
advise: Callable[[int, int, int, int], None]
send_file: Callable[[int, int, int, int], int]

if sys.platform == "linux" and IS_LINUX:
    sync_data = os.fdatasync
    sync_file = os.fsync
    allocate = os.posix_fallocate
    advise = os.posix_fadvise
    send_file = os.sendfile

    def fallocate(fd: int, mode: int, start: int, length: int) -> None:
        """Unlike `allocate`, this writes no zeros if the file system lacks the call. They could overwrite a commit."""
        import ctypes  # the command `nokv` imports this module, and some builds of Python lack ctypes

        if ctypes.CDLL(None, use_errno=True).fallocate(fd, mode, ctypes.c_int64(start), ctypes.c_int64(length)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def reopen_uncached(fd: int) -> int:
        try:
            direct = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_DIRECT)
        except OSError:
            return os.dup(fd)
        try:
            read_uncached(direct, BLOCK_BYTES, BLOCK_BYTES)
        except OSError:  # the file system cannot read single blocks with O_DIRECT
            os.close(direct)
            return os.dup(fd)
        return direct

    def read_uncached(fd: int, size_bytes: int, offset: int) -> bytes:
        with mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE) as aligned:
            return aligned[: os.preadv(fd, [aligned], offset)]

    @contextmanager
    def scratch_file(directory: Path) -> Iterator[tuple[IO[bytes], Path]]:
        """The file has no name, so a killed process leaves nothing behind."""
        with tempfile.TemporaryFile(dir=directory) as file:
            yield file, Path(f"/proc/self/fd/{file.fileno()}")

else:
    _COPY_BYTES_MAX: Final = 1 << 20

    def _sync_to_drive(fd: int) -> None:
        """On macOS, `fsync` leaves the data in the drive's cache, which may also reorder them."""
        if sys.platform != "win32":
            import fcntl

            if command := getattr(fcntl, "F_FULLFSYNC", 0):
                try:
                    fcntl.fcntl(fd, command)
                    return
                except OSError as error:
                    # Some file systems lack the command. After any other error, `fsync` could hide the loss of data.
                    if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
                        raise
        os.fsync(fd)

    def _extend(fd: int, start: int, length: int) -> None:
        if os.fstat(fd).st_size < start + length:
            os.ftruncate(fd, start + length)

    def _ignore_advice(fd: int, start: int, length: int, advice: int) -> None:
        pass

    def _copy(target: int, source: int, start: int, length: int) -> int:
        os.lseek(source, start, os.SEEK_SET)
        return os.write(target, os.read(source, min(length, _COPY_BYTES_MAX)))

    sync_data = sync_file = _sync_to_drive
    allocate = _extend
    advise = _ignore_advice
    send_file = _copy

    def fallocate(fd: int, mode: int, start: int, length: int) -> None:
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))

    def reopen_uncached(fd: int) -> int:
        return os.dup(fd)

    def read_uncached(fd: int, size_bytes: int, offset: int) -> bytes:
        if sys.platform == "win32":
            raise NotImplementedError("nodes do not run on Windows")
        else:  # noqa: RET506 - type checkers for Windows skip only a branch
            return os.pread(fd, size_bytes, offset)

    @contextmanager
    def scratch_file(directory: Path) -> Iterator[tuple[IO[bytes], Path]]:
        with tempfile.NamedTemporaryFile(dir=directory, prefix="nokv-") as file:
            yield file, Path(file.name)
