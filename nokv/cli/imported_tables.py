"""Warns of the harm that `nokv import` can do to tables. It writes keys, and so bypasses `Table`.

- A table's definition is one of its keys. So an older file replaces it, and `--ttl` lets it expire.
- Over existing data, even an unedited export can leave entries of newer records. Only a check of the whole table could
  tell, so the import warns instead.
- A table that the import has written completely is checked, which reads no more than the import has written.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import one_line
from nokv.cli.common.questions import warn
from nokv.cli.transfer import Entry
from nokv.runtime.exit_codes import EXIT_DEGRADED
from nokv.tables._sync.check import check
from nokv.tables.definition import TABLES, Layout, is_name

REMEDY: Final = "To repair an index, call drop_index() and then create() in the program"
_COMPARED: Final = {
    "key": "primary key",
    "codec": "codec",
    "version": "version",
    "oldest": "oldest version of a record",
    "state": "state",
}
"""The fields of a definition besides its indexes, with their names in a message."""


@dataclass
class _Table:
    """What is known about a table of which the file has keys."""

    is_new: bool
    """Whether the table had no key before this command."""
    has_indexes: bool | None
    """Whether the stored definition or one in the file has an index. None if the stored definition is not known."""
    definition: bytes | None = None
    """The definition that was stored before this command."""


class ImportedTables:
    """The tables of one import. The arguments are the options of the command."""

    def __init__(self, db: nokv.Client, *, skip: int, ttl: float | None, keep_definitions: bool) -> None:
        self._db: Final = db
        self._skip: Final = skip
        self._ttl: Final = ttl
        self._keeps_definitions: Final = keep_definitions
        self._tables: Final[dict[str, _Table]] = {}

    def watching(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        """Pass on the rows of a file, and look at each table before its first key is written.

        Raises:
            CommandError: a row would change a definition that is to be kept.
        """
        prefix = b"\0"
        for row, entry in enumerate(entries):
            key, value = entry.pair or (b"", b"")
            if key.startswith(TABLES) and (key == prefix or not key.startswith(prefix)) and (layout := _layout_of(key)):
                if key == layout.definition and row >= self._skip:
                    self._check_definition(entry.line, layout, value)
                self._note(layout, key, value)
                prefix = layout.prefix
            yield entry

    def _table(self, layout: Layout) -> _Table:
        if layout.name not in self._tables:
            self._tables[layout.name] = self._stored(layout)
        return self._tables[layout.name]

    def _note(self, layout: Layout, key: bytes, value: bytes) -> None:
        table = self._table(layout)
        if key == layout.definition and _has_indexes(layout, value):
            table.has_indexes = True

    def _check_definition(self, line: int, layout: Layout, new: bytes) -> None:
        """Warn before a definition is written, or refuse it."""
        name = layout.name
        table = self._tables.get(name) or self._stored(layout)
        differences = _differences(layout, table.definition, new) if table.definition else ""
        fault = f'the file has another definition of table "{name}" than the cluster: {differences}'
        records_only = "move only the records, with nokv table export and nokv table import"
        if self._keeps_definitions and table.has_indexes is None and not table.definition:
            raise CommandError(f'line {line}: the stored definition of table "{name}" cannot be read', EXIT_DEGRADED)
        if differences and self._keeps_definitions:
            raise CommandError(f"line {line}: {fault}. Drop the table first, or {records_only}", EXIT_DEGRADED)
        if self._ttl is not None and self._keeps_definitions and table.definition:
            fault = f'with --ttl, the definition of table "{name}" would expire'
            raise CommandError(f"line {line}: {fault}: {records_only} --ttl", EXIT_DEGRADED)
        if differences:
            remedy = "call create() in the current program, and migrate() with all migrations since the export"
            prevention = "--keep-definitions refuses such a file"
            warn(one_line(f"{fault}. The import replaces the definition. To get it back, {remedy}. {prevention}"))
        if self._ttl is not None:
            consequence = f'with --ttl, the definition of table "{name}" expires too, and then the table is gone'
            warn(f"{consequence}: import the file again without --ttl, or {records_only} --ttl")

    def _stored(self, layout: Layout) -> _Table:
        try:
            if (raw := self._db.get(layout.definition)) is not None:
                return _Table(is_new=False, has_indexes=_has_indexes(layout, raw), definition=raw)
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


def _layout_of(key: bytes) -> Layout | None:
    name, slash, _rest = key[len(TABLES) :].decode("latin-1").partition("/")
    return Layout(name) if slash and is_name(name) else None


def _differences(layout: Layout, stored: bytes, new: bytes) -> str:
    """How the definition `new` of a file differs from the stored one. The time of their creation does not count."""
    try:
        ours, theirs = layout.decoded(stored), layout.decoded(new)
    except nokv.TableError:
        return "" if stored == new else "this version of NoKV cannot read both"
    found = [
        f"its {label} is {getattr(theirs, field)} instead of {getattr(ours, field)}"
        for field, label in _COMPARED.items()
        if getattr(theirs, field) != getattr(ours, field)
    ]
    for name in sorted(ours.indexes.keys() | theirs.indexes.keys()):
        own, other = ours.indexes.get(name), theirs.indexes.get(name)
        if own is not None and other is None:
            found.append(f'it lacks the index "{name}" ({own.describe()})')
        elif own is None and other is not None:
            found.append(f'it adds the index "{name}" ({other.describe()})')
        elif own is not None and other is not None and own != other:
            both = f"{other.describe(own)}, {other.state}, instead of {own.describe(other)}, {own.state}"
            found.append(f'its index "{name}" is {both}')
    return "; ".join(found)


def _has_indexes(layout: Layout, definition: bytes) -> bool | None:
    try:
        return bool(layout.decoded(definition).indexes)
    except nokv.TableError:
        return None
