"""The locks of a continuous backup in a file system, and the owner of its files.

All files belong to the user of the follower, even if root prunes or follows once.
"""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from nokv.backup.errors import BackupRefusedError
from nokv.backup.index import BOOK_NAME
from nokv.backup.locations.local import kept_owner, owner_in
from nokv.runtime.files import Owner, copy_owner, copy_owner_to_tree, private_opener
from nokv.system.paths import exists, is_missing, matching

FOLLOW_LOCK: Final = "follow.lock"
PRUNE_LOCK: Final = "prune.lock"
READ_LOCK: Final = "read.lock"
LOCK_ATTEMPTS: Final = 20
LOCK_PAUSE_S: Final = 0.05
"""`Locks.alone` retries a lock for one second, because `is_followed` or a process that was just killed may hold the
lock for a moment."""
_OWN_ENTRIES: Final = (BOOK_NAME, "*.lock", "span*", "pruned-*")
"""Patterns for the permanent entries of the directory that a follower or pruner creates or replaces."""


class Locks:
    """The lock files in a directory. Methods raise OSError if the disk fails."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path

    # ---- owner ------------------------------------------------------------------------------------------------------

    def give_to_owner(self, path: Path) -> None:
        """Give a new file or directory, with its content, the owner and mode of the backup's files."""
        copy_owner_to_tree(self._model(), path)

    def _model(self) -> Owner:
        """The owner and mode that all files of the backup should have. The owner is taken from the follower's lock if
        possible, because it is the only file that is never replaced."""
        lock = self.path / FOLLOW_LOCK
        return kept_owner(lock if exists(lock) else self.path / BOOK_NAME, self.path)

    def _return_files(self) -> None:
        """Transfer all files of the current user to the backup's owner, including the files that an interrupted command
        has left."""
        if (model := self._model()).uid != os.geteuid():
            for pattern in _OWN_ENTRIES:
                for path in matching(self.path, pattern):
                    copy_owner_to_tree(model, path)

    # ---- locks ------------------------------------------------------------------------------------------------------

    @contextmanager
    def alone(self, name: str, other: str) -> Iterator[None]:
        """Hold FOLLOW_LOCK or PRUNE_LOCK. Raises BackupRefusedError with the text `other` if another process holds the
        lock."""
        self._open_lock(READ_LOCK).close()
        with self._open_lock(name) as file:
            for _ in range(LOCK_ATTEMPTS):
                if _try_lock(file.fileno(), fcntl.LOCK_EX):
                    break
                time.sleep(LOCK_PAUSE_S)
            else:
                raise BackupRefusedError(f"{self.path} is in use: {other}")
            try:
                yield
            finally:
                with suppress(OSError):  # an error here must not hide an exception of the caller's block
                    self._return_files()

    def _open_lock(self, name: str) -> BinaryIO:
        """Open or create the file of an exclusive lock."""
        path = self.path / name
        if is_missing(path):
            model = self._model() if exists(self.path / BOOK_NAME) else owner_in(self.path)
            with suppress(FileExistsError), open(path, "xb", opener=private_opener) as file:
                copy_owner(model, file.fileno())
        try:
            return open(path, "r+b")  # NFS needs write access for the lock
        except PermissionError:
            return open(path, "rb")

    def is_followed(self) -> bool:
        """Whether a follower runs."""
        try:
            with open(self.path / FOLLOW_LOCK, "rb") as file:
                return not _try_lock(file.fileno(), fcntl.LOCK_SH)
        except FileNotFoundError:
            return False

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the pruner from removing files. This needs no permission to write."""
        # An ordinary backup has no lock file, and a copy of a backup may have omitted the empty files.
        if is_missing(self.path / READ_LOCK):
            yield
            return
        with open(self.path / READ_LOCK, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            yield

    @contextmanager
    def removing(self) -> Iterator[None]:
        """Wait until all readers have ended, and keep new ones waiting."""
        with self._open_lock(READ_LOCK) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield


def _try_lock(handle: int, mode: int) -> bool:
    try:
        fcntl.flock(handle, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
