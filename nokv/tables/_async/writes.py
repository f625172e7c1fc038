"""Writes records together with their index entries. It gets the values that a `Plan` needs, and sends its changes.

A write depends on the definition, the old records and their entries.

- In a program's transaction, it reads all these keys. It changes the transaction only after all checks, in one step.
  So a caller that catches an error can still commit. A write that takes no new unique value *assumes* its entries
  instead, if they lie in the region of the record. If they are damaged, the commit repairs them and is sent again.
- On a client, the first attempt reads only old records, so an insert reads nothing. The expected values of the other
  keys are conditions of the commit. If one fails, the next attempt reads all keys, and reports the reason.
"""

from collections.abc import Awaitable, Callable, Collection, Container, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.attempts import AsyncAttempts
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.deadline import block_deadline
from nokv.client.errors import NokvError
from nokv.client.lookup import Query
from nokv.client.routing.key_range import successor
from nokv.client.transactions.txn_content import Assumption
from nokv.proto.kv import Condition
from nokv.tables import changes, values
from nokv.tables._async.walks import sample
from nokv.tables.changes import NEVER, Entries, Expiry, Guess, Mode, Plan, Values, kept_expiry
from nokv.tables.definition import EXPIRING, PERMANENT, Definition
from nokv.tables.errors import RecordError, UniqueError
from nokv.tables.indexes import Indexer, NewRecord
from nokv.tables.records.unknown_fields import ErasingError
from nokv.tables.schema import Prepared, Schema

R = TypeVar("R")

SAMPLE_ENTRIES: Final = 16
"""Entries of each doubtful index that a program computes again before its first write."""
SEARCH_PAGE: Final = 4000
"""Entries in one request of the search for the entry of an unreadable record."""
CONDITIONS_MAX: Final = 256
"""A larger write reads its entries, because a failed condition would repeat much work."""
PART_RECORDS: Final = 500
"""Records in one plan. It takes some MB, and less than 0.1 s of CPU time."""


async def try_insert(
    attempts: AsyncAttempts, schema: Schema[Any, R], puts: Mapping[bytes, NewRecord[R]], ttl: float | None
) -> bool:
    """Insert one record without a read. Returns False if nothing was written, so that `write` has to decide."""
    definition, plan = changes.draft(schema, puts)
    if plan is None or len(free := plan.expected()) > CONDITIONS_MAX:
        return False
    writes, _locks = plan.changes(free, () if ttl is None else puts)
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
    postponed: Entries[R] | None = None,
) -> int:
    """Put and delete records. Returns the number of those that existed.

    `puts` has the records by their encoded primary keys. `postponed`: see `write_in_parts`.

    Raises:
        UniqueError, TableError, CodecError, LimitError: the transaction has not changed.
    """
    layout = schema.layout
    if len(puts) + len(deletes) > PART_RECORDS:

        async def write_part(part: Sequence[bytes], postponed: Entries[R] | None) -> int:
            records, others = {one: puts[one] for one in part if one in puts}, [one for one in part if one not in puts]
            return await write(tx, schema, records, others, ttl, mode, postponed=postponed)

        await prepare(tx, schema, schema.definition(await tx.get(layout.definition, isolation="snapshot")), puts)
        return await write_in_parts(tx, schema, [*puts, *dict.fromkeys(deletes)], write_part)
    keys = {layout.records + primary: primary for primary in (*puts, *deletes)}
    plan = changes.draft(schema, puts)[1] if mode == "insert" else None
    if tx.assumptions and mode == "insert":
        await tx.confirm(layout.definition)
    query = Query([*keys, *(plan.expected() if plan else ()), layout.definition], stable=layout.definition)
    found = await tx.lookup(query, isolation="serializable")
    prepared = await prepare(tx, schema, schema.definition(found.values[layout.definition]), puts)
    old = {primary: raw for key, primary in keys.items() if (raw := found.values[key]) is not None}
    if mode == "insert" and old:
        shown = values.shown(taken := next(iter(old)))
        raise UniqueError(table=layout.name, value=shown, keys=(shown, shown), key=layout.records + taken)
    kept = old.keys() & puts.keys() if mode == "keep_ttl" else set()
    expiries = {} if ttl is None else dict.fromkeys(puts.keys() - kept, Expiry(ttl))
    for primary in kept:
        at_ms = found.expiries.get(key := layout.records + primary, 0)
        expiry = await expiry_of(tx, key) if at_ms is None else kept_expiry(tx, key, at_ms)
        if expiry and expiry != NEVER:
            expiries[primary] = expiry
    stored, positions, is_assumed = found.values, [], False
    if plan is None or plan.prepared is not prepared:
        try:
            plan = changes.planned(schema, prepared, puts, old)
        except RecordError as error:
            if not isinstance(error.__cause__, ErasingError):
                raise
            history = layout.decoded_history(await tx.get(layout.history, isolation="snapshot"))
            plan = changes.planned(schema, prepared._replace(history=history), puts, old)
        may_guess = guess != "never" and changes.is_predictable(plan)
        stored = plan.expected(found.expiries) if may_guess else {}
        if is_expected := may_guess and guess == "expect" and len(stored) <= CONDITIONS_MAX:
            tx.expect(stored, isolation="snapshot")
        elif stored and guess == "assume" and prepared.may_assume and None not in stored.values():
            is_assumed = tx.may_assume(dict([*plan.old, *plan.new]).keys())
        if not is_expected and not is_assumed:
            if tx.assumptions:
                await tx.confirm(layout.definition)
            stored = await _read_entries(tx, plan)
            positions = [layout.build_position(indexer.name) for indexer in plan.unknown if indexer.is_building]
    try:
        writes, locks = plan.changes(stored, expiries, postponed)
    except UniqueError as error:
        await tx.get(error.key)  # a caller that continues depends on this entry
        raise
    if positions or locks:
        await tx.lock(*positions, *locks)
    await _write_with(tx, writes, keys, expiries)
    if is_assumed:
        repair = partial(_repair, tx, plan, keys, expiries)
        tx.assumptions.append(Assumption(stored, writes.keys() - keys.keys(), repair))
    return len(old)


