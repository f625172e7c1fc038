"""Writes records together with their index entries. It gets the values that a `Plan` needs, and sends its changes.

A write depends on the definition, the old records and their entries.

- In a program's transaction, it reads all these keys. It changes the transaction only after all checks, in one step. So
  a caller that catches an error can still commit. A write that takes no new unique value does not read its entries. It
  *assumes* that they are correct. The commit checks those that the write changes, and those of doubtful indexes. If it
  finds other entries, `_repair` corrects the write, and the commit is sent again.
- On a client, the first attempt reads only old records, so an insert reads nothing. The expected values of the other
  keys are conditions of the commit. If a condition fails, the next attempt reads all keys, and reports the reason.
"""

from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

from nokv.client._async.interface import let_others_run
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.attempts import AsyncAttempts
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.key_range import successor
from nokv.client.lookup import Found, Query
from nokv.client.transactions.txn_content import Assumption
from nokv.proto.kv import Condition
from nokv.tables import changes, values
from nokv.tables._async import definitions
from nokv.tables.cache import Prepared
from nokv.tables.changes import NEVER, Entries, Expiry, Guess, Mode, Plan, Values, kept_expiry
from nokv.tables.definition import EXPIRING, PERMANENT, Layout, primary_in
from nokv.tables.errors import RecordError, UniqueError
from nokv.tables.indexes import Indexer
from nokv.tables.records.codec import NewRecord
from nokv.tables.records.unknown_fields import ErasingError
from nokv.tables.schema import Schema
from nokv.tables.visits import running_updates

SEARCH_PAGE: Final = 4000
"""Entries in one request of the search for the entry of an unreadable record."""
CONDITIONS_MAX: Final = 256
"""The most entries that a write checks through conditions of its commit.

A larger write reads its entries, because a failed condition would repeat much work.
"""
PART_RECORDS: Final = 500
"""The most records in one `Plan`. Such a plan takes a few MB, and less than 0.1 s of CPU time."""


class _Read[R](NamedTuple):
    """What a write knows after it has read the definition and the old records."""

    keys: dict[bytes, bytes]
    """Maps the stored key of each record to its encoded primary key."""
    found: Found
    prepared: Prepared[R]
    old: dict[bytes, bytes]
    """The records that exist, by their encoded primary keys."""
    expiries: dict[bytes, Expiry]
    """The expiries of the new records, by their encoded primary keys."""
    draft: Plan[R] | None
    """The plan of an insert under the cached definition. `found` includes its entries."""


class _Planned[R](NamedTuple):
    """The changes of a write that has passed its checks."""

    plan: Plan[R]
    writes: Values
    locks: list[bytes]
    assumed: Values | None
    """The values of the entries if the write assumes them, otherwise None."""


async def try_insert[R](
    attempts: AsyncAttempts, schema: Schema[Any, R], puts: Mapping[bytes, NewRecord[R]], ttl: float | None
) -> bool:
    """Insert one record without a read. Returns False if nothing was written, so that `write` has to decide."""
    accepted = schema.cache.accepted
    plan = changes.draft(schema, accepted, puts)
    if accepted is None or plan is None:
        return False
    free = plan.expected()
    if len(free) > CONDITIONS_MAX:
        return False
    writes, _locks = plan.changes(free, () if ttl is None else puts)
    conditions = list(map(Condition, (*plan.records, *free)))
    return await attempts.try_blindly(writes, ttl, conditions, [definitions.unchanged(schema, accepted)])


