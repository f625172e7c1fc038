"""Replaces files durably, and gives new files the owner and mode of an existing file. If the owner were not copied, a
single command that root runs would leave files that the usual user can neither read nor remove."""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from mmap import mmap
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from nokv.system import files

_READ_BITS: Final = 0o444


class Owner(NamedTuple):
    """The owner, group and mode of a file. An id of -1 leaves the owner or the group as it is."""

    uid: int
    gid: int
    mode: int

    @staticmethod
    def of(path: Path) -> Owner:
        """The owner of an existing file. Raises OSError."""
        found = path.stat()
        return Owner(found.st_uid, found.st_gid, found.st_mode & 0o777)


def copy_owner(model: Owner, handle: int) -> None:
    """Give the open file `handle` the owner, group and mode of `model`, as far as this user and the file system allow.
    If `handle` is a directory, users who may read `model` may also enter that directory. Raises OSError."""
    if sys.platform == "win32":
        return
    mode = model.mode
    present = os.fstat(handle)
    if stat.S_ISDIR(present.st_mode):
        mode |= (mode & _READ_BITS) >> 2 | present.st_mode & stat.S_ISGID
    with suppress(OSError):
        os.fchown(handle, -1, model.gid)  # unlike a change of the owner, a change of the group does not need root
    with suppress(OSError):
        os.fchmod(handle, mode)
    with suppress(OSError):
        os.fchown(handle, model.uid, -1)


def copy_owner_to_tree(model: Owner, path: Path) -> None:
    """Call `copy_owner` for all files and directories of this user at and below a path. Symbolic and hard links are
    skipped: if root runs the command, a link could make it give away a file outside the tree. Raises OSError."""
    _copy_to_entry(model, str(path), None)


def _copy_to_entry(model: Owner, name: str, directory: int | None) -> None:
    if sys.platform == "win32":
        raise NotImplementedError("only nodes need this")
    try:
        handle = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
    except OSError:  # a symbolic link, a file of another user, or one that was removed meanwhile
        return
    try:
        present = os.fstat(handle)
        is_directory = stat.S_ISDIR(present.st_mode)
        if is_directory:
            for entry in os.listdir(handle):
                _copy_to_entry(model, entry, handle)
        if present.st_uid == os.geteuid() and (is_directory or present.st_nlink == 1):
            copy_owner(model, handle)
    finally:
        os.close(handle)


def private_opener(path: str, flags: int) -> int:
    """An `opener` for `open`, with which only the owner can access a new file."""
    return os.open(path, flags, 0o600)


@contextmanager
def replacing(path: Path, *, fresh: Path | None = None, owner: Owner | None = None) -> Iterator[BinaryIO]:
    """A new file that replaces `path` atomically and durably after the block, unless the block fails.

    Args:
        owner: the owner and mode of the new file. The default is those of the replaced file.
        fresh: the temporary file. The default is `path` with its suffix replaced by .new.

    Raises:
        OSError: the disk failed.
    """
    fresh = fresh or path.with_suffix(".new")
    fresh.unlink(missing_ok=True)  # another user may have left a temporary file that this user cannot write
    with suppress(FileNotFoundError):
        owner = owner or Owner.of(path)
    try:
        with open(fresh, "xb", opener=owner and private_opener) as file:
            if owner is not None:
                copy_owner(owner, file.fileno())
            yield file
            file.flush()
            files.sync_file(file.fileno())
        os.replace(fresh, path)
    except BaseException:
        with suppress(OSError):
            fresh.unlink()
        raise
    sync_directory(path.parent)


def replace_file(path: Path, content: bytes | mmap, *, fresh: Path | None = None, owner: Owner | None = None) -> None:
    """Replace the content of a file; see `replacing`. Raises OSError."""
    with replacing(path, fresh=fresh, owner=owner) as file:
        file.write(content)


def try_lock(file: BinaryIO) -> bool:
    """Lock a file until it is closed. Returns False if another process has the lock. Windows needs no lock, because it
    refuses to delete an open file."""
    if sys.platform != "win32":
        import fcntl

        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:  # a file system without locks gives the file to every caller
            return not isinstance(error, BlockingIOError)
    return True


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Make the names in a directory durable. Windows has no such call. Raises OSError."""
    if sys.platform == "win32":
        return
    handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        files.sync_file(handle)
    finally:
        os.close(handle)
