"""`update` and `delete` of a selection: at once in a transaction, or as a job on a client. jobs.py has the rules."""

import inspect
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Generic, NamedTuple, TypeVar
from uuid import uuid4

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import NokvError, UsageError
from nokv.client.routing.key_range import prefix_end, successor
from nokv.tables._async import definitions
from nokv.tables._async.batches import BATCH_BYTES, FAILED_READS_MAX, BatchJob
from nokv.tables._async.entries import EntryReader
from nokv.tables._async.walks import Target, one_snapshot
from nokv.tables._async.writes import write, write_in_parts
from nokv.tables.changes import Entries
from nokv.tables.definition import BuildPosition, Layout
from nokv.tables.errors import RecordError, log, subject
from nokv.tables.jobs import END, JobCall, Window, job_state, skipped_key
from nokv.tables.results import BuildProgress, OnProgress, TableJob
from nokv.tables.visits import Update, changed, is_selected

R = TypeVar("R")

FUNCTION_S_MAX: Final = 0.5
"""A slow function gets smaller batches, because other writers of their records wait for a repeated batch."""


async def change_selection(
    target: Target, entries: EntryReader[R], function: Update[R] | None, name: str | None, on_progress: OnProgress
) -> int:
    """Update the selected records, or without a function delete them. `name`: that of the job."""
    report = _checked_callback(on_progress)
    change = _Change(entries, function)
    if isinstance(target, AsyncTxn) and name is None:
        count = await change.apply_to_all(target)
        report(BuildProgress(entries.index or "", count, count))
        return count
    if not isinstance(target, AsyncClient):
        raise UsageError("a snapshot is read-only, and a transaction has no job: use the table of a client")
    job = _SelectionJob(change, uuid4().hex if name is None else name, report)
    try:
        return (await job.run(target, _Cursor())).records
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
                if slash:  # one skipped record is enough, so the next scan begins after all of them
                    with_skipped.add(name)
                    start = prefix_end(layout.skipped_by(name))
                    break
                positions[name] = BuildPosition.decode(value)
    return {name: job_state(position, has_skipped=name in with_skipped) for name, position in positions.items()}


@dataclass
class Forget(BatchJob[bool]):
    """Removes a job. Its position goes last, so a new job inherits no skipped records. The cursor: whether it
    existed."""

    layout: Layout
    name: str
    has_low_priority = False

    async def batch(self, tx: AsyncTxn, cursor: bool, size: int) -> tuple[bool, bool]:
        """See BatchJob."""
        position_key = self.layout.job_position(self.name)
        existed = await tx.get(position_key) is not None
        keys = [key async for key, _ in tx.scan(prefix=self.layout.skipped_by(self.name), limit=size, keys_only=True)]
        await tx.delete_many(keys or [position_key])
        return cursor or existed, not keys


