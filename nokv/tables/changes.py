"""The index entries that a write of records adds and removes. The package documentation has the invariants.

Old entries are released before new entries are taken, so the records of one write may exchange their unique values.
"""

from collections.abc import Mapping, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

from nokv.client.errors import CodecError, LimitError
from nokv.tables.definition import EXPIRING, PERMANENT
from nokv.tables.schema import Indexer

R = TypeVar("R")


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

    def __init__(self, indexers: Sequence[Indexer[R]], old: Mapping[bytes, R], new: Mapping[bytes, R]) -> None:
        """`old` and `new` are the records by their encoded primary keys. Raises as `Indexer.entry` does."""
        self._moves: Final = [
            _Move(
                indexer,
                primary,
                _old_entry(indexer, old[primary], primary) if primary in old else None,
                indexer.entry(new[primary], primary) if primary in new else None,
            )
            for indexer in indexers
            for primary in {**old, **new}
        ]

    def keys(self) -> list[bytes]:
        """The entries whose stored values `changes` needs."""
        old = [move.old for move in self._moves if move.old is not None]
        # An entry whose key contains the primary key cannot belong to another record.
        return old + [move.new for move in self._moves if move.new is not None and move.indexer.is_unique]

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


def _old_entry(indexer: Indexer[R], record: R, primary: bytes) -> bytes | None:
    """A record that stops a build because of its value has no entry, and a write must be able to correct it."""
    try:
        return indexer.entry(record, primary)
    except (CodecError, LimitError):
        if indexer.is_building:
            return None
        raise
