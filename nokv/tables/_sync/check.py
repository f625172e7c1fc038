# Generated from _async/check.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Checks that the records of a table can be read and agree with its indexes, in one snapshot. comparison.py has the
method.

Without a record type, the check reads the fields as the annex describes them. If it cannot compute the values of an
index, it still confirms that each entry has a record, and that each record has one entry where that must be so.
"""

from collections.abc import Container, Mapping
from typing import Any, Final, TypeVar

from nokv.client._sync.snapshot import Snapshot
from nokv.client.spaces.codecs import Json, Msgpack, Raw
from nokv.tables._sync.walks import Walk
from nokv.tables.comparison import Details, Fact, Sums
from nokv.tables.definition import Layout
from nokv.tables.findings import Findings
from nokv.tables.results import CheckReport
from nokv.tables.schema import Schema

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


class Check(Findings[Snapshot, R]):
    """One check of one table."""

    def run(self, names: Container[str] | None = None) -> CheckReport:
        """Check the records, and all indexes or those with these names."""
        sums: dict[str, Sums] = {}
        for name, index in self._definition.indexes.items():
            if names is not None and name not in names:
                continue
            if index.state != "ready":
                self._unchecked[name] = f"everything, because the index is {index.state}"
            elif self._prepare(name) or index.has_one_entry:
                sums[name] = Sums()
        records = self._scan(sums)
        self._note_unreadable(sums)
        if details := {name: Details(buckets) for name in sums if (buckets := sums[name].differing(records))}:
            self._scan(details)
        return self._result(details, self._snapshot.ts, records)

    def _prepare(self, name: str) -> bool:
        """Find the indexer of an index, or else compare its values as far as that is possible, and return False."""
        if (reason := self._add_indexer(name)) is None:
            return True
        index, compares = self._definition.indexes[name], self._is_comparable(name)
        undecided = self._follow_entries(name, compares=compares) if compares or not index.has_one_entry else 1
        if undecided:
            self._unchecked[name] = f"{f'{undecided:,} of ' if compares else ''}the values, because {reason}"
        return False

    def _scan(self, passes: Mapping[str, Sums | Details]) -> int:
        """Add the facts of all records and entries to the pass of each index. Returns the number of records."""
        count, self._other_versions = 0, 0
        for pair in Walk(self._snapshot, self._layout.record_place, page=PAGE):
            count += 1
            self._add_record(pair, passes)
        for name, sink in passes.items():
            has_values, unknown, self._entries[name] = name in self._indexers, self._unknown.get(name, ()), 0
            for pair in Walk(self._snapshot, self._places[name], page=PAGE):
                self._entries[name] += 1
                if pair.value[1:] not in unknown:
                    sink.add_entry(Fact(pair.value[1:], pair.key if has_values else b"", pair.expire_ms))
        return count

    def _follow_entries(self, name: str, *, compares: bool) -> int:
        """Find the record of each entry. Returns the number of entries whose value could not be compared with it."""
        place, records = self._places[name], self._layout.records
        self._entries[name], undecided, rest, size = 0, 0, place.range, 4
        while not rest.is_empty:
            walk = Walk(self._snapshot, place, rest, limit=size)
            pairs = [pair for pair in walk]
            found, rest = self._snapshot.get_many([records + value[1:] for _, value in pairs]), walk.rest
            size = max(1, min(2 * size, CHUNK_RECORDS, size * CHUNK_BYTES // (1 + sum(map(len, found.values())))))
            self._entries[name] += len(pairs)
            undecided += self._compare_entries(name, pairs, found, compares=compares)
        return undecided
