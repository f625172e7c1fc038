"""Finds the tables whose indexes an import may have left wrong. An import writes keys, and so bypasses `Table`.

- Over existing data, even an unedited export can leave entries of newer records. Only a check of the whole table could
  tell, so the import warns instead.
- A table that the import has written completely is checked, which reads no more than the import has written.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import nokv
from nokv.cli.common.questions import warn
from nokv.cli.transfer import Entry
from nokv.tables._sync.check import check
from nokv.tables.definition import TABLES, Layout, is_name

REMEDY: Final = "To repair an index, call drop_index() and then create() in the program"


@dataclass
class _Table:
    """What is known about a table of which the file has keys."""

    is_new: bool
    """Whether the table had no key before this command."""
    has_indexes: bool | None
    """Whether the stored definition or one in the file has an index. None if the stored definition is not known."""


class ImportedTables:
    """The tables of one import."""

    def __init__(self, db: nokv.Client) -> None:
        self._db: Final = db
        self._tables: Final[dict[str, _Table]] = {}

    def watching(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        """Pass on the rows of a file, and look at each table before its first key is written."""
        prefix = b"\0"
        for entry in entries:
            key, value = entry.pair or (b"", b"")
            if key.startswith(TABLES) and (key == prefix or not key.startswith(prefix)):
                prefix = self._note(key, value) or prefix
            yield entry

    def _note(self, key: bytes, value: bytes) -> bytes | None:
        """Note a key, and return the prefix of its table."""
        name, slash, _rest = key[len(TABLES) :].decode("latin-1").partition("/")
        if not slash or not is_name(name):
            return None
        layout = Layout(name)
        if name not in self._tables:
            self._tables[name] = self._stored(layout)
        if key == layout.definition and _has_indexes(layout, value):
            self._tables[name].has_indexes = True
        return layout.prefix

    def _stored(self, layout: Layout) -> _Table:
        try:
            if (raw := self._db.get(layout.definition)) is not None:
                return _Table(is_new=False, has_indexes=_has_indexes(layout, raw))
            return _Table(
                is_new=not list(self._db.scan(prefix=layout.prefix, limit=1, keys_only=True)), has_indexes=False
            )
        except nokv.NokvError:
            return _Table(is_new=False, has_indexes=None)

    def warn(self, *, is_complete: bool) -> None:
        """Warn of each table whose indexes may be wrong. `is_complete` says that the import has not stopped early."""
        for name, table in self._tables.items():
            if table.has_indexes is False:
                continue
            doubt = "may be wrong now, because an import bypasses them"
            if table.is_new and is_complete:
                with suppress(nokv.NokvError), self._db.snapshot() as snapshot:
                    report = check(snapshot, Layout(name))
                    if report.ok and not report.unchecked:
                        continue
                    doubt = "may be wrong if the file was edited" if report.ok else "do not match its records"
            check_it = f"run nokv table check {name}, or check() in the program"
            warn(f'the indexes of table "{name}" {doubt}: {check_it}. {REMEDY}')


def _has_indexes(layout: Layout, definition: bytes) -> bool | None:
    try:
        return bool(layout.decoded(definition).indexes)
    except nokv.TableError:
        return None
