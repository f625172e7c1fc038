"""The records and index entries that a write adds and removes. The package documentation has the invariants.

A write removes the old entries before it adds the new entries, so two records in one write may swap their unique
values.
"""

from collections.abc import Collection, Container, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from nokv.client.results import KV
from nokv.client.transactions.txn_content import AnyTxn
from nokv.proto.kv import Until
from nokv.tables import values
from nokv.tables.cache import Accepted, Prepared
from nokv.tables.definition import EXPIRING, PERMANENT, primary_in
from nokv.tables.errors import ProgramError, RecordError, TableError
from nokv.tables.indexers import probable_entries
from nokv.tables.indexes import BAD_RECORD, Indexer
from nokv.tables.records.codec import NewRecord
from nokv.tables.schema import Schema

Values = dict[bytes, bytes | None]
"""Maps a key to its value, or to None if the key has no value."""
type Entries[R] = dict[tuple[bytes, bytes], Indexer[R]]
"""Maps (key of an entry, encoded primary key of its record) to the indexer of the entry's index."""
type Primaries[R] = dict[Indexer[R], list[bytes]]
"""Maps an indexer to the encoded primary keys of some records."""

Mode = Literal["put", "insert", "keep_ttl"]
"""What happens to an existing record: it is replaced, the write fails, or it keeps its expiry."""
Guess = Literal["never", "expect", "assume"]
"""Whether a write saves a read by guessing the stored index entries (`Plan.expected`).

With "never", the write reads the entries. Otherwise the commit checks the guess. After a wrong guess, the commit raises
ConditionError with "expect", and corrects the write with "assume".
"""


class Expiry(NamedTuple):
    """When a record expires: `ttl` seconds after the commit, at the time `at_ms`, or never."""

    ttl: float | None = None
    at_ms: int = 0


NEVER: Final = Expiry()


def kept_expiry(tx: AnyTxn, key: bytes, stored_ms: int = 0) -> Expiry:
    """The expiry that a record keeps. An earlier write of `key` in this transaction overrides `stored_ms`."""
    if (own := tx.writes.written(key)) is None:
        return Expiry(at_ms=stored_ms) if stored_ms else NEVER
    ttl_ms = own.ttl_ms
    return Expiry(at_ms=ttl_ms.expire_ms) if isinstance(ttl_ms, Until) else Expiry(ttl_ms / 1000 or None)


class Plan[R]:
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
        self.unknown: Final[Primaries[R]] = {}
        """The primary keys of the old records whose entries cannot be computed."""
        self._schema = schema
        self._puts = puts
        self._old_records = old
        for primary, raw in old.items():
            self._remove(primary, raw)
        for primary, record in puts.items():
            self._add(
                schema.records.to_store(
                    record, old.get(primary), prepared.definition, prepared.pinned, prepared.history
                )
            )

    def expected(self, expiring: Container[bytes] = ()) -> Values:
        """The keys of the entries that the method `changes` examines, each with the value that is probably stored.

        `expiring` has the stored keys of the old records that have an expiry.
        """
        # Of the new entries, only those of unique indexes must be checked. The key of any other entry contains the
        # primary key, so no other record can hold it.
        probable: Values = {}
        for (entry, _), indexer in self.new.items():
            if indexer.index.unique:
                probable[entry] = None
        for entry, primary in self.old:
            probable[entry] = (EXPIRING if self._schema.layout.records + primary in expiring else PERMANENT) + primary
        return probable

    def to_check(self, written: Container[bytes]) -> list[bytes]:
        """The old entries that the commit of an assumed write checks. `written` has the entries that the write changes.

        Only damage makes any other entry wrong, and the write does not add to it. A check would involve the entry's
        region in the commit.
        """
        doubtful = self.prepared.doubtful
        return [entry for (entry, _), indexer in self.old.items() if entry in written or indexer in doubtful]

    def missing(self, stored: Values, searched: Primaries[R]) -> Primaries[R]:
        """Find the old records for which a ready index lacks the entry that this program computes.

        The caller must search the index for the actual entries of these records, and pass them to `correct`.

        Raises:
            TableError: the entry is still missing after that search, or the write puts the record and the index has a
                function.
        """
        missing: Primaries[R] = {}
        for (entry, primary), indexer in self.old.items():
            if not indexer.is_building and primary_in(stored[entry] or b"") != primary:
                # This program's function may differ from the function that has built the index. Its new entry would
                # then be wrong for all other programs.
                if primary in searched.get(indexer, ()) or (indexer.index.needs_function and primary in self._puts):
                    raise indexer.mismatch(entry, primary)
                missing.setdefault(indexer, []).append(primary)
        return missing

    def guesses(self, indexer: Indexer[R], primaries: Collection[bytes]) -> list[bytes]:
        """Guess under which keys an index stores these old records, to avoid a scan of the index.

        The guesses are the entries of the new records with the same primary keys, and the entries that result from
        decoding the old records without the record type.
        """
        entries = [entry for (entry, primary), owner in self.new.items() if owner is indexer and primary in primaries]
        for primary in primaries:
            entries += probable_entries(self._schema, indexer, primary, self._old_records[primary]) or ()
        return entries

    def correct(self, indexer: Indexer[R], found: Mapping[bytes, Sequence[bytes]]) -> None:
        """Replace the computed entries of some old records in one index by their stored entries."""
        self.old = {key: owner for key, owner in self.old.items() if owner is not indexer or key[1] not in found}
        self.old.update(((entry, primary), indexer) for primary, entries in found.items() for entry in entries)

    def changes(
        self, stored: Values, expiring: Container[bytes], postponed: Entries[R] | None = None
    ) -> tuple[Values, list[bytes]]:
        """Return all writes, and the keys to lock.

        `expiring` has the primary keys of the new records that have an expiry. REQUIRES: `missing` finds no record.

        Raises:
            UniqueError: another record has the value of a new record. If `postponed` is given, the entry is added to it
                instead.
        """
        writes = self.records.copy()
        locks = []
        for entry, primary in self.old:
            if (held := stored[entry]) is not None and primary_in(held) != primary:
                locks.append(entry)
            elif held is None or (entry, primary) not in self.new:
                writes[entry] = None
        for (entry, primary), indexer in self.new.items():
            held = writes[entry] if entry in writes else stored.get(entry)
            stays = (entry, primary) in self.old
            if held is not None and primary_in(held) != primary:
                if stays:  # a duplicate from before the index was added is left to the builder, which reports it
                    continue
                if postponed is None:
                    raise indexer.duplicate(entry, primary_in(held), primary)
                postponed[entry, primary] = indexer
            elif (expires := primary in expiring) or not stays or held != PERMANENT + primary:
                writes[entry] = (EXPIRING if expires else PERMANENT) + primary
        return writes, locks

    def _remove(self, primary: bytes, raw: bytes) -> None:
        self.records[self._schema.layout.records + primary] = None
        record = None
        for indexer in self.prepared.indexers:
            try:
                record = record or self._schema.records.decoded(primary, raw)
                for entry in indexer.entries(record):
                    self.old[entry, primary] = indexer
            except BAD_RECORD:
                self.unknown.setdefault(indexer, []).append(primary)

    def _add(self, record: NewRecord[R]) -> None:
        self.records[self._schema.layout.records + record.primary] = record.raw
        for indexer in self.prepared.indexers:
            for entry in indexer.new_entries(record, self._schema.records):
                self.new[entry, record.primary] = indexer
        for own, older in self.prepared.shared:
            if own.entries(record) != older.entries(record):
                text = "the migration changes the indexed value: declare the index under a new name"
                raise self._schema.layout.record_error(record.primary, text, own.name)


