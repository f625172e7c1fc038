# Generated from _async/check.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Checks that the indexes of a table agree with its records, in one snapshot. comparison.py has the method.

Without the function or the record type of an index, the check still confirms that each record has exactly one entry. It
then compares the values of fields as far as JSON or MessagePack show them without a type.
"""

from collections.abc import Mapping
from typing import Any, Final, Generic, TypeVar

import msgspec

from nokv.client._sync.snapshot import Snapshot
from nokv.client.errors import CodecError, LimitError
from nokv.tables.comparison import DIFFERENCES_MAX, Details, Fact, Sums, agrees, readable
from nokv.tables.definition import DECODERS, Definition, Layout
from nokv.tables.errors import TableError
from nokv.tables.results import CheckReport, Difference
from nokv.tables.schema import Indexer, Schema

R = TypeVar("R")

PAGE: Final = 4000
"""Pairs in one request of a scan."""
CHUNK_RECORDS: Final = 1000
CHUNK_BYTES: Final = 4 << 20
"""Records that are fetched together to compare their values without a type. The last chunk predicts their bytes."""


def check(snapshot: Snapshot, layout: Layout, schema: Schema[Any, R] | None = None) -> CheckReport:
    """Compare all indexes that are ready with the records. Raises TableError if there is no such table."""
    raw = snapshot.get(layout.definition)
    definition = layout.usable(raw) if schema is None else schema.definition(raw)
    return _Check(snapshot, layout, schema, definition).run()


class _Check(Generic[R]):
    """One check of one table."""

    def __init__(
        self, snapshot: Snapshot, layout: Layout, schema: Schema[Any, R] | None, definition: Definition
    ) -> None:
        self._snapshot = snapshot
        self._layout = layout
        self._schema = schema
        self._definition = definition
        self._indexers: dict[str, Indexer[R]] = {}
        self._differences: dict[str, Difference] = {}
        """By their text, because both passes may find one."""
        self._unchecked: dict[str, str] = {}

    def run(self) -> CheckReport:
        sums: dict[str, Sums] = {}
        for name, index in self._definition.indexes.items():
            if index.state == "ready":
                sums[name] = Sums()
                self._prepare(name)
            else:
                self._unchecked[name] = f"everything, because the index is {index.state}"
        records = self._scan(sums)
        details = {name: Details(buckets) for name in sums if (buckets := sums[name].differing(records))}
        if details:
            self._scan(details)
        for name, found in details.items():
            for difference in found.differences(name, self._layout.entries(name)):
                self._report(difference)
        entries = {name: one.entries for name, one in sums.items()}
        differences = tuple(self._differences.values())
        return CheckReport(self._layout.name, self._snapshot.ts, records, entries, differences, self._unchecked)

    def _prepare(self, name: str) -> None:
        """Find the indexer of an index, or else compare its values as far as that is possible without it."""
        fields = self._definition.indexes[name].fields
        reason = "the record type is needed" if fields else "the function is needed"
        if self._schema is not None:
            try:
                self._indexers[name] = self._schema.indexer(self._definition, name)
                return
            except TableError as error:
                reason = str(error)
        if not fields or self._definition.codec not in DECODERS:
            self._unchecked[name] = f"the values, because {reason}"
        elif count := self._compare_without_type(name):
            self._unchecked[name] = f"{count:,} of the values, because {reason}"

    def _scan(self, passes: Mapping[str, Sums | Details]) -> int:
        """Add the facts of all records and entries to the pass of each index. Returns the number of records."""
        count, prefix = 0, self._layout.records
        for pair in self._snapshot.scan(prefix=prefix, keys_only=not self._indexers, page=PAGE):
            count += 1
            primary = pair.key[len(prefix) :]
            for name, sink in passes.items():
                sink.add_record(Fact(primary, self._entry(name, primary, pair.value), pair.expire_ms))
        for name, sink in passes.items():
            has_values = name in self._indexers
            for pair in self._snapshot.scan(prefix=self._layout.entries(name), page=PAGE):
                sink.add_entry(Fact(pair.value[1:], pair.key if has_values else b"", pair.expire_ms))
        return count

    def _entry(self, name: str, primary: bytes, raw: bytes) -> bytes:
        """The key of the entry that a record must have, or b"" if it is not known."""
        if self._schema is None or name not in self._indexers:
            return b""
        try:
            return self._indexers[name].entry(self._schema.codec.decode(raw), primary)
        except (ValueError, CodecError, LimitError, TableError) as error:
            self._report(Difference(name, readable(primary), "unreadable", str(error)))
            return b""

    def _compare_without_type(self, name: str) -> int:
        """Compare the value of each entry with its record. Returns the number of values that need the record type."""
        prefix, records = self._layout.entries(name), self._layout.records
        fields, decode = self._definition.indexes[name].fields, DECODERS[self._definition.codec]
        undecided, last, size = 0, prefix, 4
        while pairs := [pair for pair in self._snapshot.scan(prefix=prefix, after=last, limit=size)]:
            found, last = self._snapshot.get_many([records + value[1:] for _, value in pairs]), pairs[-1].key
            size = max(1, min(2 * size, CHUNK_RECORDS, size * CHUNK_BYTES // (1 + sum(map(len, found.values())))))
            for entry, holder in pairs:
                if (raw := found.get(records + holder[1:])) is None:
                    continue  # the sums show it
                value = entry[len(prefix) :]
                try:
                    outcome = agrees(value, fields, decode(raw))
                except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                    self._report(Difference(name, readable(holder[1:]), "unreadable", str(error)))
                    continue
                undecided += outcome is None
                if outcome is False:
                    self._report(Difference(name, readable(holder[1:]), "stale", repr(readable(value))))
        return undecided

    def _report(self, difference: Difference) -> None:
        if len(self._differences) < DIFFERENCES_MAX:
            self._differences[str(difference)] = difference
