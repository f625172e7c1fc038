"""The records and index entries that a write adds and removes. The package documentation has the invariants.

Old entries are released before new entries are taken, so the records of one write may exchange their unique values.
"""

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final, Generic, TypeVar

from nokv.tables.definition import EXPIRING, PERMANENT
from nokv.tables.indexes import BAD_RECORD, Indexer, NewRecord
from nokv.tables.schema import Prepared, Schema

R = TypeVar("R")

Values = dict[bytes, bytes | None]
"""Key -> its value. None: the key has no value."""
Entries = dict[tuple[bytes, bytes], Indexer[R]]
"""The key of an entry and the encoded primary key of its record -> its index."""


class Plan(Generic[R]):
    """Replaces the stored records `old` by `puts` under one definition. Both are given by their encoded primary keys.

    Raises:
        BAD_RECORD: a new record cannot be stored.
    """

    def __init__(
        self,
        schema: Schema[Any, R],
        prepared: Prepared[R],
        puts: Mapping[bytes, NewRecord[R]],
        old: Mapping[bytes, bytes],
    ) -> None:
        self.prepared: Final = prepared
        self.records: Final[Values] = {}
        """The writes of records."""
        self.old: Entries[R] = {}
        self.new: Final[Entries[R]] = {}
        self.unknown: Final[dict[Indexer[R], list[bytes]]] = {}
        """The primary keys of the old records whose entries cannot be computed."""
        self._schema = schema
        for primary, raw in old.items():
            self._remove(primary, raw)
        for primary, record in puts.items():
            self._add(schema.to_store(record, old.get(primary), prepared.definition, prepared))

    def expected(self, expiring: Container[bytes] = ()) -> Values:
        """The entries that `changes` needs, with their probable values. `expiring`: the keys of such old records."""
        # An entry whose key contains the primary key cannot belong to another record.
        values: Values = {}
        for (entry, _), indexer in self.new.items():
            if indexer.index.unique:
                values[entry] = None
        for entry, primary in self.old:
            values[entry] = (EXPIRING if self._schema.layout.records + primary in expiring else PERMANENT) + primary
        return values

    def missing(self, stored: Values) -> Entries[R]:
        """The entries that old records lack in ready indexes."""
        return {
            (entry, primary): indexer
            for (entry, primary), indexer in self.old.items()
            if not indexer.is_building and (stored[entry] or b"")[1:] != primary
        }

    def correct(self, indexer: Indexer[R], found: Mapping[bytes, Sequence[bytes]]) -> None:
        """Replace the computed entries of some old records in one index by their stored entries."""
        self.old = {key: owner for key, owner in self.old.items() if owner is not indexer or key[1] not in found}
        self.old.update(((entry, primary), indexer) for primary, entries in found.items() for entry in entries)

    def changes(self, stored: Values, *, expires: bool) -> tuple[Values, list[bytes]]:
        """All writes, and the keys to lock. `expires`: the new records expire. REQUIRES: no entry is `missing`.

        Raises:
            UniqueError: another record has the value of a new record.
        """
        writes, locks = self.records.copy(), []
        for entry, primary in self.old:
            if (held := stored[entry]) is not None and held[1:] != primary:
                locks.append(entry)
            elif held is None or (entry, primary) not in self.new:
                writes[entry] = None
        for (entry, primary), indexer in self.new.items():
            held, stays = writes[entry] if entry in writes else stored.get(entry), (entry, primary) in self.old
            if held is not None and held[1:] != primary:
                if not stays:  # a duplicate from before the index was added is left to the builder, which reports it
                    raise indexer.duplicate(entry, held[1:], primary)
            elif expires or not stays or held != PERMANENT + primary:
                writes[entry] = (EXPIRING if expires else PERMANENT) + primary
        return writes, locks

    def _remove(self, primary: bytes, raw: bytes) -> None:
        self.records[self._schema.layout.records + primary] = None
        record = None
        for indexer in self.prepared.indexers:
            try:
                record = record or self._schema.decoded(primary, raw)
                for entry in indexer.entries(record):
                    self.old[entry, primary] = indexer
            except BAD_RECORD:
                self.unknown.setdefault(indexer, []).append(primary)

    def _add(self, record: NewRecord[R]) -> None:
        self.records[self._schema.layout.records + record.primary] = record.raw
        for indexer in self.prepared.indexers:
            for entry in indexer.new_entries(record, self._schema.decoded):
                self.new[entry, record.primary] = indexer
        for own, older in self.prepared.shared:
            if own.entries(record) != older.entries(record):
                text = "the migration changes the indexed value: declare the index under a new name"
                raise self._schema.layout.record_error(record.primary, text, own.name)
