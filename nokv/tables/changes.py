"""The index entries that a write of records adds and removes. The package documentation has the invariants.

Old entries are released before new entries are taken, so the records of one write may exchange their unique values.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple, TypeVar

from nokv.client.errors import CodecError, LimitError
from nokv.tables.definition import EXPIRING, PERMANENT
from nokv.tables.schema import Indexer, NewRecord, Schema

R = TypeVar("R")

Entries = dict[str, dict[bytes, bytes]]
"""Name of an index -> encoded primary key -> the key of the record's entry."""


class _Move(NamedTuple, Generic[R]):
    """The keys of the entry of one record in one index, before and after the write. None: there is no entry."""

    indexer: Indexer[R]
    primary: bytes
    old: bytes | None
    new: bytes | None


class EntryChanges(NamedTuple):
    """What a transaction has to do with entries."""

    writes: dict[bytes, bytes | None]
    """Key -> its value, or None to delete it."""
    locks: list[bytes]


class EntryPlan(Generic[R]):
    """The entries of records before and after a write."""

    def __init__(self, indexers: Sequence[Indexer[R]], old: Entries, new: Entries) -> None:
        self._moves: Final = [
            _Move(indexer, primary, old[indexer.name].get(primary), new[indexer.name].get(primary))
            for indexer in indexers
            for primary in {**old[indexer.name], **new[indexer.name]}
        ]

    def keys(self) -> list[bytes]:
        """The entries whose stored values `changes` needs."""
        old = [move.old for move in self._moves if move.old is not None]
        # An entry whose key contains the primary key cannot belong to another record.
        new = [move.new for move in self._moves if move.new is not None and move.indexer.is_unique]
        return list(dict.fromkeys(old + new))

    def expected(self, expiring: Container[bytes]) -> dict[bytes, bytes | None]:
        """The probable values of `keys`. `expiring`: the primary keys of the old records that expire."""
        if any(move.indexer.is_building for move in self._moves):
            return {}  # nobody knows which records the builder has reached
        values: dict[bytes, bytes | None] = dict.fromkeys(self.keys())
        for _indexer, primary, old, _new in self._moves:
            if old is not None:
                values[old] = (EXPIRING if primary in expiring else PERMANENT) + primary
        return values

    def changes(self, stored: Mapping[bytes, bytes], *, expires: bool) -> EntryChanges:
        """The changes for new records that expire or do not expire.

        Raises:
            UniqueError: another record has the value of a new record.
            TableError: an old record does not have the entry that this program computes, so its entry would stay.
        """
        writes: dict[bytes, bytes | None] = {}
        locks = []
        mark = EXPIRING if expires else PERMANENT
        arrivals = []
        for move in self._moves:
            indexer, primary, old, new = move
            if old is not None:
                held = stored.get(old)
                is_own = held is not None and held[1:] == primary
                if not is_own and not indexer.is_building:
                    raise indexer.mismatch(old, primary)
                if is_own and new == old:
                    if expires or held != PERMANENT + primary:
                        writes[old] = mark + primary
                    continue
                if is_own or held is None:
                    writes[old] = None
                else:
                    locks.append(old)
            arrivals.append(move)
        for indexer, primary, old, new in arrivals:
            if new is None:
                continue
            held = writes[new] if new in writes else stored.get(new)
            if held is None or held[1:] == primary:
                writes[new] = mark + primary
            elif new != old:  # a duplicate from before the index was added is left to the builder, which reports it
                raise indexer.duplicate(new, held[1:], primary)
        return EntryChanges(writes, locks)


def new_entries(schema: Schema[Any, R], indexers: Sequence[Indexer[R]], records: Iterable[NewRecord[R]]) -> Entries:
    """The entries of records to write. Raises as `Indexer.stable_entry` and `Indexer.check_kept` do."""
    entries: Entries = {indexer.name: {} for indexer in indexers}
    for primary, raw, given, stored in records:
        again = schema.decoded(primary, raw)
        for indexer in indexers:
            entries[indexer.name][primary] = indexer.stable_entry(stored, again, primary)
            indexer.check_kept(given, stored, primary)
    return entries


def old_entries(
    schema: Schema[Any, R], indexers: Sequence[Indexer[R]], records: Mapping[bytes, bytes]
) -> tuple[Entries, list[bytes]]:
    """The entries of stored records, and the primary keys of the records that this program cannot decode."""
    entries: Entries = {indexer.name: {} for indexer in indexers}
    unreadable = []
    for primary, raw in records.items():
        try:
            record = schema.decoded(primary, raw)
        except CodecError:
            unreadable.append(primary)
            continue
        for indexer in indexers:
            try:
                entries[indexer.name][primary] = indexer.entry(record, primary)
            except (CodecError, LimitError):
                # A record that stops a build has no entry, and a write must be able to correct it.
                if not indexer.is_building:
                    raise
    return entries, unreadable
