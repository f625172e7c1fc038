"""Writes records together with their index entries. It gets the values that a `Plan` needs, and sends its changes.

A write depends on the definition, the old records and their entries.

- In a program's transaction, it reads all these keys. It changes the transaction only after all checks, in one step.
  So a caller that catches an error can still commit. A write that takes no new unique value *assumes* its entries
  instead, if they lie in the region of the record. If they are damaged, the commit repairs them and is sent again.
- On a client, the first attempt reads only old records, so an insert reads nothing. The expected values of the other
  keys are conditions of the commit. If one fails, the next attempt reads all keys, and reports the reason.
"""

from collections.abc import Collection, Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, TypeVar

from nokv.client._async.transactions.attempts import AsyncAttempts
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.lookup import Query
from nokv.client.transactions.txn_content import Assumption
from nokv.proto.kv import Condition
from nokv.tables import values
from nokv.tables._async.expiry import NEVER, Expiry, expiry_in, write_with
from nokv.tables._async.walks import sample
from nokv.tables.changes import Plan, Values
from nokv.tables.definition import DECODE_ERRORS, Definition
from nokv.tables.errors import ProgramError, RecordError, TableError, UniqueError
from nokv.tables.indexes import BAD_RECORD, Indexer, NewRecord, Record
from nokv.tables.schema import Prepared, Schema

R = TypeVar("R")

SAMPLE_ENTRIES: Final = 16
"""Entries of each doubtful index that a program computes again before its first write."""
SEARCH_PAGE: Final = 4000
"""Entries in one request of the search for the entry of an unreadable record."""
CONDITIONS_MAX: Final = 256
"""A larger write reads its entries, because a failed condition would repeat much work."""

Mode = Literal["put", "insert", "keep_ttl"]
"""What happens to an existing record: it is replaced, the write fails, or the only record keeps its expiry."""
Guess = Literal["never", "expect", "assume"]
"""What a write does with the probable values of entries. "expect": the commit may raise ConditionError."""


async def try_insert(
    attempts: AsyncAttempts, schema: Schema[Any, R], puts: Mapping[bytes, NewRecord[R]], ttl: float | None
) -> bool:
    """Insert one record without a read. Returns False if nothing was written, so that `write` has to decide."""
    definition, plan = _draft(schema, puts)
    if plan is None or len(free := plan.expected()) > CONDITIONS_MAX:
        return False
    writes, _locks = plan.changes(free, expires=ttl is not None)
    conditions, stable = list(map(Condition, (*plan.records, *free))), Condition(schema.layout.definition, definition)
    return await attempts.try_blindly(writes, ttl, conditions, [stable])


async def write(
    tx: AsyncTxn,
    schema: Schema[Any, R],
    puts: Mapping[bytes, NewRecord[R]],
    deletes: Sequence[bytes],
    ttl: float | None,
    mode: Mode,
    *,
    guess: Guess = "never",
) -> int:
    """Put and delete records. Returns the number of those that existed.

    `puts` has the records by their encoded primary keys.

    Raises:
        UniqueError, TableError, CodecError, LimitError: the transaction has not changed.
    """
    layout = schema.layout
    keys = {layout.records + primary: primary for primary in (*puts, *deletes)}
    plan = _draft(schema, puts)[1] if mode == "insert" else None
    if tx.assumptions and mode == "insert":
        await tx.confirm(layout.definition)
    query = Query([*keys, *(plan.expected() if plan else ()), layout.definition], stable=layout.definition)
    found = await tx.lookup(query, isolation="serializable")
    prepared = await prepare(tx, schema, schema.definition(found.values[layout.definition]), puts)
    old = {primary: raw for key, primary in keys.items() if (raw := found.values[key]) is not None}
    if mode == "insert" and old:
        key = values.shown(taken := next(iter(old)))
        raise UniqueError(table=layout.name, value=key, keys=(key, key), key=layout.records + taken)
    expiry = NEVER if ttl is None else Expiry(ttl)
    if mode == "keep_ttl" and old:
        (kept,) = keys
        expiry = await expiry_in(tx, found, kept) or expiry
    stored, positions, is_assumed = found.values, [], False
    if plan is None or plan.prepared is not prepared:
        plan = _plan(schema, prepared, puts, old)
        may_guess = guess != "never" and _is_predictable(plan)
        stored = plan.expected(found.expiries) if may_guess else {}
        if is_expected := may_guess and guess == "expect" and len(stored) <= CONDITIONS_MAX:
            tx.expect(stored, isolation="snapshot")
        elif stored and guess == "assume" and prepared.may_assume and None not in stored.values():
            is_assumed = tx.may_assume(dict([*plan.old, *plan.new]).keys())
        if not is_expected and not is_assumed:
            if tx.assumptions:
                await tx.confirm(layout.definition)
            stored = await _read_entries(tx, schema, plan, old, puts)
            positions = [layout.build_position(indexer.name) for indexer in plan.unknown if indexer.is_building]
    try:
        writes, locks = plan.changes(stored, expires=expiry != NEVER)
    except UniqueError as error:
        await tx.get(error.key)  # a caller that continues depends on this entry
        raise
    if positions or locks:
        await tx.lock(*positions, *locks)
    await write_with(tx, writes, keys, expiry)
    if is_assumed:
        repair = partial(_repair, tx, schema, plan, old, puts, expiry)
        tx.assumptions.append(Assumption(stored, writes.keys() - keys.keys(), repair))
    return len(old)


