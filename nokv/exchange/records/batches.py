"""Decides which rows of an import are written, and remembers what a dry run would have written."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple
lazy import sqlite3

from nokv.client.lookup import Found
from nokv.exchange.formats import RowError
from nokv.exchange.loop import Item, Result
from nokv.exchange.records.columns import Columns
from nokv.exchange.records.rows import Incoming, RowReader
from nokv.tables import values
from nokv.tables._sync.imports import Puts
from nokv.tables.changes import NEVER, Expiry
from nokv.tables.definition import Layout, described
from nokv.tables.errors import RecordError
from nokv.tables.records.rounding import ROUNDING_REMEDY, rounded_values
from nokv.tables.schema import Schema

OnDifference = Literal["refuse", "replace", "skip"]
"""What happens to a row whose record exists with other values."""


class DryRun:
    """The records and index entries that the earlier batches of a dry run would have written.

    A temporary database keeps them on disk, so that the memory does not grow with the number of rows.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.file = file = sqlite3.connect("")
        file.execute("CREATE TABLE written (key BLOB PRIMARY KEY, value BLOB, owner BLOB) WITHOUT ROWID")
        file.execute("CREATE INDEX owners ON written (owner)")

    def get(self, key: bytes) -> bytes | None:
        """The value of a key."""
        found = self.file.execute("SELECT value FROM written WHERE key = ?", (key,)).fetchone()
        return found[0] if found else None

    def add(self, writes: Mapping[bytes, bytes | None]) -> None:
        """Remember all writes of a batch, or none. Raises RowError if another record has a unique value."""
        rows = [(key, value, self._layout.owner_of(key, value)) for key, value in writes.items() if value is not None]
        owners = {owner for _key, _value, owner in rows}
        for key, _value, owner in rows:
            if (held := self.get(key)) is not None and (other := self._layout.owner_of(key, held)) not in owners:
                both = f"{values.shown(other)!r} and {values.shown(owner)!r}"
                raise RowError(f"the records {both} cannot both have {described(key)}")
        self.file.executemany("DELETE FROM written WHERE owner = ?", [(owner,) for owner in owners])
        self.file.executemany("INSERT OR REPLACE INTO written VALUES (?, ?, ?)", rows)


class Rules(NamedTuple):
    """The table and the options of an import."""

    schema: Schema[Any, Any]
    columns: Columns
    reader: RowReader
    on_difference: OnDifference
    ttl: float | None
    dry_run: DryRun | None

    def decide(self, items: Sequence[Item[Incoming]], stored: Found) -> tuple[Puts, list[Result]]:
        """The records to write, and the result of each row.

        Raises:
            RowError, RecordError: a row differs from a record, or that record is unreadable.
        """
        puts: Puts = {}
        results: list[Result] = []
        for row, key, incoming in items:
            raw = (self.dry_run and self.dry_run.get(key)) or stored.values.get(key)
            old, expiry = puts.get(key) or (raw and self._stored(key, raw), None)
            result: Result = "created" if raw is None else "replaced" if self.on_difference == "replace" else "skipped"
            if old is not None and self.on_difference == "replace":
                incoming = self.reader.completed(incoming, old)
            if incoming.fault is not None:
                raise incoming.fault
            if old is not None:
                result = self._compared(incoming, old)

            has_other_expiry = row.expire_ms not in (None, stored.expiries.get(key, 0))
            if result == "unchanged" and self.on_difference == "replace" and has_other_expiry:
                result = "replaced"
            if row.expire_ms is not None or self.ttl is not None:
                expiry = Expiry(at_ms=row.expire_ms) if row.expire_ms else Expiry(self.ttl)
            if result in ("created", "replaced"):
                puts[key] = incoming.record, NEVER if raw is None and expiry is None else expiry
            results.append(result)
        return puts, results

    def _stored(self, key: bytes, raw: bytes) -> object:
        """The stored record, or None if it is unreadable and an option says what to do."""
        try:
            return self.schema.records.typed(self.schema.layout.record_place.value(key), raw)
        except RecordError:
            if self.on_difference == "refuse":
                raise
            return None

    def _compared(self, row: Incoming, old: object) -> Result:
        columns = self.columns
        name = columns.first_difference(row.record, old, row.names)
        if name is None or self._differs_only_in_defaults(row, old):
            return "unchanged"
        if self.on_difference == "skip":
            return "skipped"

        given, kept = columns.document(row.record), columns.document(old)
        for path, number, exact in rounded_values(columns.json_of(given), columns.json_of(kept)):
            raise RowError(f"{number} at `{path}` is the rounded form of {exact}: {ROUNDING_REMEDY}")
        if self.on_difference == "replace":
            return "replaced"
        other = f"the record {self.schema.records.key_of(old)!r:.80} in the table or in an earlier row"
        if type(old) is type(row.record):
            ours, theirs = (f"{one[name]!r:.80}" if name in one else "no value" for one in (given, kept))
            fault = f"column {name!r}: the row has {ours}, but {other} has {theirs}"
        else:
            fault = f"the row has the class {type(row.record).__name__}, but {other} has {type(old).__name__}"
        raise RowError(f"{fault}: give --replace or --skip-existing")

    def _differs_only_in_defaults(self, row: Incoming, old: object) -> bool:
        """Whether only nested values differ that are generated anew for each record, such as a random id."""
        if row.document is None or not self.columns.has_json or type(old) is not type(row.record):
            return False
        given, again, kept = map(self.columns.document, (row.record, self.columns.record(row.document), old))
        return given != again and all(
            self.columns.first_difference(row.record, old, [name]) is None
            or (isinstance(given.get(name), dict | list) and _agree(given[name], again.get(name), kept.get(name)))
            for name in row.names or ()
        )


def _agree(given: object, again: object, kept: object) -> bool:
    """Whether `given` and `kept` are equal in all parts in which `given` and `again` are."""
    if given == again:
        return given == kept
    if isinstance(given, dict) and isinstance(again, dict) and isinstance(kept, dict):
        return given.keys() == kept.keys() and all(_agree(given[key], again.get(key), kept[key]) for key in given)
    if isinstance(given, list) and isinstance(again, list) and isinstance(kept, list):
        return len(given) == len(again) == len(kept) and all(map(_agree, given, again, kept, strict=True))
    return not isinstance(given, dict | list)
