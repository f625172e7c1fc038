"""The index entries that a write of records adds and removes. The package documentation has the invariants.

Old entries are released before new entries are taken, so the records of one write may exchange their unique values.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple, TypeVar

from nokv.tables.definition import EXPIRING, PERMANENT
from nokv.tables.errors import ProgramError, RecordError
from nokv.tables.indexes import BAD_RECORD, Indexer, NewRecord
from nokv.tables.schema import Schema

R = TypeVar("R")

Entries = dict[str, dict[bytes, Sequence[bytes]]]
"""Name of an index -> encoded primary key -> the keys of the record's entries."""


class _Move(NamedTuple, Generic[R]):
    """The key of one entry of a record, before and after the write. None: the entry does not exist then."""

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
        self._moves: Final[list[_Move[R]]] = []
        for indexer in indexers:
            before, after = old[indexer.name], new[indexer.name]
            for primary in {**before, **after}:
                left, right = dict.fromkeys(before.get(primary, ())), dict.fromkeys(after.get(primary, ()))
                self._moves.extend(
                    _Move(indexer, primary, key if key in left else None, key if key in right else None)
                    for key in left | right
                )

    def keys(self) -> list[bytes]:
        """The entries whose stored values `changes` needs."""
        old = [move.old for move in self._moves if move.old is not None]
        # An entry whose key contains the primary key cannot belong to another record.
        new = [move.new for move in self._moves if move.new is not None and move.indexer.index.unique]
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

    def missing(self, stored: Mapping[bytes, bytes]) -> list[tuple[Indexer[R], bytes, bytes]]:
        """The entries that old records lack in ready indexes, each after its indexer and before the primary key."""
        return [
            (indexer, old, primary)
            for indexer, primary, old, _new in self._moves
            if old is not None and not indexer.is_building and stored.get(old, b"")[1:] != primary
        ]

    def changes(self, stored: Mapping[bytes, bytes], *, expires: bool) -> EntryChanges:
        """The changes for new records that expire or do not expire. REQUIRES: no entry is `missing`.


        Raises:
            UniqueError: another record has the value of a new record.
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
    """The entries of records to write. Raises BAD_RECORD, or the error of a function of the program."""
    entries: Entries = {indexer.name: {} for indexer in indexers}
    for stored in records:
        for indexer in indexers:
            try:
                entries[indexer.name][stored.primary] = indexer.new_entries(stored, schema.decoded)
            except RecordError as error:
                if not isinstance(error.__cause__, ProgramError) or (cause := error.__cause__.__cause__) is None:
                    raise
                cause.add_note(str(error))  # a program may refuse records with errors of its own
                raise cause from cause.__cause__
    return entries


def old_entries(
    schema: Schema[Any, R], indexers: Sequence[Indexer[R]], records: Mapping[bytes, bytes]
) -> tuple[Entries, dict[str, list[bytes]]]:
    """The entries of stored records. For each index, also the primary keys whose entries cannot be computed."""
    entries: Entries = {indexer.name: {} for indexer in indexers}
    unknown: dict[str, list[bytes]] = {}
    for primary, raw in records.items():
        record = None
        for indexer in indexers:
            try:
                record = record or schema.decoded(primary, raw)
                entries[indexer.name][primary] = indexer.entries(record)
            except BAD_RECORD:
                unknown.setdefault(indexer.name, []).append(primary)
    return entries, unknown
