"""Decides which rows of an import are written, and remembers what a dry run would have written."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from nokv.tables import values
from nokv.tables.definition import Layout, described, primary_in
from nokv.tables.errors import RecordError
from nokv.tables.exchange.columns import Columns
from nokv.tables.exchange.rows import Incoming
from nokv.tables.records.rounding import ROUNDING_REMEDY, rounded_values
from nokv.tables.schema import Schema

if TYPE_CHECKING:
    from sqlite3 import Connection

Result = Literal["created", "replaced", "unchanged", "skipped"]
Tally = Counter[Result]
"""The number of rows with each result."""
OnDifference = Literal["refuse", "replace", "skip"]
"""What happens to a row whose record exists with other values."""


class ExistingRecordError(ValueError):
    """A row contradicts a stored record or an earlier row."""


class DryRun:
    """The records and index entries that the earlier batches of a dry run would have written.

    `file` is an empty database. It keeps them on disk, so that the memory does not grow with the number of rows.
    """

    def __init__(self, layout: Layout, file: Connection) -> None:
        self._layout = layout
        self._file = file
        file.execute("CREATE TABLE written (key BLOB PRIMARY KEY, value BLOB, owner BLOB) WITHOUT ROWID")
        file.execute("CREATE INDEX owners ON written (owner)")

    def get(self, key: bytes) -> bytes | None:
        """The value of a key."""
        found = self._file.execute("SELECT value FROM written WHERE key = ?", (key,)).fetchone()
        return found[0] if found else None

    def add(self, writes: Mapping[bytes, bytes | None]) -> None:
        """Remember all writes of a batch, or none. Raises ExistingRecordError if another record has a unique value."""
        rows = [(key, value, self._owner(key, value)) for key, value in writes.items() if value is not None]
        owners = {owner for _key, _value, owner in rows}
        for key, _value, owner in rows:
            if (held := self.get(key)) is not None and (other := self._owner(key, held)) not in owners:
                both = f"{values.shown(other)!r} and {values.shown(owner)!r}"
                raise ExistingRecordError(f"the records {both} cannot both have {described(key)}")
        self._file.executemany("DELETE FROM written WHERE owner = ?", [(owner,) for owner in owners])
        self._file.executemany("INSERT OR REPLACE INTO written VALUES (?, ?, ?)", rows)

    def _owner(self, key: bytes, value: bytes) -> bytes:
        """The encoded primary key of a record, or of the record that an entry names."""
        place = self._layout.record_place
        is_record = key.startswith(place.prefix) and place.index_of(key) is None
        return place.value(key) if is_record else primary_in(value)


class Import(NamedTuple):
    """The table and the options of an import."""

    schema: Schema[Any, Any]
    columns: Columns
    on_difference: OnDifference
    ttl: float | None
    dry_run: DryRun | None

    def keys_of(self, rows: Sequence[Incoming]) -> list[bytes]:
        """The stored key of each row. Raises TypeError or CodecError."""
        schema = self.schema
        return [schema.layout.records + schema.key.encode(schema.records.key_of(row.record)) for row in rows]

    def decide(
        self, keys: Sequence[bytes], rows: Sequence[Incoming], stored: Mapping[bytes, bytes]
    ) -> tuple[list[Any], Tally]:
        """The records to write, and the results of all rows.

        Raises:
            ExistingRecordError, RecordError: a row differs from a record, or that record is unreadable.
        """
        records: dict[bytes, Any] = {}
        tally = Tally()
        for key, row in zip(keys, rows, strict=True):
            raw = (self.dry_run and self.dry_run.get(key)) or stored.get(key)
            result: Result = "created"
            if key in records:
                result = self._compared(row, records[key])
            elif raw is not None:
                result = self._compared_with_stored(row, key, raw)
            if result in ("created", "replaced"):
                records[key] = row.record
            tally[result] += 1
        return list(records.values()), tally

    def _compared_with_stored(self, row: Incoming, key: bytes, raw: bytes) -> Result:
        try:
            old = self.schema.records.typed(self.schema.layout.record_place.value(key), raw)
        except RecordError:
            if self.on_difference == "refuse":
                raise
            return "replaced" if self.on_difference == "replace" else "skipped"
        return self._compared(row, old)

    def _compared(self, row: Incoming, old: object) -> Result:
        columns = self.columns
        name = columns.first_difference(row.record, old, row.names)
        if name is None or self._differs_only_in_defaults(row, old):
            return "unchanged"
        if self.on_difference == "skip":
            return "skipped"

        given, kept = columns.document(row.record), columns.document(old)
        for path, number, exact in rounded_values(columns.json_of(given), columns.json_of(kept)):
            raise ExistingRecordError(f"{number} at `{path}` is the rounded form of {exact}: {ROUNDING_REMEDY}")
        if self.on_difference == "replace":
            return "replaced"
        other = f"the record {self.schema.records.key_of(old)!r:.80} in the table or in an earlier row"
        if type(old) is type(row.record):
            ours, theirs = (f"{one[name]!r:.80}" if name in one else "no value" for one in (given, kept))
            fault = f"column {name!r}: the row has {ours}, but {other} has {theirs}"
        else:
            fault = f"the row has the class {type(row.record).__name__}, but {other} has {type(old).__name__}"
        raise ExistingRecordError(f"{fault}: give --replace or --skip-existing")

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
