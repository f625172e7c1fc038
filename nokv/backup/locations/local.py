"""Backups in a directory of this machine. Writes are not conditional, because locks keep other writers out."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from nokv.backup.locations.cipher import Cipher
from nokv.backup.locations.location import Content, Listing, Location, Read
from nokv.runtime.files import replace_file, sync_directory
from nokv.system.files import SYSTEM_ENTRIES
from nokv.system.paths import exists

VOLUME_ENTRIES: Final = SYSTEM_ENTRIES | {".snapshot", ".snapshots", ".zfs"}
"""Systems put these into an empty volume or directory. Listings leave them out."""
_PRESENT: Final = "present"


@final
class LocalLocation(Location):
    """A file or directory in a file system of this machine."""

    def __init__(self, path: Path, cipher: Cipher | None = None) -> None:
        super().__init__(path.name, cipher, path)
        self._path: Final = path

    def __str__(self) -> str:
        return str(self._path)

    def __truediv__(self, relative: str) -> LocalLocation:
        return LocalLocation(self._path / relative, self.cipher)

    def resolve(self) -> LocalLocation:
        return LocalLocation(self._path.resolve(), self.cipher)

    def relative_to(self, start: Location) -> str | None:
        return None if start.local is None else os.path.relpath(self._path, start.local.resolve())

    def make(self, *, private: bool = False) -> None:
        self._path.mkdir(0o700 if private else 0o777, parents=True, exist_ok=True)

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
        replace_file(self._path, content)
        return _PRESENT


def located(path: Path | Location) -> Location:
    """Convert a path into a Location without encryption. A Location is returned unchanged."""
    return LocalLocation(path) if isinstance(path, Path) else path
