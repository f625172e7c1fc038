"""What a check finds in the records and entries of a table. `_async/check.py` reads them."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from nokv.client.errors import CodecError
from nokv.client.results import KV
from nokv.tables import values
from nokv.tables.comparison import DIFFERENCES_MAX, FACTS_MAX, Details, Fact, Sums, agrees
from nokv.tables.definition import DECODE_ERRORS, FORMATS, Annex, Definition
from nokv.tables.errors import RecordError, TableError
from nokv.tables.indexes import BAD_RECORD, Indexer, Record
from nokv.tables.records.fields import MissingFieldError, rows_reader
from nokv.tables.records.versions import OtherVersionError
from nokv.tables.results import CheckReport, Difference, DifferenceKind
from nokv.tables.schema import Schema
from nokv.tables.values import shown

S = TypeVar("S")
R = TypeVar("R")


class Findings(Generic[S, R]):
    """The state of one check, which reads from a snapshot of the type S."""

    def __init__(
        self, snapshot: S, schema: Schema[Any, R], definition: Definition, annex: Annex, *, has_type: bool
    ) -> None:
        self._snapshot = snapshot
        self._layout = schema.layout
        self._schema = schema
        self._definition = definition
        self._annex = annex
        self._has_type = has_type
        self._places = {name: schema.layout.place(name, index) for name, index in definition.indexes.items()}
        self._key_of = rows_reader(schema.key.index, {} if has_type else annex.fields)
        self._indexers: dict[str, Indexer[R]] = {}
        self._unknown: dict[str, set[bytes]] = {}
        """For each of these indexes, the primary keys whose entries cannot be computed."""
        self._other_versions = 0
        self._differences: dict[str, Difference] = {}
        """By their text, because both passes may find one."""
        self.wrong_entries: Final[list[Difference]] = []
        self._unchecked: dict[str, str] = {}
        self._entries: dict[str, int] = {}
        self._checks_keys = self._has_type or self._are_described(self._definition.key)

    def _add_indexer(self, name: str) -> str | None:
        """Returns the reason if the entries of an index cannot be computed."""
        index = self._definition.indexes[name]
        reason = "the function is needed" if index.needs_function else "the record type is needed"
        if self._has_type or (not index.needs_function and self._are_described(index.used_fields)):
            try:
                self._indexers[name] = self._schema.indexer(self._definition, self._annex, name)
                self._unknown[name] = set()
                return None
            except TableError as error:
                reason = str(error)
        return reason

    def _is_comparable(self, name: str) -> bool:
        """Whether an index that the annex does not describe can be compared with the stored fields."""
        index = self._definition.indexes[name]
        is_old = index.fields and self._annex.fields.keys().isdisjoint(set(index.fields) - {*self._definition.key})
        return bool(is_old) and index.has_one_entry and self._definition.codec in FORMATS

    def _are_described(self, fields: Mapping[str, object] | tuple[str, ...]) -> bool:
        return all(field in self._annex.fields and self._annex.fields[field].read_as for field in fields)

    def _add_record(self, pair: KV, passes: Mapping[str, Sums | Details]) -> None:
        primary = pair.key[len(self._layout.records) :]
        if (record := self._decoded(primary, pair.value)) is not None and self._checks_keys:
            self._check_key(record)
        for name, sink in passes.items():
            for entry in self._entries_of(name, primary, record):
                sink.add_record(Fact(primary, entry, pair.expire_ms))

    def _decoded(self, primary: bytes, raw: bytes) -> Record[R] | None:
        try:
            return self._schema.decoded(primary, raw)
        except RecordError as error:
            if isinstance(error.__cause__, OtherVersionError):
                self._other_versions += 1
            else:
                self._note("", primary, "unreadable", error.__cause__)
            return None

    def _check_key(self, record: Record[R]) -> None:
        try:
            (own,) = self._key_of(record.typed)
            if values.encode(own) != record.primary:
                self._note("", record.primary, "key", repr(values.value_of(own)))
        except MissingFieldError as error:
            self._note("", record.primary, "unreadable", f"it has no field {error.args[0]!r}")
        except (*DECODE_ERRORS, TypeError) as error:
            self._note("", record.primary, "unreadable", error)

    def _entries_of(self, name: str, primary: bytes, record: Record[R] | None) -> list[bytes]:
        """The keys of the entries that a record must have. b"" stands for an entry whose value is not known."""
        if name not in self._indexers:
            return [b""]
        if record is not None:
            try:
                return self._indexers[name].entries(record)
            except BAD_RECORD as error:
                self._note(name, primary, "unreadable", error)
        if len(self._unknown[name]) <= FACTS_MAX:
            self._unknown[name].add(primary)
        return []

    def _compare_entries(self, name: str, pairs: list[KV], found: Mapping[bytes, bytes], *, compares: bool) -> int:
        """Returns the number of entries that cannot be compared with their records in `found`."""
        undecided = 0
        for entry, holder in pairs:
            value, outcome = self._places[name].value(entry), None
            if (raw := found.get(self._layout.records + holder[1:])) is None:
                outcome = compares  # the sums show it for an index with one entry for each record
            elif compares:
                with suppress(*DECODE_ERRORS, CodecError):  # the scan of the records reports it
                    outcome = agrees(value, self._definition.indexes[name].fields, self._schema.document(raw))
            undecided += outcome is None
            if outcome is False:
                self._note(name, holder[1:], "stale", repr(shown(value)))
        return undecided

    def _note_unreadable(self, sums: dict[str, Sums]) -> None:
        if self._other_versions:
            self._unchecked[""] = f"{self._other_versions:,} of the records, because they have another version"
        for name in [name for name, unknown in self._unknown.items() if len(unknown) > FACTS_MAX]:
            self._unchecked[name] = f"everything, because more than {FACTS_MAX:,} records cannot be read"
            del sums[name]

    def _result(self, details: Mapping[str, Details], ts: int, records: int) -> CheckReport:
        for name, found in details.items():
            for difference in found.differences(name, self._places[name]):
                self._report(difference)
                self.wrong_entries.append(difference)
        differences = tuple(self._differences.values())
        return CheckReport(self._layout.name, ts, records, self._entries, differences, self._unchecked)

    def _note(self, index: str, primary: bytes, kind: DifferenceKind, detail: object) -> None:
        self._report(Difference(index, shown(primary), kind, str(detail)))

    def _report(self, difference: Difference) -> None:
        if len(self._differences) < DIFFERENCES_MAX:
            self._differences[str(difference)] = difference
