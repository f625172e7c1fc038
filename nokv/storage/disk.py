"""The interface between the log and a directory, and two implementations: on files, and for tools that must not change
the files. The interface is small, so that the simulator's disk can lose unsynced bytes, tear the last record and become
full, while the log uses it like a real disk.

- An append is complete or has no effect.
- Bytes are durable only after `sync`, file names only after `sync_directory`.
- A failed sync is never repeated, because the kernel may have dropped the pages that it could not write.
- EIO of a read is damage (LogDamageError): a bad sector gives it, and so does btrfs for a wrong checksum. Such a read
  returns no data, so the log cannot mistake it for a torn end. EIO of any other call proves nothing about stored data.
- A full disk raises OutOfSpaceError. nokv.workers.loop decides when the disk counts as full, and nokv.workers.admission
  refuses writes from then on.
"""

import errno
import mmap
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn, Protocol

from nokv.runtime import files as replacing
from nokv.storage.damage import record_damage
from nokv.storage.engine import REJOIN_REMEDY, DiskQuotaError, LogDamageError, OutOfSpaceError, StorageError
from nokv.system import files

SECTOR_BYTES: Final = 512
"""The unit that a disk writes completely or not at all."""


class Disk(Protocol):
    """Append-only files in one directory. Names are plain file names.

    Every method raises StorageError when the disk fails. The docstrings say which methods also raise OutOfSpaceError.
    All calls come from one thread, except that `sync` may run in a second thread at the same time.
    """

    def names(self) -> list[str]:
        """Names of all files, sorted."""
        ...

    def size(self, name: str) -> int:
        """Length of a file in bytes."""
        ...

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Up to `length` bytes from `offset`; fewer only at the end of the file."""
        ...

    def read_uncached(self, name: str, offset: int, length: int) -> bytes:
        """Like `read`, but written pages come from the disk, and do not stay in the page cache."""
        ...

    def forget_cached(self, name: str) -> None:
        """Drop cached pages, so that later reads return what is on the disk, as far as the system allows it."""
        ...

    def create(self, name: str) -> None:
        """Make an empty file, which must not exist yet. Raises OutOfSpaceError."""
        ...

    def append(self, name: str, chunk: bytes | bytearray) -> None:
        """Add bytes at the end of a file. If the disk is full, add nothing and raise OutOfSpaceError."""
        ...

    def sync(self, name: str) -> None:
        """Make everything appended to a file before this call durable. Other threads may append to the
        file meanwhile."""
        ...

    def truncate(self, name: str, length: int) -> None:
        """Cut a file to its first `length` bytes."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file."""
        ...

    def sync_directory(self) -> None:
        """Make created and removed names durable."""
        ...

    def record_damage(self, text: str) -> None:
        """Record that damaged files end this process, so that the supervisor does not restart it in a loop."""
        ...

    def free_bytes(self) -> int:
        """Bytes that an unprivileged process may still write on this file system."""
        ...

    def close(self) -> None:
        """Close open files, without a sync."""
        ...


# ---- file system ----------------------------------------------------------------------------------------------------


def raise_os_error(error: OSError, doing: str) -> NoReturn:
    """Raise the storage error that corresponds to an operating system error."""
    if error.errno == errno.EDQUOT:
        raise DiskQuotaError(f"no space left in the disk quota of the user or group while {doing}") from error
    if error.errno == errno.ENOSPC:
        raise OutOfSpaceError(f"no space left while {doing}") from error
    raise StorageError(f"{doing}: {error.strerror}") from error


def free_bytes(path: str | os.PathLike[str]) -> int:
    """Bytes that an unprivileged process may still write on the file system of `path`. Raises StorageError.

    0 means that this process cannot write. So for root the result is at least 1, as long as blocks that are reserved
    for root are free.
    """
    try:
        status = os.statvfs(path)
    except OSError as error:
        raise_os_error(error, f"asking {path} for free space")
    return status.f_bavail * status.f_frsize or int(status.f_bfree > 0 and os.geteuid() == 0)


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Make the names in a directory durable. Raises StorageError."""
    try:
        replacing.sync_directory(path)
    except OSError as error:
        raise_os_error(error, f"syncing directory {path}")


def replace_file(path: Path, data: bytes) -> None:
    """Replace a file's content atomically and durably. Raises StorageError, OutOfSpaceError."""
    try:
        replacing.replace_file(path, data, fresh=path.with_name(f"{path.name}.new"))
    except OSError as error:
        raise_os_error(error, f"writing {path}")


