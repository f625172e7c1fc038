"""Runs long work in batches, while other programs write: builds, migrations, drops and changes of selections.

- Each batch is a transaction that also stores the position. So any program can continue after a crash, and two programs
  that try the same batch conflict on the position, so that only one commits.
- Only one small batch is in flight, with a low priority. So a job delays other requests by at most one batch.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any, ClassVar, Concatenate, Final, NamedTuple

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.compound import CompoundCall
from nokv.client.errors import (
    CommitUnknownError,
    LimitError,
    NokvError,
    Part,
    TimeoutError,
    UnavailableError,
    is_disk_full,
)
from nokv.client.limits import COMMIT_LIMITS
from nokv.client.priority import LOW_PRIORITY_TRACE, PASSES_TRACE, Flagged, low_priority
from nokv.client.results import KV
from nokv.tables._async.walks import Walk, count_in
from nokv.tables.definition import BuildPosition, Layout
from nokv.tables.results import BuildProgress, OnProgress
from nokv.tables.schema import Schema

BATCH_RECORDS: Final = 200
BATCH_BYTES: Final = 256 << 10
"""Size of a batch: large enough to share its round trips, small enough not to delay other requests."""
STEP_TIMEOUT_S: Final = 60.0
"""The timeout for one step, including all its attempts. It is long so that a job survives the failure of a node."""
FAILED_READS_MAX: Final = 12
"""The consecutive timeouts that an `update` or `delete` of a selection tolerates.