async def write_in_parts(
    tx: AsyncTxn,
    schema: Schema[Any, R],
    primaries: Sequence[bytes],
    write_part: Callable[[Sequence[bytes], Entries[R] | None], Awaitable[int]],
) -> int:
    """Write any number of distinct records, all or none, and return the sum of the results of `write_part`.

    A later part may release a unique value. So a part *postpones* the entries that other records still hold.
    """
    if len(primaries) <= PART_RECORDS:
        return await write_part(primaries, None)
    await tx.confirm()  # an error must not take a repair back
    postponed: Entries[R] = {}
    count = 0
    with tx.writes.all_or_none():
        for at in range(0, len(primaries), PART_RECORDS):
            count += await write_part(primaries[at : at + PART_RECORDS], postponed)
            await tx._net.sleep(0)
        for (entry, primary), indexer in postponed.items():
            if (held := await tx.get(entry)) is not None:
                raise indexer.duplicate(entry, held[1:], primary)
            expiry = kept_expiry(tx, schema.layout.records + primary)
            expiries = {} if expiry == NEVER else {primary: expiry}
            await _write_with(tx, {entry: (EXPIRING if expiries else PERMANENT) + primary}, {}, expiries)
    return count


async def _repair(
    tx: AsyncTxn, plan: Plan[R], records: Mapping[bytes, bytes], expiries: Mapping[bytes, Expiry]
) -> None:
    """Repeat a write with the stored entries. It keeps its plan, because the program may have changed the objects."""
    writes, locks = plan.changes(await _read_entries(tx, plan), expiries)
    await tx.lock(*locks)
    await _write_with(tx, writes, records, expiries)


async def _read_entries(tx: AsyncTxn, plan: Plan[R]) -> Values:
    """The stored values of the entries of a plan, which is corrected if the old records have other entries."""
    unknown = plan.unknown
    while True:
        for indexer, primaries in unknown.items():
            await _correct(tx, plan, indexer, dict.fromkeys(primaries).keys())
        # The commit needs no refresh of these reads: it writes an entry, or else the record that the entry belongs to.
        keys = list(plan.expected())
        stored = (await tx.lookup(Query(keys), isolation="snapshot")).values if keys else {}
        if not (unknown := plan.missing(stored, searched=unknown)):
            return stored


