"""Restores a backup: it checks everything first (restore_plan.py), then writes batches of one region each, several at
once. Keys that the backup lacks are deleted last, so that they remain if the cluster refuses the writes.

The cluster first creates and places the regions for the data (layout.py). The batches are taken from several key ranges
in turn, so that several regions are written at once. Batches are cut at the region boundaries that exist when the
writes begin. If a later split spreads a batch over two regions, the batch is written as a transaction. A few keys are
also written before all batches (restore_order.py). The records that tell Redis gateways to delete unused elements
(*sweeps*) are written last, because a sweep that began earlier would miss the elements that are restored later.

Keys that expire together in the backup, such as a record of a table and its index entries, must also expire together
after the restore. So each value is written with its exact expiry time.

The timestamp oracle is advanced beyond the backup's timestamp before the first write, because a later jump would expire
the restored values.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from operator import add
from typing import Final

from msgspec import structs

import nokv
from nokv.backup.blocks import EXPIRY, KEY, Pair, may_have, offsets_of, sizes_of
from nokv.backup.dump import Progress
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Chain, Directory, chain, verify_chain
from nokv.backup.layout import prepared_regions, region_end
from nokv.backup.renaming import UNCHANGED, Renaming
from nokv.backup.restore_order import early_heads, fence_of, may_have_collections
from nokv.backup.restore_plan import (
    LivePairs,
    Restored,
    RestorePlan,
    cluster_keys,
    is_unchanged,
    plan_restore,
    timing_of,
)
from nokv.backup.selection import ALL, Selection, Warn
from nokv.backup.setup_restore import DEFAULT_SETUP, SetupOptions, begin_setup, finish_setup
from nokv.client.key_range import prefix_end
from nokv.client.limits import Limits
from nokv.client.lookup import Query
from nokv.client.priority import LOW_PRIORITY_TRACE, PASSES_TRACE, Flagged
from nokv.proto.gateway_keys import SWEEPS
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.region import KEY_BYTES_MAX

BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 512 << 10
"""Size of a batch, which is one log entry: large enough to share a sync, small enough not to delay other writes."""


def verify(path: Directory) -> Chain:
    """Check every file of a backup and its parents against hashes and checksums. Returns the chain.

    Raises:
        BackupDamagedError: a file is damaged.
        OSError: the disk failed.
    """
    indexes = chain(path)
    verify_chain(indexes)
    return indexes


async def restore(
    db: nokv.AsyncClient,
    directory: Directory,
    *,
    at: Ts | None = None,
    selection: Selection = ALL,
    jobs: int = 8,
    renaming: Renaming = UNCHANGED,
    setup: SetupOptions = DEFAULT_SETUP,
    overwrite: bool = False,
    replace: bool = False,
    reset_clock: bool = False,
    accept_loss: bool = False,
    progress: Progress | None = None,
    warn: Warn = lambda _text: None,
) -> Restored:
    """Write the keys and values of a backup into a cluster: `plan_restore`, then `carry_out`."""
    with ExitStack() as files:
        plan = await plan_restore(
            db,
            files,
            directory,
            at=at,
            selection=selection,
            renaming=renaming,
            setup=setup,
            overwrite=overwrite,
            replace=replace,
            reset_clock=reset_clock,
            accept_loss=accept_loss,
            warn=warn,
        )
        return await carry_out(db, plan, jobs=jobs, progress=progress)


async def carry_out(
    db: nokv.AsyncClient, plan: RestorePlan, *, jobs: int, progress: Progress | None = None
) -> Restored:
    """Make the changes of a plan.

    Args:
        jobs: number of batches written at once.
        progress: is first called before any key changes.

    Raises:
        BackupRefusedError: the oracle cannot be moved, or the cluster refuses a user or role.
        nokv.NokvError: the cluster failed.
        OSError: the disk failed.
    """
    assert jobs > 0
    await begin_setup(db, plan.setup)
    # Compare the clocks again, because the operator may have taken a long time to confirm the plan.
    source_ms, shift_ms, jump_ms = await timing_of(db, plan.source, is_own=plan.is_own, reset_clock=plan.reset_clock)
    live = LivePairs(plan.source.chain, plan.ranges, source_ms, plan.renaming)
    if jump_ms:
        await _advance_oracle(db, ts_of(source_ms))
    report = progress or (lambda _file, _changes, _bytes: None)
    report("restore", 0, 0)

    async with prepared_regions(db, live.blocks()):
        boundaries = [route.region.start for route in await db.cluster.regions()]
        writer = _BatchWriter(db, plan, shift_ms, jobs, report)
        limits = db.limits  # read once, because both calls of `_data_batches` must give the same batches
        if plan.heads is None:
            steps = await asyncio.to_thread(early_heads, _data_batches(live, boundaries, limits, jobs))
        else:
            steps = live.unexpired(plan.heads), []
        for heads in steps:
            await writer.write(batches([heads], boundaries, limits), counts=False)
        live.expired = 0  # the passes above have counted the expired pairs, and the next pass counts them again
        await writer.write(_data_batches(live, boundaries, limits, jobs))
    expired = live.expired + writer.expired
    with Flagged(LOW_PRIORITY_TRACE | PASSES_TRACE):
        deleted = await _delete_lacking(db, live, set(plan.stale)) if plan.expected.deleted else 0
    await writer.write(batches(live.blocks(SWEEPS, prefix_end(SWEEPS)), boundaries, limits))
    await finish_setup(db, plan.setup)
    return structs.replace(
        plan.expected,
        keys=writer.keys,
        value_bytes=writer.value_bytes,
        expired=expired,
        deleted=deleted,
        jump_ms=jump_ms,
    )


class _BatchWriter:
    """Writes the batches of a restore, `jobs` at once, and counts their keys."""

    def __init__(
        self,
        db: nokv.AsyncClient,
        plan: RestorePlan,
        shift_ms: int,
        jobs: int,
        report: Progress,
    ) -> None:
        self._db: Final = db
        self._merged: Final = plan.merged
        self._compares: Final = plan.unchanged > 0
        self._shift_ms: Final = shift_ms
        self._jobs: Final = jobs
        self._report: Final = report

        self.keys = 0
        self.value_bytes = 0
        self.expired = 0
        """The number of values that have expired during the restore."""

    async def write(self, source: Iterator[list[Pair]], *, counts: bool = True) -> None:
        """Write all batches of `source`. Pass `counts=False` for keys that will be written again."""
        async with asyncio.TaskGroup() as group:
            for _ in range(self._jobs):
                group.create_task(self._run_job(source, counts=counts))

    async def _run_job(self, source: Iterator[list[Pair]], *, counts: bool) -> None:
        for stored in source:
            batch = self._with_merged(stored)
            with Flagged(LOW_PRIORITY_TRACE | PASSES_TRACE):
                written = await _write_batch(self._db, batch, self._shift_ms, compares=self._compares)
            if counts:
                self.keys += written
                self.expired += len(batch) - written
                self.value_bytes += sum(sizes_of(batch))
                self._report("restore", self.keys, self.value_bytes)

    def _with_merged(self, batch: list[Pair]) -> list[Pair]:
        if not self._merged:
            return batch
        return [(key, self._merged.get(key, value), expire_ms) for key, value, expire_ms in batch]


async def _changed(tx: nokv.AsyncTxn, batch: Sequence[Pair], shift_ms: int) -> list[Pair]:
    """The pairs whose value or expiry differs from the cluster's. The caller must still delete the fences
    (restore_order.py) of the unchanged pairs."""
    found = await tx.lookup(Query([pair[0] for pair in batch]), isolation="snapshot")
    return [
        one for one in batch if not is_unchanged(one, shift_ms, found.values[one[0]], found.expiries.get(one[0], 0))
    ]


async def _write_batch(db: nokv.AsyncClient, batch: Sequence[Pair], shift_ms: int, *, compares: bool) -> int:
    """Write a batch in one commit, with its expiry times moved by `shift_ms`. If `compares` is set, unchanged keys are
    left out.

    Returns the number of values that had not expired.
    """
    fences = list(filter(None, _fences_of(batch)))
    if not (fences or compares or any(map(EXPIRY, batch))):
        await db.put_many({key: value for key, value, _expire_ms in batch})
        return len(batch)

    async def put_all(tx: nokv.AsyncTxn) -> int:
        pairs = await _changed(tx, batch, shift_ms) if compares else batch
        now_ms = physical_ms(Ts(tx.start_ts)) - shift_ms
        written = len(batch) - len(pairs)
        for key, value, expire_ms in pairs:
            if not expire_ms:
                await tx.put(key, value, ttl=None)
            elif expire_ms > now_ms:
                await tx.put_until(key, value, expire_ms + shift_ms)
            else:
                await tx.delete(key)  # the value has expired meanwhile, and an older value of the key must not stay
                continue
            written += 1
        await tx.delete_many(fences)
        return written

    return await db.attempts(timeout=db.config.timeout, isolation="snapshot").run(put_all)


async def _advance_oracle(db: nokv.AsyncClient, above: Ts) -> None:
    try:
        await db.cluster.advance_timestamps(above)
    except nokv.UsageError as error:
        raise BackupRefusedError(f"{error}; or give --reset-clock (fencing tokens then decrease)") from error


async def _delete_lacking(db: nokv.AsyncClient, live: LivePairs, only: set[bytes]) -> int:
    """Delete the keys that the backup lacks, and return their number. If `only` is not empty, keys that are not in
    `only` stay."""
    batch: list[bytes] = []
    deleted = 0
    keys_max = min(BATCH_KEYS, db.limits.txn_bytes_max // KEY_BYTES_MAX)
    async for found, pair in cluster_keys(db, live):
        if pair is None and (not only or found.key in only):
            batch.append(found.key)
            deleted += 1
        if len(batch) == keys_max:
            await db.delete_many(batch)
            batch = []
    await db.delete_many(batch)
    return deleted


# ---- batches --------------------------------------------------------------------------------------------------------


def _data_batches(live: LivePairs, boundaries: Sequence[bytes], limits: Limits, jobs: int) -> Iterator[list[Pair]]:
    """All pairs except sweeps, from `jobs` regions in turn."""
    inside = [boundary for boundary in boundaries if any(wanted.has(boundary) for wanted in live.ranges)]
    starts = sorted({live.ranges[0].start if live.ranges else b"", *inside})
    return in_turn(
        batches(map(_without_sweeps, live.blocks(start, end)), boundaries, limits) for start, end in lanes(starts, jobs)
    )


def _without_sweeps(block: list[Pair]) -> list[Pair]:
    return [pair for pair in block if not pair[0].startswith(SWEEPS)] if may_have(block, SWEEPS) else block


def _fences_of(block: Sequence[Pair]) -> list[bytes]:
    """`fence_of` for each pair, or an empty list if no pair belongs to a Redis collection."""
    return [fence_of(pair[0]) for pair in block] if may_have_collections(block) else []


def lanes(boundaries: Sequence[bytes], count: int) -> list[tuple[bytes, bytes]]:
    """Divide the key space into at most `count` ranges (start, end) with about equally many regions."""
    starts = sorted({b"", *(boundaries[at * len(boundaries) // count] for at in range(count))})
    return list(zip(starts, [*starts[1:], b""], strict=True))


def in_turn(sources: Iterable[Iterator[list[Pair]]]) -> Iterator[list[Pair]]:
    """One batch of each source after the other, until all sources have ended."""
    waiting = deque(sources)
    while waiting:
        source = waiting.popleft()
        if (batch := next(source, None)) is not None:
            waiting.append(source)
            yield batch


def batches(blocks: Iterable[list[Pair]], boundaries: Sequence[bytes], limits: Limits) -> Iterator[list[Pair]]:
    """Regroup blocks in key order into batches. A batch ends at a region boundary or at a size limit. The commit of a
    batch also deletes the fence keys of its Redis collections (see restore_order.py), and these deletions count towards
    the limits."""
    batch: list[Pair] = []
    batch_keys = 0
    batch_bytes = 0
    keys_max = min(BATCH_KEYS, limits.txn_keys_max)
    bytes_max = min(BATCH_BYTES, limits.txn_bytes_max)
    for block in blocks:
        counts: Sequence[int] = range(len(block) + 1)
        sizes = sizes_of(block)
        if fences := _fences_of(block):
            counts = offsets_of(2 if fence else 1 for fence in fences)
            sizes = map(add, sizes, map(len, fences), strict=True)
        offsets = offsets_of(sizes)

        at = 0
        while at < len(block):
            end = region_end(boundaries, batch[0][0] if batch else block[at][0])
            stop = min(
                bisect_left(block, end, at, key=KEY) if end else len(block),
                bisect_right(counts, counts[at] + keys_max - batch_keys) - 1,
                bisect_right(offsets, offsets[at] + bytes_max - batch_bytes) - 1,
            )
            stop = max(stop, at if batch else at + 1)  # a pair above the limits is a batch of its own
            batch += block[at:stop]
            batch_keys += counts[stop] - counts[at]
            batch_bytes += offsets[stop] - offsets[at]
            if stop < len(block):
                yield batch
                batch = []
                batch_keys = 0
                batch_bytes = 0
            at = stop
    if batch:
        yield batch
