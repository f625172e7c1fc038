"""`update` and `delete` of a selection: at once in a transaction, or as a job on a client. jobs.py has the rules."""

import inspect
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from uuid import uuid4

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError, UsageError
from nokv.client.key_range import prefix_end, successor
from nokv.client.limits import Isolation
from nokv.tables._async import definitions
from nokv.tables._async.batches import BATCH_BYTES, FAILED_READS_MAX, BatchJob, Steps
from nokv.tables._async.merges import Reader, reader_of
from nokv.tables._async.walks import Target, one_snapshot
from nokv.tables._async.writes import write, write_in_parts
from nokv.tables.changes import Entries, Plan
from nokv.tables.definition import BuildPosition, Layout
from nokv.tables.errors import RecordError, log, subject
from nokv.tables.jobs import END, JobCall, Window, job_state, skipped_key
from nokv.tables.lookups import Filter
from nokv.tables.records.codec import NewRecord
from nokv.tables.results import UNCHANGED, BuildProgress, OnProgress, TableJob
from nokv.tables.visits import changed, is_selected

FUNCTION_S_MAX: Final = 0.5
"""The time that the user's function should take for one batch.

A slow function gets smaller batches, because other writers of these records must wait while a batch is retried.
"""
PREFETCHED_RECORDS: Final = 4
"""With `with_tx`, each written record allows the prefetch of the entries of this many records.

This bounds the waste if the function leaves most records unchanged.
"""
CHECKED_RECORDS: Final = 128
"""How many records `selects_any` reads with one request."""
USE_A_JOB: Final = "check the records, and pass job=NAME to make an update or delete safe to repeat"


async def change_selection[R](
    target: Target, change: Change[R], name: str | None, on_progress: OnProgress, *, once: bool | None = None
) -> int:
    """Apply a change to the selected records, and return their number. `name` is the name of the job."""
    if once and name is None:
        raise UsageError("once=True was given without a job: pass job=NAME, under which the table stores the state")
    report = _checked_callback(on_progress)
    if isinstance(target, AsyncTxn) and name is None:
        count = await change.apply_to_all(target)
        report(BuildProgress(change.entries.index or "", count, count))
        return count
    if not isinstance(target, AsyncClient):
        raise UsageError("a snapshot is read-only, and a transaction has no job: use the table of a client")
    # With `with_tx`, the user's function may read other keys, and expects the client's isolation level.
    isolation = target.config.isolation if change.with_tx else "snapshot"
    job = _SelectionJob(change, uuid4().hex if name is None else name, report, isolation, once=once)
    try:
        with Steps(target, is_resumable=name is not None, remedy=USE_A_JOB) as steps:
            return (await job.run(steps, _Cursor())).records
    except BaseException as error:
        remedy = "The same job continues after them." if name else "Without a job, a new call changes them again."
        if job.done:
            error.add_note(f"Earlier batches have changed {job.done} records. {remedy}")
        raise
    finally:
        if name is None:
            with suppress(NokvError):
                await target.delete(job.key)


async def list_jobs(target: Target, layout: Layout) -> dict[str, TableJob]:
    """The stored jobs by their names."""
    positions = {}
    with_skipped = set()
    start = layout.jobs
    async with one_snapshot(target) as view:
        while start:
            scan = view.scan(start, prefix_end(layout.jobs))
            start = b""
            async for key, value in scan:
                name, slash, _hash = key[len(layout.jobs) :].decode("latin-1").partition("/")
                # A key with a slash marks a record that the job has skipped. The list only says whether a job has
                # skipped any record, so restart the scan after all such keys of this job.
                if slash:
                    with_skipped.add(name)
                    start = prefix_end(layout.skipped_by(name))
                    break
                positions[name] = BuildPosition.decode(value)
    return {name: job_state(position, has_skipped=name in with_skipped) for name, position in positions.items()}


@dataclass
class Forget(BatchJob[bool]):
    """Removes a stored job.

    The position is deleted last, so that a new job of the same name inherits no skipped records. The cursor says
    whether the job existed.
    """

    layout: Layout
    name: str
    flags = 0
    _existed = False
    """Whether an earlier batch has found the job. Unlike the cursor, this flag outlasts a commit without an answer."""
    _exists = False
    """Whether the last attempt has found the job."""

    async def batch(self, tx: AsyncTxn, cursor: bool, size: int) -> tuple[bool, bool]:
        """See BatchJob."""
        position_key = self.layout.job_position(self.name)
        if tx.attempt == 1:  # a later attempt follows a rollback, so another call may have removed the job
            self._existed |= self._exists
        self._exists = await tx.get(position_key) is not None
        keys = [key async for key, _ in tx.scan(prefix=self.layout.skipped_by(self.name), limit=size, keys_only=True)]
        await tx.delete_many(keys or [position_key])
        return self._existed or self._exists, not keys


