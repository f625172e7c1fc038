"""Works through all records of a table in batches, while other programs write. Builds and migrations do that.

- Each batch is a transaction that also stores the position. So any program can continue after a crash, and of two
  programs only one commits a batch.
- Only one small batch is in flight, with a low priority. So other requests wait for at most that batch.
"""

from collections.abc import Awaitable, Callable
from typing import Concatenate, Final, NamedTuple, ParamSpec, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import LimitError
from nokv.client.limits import COMMIT_LIMITS
from nokv.client.priority import low_priority
from nokv.client.results import KV
from nokv.client.routing.key_range import KeyRange, successor
from nokv.tables._async.walks import Walk
from nokv.tables.definition import BuildPosition, Layout
from nokv.tables.results import BuildProgress

P = ParamSpec("P")
R = TypeVar("R")

BATCH_RECORDS: Final = 200
BATCH_BYTES: Final = 256 << 10
"""Size of a batch: large enough to share its round trips, small enough not to delay other requests."""
STEP_TIMEOUT_S: Final = 60.0
"""Time for one step with all its attempts. A long job should outlast the failure of a node."""

OnProgress = Callable[[BuildProgress], object] | None


class Batch(NamedTuple):
    """Records by their encoded primary keys, and the position after them."""

    records: dict[bytes, KV]
    position: BuildPosition
    is_last: bool


class Reached(NamedTuple):
    """The result of a batch. `records` None: another program has finished the work."""

    records: int | None
    is_complete: bool


async def run_step(
    db: AsyncClient, step: Callable[Concatenate[AsyncTxn, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
) -> R:
    """Commit one step of a change of a table."""
    return await db.attempts(timeout=STEP_TIMEOUT_S, isolation="snapshot").run(step, *args, **kwargs)


async def run_batches(
    db: AsyncClient,
    layout: Layout,
    index: str,
    step: Callable[[AsyncTxn, int], Awaitable[Reached]],
    on_progress: OnProgress,
) -> None:
    """Run `step` with the size of its batch until the build of an index is complete, or with "" the migration."""
    total = 0
    if on_progress is not None:
        position = BuildPosition.decode(await db.get(layout.build_position(index) if index else layout.migration))
        total = position.records
        with low_priority():
            async for _ in Walk(db, layout.record_place, _after(layout, position), keys_only=True):
                total += 1
    size, done, is_complete, reported = BATCH_RECORDS, 0, False, None
    while not is_complete:
        try:
            with low_priority():
                reached, is_complete = await run_step(db, step, size)
        except LimitError as error:
            if size == 1 or error.what not in COMMIT_LIMITS:
                raise
            size = max(1, size // 4)
            continue
        done = max(done, total) if reached is None else reached
        progress = BuildProgress(index, done, done if is_complete else max(done, total))
        if on_progress is not None and progress != reported:
            on_progress(reported := progress)


async def next_batch(tx: AsyncTxn, layout: Layout, stored_position: bytes | None, size: int) -> Batch:
    """Read the records after a position."""
    position, prefix = BuildPosition.decode(stored_position), layout.records
    size = max(1, size >> (tx.attempt - 1))  # a smaller batch is less likely to have a record that changes or expires
    records: dict[bytes, KV] = {}
    size_bytes, is_last = 0, True
    async for pair in Walk(tx, layout.record_place, _after(layout, position), limit=size):
        records[pair.key[len(prefix) :]] = pair
        size_bytes += len(pair.key) + len(pair.value)
        if len(records) == size or size_bytes >= BATCH_BYTES:
            is_last = False
            break
    return Batch(records, BuildPosition(max(records, default=position.last), position.records + len(records)), is_last)


def _after(layout: Layout, position: BuildPosition) -> KeyRange:
    return layout.record_place.range.within(successor(layout.records + position.last), b"")