class _Change(Generic[R]):
    """Changes records in a transaction, and measures what they cost."""

    def __init__(self, entries: EntryReader[R], function: Update[R] | None) -> None:
        self.entries: Final = entries
        self.function: Final = function
        self._record_bytes = 16 << 10
        self._record_s = 0.0
        """The mean size of the records in the last batch, and the mean duration of the function."""

    def fitting(self, size: int) -> int:
        """The number of records for the next batch, at most `size`."""
        if size * self._record_s > FUNCTION_S_MAX:
            size = int(FUNCTION_S_MAX / self._record_s)
        return max(1, min(size, BATCH_BYTES // self._record_bytes))

    async def apply_to_all(self, tx: AsyncTxn) -> int:
        """Change all selected records or none, and return their number."""
        primaries = set()

        def collect(primary: bytes) -> bool:
            primaries.add(primary)
            return True

        async def write_part(part: Sequence[bytes], postponed: Entries[R] | None) -> int:
            return len(await self.apply(tx, part, postponed))

        await self.entries.visit(tx, collect)
        return await write_in_parts(tx, self.entries.schema, sorted(primaries), write_part)

    async def apply(
        self,
        tx: AsyncTxn,
        primaries: Sequence[bytes],
        postponed: Entries[R] | None = None,
        *,
        ignores_errors: bool = False,
    ) -> set[bytes]:
        """Change those of the records that are selected now, and return their primary keys."""
        schema = self.entries.schema
        keys = [schema.layout.records + primary for primary in primaries]
        found, accepted = await definitions.lookup(tx, schema, keys, "snapshot")  # `write` protects its records
        await self.entries.follow(tx, accepted)
        await definitions.prepare(tx, schema, accepted, ())
        stored = found.present(keys)
        if stored:
            self._record_bytes = 1 + sum(map(len, stored.values())) // len(stored)
        records = self._selected(stored, ignores_errors=ignores_errors)
        if self.function is None:
            await write(tx, schema, {}, list(records), None, "keep_ttl", postponed=postponed)
            return set(records)
        own_writes = list(map(tx.writes.written, stored))
        began_s = time.monotonic()
        puts = {primary: changed(schema, self.function, primary, record) for primary, record in records.items()}
        if list(map(tx.writes.written, stored)) != own_writes:  # the puts would undo that write
            raise UsageError("the function of update has written a selected record: write it after the update")
        if puts:
            self._record_s = (time.monotonic() - began_s) / len(puts)
        await write(tx, schema, puts, [], None, "keep_ttl", postponed=postponed)
        return set(records)

    def _selected(self, stored: dict[bytes, bytes], *, ignores_errors: bool) -> dict[bytes, R]:
        schema = self.entries.schema
        records = {}
        for key, raw in stored.items():
            try:
                record = schema.records.decoded(key[len(schema.layout.records) :], raw)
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
    """None: the next primary keys must be collected."""
    last_skipped: bytes = b""
    """The key up to which this call has tried the skipped records."""
    progress: BuildProgress | None = None
    """None: the batch has had nothing to do."""


class _SelectionJob(BatchJob[_Cursor], Generic[R]):
    """One call of a job. It moves the position to the end, and then tries the skipped records."""

    timeouts_max = FAILED_READS_MAX

    def __init__(self, change: _Change[R], name: str, report: Callable[[BuildProgress], object]) -> None:
        entries = change.entries
        layout = entries.schema.layout
        label = f"the job {name!r} of {subject(layout.name, entries.index)}"

        # Constant
        self.key: Final = layout.job_position(name)
        self._skipped = layout.skipped_by(name)
        self._change = change
        self._entries = entries
        self._call = JobCall(label, entries.index, entries.bounds, deletes=change.function is None)
        self._report = report

        # Volatile
        self.done = 0
        self._was_stored = False
        self._total: int | None = None
        """None until the first window has counted the selected keys."""

    async def prepare(self, db: AsyncClient, cursor: _Cursor) -> _Cursor:
        if cursor.window is not None:
            return cursor
        raw = await db.get(self.key)
        self._was_stored |= raw is not None
        position = self._call.position(raw)
        window = Window(position)
        if position.last != END:
            await self._fill(db, window, position)
        if self._total is None and raw is not None:
            warning = self._call.warning(raw, has_skipped=await self._has_skipped(db))
            if warning is not None:
                log.warning("%s %s", self._call.label, warning)
        self._total = max(self._total or 0, window.total)
        return cursor._replace(window=window)

    async def batch(self, tx: AsyncTxn, cursor: _Cursor, size: int) -> tuple[_Cursor, bool]:
        raw = await tx.get(self.key)
        if raw is None and self._was_stored:  # a new beginning would change records twice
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
        done = await self._change.apply(tx, [primary for primary in primaries if primary not in window.skipped])
        # A record that has left the selection meanwhile may still lie in the range of the job.
        skipped = set() if self._call.covers(position) else set(primaries) - done
        records = position.records + len(done)
        is_last = last == END and not await self._has_skipped(tx)
        await tx.write_many({skipped_key(self._skipped, primary): primary for primary in skipped})
        await tx.put(self.key, BuildPosition(last, records, position.selection).encode())
        return _Cursor(records, window, b"", self._progress(records, is_last=is_last)), is_last

    def committed(self, cursor: _Cursor, *, is_last: bool) -> None:
        self.done = cursor.records
        self._was_stored |= cursor.progress is not None
        if cursor.progress is not None:
            self._report(cursor.progress)

    async def _fill(self, db: AsyncClient, window: Window, position: BuildPosition) -> None:
        entries = self._entries
        counts_all = self._total is None

        def skip_unreadable(error: RecordError) -> None:
            window.add_skipped(error.key.removeprefix(entries.schema.layout.records))

        async with db.snapshot() as snapshot:
            await entries.visit(snapshot, lambda primary: window.add(primary) or counts_all, position.last)
            if not self._call.covers(position):
                whole = EntryReader(entries.schema, entries.index, self._call.whole_bounds(position), skip_unreadable)
                await whole.visit(snapshot, window.add_skipped, position.last)

    async def _try_skipped(
        self, tx: AsyncTxn, cursor: _Cursor, position: BuildPosition, size: int
    ) -> tuple[_Cursor, bool]:
        """Change those of the next skipped records that this call selects."""
        start = successor(cursor.last_skipped or self._skipped)
        skipped = {key: primary async for key, primary in tx.scan(start, prefix_end(self._skipped), limit=size + 1)}
        if not skipped:
            return _Cursor(position.records), True
        is_last = len(skipped) <= size
        if not is_last:
            skipped.popitem()
        covers = self._call.covers(position)
        # An unreadable record must not stop a narrower call, which may not select it.
        done = await self._change.apply(tx, sorted(skipped.values()), ignores_errors=not covers)
        records = position.records + len(done)
        await tx.delete_many([key for key, primary in skipped.items() if covers or primary in done])
        await tx.put(self.key, BuildPosition(END, records, position.selection).encode())
        return _Cursor(records, cursor.window, max(skipped), self._progress(records, is_last=is_last)), is_last

    async def _has_skipped(self, view: Target) -> bool:
        return bool([key async for key, _ in view.scan(prefix=self._skipped, limit=1, keys_only=True)])

    def _progress(self, done: int, *, is_last: bool) -> BuildProgress:
        return BuildProgress(self._entries.index or "", done, done if is_last else max(done, self._total or 0))


def _checked_callback(on_progress: OnProgress) -> Callable[[BuildProgress], object]:
    """Check the `on_progress` of a change. Raises TypeError."""
    if on_progress is not None and (not callable(on_progress) or inspect.iscoroutinefunction(on_progress)):
        raise TypeError(f"on_progress must be a plain function, not {on_progress!r:.80}")
    return on_progress or (lambda _progress: None)