class RealDisk:
    """`Disk` on a directory of the file system, which must exist.

    A sync tries to allocate at least `reserve_bytes` beyond the end of its file, so that appends continue after another
    program has filled the disk.
    """

    __slots__ = ("_handles", "_lock", "_released", "_reserve_bytes", "_syncing", "path")

    def __init__(self, path: str | os.PathLike[str], *, reserve_bytes: int = 0) -> None:
        self.path: Final = Path(path)
        self._reserve_bytes: Final = reserve_bytes
        # Handles of files that are appended to. A handle that another thread syncs is closed after the sync, so that
        # its number is not reused for another file. The lock protects all three fields.
        self._handles: dict[str, int] = {}
        self._syncing: list[int] = []
        self._released: set[int] = set()
        self._lock = threading.Lock()

    def names(self) -> list[str]:
        """Names of all files, sorted."""
        try:
            return sorted(entry.name for entry in os.scandir(self.path) if entry.is_file(follow_symlinks=False))
        except OSError as error:
            raise_os_error(error, f"listing {self.path}")

    def size(self, name: str) -> int:
        """Length of a file in bytes."""
        try:
            return os.stat(self.path / name).st_size
        except OSError as error:
            raise_os_error(error, f"looking at {self.path / name}")

    def read_uncached(self, name: str, offset: int, length: int) -> bytes:
        """See Disk."""
        start = offset - offset % mmap.PAGESIZE
        span_bytes = offset - start + length + mmap.PAGESIZE - 1  # the kernel drops only whole pages
        try:
            handle = os.open(self.path / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                files.advise(handle, 0, 0, files.READ_RANDOMLY)
                files.advise(handle, start, span_bytes, files.DONT_NEED)
                data = _read_fully(self.path / name, handle, offset, length)
                files.advise(handle, start, span_bytes, files.DONT_NEED)
                return data
            finally:
                os.close(handle)
        except OSError as error:
            raise_os_error(error, f"reading {self.path / name}")

    def forget_cached(self, name: str) -> None:
        """Write the file's dirty pages, and drop its clean pages from the page cache.

        After a failed sync, the kernel marks the unwritten pages as clean. If an earlier process has left such pages in
        the cache, reads would return data that the disk does not have.
        """
        try:
            handle = os.open(self.path / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                files.sync_data(handle)
                files.advise(handle, 0, 0, files.DONT_NEED)
            finally:
                os.close(handle)
        except OSError as error:
            raise_os_error(error, f"syncing {self.path / name}")

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Up to `length` bytes from `offset`."""
        assert offset >= 0
        assert length >= 0
        try:
            handle = os.open(self.path / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                return _read_fully(self.path / name, handle, offset, length)
            finally:
                os.close(handle)
        except OSError as error:
            raise_os_error(error, f"reading {self.path / name}")

    def create(self, name: str) -> None:
        """Make an empty file, which must not exist yet."""
        try:
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            self._handles[name] = os.open(self.path / name, flags, 0o600)
        except OSError as error:
            raise_os_error(error, f"creating {self.path / name}")

    def append(self, name: str, chunk: bytes | bytearray) -> None:
        """Add bytes at the end of a file. If the disk is full, a partial write is removed again."""
        try:
            handle = self._handle(name)
            written = os.write(handle, chunk)
            if written != len(chunk):
                self._append_rest(handle, memoryview(chunk)[written:], written)
        except OSError as error:
            raise_os_error(error, f"appending to {self.path / name}")

    def _append_rest(self, handle: int, rest: memoryview, written: int) -> None:
        """Continue after a short write, which a nearly full disk returns before it refuses writes."""
        before = os.fstat(handle).st_size - written
        try:
            while rest:
                rest = rest[os.write(handle, rest) :]
        except OSError:
            os.ftruncate(handle, before)
            raise

    def sync(self, name: str) -> None:
        """Make everything appended to a file before this call durable."""
        try:
            with self._lock:
                handle = self._handle(name)
                self._syncing.append(handle)
            try:
                files.sync_data(handle)
                if self._reserve_bytes:
                    _reserve(handle, self._reserve_bytes)
            finally:
                with self._lock:
                    self._syncing.remove(handle)
                    if handle in self._released:
                        self._close_unless_syncing(handle)
        except OSError as error:
            # Do not raise OutOfSpaceError, even for a full disk: that error allows a retry, but after a failed sync the
            # data may be lost.
            raise StorageError(f"syncing {self.path / name}: {error.strerror}") from error

    def truncate(self, name: str, length: int) -> None:
        """Cut a file to its first `length` bytes."""
        try:
            os.truncate(self.path / name, length)
        except OSError as error:
            raise_os_error(error, f"truncating {self.path / name}")

    def remove(self, name: str) -> None:
        """Delete a file. Another thread frees its space, which takes about half a millisecond for each MiB."""
        try:
            handle = self._handle(name)  # while the file is open, unlinking removes only its name
            os.unlink(self.path / name)
        except OSError as error:
            raise_os_error(error, f"removing {self.path / name}")
        with self._lock:
            del self._handles[name]
            if handle in self._syncing:
                self._released.add(handle)
                return
        threading.Thread(target=os.close, args=(handle,), name="free", daemon=True).start()

    def sync_directory(self) -> None:
        """Make created and removed names durable."""
        sync_directory(self.path)

    def record_damage(self, text: str) -> None:
        """Record the damage beside the database of the same process; see nokv.storage.damage."""
        record_damage(self.path.parent / "lmdb", text)

    def free_bytes(self) -> int:
        """Bytes that an unprivileged process may still write on this file system."""
        return free_bytes(self.path)

    def close(self) -> None:
        """Release the handles."""
        for name in list(self._handles):
            self._release(name)

    def _handle(self, name: str) -> int:
        handle = self._handles.get(name)
        if handle is None:
            handle = self._handles[name] = os.open(self.path / name, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        return handle

    def _release(self, name: str) -> None:
        with self._lock:
            handle = self._handles.pop(name, None)
            if handle is not None:
                self._close_unless_syncing(handle)

    def _close_unless_syncing(self, handle: int) -> None:
        if handle in self._syncing:
            self._released.add(handle)
        else:
            self._released.discard(handle)
            os.close(handle)


def _reserve(handle: int, chunk_bytes: int) -> None:
    """Allocate the chunk in which a file ends, and the next chunk. Each chunk gets its own call of `fallocate`, because
    tmpfs frees the unwritten pages in the range of a failed call."""
    with suppress(OSError):
        last = os.fstat(handle).st_size // chunk_bytes
        for chunk in (last, last + 1):
            files.fallocate(handle, files.KEEP_SIZE, chunk * chunk_bytes, chunk_bytes)


def _read_fully(path: Path, handle: int, offset: int, length: int) -> bytes:
    """Read the whole range. One call of pread may return less. Raises LogDamageError, OSError."""
    parts = []
    try:
        while length and (part := os.pread(handle, length, offset)):
            parts.append(part)
            offset = offset + len(part)
            length = length - len(part)
    except OSError as error:
        if error.errno == errno.EIO:
            raise LogDamageError(f"{path} is damaged: the disk cannot read byte {offset:,}; {REJOIN_REMEDY}") from error
        raise
    return b"".join(parts)


class OverlayDisk:
    """`Disk` for tools that must not change a log. Opening a log normally repairs it, which removes a torn tail and
    finishes an interrupted reclamation. Here such changes stay in memory, and reads see them. The files are never
    written.

    The caller holds the lock of the data directory, so no other process writes the log.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Raises StorageError where the directory cannot be listed."""
        self.path: Final = Path(path)
        try:
            self._names = {entry.name for entry in os.scandir(path) if entry.is_file()}
        except OSError as error:
            raise_os_error(error, f"listing {path}")
        self._above: dict[str, bytearray] = {}

    def names(self) -> list[str]:
        """Names of all files, sorted."""
        return sorted(self._names)

    def size(self, name: str) -> int:
        """Length of a file in bytes."""
        if name in self._above:
            return len(self._above[name])
        try:
            return (self.path / name).stat().st_size
        except OSError as error:
            raise_os_error(error, f"asking for the size of {name}")

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Up to `length` bytes from `offset`."""
        if name in self._above:
            return bytes(self._above[name][offset : offset + length])
        try:
            with open(self.path / name, "rb") as file:
                return _read_fully(self.path / name, file.fileno(), offset, length)
        except OSError as error:
            raise_os_error(error, f"reading {name}")

    def read_uncached(self, name: str, offset: int, length: int) -> bytes:
        """See Disk."""
        return self.read(name, offset, length)

    def forget_cached(self, name: str) -> None:
        """Do nothing, because this class leaves the page cache alone."""

    def create(self, name: str) -> None:
        """Make an empty file, in memory only."""
        assert name not in self._names
        self._names.add(name)
        self._above[name] = bytearray()

    def append(self, name: str, chunk: bytes | bytearray) -> None:
        """Add bytes at the end of a file, in memory only."""
        self._lift(name).extend(chunk)

    def sync(self, name: str) -> None:
        """Nothing is made durable."""

    def truncate(self, name: str, length: int) -> None:
        """Cut a file, in memory only."""
        del self._lift(name)[length:]

    def remove(self, name: str) -> None:
        """Delete a file, in memory only."""
        self._names.discard(name)
        self._above.pop(name, None)

    def sync_directory(self) -> None:
        """Nothing is made durable."""

    def record_damage(self, text: str) -> None:
        """Do nothing, because the damage ends a tool and not a process of the node."""

    def free_bytes(self) -> int:
        """Bytes free on the file system."""
        return free_bytes(self.path)

    def close(self) -> None:
        """Nothing is kept open."""

    def _lift(self, name: str) -> bytearray:
        """Load a file into memory, where it can be changed."""
        if name not in self._above:
            self._above[name] = bytearray(self.read(name, 0, self.size(name)))
        return self._above[name]
