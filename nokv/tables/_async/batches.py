"""Works through records in batches, while other programs write. Builds, migrations and changes of selections do that.

- Each batch is a transaction that also stores the position. So any program can continue after a crash, and of two
  programs only one commits a batch.
- Only one small batch is in flight, with a low priority. So other requests wait for at most that batch.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Concatenate, Final, ParamSpec, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import CommitUnknownError, LimitError
from nokv.client.limits import COMMIT_LIMITS
from nokv.client.priority import low_priority
from nokv.client.results import KV
from nokv.tables._async.walks import Walk
from nokv.tables.definition import BuildPosition, Layout
from nokv.tables.results import Batch, BuildProgress, OnProgress, Reached

P = ParamSpec("P")
R = TypeVar("R")
Step = Callable[[AsyncTxn, int], Awaitable[Reached]]

BATCH_RECORDS: Final = 200
BATCH_BYTES: Final = 256 << 10
"""Size of a batch: large enough to share its round trips, small enough not to delay other requests."""
STEP_TIMEOUT_S: Final = 60.0
"""Time for one step with all its attempts. A long job should outlast the failure of a node."""
FAILED_READS_MAX: Final = 12
"""Timeouts in a row that a change of a selection outlasts. With the client's default, they take about a minute."""
UNKNOWN_COMMITS_MAX: Final = 3
"""Batches in a row whose commit may stay without an answer."""


async def run_step(
    db: AsyncClient, step: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
) -> R:
    """Commit one step of a change of a table."""
    return await db.attempts(timeout=STEP_TIMEOUT_S, isolation="snapshot").run(step, *args, **kwargs)


async def run_batches(db: AsyncClient, layout: Layout, index: str, step: Step, on_progress: OnProgress) -> None:
    """Run `step` with the size of its batch until the build of an index is complete, or with "" the migration."""
    total = 0
    if on_progress is not None:
        position = BuildPosition.decode(await db.get(layout.build_position(index) if index else layout.migration))
        total = position.records
        with low_priority():
            async for _ in Walk(db, layout.record_place, layout.records_after(position), keys_only=True):
                total += 1
    done, reported = 0, None
    async for reached, is_complete in commit_batches(db, step):
        done = max(done, total) if reached is None else reached
        progress = BuildProgress(index, done, done if is_complete else max(done, total))
        if on_progress is not None and progress != reported:
            on_progress(reported := progress)


async def commit_batches(db: AsyncClient, step: Step) -> AsyncIterator[Reached]:
    """Run `step` with the size of its batch until it is complete, and return the result of each commit."""
    size, unknown, is_complete = BATCH_RECORDS, 0, False
    while not is_complete:
        try:
            with low_priority():
                reached = await run_step(db, step, size)
        except LimitError as error:
            if size == 1 or error.what not in COMMIT_LIMITS:
                raise
            size = max(1, size // 4)
        except CommitUnknownError:  # the next batch sees the position of this batch, or conflicts with it
            if (unknown := unknown + 1) > UNKNOWN_COMMITS_MAX:
                raise
        else:
            unknown, is_complete = 0, reached.is_complete
            yield reached


async def next_batch(tx: AsyncTxn, layout: Layout, stored_position: bytes | None, size: int) -> Batch:
    """Read the records after a position."""
    position, prefix = BuildPosition.decode(stored_position), layout.records
    size = max(1, size >> (tx.attempt - 1))  # a smaller batch is less likely to have a record that changes or expires
    records: dict[bytes, KV] = {}
    size_bytes, is_last = 0, True
    async for pair in Walk(tx, layout.record_place, layout.records_after(position), limit=size):
        records[pair.key[len(prefix) :]] = pair
        size_bytes += len(pair.key) + len(pair.value)
        if len(records) == size or size_bytes >= BATCH_BYTES:
            is_last = False
            break
    return Batch(records, BuildPosition(max(records, default=position.last), position.records + len(records)), is_last)