async def _repair(
    tx: AsyncTxn,
    schema: Schema[Any, R],
    plan: Plan[R],
    old: Mapping[bytes, bytes],
    puts: Container[bytes],
    expiry: Expiry,
) -> None:
    """Repeat a write with the stored entries. It keeps its plan, because the program may have changed the objects."""
    writes, locks = plan.changes(await _read_entries(tx, schema, plan, old, puts), expires=expiry != NEVER)
    await tx.lock(*locks)
    await write_with(tx, writes, plan.records, expiry)


def _plan(
    schema: Schema[Any, R], prepared: Prepared[R], puts: Mapping[bytes, NewRecord[R]], old: Mapping[bytes, bytes]
) -> Plan[R]:
    """Raises the original error of an index function, because a program may refuse records with errors of its own."""
    try:
        return Plan(schema, prepared, puts, old)
    except RecordError as error:
        cause = error.__cause__.__cause__ if isinstance(error.__cause__, ProgramError) else None
        if cause is None or error.index is None:
            raise
        cause.add_note(str(error))
        raise cause from cause.__cause__


def _draft(schema: Schema[Any, R], puts: Mapping[bytes, NewRecord[R]]) -> tuple[bytes, Plan[R] | None]:
    """The last stored definition, and the plan of an insert under it. None: only a read can lead to a plan."""
    last = schema.last_prepared()
    try:
        return (b"", None) if last is None else (last[0], Plan(schema, last[1], puts, {}))
    except BAD_RECORD:  # the error recurs unless the definition has changed
        return b"", None


def _is_predictable(plan: Plan[R]) -> bool:
    """Whether the expected entries are probable, and lead to no error. Nobody knows how far a builder is."""
    are_distinct = len(dict(plan.old.keys())) == len(plan.old) and len(dict(plan.new.keys())) == len(plan.new)
    return are_distinct and not plan.unknown and not plan.prepared.is_building


async def _read_entries(
    tx: AsyncTxn, schema: Schema[Any, R], plan: Plan[R], old: Mapping[bytes, bytes], puts: Container[bytes]
) -> Values:
    """The stored values of the entries of a plan, which is corrected if the `old` records have other entries."""
    unknown = plan.unknown
    while True:
        for indexer, primaries in unknown.items():
            records = {primary: old[primary] for primary in primaries}
            new = [entry for (entry, primary), owner in plan.new.items() if owner is indexer and primary in records]
            plan.correct(indexer, await _find_entries(tx, schema, indexer, records, new))
        # The commit needs no refresh of these reads: it writes an entry, or else the record that the entry belongs to.
        keys = list(plan.expected())
        stored = (await tx.lookup(Query(keys), isolation="snapshot")).values if keys else {}
        if not (missing := plan.missing(stored)):
            return stored
        searched, unknown = unknown, {}
        for (entry, primary), indexer in missing.items():
            # A new entry of another function would be wrong for all other programs.
            if primary in searched.get(indexer, ()) or (indexer.index.needs_function and primary in puts):
                raise indexer.mismatch(entry, primary)
            unknown.setdefault(indexer, []).append(primary)