async def write[R](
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

    `puts` has the records by their encoded primary keys. `write_in_parts` explains `postponed`.

    Raises:
        UniqueError, TableError, CodecError, LimitError: the transaction has not changed.
    """
    if len(puts) + len(deletes) > PART_RECORDS:

        async def write_part(part: Sequence[bytes], postponed: Entries[R] | None) -> int:
            records = {one: puts[one] for one in part if one in puts}
            others = [one for one in part if one not in puts]
            return await write(tx, schema, records, others, ttl, mode, postponed=postponed)

        _found, accepted = await definitions.lookup(tx, schema, (), "snapshot")
        await definitions.prepare(tx, schema, accepted, puts)
        return await write_in_parts(tx, schema, [*puts, *dict.fromkeys(deletes)], write_part)

    read = await _read_records(tx, schema, puts, deletes, ttl, mode)
    planned = await _plan_changes(tx, schema, puts, read, guess, postponed)
    await _apply_changes(tx, schema.layout, puts, read, planned)
    return len(read.old)


async def _read_records[R](
    tx: AsyncTxn,
    schema: Schema[Any, R],
    puts: Mapping[bytes, NewRecord[R]],
    deletes: Sequence[bytes],
    ttl: float | None,
    mode: Mode,
) -> _Read[R]:
    """Read the definition and the old records. Raises UniqueError if an insert finds a record.

    An insert knows its entries beforehand, so it reads them in the same round trip.
    """
    layout = schema.layout
    keys = {layout.records + primary: primary for primary in (*puts, *deletes)}
    draft = changes.draft(schema, schema.cache.accepted, puts) if mode == "insert" else None
    if tx.assumptions and mode == "insert":
        await tx.confirm(layout.prefix)
    wanted = keys if draft is None else [*keys, *draft.expected()]
    found, accepted = await definitions.lookup(tx, schema, wanted, "serializable")
    prepared = accepted.verified or await definitions.prepare(tx, schema, accepted, puts)
    old = {primary: raw for key, primary in keys.items() if (raw := found.values[key]) is not None}
    if mode == "insert" and old:
        taken = next(iter(old))
        shown = values.shown(taken)
        raise UniqueError(table=layout.name, value=shown, keys=(shown, shown), key=layout.records + taken)
    kept = old.keys() & puts.keys() if mode == "keep_ttl" else set()
    expiries = {} if ttl is None else dict.fromkeys(puts.keys() - kept, Expiry(ttl))
    for primary in kept:
        key = layout.records + primary
        expiry = kept_expiry(tx, key, found.expiries.get(key, 0))
        if expiry and expiry != NEVER:
            expiries[primary] = expiry
    return _Read(keys, found, prepared, old, expiries, draft)


async def _plan_changes[R](
    tx: AsyncTxn,
    schema: Schema[Any, R],
    puts: Mapping[bytes, NewRecord[R]],
    read: _Read[R],
    guess: Guess,
    postponed: Entries[R] | None,
) -> _Planned[R]:
    """Decide which keys to write and to lock. Raises UniqueError if another record has a unique value."""
    if read.draft is not None and read.draft.prepared is read.prepared:
        plan = read.draft
        stored = read.found.values
        guess = "never"
    else:
        plan = await _new_plan(tx, schema, read.prepared, puts, read.old)
        stored, guess = await _entry_values(tx, schema.layout, plan, read.found.expiries, guess)
    try:
        writes, locks = plan.changes(stored, read.expiries, postponed)
    except UniqueError as error:
        # A caller may catch the error and commit, so the entry must count as a read of the transaction.
        await tx.get(error.key)
        raise
    for indexer in plan.unknown:
        if indexer.is_building:
            locks.append(schema.layout.build_position(indexer.name))
    return _Planned(plan, writes, locks, stored if guess == "assume" else None)


async def _apply_changes[R](
    tx: AsyncTxn, layout: Layout, puts: Mapping[bytes, NewRecord[R]], read: _Read[R], planned: _Planned[R]
) -> None:
    """Add the locks, the writes and the assumption to the transaction."""
    if planned.locks:
        await tx.lock(*planned.locks)
    await _write_with(tx, planned.writes, read.keys, read.expiries)
    for nested in running_updates.get():
        nested.note_puts(layout.records, puts)
    if planned.assumed is not None:
        repair = partial(_repair, tx, planned.plan, read.keys, read.expiries)
        written = planned.writes.keys() - read.keys.keys()
        tx.assumptions.append(Assumption(planned.assumed, planned.plan.to_check(written), written, repair))


async def _new_plan[R](
    tx: AsyncTxn,
    schema: Schema[Any, R],
    prepared: Prepared[R],
    puts: Mapping[bytes, NewRecord[R]],
    old: Mapping[bytes, bytes],
) -> Plan[R]:
    """The plan of a write.

    If the write would erase unknown fields, the current history decides whether it may do so.
    """
    try:
        return changes.planned(schema, prepared, puts, old)
    except RecordError as error:
        if not isinstance(error.__cause__, ErasingError):
            raise
    history = await definitions.read_history(tx, schema)
    return changes.planned(schema, prepared._replace(history=history), puts, old)


async def _entry_values[R](
    tx: AsyncTxn, layout: Layout, plan: Plan[R], expiring: Container[bytes], guess: Guess
) -> tuple[Values, Guess]:
    """Guess or read the stored values of the entries of a plan.

    Also returns the kind of guess that was used, which is "never" if the values were read.
    """
    if guess != "never" and changes.is_predictable(plan):
        probable = plan.expected(expiring)
        if guess == "expect" and len(probable) <= CONDITIONS_MAX:
            tx.expect(probable, isolation="snapshot")
            return probable, guess
        takes_unique_value = None in probable.values()
        if guess == "assume" and probable and plan.prepared.may_assume and not takes_unique_value:
            entries = dict([*plan.old, *plan.new]).keys()
            if tx.may_assume(entries):
                return probable, guess
    if tx.assumptions:
        await tx.confirm(layout.prefix)
    return await _read_entries(tx, plan), "never"


async def write_in_parts[R](
    tx: AsyncTxn,
    schema: Schema[Any, R],
    primaries: Sequence[bytes],
    write_part: Callable[[Sequence[bytes], Entries[R] | None], Awaitable[int]],
    *,
    has_other_writes: bool = False,
) -> int:
    """Write any number of distinct records, all or none, and return the sum of the results of `write_part`.

    A later part may release a unique value. So a part *postpones* the entries that other records still hold. Set
    `has_other_writes` if `write_part` may write before it fails. Then even a single part is undone after an error.
    """
    if len(primaries) <= PART_RECORDS and not has_other_writes:
        return await write_part(primaries, None)
    await tx.confirm()  # Confirm earlier assumptions now, so that an error below does not undo their repairs.
    postponed: Entries[R] = {}
    count = 0
    with _all_or_none(tx):
        for at in range(0, len(primaries), PART_RECORDS):
            count += await write_part(primaries[at : at + PART_RECORDS], postponed)
            await let_others_run()
        for (entry, primary), indexer in postponed.items():
            if (held := await tx.get(entry)) is not None:
                raise indexer.duplicate(entry, primary_in(held), primary)
            expiry = kept_expiry(tx, schema.layout.records + primary)
            expiries = {} if expiry == NEVER else {primary: expiry}
            await _write_with(tx, {entry: (EXPIRING if expiries else PERMANENT) + primary}, {}, expiries)
    return count


@contextmanager
def _all_or_none(tx: AsyncTxn) -> Iterator[None]:
    """Take back the writes of a block that raises an error. REQUIRES: the transaction has no assumptions."""
    try:
        with tx.writes.all_or_none():
            yield
    except BaseException:
        tx.assumptions = []  # repairing an assumption would restore the undone writes
        raise


async def _repair[R](
    tx: AsyncTxn, plan: Plan[R], records: Mapping[bytes, bytes], expiries: Mapping[bytes, Expiry]
) -> None:
    """Repeat a write with the stored entries. It keeps its plan, because the program may have changed the objects."""
    writes, locks = plan.changes(await _read_entries(tx, plan), expiries)
    await tx.lock(*locks)
    await _write_with(tx, writes, records, expiries)


async def _read_entries[R](tx: AsyncTxn, plan: Plan[R]) -> Values:
    """Read the stored entries of a plan. Correct the plan if the old records have other entries than it expects."""
    unknown = plan.unknown
    while True:
        for indexer, primaries in unknown.items():
            await _correct(tx, plan, indexer, dict.fromkeys(primaries).keys())
        # The commit need not validate these reads. It writes either the entry or the entry's record, so it conflicts
        # with a concurrent change anyway.
        keys = list(plan.expected())
        stored = (await tx.lookup(Query(keys), isolation="snapshot")).values if keys else {}
        if not (unknown := plan.missing(stored, searched=unknown)):
            return stored


async def _correct[R](tx: AsyncTxn, plan: Plan[R], indexer: Indexer[R], primaries: Set[bytes]) -> None:
    """Give a plan the stored entries of old records for which this program cannot compute them.

    An entry names its record. So this tries the guesses of the plan, and scans the index only for the other records.
    """
    stored = {} if indexer.index.each else await tx.get_many(plan.guesses(indexer, primaries), isolation="snapshot")
    entries = {primary_in(held): [entry] for entry, held in stored.items() if primary_in(held) in primaries}
    wanted = primaries - entries.keys()
    for keys in dict.fromkeys(map(indexer.place.range_for, sorted(wanted))):
        async for entry, held in tx.scan(keys.start, keys.end, page=SEARCH_PAGE, isolation="snapshot"):
            if primary_in(held) in wanted:
                entries.setdefault(primary_in(held), []).append(entry)
                if len(entries) == len(primaries) and not indexer.index.each:
                    break
    plan.correct(indexer, {primary: entries.get(primary, ()) for primary in primaries})


async def expiry_of(view: AsyncReadable, key: bytes) -> Expiry | None:
    """The expiry of the record with this stored key. Returns None if there is no record."""
    async for pair in view.scan(key, successor(key), limit=1, keys_only=True):
        return kept_expiry(view, key, pair.expire_ms) if isinstance(view, AsyncTxn) else Expiry(at_ms=pair.expire_ms)
    return None


async def _write_with(
    tx: AsyncTxn, writes: Values, records: Mapping[bytes, bytes], expiries: Mapping[bytes, Expiry]
) -> None:
    """Write all keys or none, each with the expiry of its record.

    Args:
        records: maps the stored key of each record to its primary key. All other keys in `writes` are entries.
        expiries: the expiry for each primary key.
    """
    await tx.write_many(writes)
    if not expiries:
        return
    for key, value in writes.items():
        if value is not None and (expiry := expiries.get(records.get(key, primary_in(value)))):
            await (tx.put_until(key, value, expiry.at_ms) if expiry.at_ms else tx.put(key, value, ttl=expiry.ttl))
