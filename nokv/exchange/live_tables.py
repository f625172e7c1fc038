"""Keeps an import of keys from changing the definition of a table, and from bypassing its indexes.

- A table is *copied* as long as its stored keys are the first keys of the file. So an import can create a table, and
  can be repeated or continued. A copied table is checked afterwards, because the file may have been edited.
- Any other table is *live*. It takes only records, and only if it has no index and the definition of the file.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec import structs

import nokv
from nokv.client.results import KV
from nokv.exchange.formats import RowError
from nokv.tables._sync.check import check
from nokv.tables.definition import TABLES, Layout, is_name

_REMEDY: Final = "move the records with nokv table export and nokv table import, or use nokv-node restore --table"


@dataclass
class _Table:
    """A table of which the file has keys."""

    layout: Layout
    definition: bytes | None
    """The stored definition, or that of the file if the import creates the table."""
    stored: Iterator[KV]
    unmatched: KV | None
    """The first stored pair that the file has not had yet."""
    is_live: bool = False
    is_written: bool = False


class LiveTables:
    """The tables of one import."""

    def __init__(self, db: nokv.Client, *, has_ttl: bool) -> None:
        self._db = db
        self._has_ttl = has_ttl
        self._tables: dict[bytes, _Table] = {}

    def admit(self, key: bytes, value: bytes, *, expires: bool, is_written: bool) -> bool:
        """Whether the next row of the file must be written. Raises RowError, and NokvError without any effect."""
        if (table := self._table_of(key)) is None:
            return True
        layout = table.layout
        if key == layout.definition and is_written and (self._has_ttl or expires):
            raise RowError(f'the definition of table "{layout.name}" would expire, and the table with it: {_REMEDY}')

        if not table.is_live and (stored := table.unmatched) is not None:
            if (stored.key, stored.value, bool(stored.expire_ms)) == (key, value, expires):
                table.unmatched = next(table.stored, None)
                return False
            if not is_written:
                return False
            if not _is_unindexed(layout, table.definition):
                fault = f'table "{layout.name}" exists with other keys, and the import would bypass its indexes'
                raise RowError(f"{fault}: {_REMEDY}")
            table.is_live = True

        if key == layout.definition and table.definition is None:
            table.definition = value
        elif key == layout.definition and not _are_alike(layout, table.definition, value):
            raise RowError(f'the file has another definition of table "{layout.name}" than the cluster: {_REMEDY}')
        table.is_written |= is_written
        return not table.is_live or key.startswith(layout.records)

    def check_definitions(self, tx: nokv.Txn, keys: Iterable[bytes]) -> None:
        """Make a write of admitted keys depend on their definitions. Raises RowError if a program has changed one."""
        tables = {table.layout.definition: table for table in map(self._table_of, keys) if table is not None}
        for key, definition in tx.get_many(tables).items():
            if definition != tables[key].definition:
                raise RowError(f'table "{tables[key].layout.name}" has been changed during the import: {_REMEDY}')

    def damaged(self) -> Iterator[str]:
        """The names of the copied tables whose indexes do not match their records."""
        for table in self._tables.values():
            if table.is_written and not _is_unindexed(table.layout, table.definition or b""):
                with suppress(nokv.TableError), self._db.snapshot() as snapshot:
                    if not check(snapshot, table.layout).ok:
                        yield table.layout.name

    def _table_of(self, key: bytes) -> _Table | None:
        prefix = key[: key.find(b"/", len(TABLES)) + 1]
        if prefix not in self._tables:
            if not is_name(name := prefix[len(TABLES) : -1].decode("latin-1")):
                return None
            stored = self._db.scan(prefix=prefix)
            first = next(stored, None)
            if first is None or first.key != prefix:  # keys without a definition are no table
                first = None
            self._tables[prefix] = _Table(Layout(name), first and first.value, stored, first)
        return self._tables[prefix]


def _is_unindexed(layout: Layout, definition: bytes | None) -> bool:
    with suppress(nokv.TableError):
        return not layout.decoded(definition or b"").indexes
    return False


def _are_alike(layout: Layout, stored: bytes | None, given: bytes) -> bool:
    """Whether two definitions differ at most in the time of their creation."""
    with suppress(nokv.TableError):
        return len({structs.replace(layout.decoded(raw or b""), created_ts=0).encode() for raw in (stored, given)}) == 1
    return stored == given