class _Applied(NamedTuple):
    """The primary keys of the records that were selected, and the number of those that were written."""

    handled: set[bytes]
    written: int


class Change[R]:
    """Updates records in a transaction, or deletes them if `function` is None.

    It measures the bytes and the time per record, to choose the size of the next batch.
    """

    def __init__(
        self,
        entries: Reader[R],
        matches: Filter[R] | None,
        function: Callable[..., Any] | None,
        *,
        with_tx: bool = False,
    ) -> None:
        self.entries: Final[Reader[R]] = entries
        self.matches: Final = matches
        self.function: Final = function
        self.with_tx: Final = with_tx
        self._record_bytes = 16 << 10
        self._record_s = 0.0
        """The mean size of the records in the last batch, and the mean duration of the filter and the function."""
        self._may_prefetch = 0

    def fitting(self, size: int) -> int:
        """The number of records for the next batch, at most `size`."""
        if size * self._record_s > FUNCTION_S_MAX:
            size = int(FUNCTION_S_MAX / self._record_s)
        return max(1, min(size, BATCH_BYTES // self._record_bytes))

    async def selects_any(self, db: AsyncClient) -> bool:
        """Whether the selection has a record now."""
        records = self.entries.schema.layout.records
        async with db.snapshot() as snapshot:
            cursor = self.entries.cursor(snapshot, None, reverse=False)
            while hits := await cursor.take(CHECKED_RECORDS):
                stored = {records + primary: raw for _entry, primary, raw in hits if raw is not None}
                found = self._selected(stored, ignores_errors=False).values()
                if any(self.matches is None or self.matches(record) for record in found):
                    return True
        return False

    async def apply_to_all(self, tx: AsyncTxn) -> int:
        """Change all selected records or none, and return their number."""
        primaries = set()

        def collect(primary: bytes) -> bool:
            primaries.add(primary)
            return True

        async def write_part(part: Sequence[bytes], postponed: Entries[R] | None) -> int:
            return (await self.apply(tx, part, postponed)).written

        await self.entries.visit(tx, collect)
        return await write_in_parts(
            tx, self.entries.schema, sorted(primaries), write_part, has_other_writes=self.with_tx
        )

    async def apply(
        self,
        tx: AsyncTxn,
        primaries: Sequence[bytes],
        postponed: Entries[R] | None = None,
        *,
        ignores_errors: bool = False,
    ) -> _Applied:
        """Read the records with these primary keys, and change each record that still matches the selection."""
        schema = self.entries.schema
        keys = [schema.layout.records + primary for primary in primaries]
        # A snapshot read is enough, because `write` reads the records that it changes again, as serializable.
        found, accepted = await definitions.lookup(tx, schema, keys, "snapshot")
        await self.entries.follow(tx, accepted)
        prepared = await definitions.prepare(tx, schema, accepted, ())
        stored = found.present(keys)
        if stored:
            self._record_bytes = 1 + sum(map(len, stored.values())) // len(stored)
        if not self.with_tx:
            return await self._apply_together(tx, stored, postponed, ignores_errors=ignores_errors)

        old = [(key[len(schema.layout.records) :], raw) for key, raw in stored.items()]
        began_s = time.monotonic()
        handled: set[bytes] = set()
        written = prefetched = 0
        for at, key in enumerate(stored):  # one at a time, because the function may read and write the other records
            if at >= prefetched and (ahead := dict(old[at : at + self._may_prefetch])):
                # The transaction keeps what it has read, so the writes of these records need no request for entries.
                await tx.get_many(Plan(schema, prepared, {}, ahead).expected(), isolation="snapshot")
                prefetched = at + len(ahead)
                self._may_prefetch -= len(ahead)
            found, _ = await definitions.lookup(tx, schema, [key], "snapshot")
            applied = await self._apply_together(tx, found.present([key]), postponed, ignores_errors=ignores_errors)
            handled |= applied.handled
            written += applied.written
            self._may_prefetch += PREFETCHED_RECORDS * applied.written
        if stored:
            self._record_s = (time.monotonic() - began_s) / len(stored)
        return _Applied(handled, written)

    async def _apply_together(
        self, tx: AsyncTxn, stored: dict[bytes, bytes], postponed: Entries[R] | None, *, ignores_errors: bool
    ) -> _Applied:
        """Call the function for all these records, and then write them."""
        schema = self.entries.schema
        records = self._selected(stored, ignores_errors=ignores_errors)
        began_s = time.monotonic()
        own_writes = {key: tx.writes.written(key) for key in stored}
        matching = records
        if self.matches is not None:
            matching = {primary: record for primary, record in records.items() if self.matches(record)}
        puts = await self._updated(tx, matching)
        deletes = list(matching) if self.function is None else []
        if records:
            self._record_s = (time.monotonic() - began_s) / len(records)

        unwritten = {schema.layout.records + primary for primary in records.keys() - puts.keys() - set(deletes)}
        for key, own in own_writes.items():
            # If the function has itself written this record, `write` below would overwrite that change.
            if key not in unwritten and tx.writes.written(key) != own:
                raise UsageError("the function of update has written a selected record: write it after the update")
        # The decision to leave these records unchanged depends on their values, so the commit must check them.
        if unwritten and tx.isolation == "serializable":
            await tx.get_many(sorted(unwritten))
        await write(tx, schema, puts, deletes, None, "keep_ttl", postponed=postponed)
        return _Applied(set(matching), len(puts) + len(deletes))

    async def _updated(self, tx: AsyncTxn, records: dict[bytes, R]) -> dict[bytes, NewRecord[R]]:
        """Call the function for each record, and return the records to put."""
        if self.function is None:
            return {}
        puts = {}
        for primary, record in records.items():
            result = self.function(record, tx) if self.with_tx else self.function(record)
            is_usual = result is None or type(result) is type(record)  # cheaper than `isawaitable`
            if not is_usual and inspect.isawaitable(result):
                result = await result
            new = changed(self.entries.schema, primary, record, result)
            if new is not UNCHANGED:
                puts[primary] = new
        return puts

    def _selected(self, stored: dict[bytes, bytes], *, ignores_errors: bool) -> dict[bytes, R]:
        schema = self.entries.schema
        records = {}
        for key, raw in stored.items():
            try:
                record = schema.records.to_update(key[len(schema.layout.records) :], raw)
                if is_selected(schema, self.entries.selected, record):
                    records[record.primary] = record.typed
            except RecordError as error:
                if not ignores_errors:
                    self.entries.on_error(error)
        return records


class _Cursor(NamedTuple):
    records: int = 0
    """The records that all calls of the job have changed."""
    window: Window | None = None
    """The next primary keys to handle. It is None if `prepare` has to collect them."""
    last_skipped: bytes = b""
    """How far this call has got in the stored list of records that earlier calls have skipped."""
    progress: BuildProgress | None = None
    """The progress to report. It is None if the batch had nothing to do."""
    has_effect: bool = False
    """Whether the batch has written a record, or the function has written to its transaction."""


class _SelectionJob[R](BatchJob[_Cursor]):
    """One call of an `update` or `delete` that commits in batches.

    It first handles the records after the job's stored position, and then the records that earlier calls have skipped.
    """

    timeouts_max = FAILED_READS_MAX

    def __init__(
        self,
        change: Change[R],
        name: str,
        report: Callable[[BuildProgress], object],
        isolation: Isolation,
        *,
        once: bool | None,
    ) -> None:
        entries = change.entries
        layout = entries.schema.layout
        label = f"the job {name!r} of {subject(layout.name, entries.index)}"

        # Constant
        self.key: Final = layout.job_position(name)
        self._isolation = isolation
        self._skipped = layout.skipped_by(name)
        self._change = change
        self._entries: Reader[R] = entries
        self._call = JobCall(
            label,
            entries.index,
            entries.bounds,
            deletes=change.function is None,
            has_filter=change.matches is not None,
            once=once,
        )
        self._report = report

        # Volatile
        self.done = 0
        self._was_stored = False
        self._total: int | None = None
        """The estimated number of records, for progress reports. It is None until the first window is filled."""

    async def prepare(self, db: AsyncClient, cursor: _Cursor) -> _Cursor:
        if cursor.window is not None:
            return cursor
        raw = await db.get(self.key)
        self._was_stored |= raw is not None
        position = self._call.position(raw)
        window = Window(position)
        if position.last != END:
            await self._fill(db, window, position)
        elif self._total is None and self._call.once is None and not await self._has_skipped(db):
            await self._check_complete(db)
        self._total = max(self._total or 0, window.total)
        return cursor._replace(window=window)

    async def batch(self, tx: AsyncTxn, cursor: _Cursor, size: int) -> tuple[_Cursor, bool]:
        if self._isolation == "serializable":
            tx.make_serializable()
        raw = await tx.get(self.key)
        if raw is None and self._was_stored:  # the position is gone, and starting over would change records twice
            await definitions.read(tx, self._entries.schema)  # raises a better error if the table was dropped
            raise UsageError(f"{self._call.label} was removed while it ran, by forget_job() or a restore")
        self._was_stored |= raw is not None
        position = self._call.position(raw)
        size = self._change.fitting(size)
        if position.last == END:
            return await self._try_skipped(tx, cursor, position, size)
        window = cursor.window
        if window is None or not window.has(position):
            return _Cursor(position.records), False
        primaries, last = window.batch_after(position.last, size)
        applied = await self._change.apply(tx, [primary for primary in primaries if primary not in window.skipped])
        has_effect = len(tx.writes) > 0
        # A call with a narrower range than the job notes each record that it has not handled, so that a wider call can
        # change it. This includes a record that has left the call's selection since the window was filled, because that
        # record may still lie in the range of the job.
        skipped = set() if self._call.covers(position) else set(primaries) - applied.handled
        records = position.records + applied.written
        is_last = last == END and not await self._has_skipped(tx)
        await tx.write_many({skipped_key(self._skipped, primary): primary for primary in skipped})
        await tx.put(self.key, BuildPosition(last, records, position.selection).encode())
        return _Cursor(records, window, b"", self._progress(records, is_last=is_last), has_effect), is_last

    def has_effect(self, cursor: _Cursor) -> bool:
        return cursor.has_effect

    def committed(self, cursor: _Cursor, *, is_last: bool) -> None:
        self.done = cursor.records
        if cursor.progress is not None:
            self._was_stored = True
            self._call.has_progressed = True
            self._report(cursor.progress)

    async def _check_complete(self, db: AsyncClient) -> None:
        """Tell a program without `once` that its job was already complete. Raises UsageError."""
        if self._change.function is not None:  # a changed record may still be selected, so it shows no new work
            log.warning("%s was already complete: for new work, use a new name or call forget_job()", self._call.label)
        elif await self._change.selects_any(db):
            raise self._call.undecided("it selects records again")

    async def _fill(self, db: AsyncClient, window: Window, position: BuildPosition) -> None:
        entries = self._entries
        counts_all = self._total is None

        def skip_unreadable(error: RecordError) -> None:
            window.add_skipped(error.key.removeprefix(entries.schema.layout.records))

        async with db.snapshot() as snapshot:
            await entries.visit(snapshot, lambda primary: window.add(primary) or counts_all, position.last)
            if not self._call.covers(position):
                whole = reader_of(entries.schema, entries.index, self._call.whole_bounds(position), skip_unreadable)
                await whole.visit(snapshot, window.add_skipped, position.last)

    async def _try_skipped(
        self, tx: AsyncTxn, cursor: _Cursor, position: BuildPosition, size: int
    ) -> tuple[_Cursor, bool]:
        """Read the next records that earlier calls have skipped, and change the records that this call selects."""
        start = successor(cursor.last_skipped or self._skipped)
        skipped = {key: primary async for key, primary in tx.scan(start, prefix_end(self._skipped), limit=size + 1)}
        if not skipped:
            return _Cursor(position.records), True
        is_last = len(skipped) <= size
        if not is_last:
            skipped.popitem()
        covers = self._call.covers(position)
        # A call with a narrower range than the job ignores unreadable records, because they may lie outside its range.
        applied = await self._change.apply(tx, sorted(skipped.values()), ignores_errors=not covers)
        has_effect = len(tx.writes) > 0
        records = position.records + applied.written
        await tx.delete_many([key for key, primary in skipped.items() if covers or primary in applied.handled])
        await tx.put(self.key, BuildPosition(END, records, position.selection).encode())
        return _Cursor(
            records, cursor.window, max(skipped), self._progress(records, is_last=is_last), has_effect
        ), is_last

    async def _has_skipped(self, view: Target) -> bool:
        return bool([key async for key, _ in view.scan(prefix=self._skipped, limit=1, keys_only=True)])

    def _progress(self, done: int, *, is_last: bool) -> BuildProgress:
        return BuildProgress(self._entries.index or "", done, done if is_last else max(done, self._total or 0))


def _checked_callback(on_progress: OnProgress) -> Callable[[BuildProgress], object]:
    """Check the `on_progress` of a change. Raises TypeError."""
    if on_progress is not None and (not callable(on_progress) or inspect.iscoroutinefunction(on_progress)):
        raise TypeError(f"on_progress must be a plain function, not {on_progress!r:.80}")
    return on_progress or (lambda _progress: None)