async def _correct(tx: AsyncTxn, plan: Plan[R], indexer: Indexer[R], primaries: Set[bytes]) -> None:
    """Give a plan the stored entries of old records for which this program cannot compute them.

    An entry names its record. So this tries the guesses of the plan, and scans the index only for the other records.
    """
    stored = {} if indexer.index.each else await tx.get_many(plan.guesses(indexer, primaries), isolation="snapshot")
    entries = {held[1:]: [entry] for entry, held in stored.items() if held[1:] in primaries}
    wanted = primaries - entries.keys()
    for keys in dict.fromkeys(map(indexer.place.range_for, sorted(wanted))):
        async for entry, held in tx.scan(keys.start, keys.end, page=SEARCH_PAGE, isolation="snapshot"):
            if held[1:] in wanted:
                entries.setdefault(held[1:], []).append(entry)
                if len(entries) == len(primaries) and not indexer.index.each:
                    break
    plan.correct(indexer, {primary: entries.get(primary, ()) for primary in primaries})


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
        schema.unprepared_writes = 0
    return prepared


async def share_preparation(db: AsyncClient, schema: Schema[Any, R]) -> None:
    """Let the writes that begin beside the first one wait for one `prepare`. Each write reports its own errors."""

    async def work(_due: float) -> None:
        with suppress(NokvError):
            async with db.begin(isolation="snapshot") as tx:
                await prepare(tx, schema, schema.definition(await tx.get(schema.layout.definition)))

    schema.unprepared_writes += 1
    if schema.unprepared_writes > 1:
        due = min(db._net.now() + db.config.txn_timeout / 2, block_deadline())
        await db._net.run_shared(f"table {schema.layout.name}", work, due=due)


async def check_key_types(tx: AsyncTxn, schema: Schema[Any, R]) -> None:
    """Raises TableError if this program would write a stored record back under a key of another type."""
    async for key, raw in sample(tx, schema.layout.record_place, 1):
        changes.check_key_type(schema, key[len(schema.layout.records) :], raw)


async def _compare_sample(tx: AsyncTxn, schema: Schema[Any, R], indexer: Indexer[R], ignored: Container[bytes]) -> None:
    prefix = schema.layout.records
    pairs = sample(tx, indexer.place, SAMPLE_ENTRIES)
    stored = {value[1:]: entry async for entry, value in pairs if value[1:] not in ignored}
    for key, raw in (await tx.get_many([prefix + primary for primary in stored], isolation="snapshot")).items():
        if (other := changes.other_entry(schema, indexer, primary := key[len(prefix) :], raw, stored[primary])) is None:
            continue
        is_stale = indexer.index.has_one_entry and (await tx.get(other, b"", isolation="snapshot"))[1:] == primary
        if not is_stale:  # a restore of 0.4 may have left a second entry
            raise indexer.mismatch(other, primary)


async def expiry_of(view: AsyncReadable, key: bytes) -> Expiry | None:
    """The expiry of the record with this stored key. None: there is no record."""
    async for pair in view.scan(key, successor(key), limit=1, keys_only=True):
        return kept_expiry(view, key, pair.expire_ms) if isinstance(view, AsyncTxn) else Expiry(at_ms=pair.expire_ms)
    return None


async def _write_with(
    tx: AsyncTxn, writes: Values, records: Mapping[bytes, bytes], expiries: Mapping[bytes, Expiry]
) -> None:
    """Write all keys or none. `records` has the primary keys of the records among them, and `expiries` uses these."""
    await tx.write_many(writes)
    for key, value in writes.items() if expiries else ():
        if value is not None and (expiry := expiries.get(records.get(key, value[1:]))):
            await (tx.put_until(key, value, expiry.at_ms) if expiry.at_ms else tx.put(key, value, ttl=expiry.ttl))