With the client's default timeout, they take about a minute in total.
"""
UNKNOWN_COMMITS_MAX: Final = 3
"""The consecutive commits with an unknown outcome that a job tolerates."""


class Steps(CompoundCall):
    """One call that takes several transactions. Run them through this object and inside its `with` block, so that an
    error describes the whole call."""

    def __init__(self, db: AsyncClient, *, is_resumable: bool, remedy: str = "") -> None:
        super().__init__(is_resumable=is_resumable, remedy=remedy)
        self.db: Final = db

    async def run[**P, R](
        self, step: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run `step` in a transaction, and retry it for up to STEP_TIMEOUT_S."""
        return await self.run_part(lambda _result: Part(), step, *args, **kwargs)

    async def run_part[**P, R](
        self,
        part_of: Callable[[R], Part],
        step: Callable[Concatenate[AsyncTxn, P], Awaitable[R]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Like `run`. `part_of` gets the result of the step, and says what its commit means for the call."""
        part = Part()

        @wraps(step)
        async def attempt(tx: AsyncTxn) -> tuple[R, AsyncTxn]:
            nonlocal part
            part = Part()  # for the error of a write that a function of the program makes outside `tx`
            result = await step(tx, *args, **kwargs)
            part = part_of(result)
            return result, tx

        try:
            result, tx = await self.db.attempts(timeout=STEP_TIMEOUT_S, isolation="snapshot").run(attempt)
        except NokvError as error:
            self.note_failure(error, part)
            raise
        if tx.commit_ts and part.has_effect:
            self.note_applied()
        return result


class BatchJob[C](ABC):
    """Work that takes many transactions. Each batch returns a *cursor* of the type C, which the next batch gets.

    The cursor lives in memory, and serves only as a cache and for progress reports. The position that is stored in the
    database decides which keys a batch handles.
    """

    timeouts_max: ClassVar[int] = 0
    """The consecutive timeouts that the job tolerates."""
    flags: ClassVar[int] = LOW_PRIORITY_TRACE
    """The flags of the job's calls (nokv.client.priority)."""

    def may_continue(self) -> bool:
        """Whether the next batch may begin."""
        return True

    async def prepare(self, db: AsyncClient, cursor: C) -> C:
        """A hook that runs before each batch, for reads that would take too long in the batch's transaction."""
        return cursor

    @abstractmethod
    async def batch(self, tx: AsyncTxn, cursor: C, size: int) -> tuple[C, bool]:
        """Handle up to `size` keys. Returns the next cursor, and whether the job has ended."""

    def committed(self, cursor: C, *, is_last: bool) -> None:  # noqa: B027 (optional hook)
        """A hook that runs after each committed batch, so that a job can report its progress."""

    def has_effect(self, cursor: C) -> bool:
        """Whether the batch that has returned this cursor writes more than the job's own keys."""
        return True

    async def run(self, steps: Steps, cursor: C, size: int | None = None) -> C:
        """Commit batches until the job has ended or may not continue, and return the last cursor."""
        size = size or BATCH_RECORDS
        unknown_commits = timeouts = 0
        while self.may_continue():
            try:
                with Flagged(self.flags):
                    cursor = await self.prepare(steps.db, cursor)
                    cursor, is_last = await steps.run_part(self._part_of, self._attempt, cursor, size)
            except LimitError as error:
                if size == 1 or error.what not in COMMIT_LIMITS:
                    raise
                size = max(1, size // 4)
            except CommitUnknownError:
                # The next batch cannot repeat work. If the uncertain batch commits, the next batch either reads the new
                # position or conflicts on the position's key.
                unknown_commits += 1
                if unknown_commits > UNKNOWN_COMMITS_MAX:
                    raise
            except (TimeoutError, UnavailableError) as error:
                timeouts += 1
                if timeouts > self.timeouts_max or is_disk_full(error):
                    raise
            else:
                unknown_commits = timeouts = 0
                self.committed(cursor, is_last=is_last)
                if is_last:
                    break
        return cursor

    def _part_of(self, result: tuple[C, bool]) -> Part:
        cursor, is_last = result
        return Part(has_effect=self.has_effect(cursor), is_last=is_last)

    async def _attempt(self, tx: AsyncTxn, cursor: C, size: int) -> tuple[C, bool]:
        # Halve the batch with each attempt. A smaller batch is less likely to contain a record that changes or expires
        # before the commit.
        return await self.batch(tx, cursor, max(1, size >> (tx.attempt - 1)))


class RecordJob[R](BatchJob[int]):
    """A job that visits all records.

    It builds the index `index`, or migrates the records if `index` is "". Its cursor is the number of records that it
    has visited.
    """

    flags = LOW_PRIORITY_TRACE | PASSES_TRACE

    def __init__(self, schema: Schema[Any, R], index: str, on_progress: OnProgress) -> None:
        self.schema: Final = schema
        self.index: Final = index
        self.position_key: Final = schema.layout.build_position(index) if index else schema.layout.migration
        self.total = 0
        self._on_progress = on_progress
        self._reported: BuildProgress | None = None

    async def finish(self, steps: Steps) -> None:
        """Continue the job at its stored position until it is complete."""
        if self._on_progress is not None:
            layout = self.schema.layout
            found = await steps.db.get_many([layout.definition, self.position_key])
            position = BuildPosition.decode(found.get(self.position_key))
            self.total = position.records
            if (raw := found.get(layout.definition)) is not None:
                rest = layout.records_after(position)
                with low_priority():
                    self.total += await count_in(steps.db, layout.record_place, rest, layout.decoded(raw))
        await self.run(steps, 0)

    def committed(self, cursor: int, *, is_last: bool) -> None:
        """See BatchJob."""
        progress = BuildProgress(self.index, cursor, cursor if is_last else max(cursor, self.total))
        if self._on_progress is not None and progress != self._reported:
            self._reported = progress
            self._on_progress(progress)


class Batch(NamedTuple):
    """Records by their encoded primary keys, and the position after them."""

    records: dict[bytes, KV]
    position: BuildPosition
    is_last: bool


async def next_batch(tx: AsyncTxn, layout: Layout, stored_position: bytes | None, size: int) -> Batch:
    """Read the records after a position."""
    position = BuildPosition.decode(stored_position)
    prefix = layout.records
    records: dict[bytes, KV] = {}
    size_bytes = 0
    is_last = True
    async for pair in Walk(tx, layout.record_place, layout.records_after(position), limit=size, isolation="snapshot"):
        records[pair.key[len(prefix) :]] = pair
        size_bytes += len(pair.key) + len(pair.value)
        if len(records) == size or size_bytes >= BATCH_BYTES:
            is_last = False
            break
    return Batch(records, BuildPosition(max(records, default=position.last), position.records + len(records)), is_last)
