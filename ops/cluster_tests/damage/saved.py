"""Saves damaged directories as `backup --skip-damaged` does, and compares the backup with a dict."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from nokv.backup.files import Directory, chain, state_in
from nokv.backup.locations.local import located
from nokv.backup.stopped import salvage_stopped
from nokv.recovery.salvage.key_ranges import KeyRanges
from nokv.recovery.salvage.sources import UndecidedLock
from nokv.storage.engine import CorruptionError
from nokv.storage.lmdb_engine.file_format import DATA_FILE, check_at_rest


class Saved(NamedTuple):
    """The content of a backup, and what it lists."""

    pairs: dict[bytes, bytes]
    missing: KeyRanges
    doubtful: KeyRanges
    locks: Sequence[UndecidedLock]

    def share(self, model: Mapping[bytes, bytes]) -> float:
        """The share of the keys that the backup has with their newest values."""
        return sum(self.pairs.get(key) == value for key, value in model.items()) / len(model)

    def unlisted(self, model: Mapping[bytes, bytes]) -> list[bytes]:
        """The keys in which the backup differs from the dict, although they lie in no listed range."""
        differing = (key for key in {*model, *self.pairs} if model.get(key) != self.pairs.get(key))
        return sorted(key for key in differing if key not in self.missing and key not in self.doubtful)


def salvage(data_dirs: Sequence[Path], target: Path) -> Saved:
    """Write a backup to `target`, and read it. Raises the errors of `salvage_stopped`."""
    index, found = salvage_stopped(data_dirs, located(target), lambda _file, _changes, _bytes: None)
    pairs = {key: value for key, value, _expire_ms in state_in(chain(Directory(target)), b"", b"")}
    missing = KeyRanges((keys.start, keys.end) for keys in index.missing)
    return Saved(pairs, missing, KeyRanges(found.doubtful), found.locks)


def is_unnoticeable(file: Path) -> bool:
    """Whether a data file with a stale page has a valid structure. docs/reference/guarantees.md excepts this damage."""
    if file.name != DATA_FILE:
        return False
    try:
        check_at_rest(file)
    except CorruptionError:
        return False
    return True
