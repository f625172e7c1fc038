"""A disk in memory that loses and tears unsynced data, as a real disk does in a power failure. The simulator and the
unit tests of logs and workers use it instead of files."""

import random

from nokv.storage.disk import SECTOR_BYTES
from nokv.storage.engine import OutOfSpaceError, StorageError


class _MemoryFile:
    """A file in memory. `data`: the bytes that processes see. `durable_bytes`: the length of their synced prefix.
    `cut`: durable bytes that an unsynced truncation has removed."""

    __slots__ = ("cut", "data", "durable_bytes")

    def __init__(self) -> None:
        self.data = bytearray()
        self.durable_bytes = 0
        self.cut = b""


class MemoryDisk:
    """`Disk` in memory. `crash` loses what was not synced.

    Args:
        capacity_bytes: capacity for all files together; an append beyond it raises OutOfSpaceError. None: no limit. The
            owner may change it at any time.
    """

    __slots__ = ("_failure", "_files", "_names_left", "appends", "capacity_bytes", "syncs")

    def __init__(self, *, capacity_bytes: int | None = None) -> None:
        self.capacity_bytes = capacity_bytes
        self.appends = 0
        self.syncs = 0
        self._files: dict[str, _MemoryFile] = {}
        # The directory contents that a power failure may leave: the synced one, and one after each later change. The
        # journal of a file system keeps the order of such changes.
        self._names_left: list[dict[str, _MemoryFile]] = [{}]
        self._failure: tuple[str, StorageError] | None = None

    def names(self) -> list[str]:
        """Names of all files, sorted."""
        return sorted(self._files)

    def size(self, name: str) -> int:
        """Length of a file in bytes."""
        return len(self._file(name).data)

    def read_uncached(self, name: str, offset: int, length: int) -> bytes:
        """See Disk."""
        return self.read(name, offset, length)

    def forget_cached(self, name: str) -> None:
        """There is no cache."""

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Up to `length` bytes from `offset`."""
        self._maybe_fail("read")
        return bytes(self._file(name).data[offset : offset + length])

    def flip_bit(self, name: str, offset: int, bit: int) -> None:
        """Flip a bit of a file. An error that was set for the next call of the process remains set."""
        self._file(name).data[offset] ^= 1 << bit

    def create(self, name: str) -> None:
        """Make an empty file, which must not exist yet."""
        self._maybe_fail("create")
        if name in self._files:
            raise StorageError(f"creating {name}: File exists")
        self._files[name] = _MemoryFile()
        self._names_left.append(dict(self._files))

    def append(self, name: str, chunk: bytes | bytearray) -> None:
        """Add bytes at the end of a file."""
        self._maybe_fail("append")
        if len(chunk) > self.free_bytes():
            raise OutOfSpaceError(f"no space left while appending to {name}")
        self._file(name).data += chunk
        self.appends += 1

    def sync(self, name: str) -> None:
        """Make everything appended to a file before this call durable."""
        self._maybe_fail("sync")
        file = self._file(name)
        file.durable_bytes = len(file.data)
        file.cut = b""
        self.syncs += 1

    def truncate(self, name: str, length: int) -> None:
        """Cut a file to its first `length` bytes."""
        self._maybe_fail("truncate")
        file = self._file(name)
        if length < file.durable_bytes:
            file.cut = bytes(file.data[length : file.durable_bytes]) + file.cut
            file.durable_bytes = length
        del file.data[length:]

    def remove(self, name: str) -> None:
        """Delete a file."""
        self._maybe_fail("remove")
        self._file(name)
        del self._files[name]
        self._names_left.append(dict(self._files))

    def sync_directory(self) -> None:
        """Make created and removed names durable."""
        self._maybe_fail("sync_directory")
        self._names_left = [dict(self._files)]

    def record_damage(self, text: str) -> None:
        """Do nothing, because no supervisor reads the record of a simulated disk."""

    def free_bytes(self) -> int:
        """Bytes left of the capacity."""
        if self.capacity_bytes is None:
            return 1 << 62
        return max(0, self.capacity_bytes - sum(len(file.data) for file in self._files.values()))

    def close(self) -> None:
        """Nothing is open."""

    # ---- faults ----

    def crash(self, rng: random.Random, *, tear: bool = True) -> None:
        """Simulate a power failure. Afterwards the files are in one of the states that a disk may be in.

        A file loses all its unsynced bytes or, with `tear`, keeps any prefix of them. After the prefix there may be
        zeros, if the file system had recorded the new length but not the data. Sectors may also be missing in between,
        if later ones were written first. An unsynced truncation may or may not have happened. Unsynced changes of the
        directory survive up to a random point, in their original order.
        """
        self._failure = None
        self._files = rng.choice(self._names_left)
        self._names_left = [dict(self._files)]
        for name in sorted(self._files):
            _lose_unsynced(self._files[name], rng, tear=tear)

    def fail_next(self, operation: str, error: StorageError) -> None:
        """Make the next call of the method `operation` raise `error`."""
        assert hasattr(self, operation)
        self._failure = (operation, error)

    def overwrite(self, name: str, offset: int, chunk: bytes) -> None:
        """Change stored bytes, as a failing disk does."""
        data = self._file(name).data
        assert offset + len(chunk) <= len(data)
        data[offset : offset + len(chunk)] = chunk

    def _maybe_fail(self, operation: str) -> None:
        if self._failure is not None and self._failure[0] == operation:
            _, error = self._failure
            self._failure = None
            raise error

    def _file(self, name: str) -> _MemoryFile:
        file = self._files.get(name)
        if file is None:
            raise StorageError(f"{name}: No such file")
        return file


def _lose_unsynced(file: _MemoryFile, rng: random.Random, *, tear: bool) -> None:
    """Leave one file as after a power failure."""
    durable = file.durable_bytes
    end = rng.randint(durable, len(file.data)) if tear else durable
    zeros = 0
    if tear and rng.random() < 0.25:
        end = max(durable, end - end % SECTOR_BYTES)
        zeros = rng.randint(0, len(file.data) - end)
    back = file.cut if rng.random() < 0.5 else b""
    if back:
        end, zeros = durable, 0
    del file.data[end:]
    if tear:
        _leave_hole(file.data, durable)
    file.data += back + bytes(zeros)
    file.cut = b""
    file.durable_bytes = len(file.data)


def _leave_hole(data: bytearray, durable: int) -> None:
    """Possibly lose some unsynced sectors. The random numbers derive from the length, so that the caller's sequence of
    random numbers stays the same."""
    rng = random.Random(len(data))
    if len(data) > durable and rng.random() < 0.5:
        at = rng.randrange(durable, len(data))
        start = at - at % SECTOR_BYTES
        end = min(start + rng.randint(1, 8) * SECTOR_BYTES, len(data))
        start = max(start, durable)
        data[start:end] = bytes(end - start)
