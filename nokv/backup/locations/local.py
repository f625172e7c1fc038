"""Backups in a directory of this machine. Writes are not conditional, because locks keep other writers out.

Only the owner can access the files and new directories, whatever the umask is. If the operator has opened the backup's
directory to its group and closed it to all others, the group can access them too.
"""

import os
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, final

from nokv.backup.locations.cipher import Cipher
from nokv.backup.locations.location import Content, Listing, Location, Read
from nokv.runtime.files import Owner, copy_owner, private_opener, replace_file, sync_directory
from nokv.system.files import SYSTEM_ENTRIES
from nokv.system.paths import exists

VOLUME_ENTRIES: Final = SYSTEM_ENTRIES | {".snapshot", ".snapshots", ".zfs"}
"""Systems put these into an empty volume or directory. Listings leave them out."""
_PRESENT: Final = "present"
_PRIVATE: Final = Owner(-1, -1, 0o600)


@final
class LocalLocation(Location):
    """A file or directory in a file system of this machine."""

    def __init__(self, path: Path, cipher: Cipher | None = None, top: Path | None = None) -> None:
        """`top` is the backup's directory, if `path` lies below it."""
        super().__init__(path.name, cipher, path)
        self._path: Final = path
        self._top: Final = top or path

    def __str__(self) -> str:
        return str(self._path)

    def __truediv__(self, relative: str) -> LocalLocation:
        return LocalLocation(self._path / relative, self.cipher, self._top)

    def resolve(self) -> LocalLocation:
        return LocalLocation(self._path.resolve(), self.cipher)

    def relative_to(self, start: Location) -> str | None:
        return None if start.local is None else os.path.relpath(self._path, start.local.resolve())

    def make(self) -> None:
        if not exists(self._top):
            parent = self._top.parent
            parent.mkdir(parents=True, exist_ok=True)
            passes_on_its_group = parent.stat().st_mode & stat.S_ISGID
            _make_directory(self._top, owner_in(parent) if passes_on_its_group else _PRIVATE)
        for below in reversed((self._path, *self._path.parents)):
            if self._top in below.parents:
                _make_directory(below, owner_in(self._top))

    def append(self) -> BinaryIO:
        """Open or create the file for reads and appends."""
        file = open(self._path, "a+b", opener=private_opener)  # noqa: SIM115
        copy_owner(owner_in(self._top), file.fileno())
        return file

    def entries(self, prefix: str = "", after: str = "") -> Listing:
        listing = Listing({}, [])
        with suppress(FileNotFoundError), os.scandir(self._path) as entries:
            for entry in entries:
                if not entry.name.startswith(prefix) or entry.name <= after or entry.name in VOLUME_ENTRIES:
                    continue
                if entry.is_dir():
                    listing.directories.append(entry.name)
                else:
                    with suppress(FileNotFoundError):  # the file was renamed or pruned after the listing
                        listing.files[entry.name] = entry.stat().st_size
        return listing

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)

    def remove_tree(self) -> None:
        if exists(self._path):
            shutil.rmtree(self._path)

    def draft(self, temporary: Location) -> Location:
        return temporary

    def publish(self, draft: Location) -> None:
        assert draft.local is not None
        if exists(self._path):
            draft.remove_tree()
        else:
            draft.local.rename(self._path)
        sync_directory(self._path.parent)

    def _fetch(self, consume: Callable[[Read], object]) -> str:
        with open(self._path, "rb") as file:
            consume(file.read)
        return _PRESENT

    def _store(self, content: Content, version: str) -> str:
        owner = owner_in(self._top)
        with suppress(FileNotFoundError):
            owner = kept_owner(self._path, self._top)
        replace_file(self._path, content, owner=owner)
        return _PRESENT


def owner_in(directory: Path) -> Owner:
    """The group and mode for the files of a backup in this directory. Raises OSError."""
    _uid, gid, mode = Owner.of(directory)
    is_shared = mode & stat.S_IRWXG and not mode & stat.S_IRWXO
    return Owner(-1, gid, _PRIVATE.mode | mode & (stat.S_IRGRP | stat.S_IWGRP)) if is_shared else _PRIVATE


def kept_owner(file: Path, directory: Path) -> Owner:
    """Like `owner_in`, with the owner of an existing file of the backup. Raises OSError."""
    uid, gid, _mode = Owner.of(file)
    wanted = owner_in(directory)
    return Owner(uid, gid if wanted == _PRIVATE else wanted.gid, wanted.mode)


def _make_directory(path: Path, owner: Owner) -> None:
    with suppress(FileExistsError):
        path.mkdir(0o700)
        handle = os.open(path, os.O_RDONLY)
        try:
            copy_owner(owner, handle)
        finally:
            os.close(handle)


def located(path: Path | Location) -> Location:
    """Convert a path into a Location without encryption. A Location is returned unchanged."""
    return LocalLocation(path) if isinstance(path, Path) else path
