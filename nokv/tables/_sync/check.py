# Generated from _async/check.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Checks that the records of a table can be read and agree with its indexes, in one snapshot. comparison.py has the
method.

Without a record type, the check reads the fields as the annex describes them. If it cannot compute the values of an
index, it still confirms that each entry has a record, and that each record has one entry where that must be so.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from nokv.client._sync.snapshot import Snapshot
from nokv.client.errors import CodecError
from nokv.client.spaces.codecs import Json, Msgpack, Raw
from nokv.tables import values
from nokv.tables._sync.walks import Walk
from nokv.tables.comparison import DIFFERENCES_MAX, FACTS_MAX, Details, Fact, Sums, agrees
from nokv.tables.definition import DECODE_ERRORS, FORMATS, Annex, Definition, Layout
from nokv.tables.errors import RecordError, TableError
from nokv.tables.indexes import BAD_RECORD, Indexer, Record
from nokv.tables.records.fields import MissingFieldError, rows_reader
from nokv.tables.records.versions import OtherVersionError
from nokv.tables.releases import Trial
from nokv.tables.results import CheckReport, Difference, DifferenceKind
from nokv.tables.schema import Schema
from nokv.tables.values import shown

R = TypeVar("R")

PAGE: Final = 4000
"""Pairs in one request of a scan."""
CHUNK_RECORDS: Final = 1000
CHUNK_BYTES: Final = 4 << 20
"""Records that are fetched together for their entries. The last chunk predicts their bytes."""


def check(snapshot: Snapshot, layout: Layout, schema: Schema[Any, R] | None = None) -> CheckReport:
    """Read all records, and compare all indexes that are ready. Raises TableError if there is no such table."""
    found = snapshot.get_many([layout.definition, layout.annex])
    raw, annex = found.get(layout.definition), layout.decoded_annex(found.get(layout.annex))
    if schema is not None:
        return Check(snapshot, schema, schema.definition(raw), annex, has_type=True).run()
    definition = layout.usable(raw)
    codec: Any = {"json": Json(object), "msgpack": Msgpack(object), "other": Raw()}[definition.codec]
    untyped = Schema[Any, Any](layout.name, codec, definition.key, {}, {}, version=definition.version)
    return Check(snapshot, untyped, definition, annex, has_type=False).run()


class Check(Generic[R]):
    """One check of one table."""

    def __init__(
        self, snapshot: Snapshot, schema: Schema[Any, R], definition: Definition, annex: Annex, *, has_type: bool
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
        self._unchecked: dict[str, str] = {}
        self._entries: dict[str, int] = {}

    def run(self, trial: Trial[R] | None = None) -> CheckReport:
        """Check the table. A `trial` gets all records, and the wrong entries."""
        sums: dict[str, Sums] = {}
        for name, index in self._definition.indexes.items():
            if index.state != "ready":
                self._unchecked[name] = f"everything, because the index is {index.state}"
            elif self._prepare(name) or index.has_one_entry:
                sums[name] = Sums()
        records = self._scan(sums, trial)
        if self._other_versions:
            self._unchecked[""] = f"{self._other_versions:,} of the records, because they have another version"
        for name in [name for name, unknown in self._unknown.items() if len(unknown) > FACTS_MAX]:
            self._unchecked[name] = f"everything, because more than {FACTS_MAX:,} records cannot be read"
            del sums[name]
        if details := {name: Details(buckets) for name in sums if (buckets := sums[name].differing(records))}:
            self._scan(details)
        for name, found in details.items():
            for difference in found.differences(name, self._places[name]):
                self._report(difference)
                if trial and difference.kind != "expiry":
                    trial.mismatches.append(difference)
        differences = tuple(self._differences.values())
        return CheckReport(self._layout.name, self._snapshot.ts, records, self._entries, differences, self._unchecked)

    def _prepare(self, name: str) -> bool:
        """Find the indexer of an index, or else compare its values as far as that is possible, and return False."""
        index = self._definition.indexes[name]
        reason = "the function is needed" if index.needs_function else "the record type is needed"
        if self._has_type or (not index.needs_function and self._are_described(index.used_fields)):
            try:
                self._indexers[name] = self._schema.indexer(self._definition, self._annex, name)
                self._unknown[name] = set()
                return True
            except TableError as error:
                reason = str(error)
        is_old = index.fields and self._annex.fields.keys().isdisjoint(set(index.fields) - {*self._definition.key})
        compares = bool(is_old) and index.has_one_entry and self._definition.codec in FORMATS
        undecided = self._follow_entries(name, compares=compares) if compares or not index.has_one_entry else 1
        if undecided:
            self._unchecked[name] = f"{f'{undecided:,} of ' if compares else ''}the values, because {reason}"
        return False

    def _are_described(self, fields: Mapping[str, object] | tuple[str, ...]) -> bool:
        return all(field in self._annex.fields and self._annex.fields[field].read_as for field in fields)

    def _scan(self, passes: Mapping[str, Sums | Details], trial: Trial[R] | None = None) -> int:
        """Add the facts of all records and entries to the pass of each index. Returns the number of records."""
        count, prefix, self._other_versions = 0, self._layout.records, 0
        checks_keys = self._has_type or self._are_described(self._definition.key)
        for pair in Walk(self._snapshot, self._layout.record_place, page=PAGE):
            count += 1
            primary = pair.key[len(prefix) :]
            if trial:
                trial.add(primary, pair.value)
            if (record := self._decoded(primary, pair.value)) is not None and checks_keys:
                self._check_key(record)
            for name, sink in passes.items():
                for entry in self._entries_of(name, primary, record):
                    sink.add_record(Fact(primary, entry, pair.expire_ms))
        for name, sink in passes.items():
            has_values, unknown, self._entries[name] = name in self._indexers, self._unknown.get(name, ()), 0
            for pair in Walk(self._snapshot, self._places[name], page=PAGE):
                self._entries[name] += 1
                if pair.value[1:] not in unknown:
                    sink.add_entry(Fact(pair.value[1:], pair.key if has_values else b"", pair.expire_ms))
        return count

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

    def _follow_entries(self, name: str, *, compares: bool) -> int:
        """Find the record of each entry. Returns the number of entries whose value could not be compared with it."""
        place, records, fields = self._places[name], self._layout.records, self._definition.indexes[name].fields
        self._entries[name], undecided, rest, size = 0, 0, place.range, 4
        while not rest.is_empty:
            walk = Walk(self._snapshot, place, rest, limit=size)
            pairs = [pair for pair in walk]
            found, rest = self._snapshot.get_many([records + value[1:] for _, value in pairs]), walk.rest
            size = max(1, min(2 * size, CHUNK_RECORDS, size * CHUNK_BYTES // (1 + sum(map(len, found.values())))))
            self._entries[name] += len(pairs)
            for entry, holder in pairs:
                value, outcome = place.value(entry), None
                if (raw := found.get(records + holder[1:])) is None:
                    outcome = compares  # the sums show it for an index with one entry for each record
                elif compares:
                    with suppress(*DECODE_ERRORS, CodecError):  # the scan of the records reports it
                        outcome = agrees(value, fields, self._schema.document(raw))
                undecided += outcome is None
                if outcome is False:
                    self._note(name, holder[1:], "stale", repr(shown(value)))
        return undecided

    def _note(self, index: str, primary: bytes, kind: DifferenceKind, detail: object) -> None:
        self._report(Difference(index, shown(primary), kind, str(detail)))

    def _report(self, difference: Difference) -> None:
        if len(self._differences) < DIFFERENCES_MAX:
            self._differences[str(difference)] = difference
