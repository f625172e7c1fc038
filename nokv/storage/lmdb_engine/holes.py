"""Lends the free pages of an LMDB file to the file system, by punching holes into the file. Deleting keys frees pages
only inside the file. So on a full disk, these pages are the only space for the new file of a compaction.

Only pages that LMDB itself would overwrite in its next commit are punched: those beyond the last used page, and those
in its list of free pages that no reader can see. LMDB never reads them. The caller ensures that the newest commit is
durable, and that nothing is written to the file during a step.

A commit into a hole needs disk space. So holes last only until the compaction ends: the file is then deleted, or
`fill_holes` allocates them again.
"""

import os
import struct
from collections.abc import Iterator
from threading import Event
from time import monotonic
from typing import Final

from nokv.storage.engine import StorageError
from nokv.storage.lmdb_engine.file_format import FreePages, Run
from nokv.system import files

STEP_S: Final = 0.001
"""Time after which a step ends."""
CHUNK_BYTES: Final = 4 << 20
"""Most bytes that one system call frees or allocates. XFS demands free space for the whole range of an allocation, even
if the range is already allocated."""

_PUNCH: Final = files.PUNCH_HOLE | files.KEEP_SIZE
_END: Final = 1 << 64


class HolePuncher:
    """One sweep over the free pages of a file. It begins with those that LMDB would use last."""

    def __init__(self, fd: int, page_bytes: int) -> None:
        self._fd: Final = fd
        self._page_bytes: Final = page_bytes
        self.has_punched = False
        self._state = (0, 0)
        self._runs: Iterator[Run] = iter(())
        self._done = (_END, os.fstat(fd).st_size // page_bytes)
        """The key and first page of the last `Run` that was punched. The unused pages at the end of the file count as a
        record with the key _END."""

    def step(self, transaction: int, oldest: int) -> bool:
        """Punch the next holes. Returns False if no free pages are left.

        Args:
            transaction: the newest commit.
            oldest: the oldest commit that is being read, or `transaction`.

        Raises:
            StorageError: the file system cannot punch holes, or the list of free pages cannot be read.
        """
        until = monotonic() + STEP_S
        try:
            if self._state != (transaction, oldest):  # a commit reuses free pages, so read the list again
                self._state = transaction, oldest
                self._runs = self._runs_of(FreePages(self._fd, self._page_bytes, transaction), oldest)
            for key, first, count in self._runs:
                if (key, first) < self._done:
                    files.fallocate(self._fd, _PUNCH, first * self._page_bytes, count * self._page_bytes)
                    self._done = (key, first)
                    self.has_punched = True
                    if monotonic() >= until:
                        return True
        except (OSError, ValueError, struct.error) as error:
            raise StorageError(f"the free pages of the data file cannot be released: {error}") from error
        return False

    def _runs_of(self, free: FreePages, oldest: int) -> Iterator[Run]:
        key, end = self._done
        while key == _END and (count := min(end - free.last_page - 1, CHUNK_BYTES // self._page_bytes)) > 0:
            end -= count
            yield _END, end, count
        yield from free.runs(min(key, oldest - 1), CHUNK_BYTES)


def fill_holes(fd: int, file_bytes: int, stop: Event) -> bool:
    """Allocate a file in small steps, while it may be written.

    Returns False if `stop` was set, or if there was no space.
    """
    for start in range(0, file_bytes, CHUNK_BYTES):
        if stop.is_set():
            return False
        try:
            files.fallocate(fd, 0, start, min(CHUNK_BYTES, file_bytes - start))
        except OSError:
            return False
    return True