async def _find_entries(
    tx: AsyncTxn,
    schema: Schema[Any, R],
    indexer: Indexer[R],
    records: Mapping[bytes, bytes],
    new: Sequence[bytes],
) -> dict[bytes, Sequence[bytes]]:
    """The stored entries of records for which this program cannot compute them, by the encoded primary keys.

    An entry names its record. So this tries the entries of the records without their type and of their `new` versions,
    and scans the index only for the remaining records.
    """
    guesses = list(new)
    for primary, raw in records.items() if not indexer.index.needs_function else ():
        with suppress(*BAD_RECORD, *DECODE_ERRORS, KeyError):
            guesses += indexer.entries(Record(primary, raw, schema.document(raw)))
    stored = {} if indexer.index.each else await tx.get_many(guesses, isolation="snapshot")
    entries = {held[1:]: [entry] for entry, held in stored.items() if held[1:] in records}
    wanted = records.keys() - entries.keys()
    for keys in dict.fromkeys(map(indexer.place.range_for, sorted(wanted))):
        async for entry, held in tx.scan(keys.start, keys.end, page=SEARCH_PAGE, isolation="snapshot"):
            if held[1:] in wanted:
                entries.setdefault(held[1:], []).append(entry)
                if len(entries) == len(records) and not indexer.index.each:
                    break
    return {primary: entries.get(primary, ()) for primary in records}


async def prepare(
    tx: AsyncTxn, schema: Schema[Any, R], definition: Definition, written: Collection[bytes] | None = None
) -> Prepared[R]:
    """The indexers for a write that puts the records `written`.

    A program may write without `create`, or run while an index is replaced. So once for each definition, it compares a
    sample of each doubtful index. A write that only deletes needs no sample, and the written records are not part of
    it. So a damaged record can always be deleted or corrected.

    Raises:
        TableError: this program cannot maintain an index.
    """
    prepared = schema.prepared
    if prepared is None or prepared.definition is not definition:
        found = await tx.get_many([schema.layout.annex, schema.layout.history], isolation="snapshot")
        prepared = schema.prepared = schema.prepare(definition, found)
    if not prepared.is_verified and (written is None or written):
        await check_key_types(tx, schema)
        for indexer in prepared.doubtful:
            await _compare_sample(tx, schema, indexer, written or ())
        prepared = schema.prepared = prepared._replace(is_verified=True)
    return prepared


async def check_key_types(tx: AsyncTxn, schema: Schema[Any, R]) -> None:
    """Raises TableError if this program would write a stored record back under a key of another type."""
    prefix = schema.layout.records
    async for key, raw in sample(tx, schema.layout.record_place, 1):
        try:
            own = schema.key_of(schema.decoded(primary := key[len(prefix) :], raw).typed)
            names = [list(map(values.type_name, values.columns_of(one))) for one in (values.shown(primary), own)]
        except (*BAD_RECORD, TypeError):
            return
        if names[0] != names[1] and None not in names[1]:
            text = f"has the primary key {values.shown(primary)!r}, which this program reads as {own!r:.80}"
            raise TableError(f"{text}: keep the type, or copy the records to a new table", table=schema.layout.name)


async def _compare_sample(tx: AsyncTxn, schema: Schema[Any, R], indexer: Indexer[R], ignored: Container[bytes]) -> None:
    prefix = schema.layout.records
    pairs = sample(tx, indexer.place, SAMPLE_ENTRIES)
    stored = {value[1:]: entry async for entry, value in pairs if value[1:] not in ignored}
    for key, raw in (await tx.get_many([prefix + primary for primary in stored], isolation="snapshot")).items():
        try:
            entries = indexer.entries(schema.decoded(primary := key[len(prefix) :], raw))
        except BAD_RECORD:  # such a record must not stop the writes of other records
            continue
        if stored[primary] not in entries:
            raise indexer.mismatch(entries[0] if entries else stored[primary], primary)