def planned[R](
    schema: Schema[Any, R], prepared: Prepared[R], puts: Mapping[bytes, NewRecord[R]], old: Mapping[bytes, bytes]
) -> Plan[R]:
    """Make a `Plan`.

    If an index function fails, this raises the function's original error, because a program may refuse records with
    errors of its own.
    """
    try:
        return Plan(schema, prepared, puts, old)
    except RecordError as error:
        cause = error.__cause__.__cause__ if isinstance(error.__cause__, ProgramError) else None
        if cause is None or error.index is None:
            raise
        cause.add_note(str(error))
        raise cause from cause.__cause__


def draft[R](
    schema: Schema[Any, R], accepted: Accepted[R] | None, puts: Mapping[bytes, NewRecord[R]]
) -> Plan[R] | None:
    """The plan of an insert under a cached definition. Returns None if the caller has to read the definition first."""
    if accepted is None or accepted.verified is None:
        return None
    try:
        return Plan(schema, accepted.verified, puts, {})
    except BAD_RECORD:
        # The cached definition may be outdated. If it is current, the caller's next plan raises the same error.
        return None


def is_predictable[R](plan: Plan[R]) -> bool:
    """Whether a write may rely on `plan.expected()` instead of reading its entries.

    During a build, a write must read them, because it does not know which records the builder has reached.
    """
    are_distinct = len(dict(plan.old.keys())) == len(plan.old) and len(dict(plan.new.keys())) == len(plan.new)
    return are_distinct and not plan.unknown and not plan.prepared.is_building


def entries_of[R](
    schema: Schema[Any, R], indexer: Indexer[R], records: Mapping[bytes, KV]
) -> list[tuple[bytes, bytes]]:
    """The entries of stored records, each with the encoded primary key. Raises BAD_RECORD."""
    found = []
    for primary, (_key, raw) in records.items():
        entries = indexer.entries(schema.records.decoded(primary, raw))
        indexer.check_stable(entries, schema.records.decoded(primary, raw))
        for entry in entries:
            found.append((entry, primary))  # noqa: PERF401 - a comprehension for each record costs more
    return found


def missing_entries[R](
    indexer: Indexer[R], entries: list[tuple[bytes, bytes]], batch: Mapping[bytes, KV], stored: dict[bytes, bytes]
) -> tuple[Values, dict[bytes, KV]]:
    """Add the entries of a build to `stored`.

    Returns the new permanent entries, and the records whose new entries must expire.
    """
    permanent: Values = {}
    expiring: dict[bytes, KV] = {}
    for entry, primary in entries:
        if (held := stored.get(entry)) is not None:
            if primary_in(held) != primary:
                raise indexer.duplicate(entry, primary_in(held), primary)
        elif batch[primary].expire_ms:
            stored[entry] = EXPIRING + primary
            expiring[primary] = batch[primary]
        else:
            stored[entry] = permanent[entry] = PERMANENT + primary
    return permanent, expiring


def check_key_type[R](schema: Schema[Any, R], primary: bytes, raw: bytes) -> None:
    """Raises TableError if this program reads the primary key of a stored record as another type."""
    try:
        own = schema.records.key_of(schema.records.decoded(primary, raw).typed)
        names = [list(map(values.type_name, values.columns_of(one))) for one in (values.shown(primary), own)]
    except (*BAD_RECORD, TypeError):
        return
    if names[0] != names[1] and None not in names[1]:
        text = f"has the primary key {values.shown(primary)!r}, which this program reads as {own!r:.80}"
        raise TableError(f"{text}: keep the type, or copy the records to a new table", table=schema.layout.name)
