"""Restores a backup: it checks every block first, then writes batches of one region each, several at once.

Damage that is found half way would leave a cluster that is neither empty nor complete, so nothing is written before the
whole chain is checked. Then the cluster creates and places the regions for the data (layout.py). The backup is read at
several keys in turn, so that several regions are written at once. Batches follow the regions as they were at the start;
a batch that a split divides is written as a transaction. The order of batches does not matter, because each key is
in one batch.

Keys with equal expiry times must stay equal, such as a record of a table and its index entries. A store counts a ttl
from the commit, which is at the timestamp of the request unless the region has seen a later timestamp. So while a batch
with expiry times is written, no other batch of its region begins, and it is written again if its commit was late.

The oracle is moved above the backup before the first write, because a later jump would expire the restored values.
"""

import asyncio
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Final

from msgspec import Struct

import nokv
from nokv.cli.backup.clocks import cluster_time, source_time_ms
from nokv.cli.backup.dump import PAGE, BackupRefusedError, Pair, Progress
from nokv.cli.backup.files import Chain, Directory, chain, state_in, verify_chain
from nokv.cli.backup.layout import prepared_regions
from nokv.cli.backup.setup import restore_warnings, setup_of
from nokv.cli.backup.source import Source, open_source
from nokv.cli.common.output import duration
from nokv.client.routing.key_range import KeyRange, prefix_end
from nokv.client.watching.tail import history_of
from nokv.proto.ids import Ts, physical_ms, ts_of

BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 512 << 10
"""Size of a batch, which is one log entry: large enough to share a sync, small enough not to delay other writes."""
JUMP_MS_MAX: Final = 3_000
"""Longest jump of the oracle that values of the cluster must tolerate. A crash of its leader causes the same jump."""
EXACT_ATTEMPTS: Final = 20
"""Commits of a batch with expiry times. Only other programs that use its region can delay all of them."""


class Restored(Struct, frozen=True):
    """The result of a restore: how many values were written, how many had expired and were skipped, and the timestamps
    of the backups, beginning with the full backup.

    `kept`, `deleted`: keys of the cluster that the backup lacks. `jump_ms`: how far the oracle was moved forward.
    `delayed`: values that expire later than in the backup, by the duration of a commit.
    `missing`: ranges about which the backup knows nothing. `lead_ms`: see Source.
    """

    keys: int
    value_bytes: int
    expired: int
    chain: tuple[int, ...]
    kept: int
    deleted: int
    jump_ms: int
    delayed: int
    missing: tuple[KeyRange, ...]
    lead_ms: int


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
    db: "nokv.AsyncClient",
    directory: Directory,
    *,
    at: Ts | None = None,
    prefix: bytes = b"",
    jobs: int = 8,
    overwrite: bool = False,
    replace: bool = False,
    reset_clock: bool = False,
    progress: Progress | None = None,
    warn: Callable[[str], None] | None = None,
    files: ExitStack | None = None,
) -> Restored:
    """Write the keys and values of a backup into a cluster.

    Args:
        at: the moment to restore, by default the newest one in the backup.
        prefix: only keys with this prefix are restored, deleted, or a reason to refuse.
        jobs: number of batches written at once.
        overwrite: replace existing keys, and continue an interrupted restore. Keys that are not in the backup stay.
        replace: like `overwrite`, but keys that are not in the backup are deleted.
        reset_clock: do not move the oracle above the timestamp of the backup.
        progress: is first called before any key changes.
        warn: is called before the first write if the cluster lacks access rights or settings that the backup notes.
        files: gets the temporary files, so that a signal handler can remove them. It is closed at the end.

    Raises:
        BackupRefusedError: the backup lacks the moment, the cluster contains keys, or its oracle cannot be moved;
            nothing was changed.
        BackupDamagedError: the backup is damaged; nothing was restored.
        nokv.NokvError: the cluster failed.
        OSError: the disk failed.
    """
    assert jobs > 0
    wanted = KeyRange(prefix, prefix_end(prefix))
    with files or ExitStack() as stack:
        source = await asyncio.to_thread(open_source, stack, directory, at, wanted)
        origin, now = await history_of(db)
        is_own = bool(origin) and origin == source.origin and now > source.newest.ts
        if at is None and is_own and source.choices:
            raise BackupRefusedError(
                "the newest moment of the backup is from this cluster, and may have the mistake or loss that you want "
                f"to undo: choose a moment with --at; the backup covers {source.choices}"
            )
        if not (overwrite or replace) and await _holds_keys(db, wanted):
            raise BackupRefusedError(
                f"the cluster holds keys {'with this prefix ' if prefix else ''}already: restore into an empty "
                "cluster, or give --overwrite (keeps keys that the backup lacks) or --replace (deletes them)"
            )
        if warn is not None and not is_own:
            for warning in restore_warnings(source.setup_directory, await setup_of(db)):
                warn(warning)
        return await _write(
            db, source, wanted, is_own=is_own, jobs=jobs, replace=replace, reset_clock=reset_clock, progress=progress
        )


async def _write(
    db: "nokv.AsyncClient",
    backup: Source,
    wanted: KeyRange,
    *,
    is_own: bool,
    jobs: int,
    replace: bool,
    reset_clock: bool,
    progress: Progress | None,
) -> Restored:
    """See `restore`. `is_own`: the backup is from the present history of this cluster, so both have the same clock."""
    indexes, newest = backup.chain, backup.newest
    missing = [part for gone in indexes[-1][1].missing if not (part := wanted.within(gone.start, gone.end)).is_empty]
    now = await cluster_time(db)
    target_ms = physical_ms(now.ts)
    source_ms = target_ms if is_own else source_time_ms(newest, now.wall_ms)
    jump_ms = source_ms - target_ms + 1 if now.ts <= newest.ts and not reset_clock else 0
    expired = 0

    def live_pairs(start: bytes = b"", end: bytes = b"") -> Iterator[Pair]:
        nonlocal expired
        inside = wanted.within(start, end)
        for pair in () if inside.is_empty else state_in(indexes, inside.start, inside.end):
            if 0 < pair[2] <= source_ms:
                expired += 1
            else:
                yield pair

    kept = 0 if replace else await _count_kept(_extra_keys(db, wanted, live_pairs(), missing), jump_ms)
    if jump_ms > JUMP_MS_MAX:
        for untouched in (*_around(wanted), *missing):
            await _count_kept(_keys_in(db, untouched), jump_ms)
    if jump_ms:
        await _advance_oracle(db, ts_of(source_ms))
    report = progress or (lambda _file, _changes, _bytes: None)
    report("restore", 0, 0)
    deleted = await _delete(db, _extra_keys(db, wanted, live_pairs(), missing)) if replace else 0

    shift_ms = 0 if jump_ms else target_ms - source_ms
    keys = value_bytes = expired_meanwhile = delayed = 0
    turns: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def work(source: Iterator[list[Pair]], borders: Sequence[bytes]) -> None:
        nonlocal keys, value_bytes, expired_meanwhile, delayed
        for batch in source:
            expires = any(expire_ms for _key, _value, expire_ms in batch)
            async with turns[bisect_right(borders, batch[0][0])]:  # other batches only wait here
                written, late = await _write_expiring(db, batch, shift_ms) if expires else (len(batch), 0)
            if not expires:
                await db.put_many({key: value for key, value, _expire_ms in batch})
            delayed += late
            keys += written
            expired_meanwhile += len(batch) - written
            value_bytes += sum(len(key) + len(value) for key, value, _expire_ms in batch)
            report("restore", keys, value_bytes)

    async with prepared_regions(db, live_pairs()):
        borders = [route.region.start for route in await db.cluster.regions()]
        expired = 0  # only the pass that writes counts
        starts = [wanted.start, *(border for border in borders if wanted.has(border) and border != wanted.start)]
        source = in_turn(batches(live_pairs(start, end), borders) for start, end in lanes(starts, jobs))
        async with asyncio.TaskGroup() as group:
            for _ in range(jobs):
                group.create_task(work(source, borders))
    timestamps = tuple(index.ts for _directory, index in indexes)
    expired += expired_meanwhile
    return Restored(
        keys, value_bytes, expired, timestamps, kept, deleted, jump_ms, delayed, tuple(missing), backup.lead_ms
    )


async def _write_expiring(db: "nokv.AsyncClient", batch: Sequence[Pair], shift_ms: int) -> tuple[int, int]:
    """Write a batch in one commit, with its expiry times moved by `shift_ms`. Returns the number of values that had
    not expired, and the number of those that expire too late."""

    async def put_all(tx: "nokv.AsyncTxn") -> tuple["nokv.AsyncTxn", int, int]:
        now_ms, written, expiring = physical_ms(Ts(tx.start_ts)) - shift_ms, 0, 0
        for key, value, expire_ms in batch:
            if not expire_ms:
                await tx.put(key, value)
            elif expire_ms > now_ms:
                await tx.put_until(key, value, expire_ms + shift_ms)
                expiring += 1
            else:
                await tx.delete(key)  # as if the value had been written in time
                continue
            written += 1
        return tx, written, expiring

    for _ in range(EXACT_ATTEMPTS):
        committed, written, expiring = await db.run(put_all)
        if not committed.expiry_delay_ms:
            return written, 0
    return written, expiring


async def _advance_oracle(db: "nokv.AsyncClient", above: Ts) -> None:
    try:
        await db.cluster.advance_timestamps(above)
    except nokv.UsageError as error:
        raise BackupRefusedError(f"{error}; or give --reset-clock (fencing tokens then decrease)") from error


# ---- keys that the backup lacks -------------------------------------------------------------------------------------


def _keys_in(db: "nokv.AsyncClient", keys: KeyRange) -> AsyncIterator["nokv.KV"]:
    return aiter(db.scan(keys.start, keys.end or None, keys_only=True, page=PAGE))


def _around(keys: KeyRange) -> Iterator[KeyRange]:
    """The ranges below and above a range."""
    if keys.start:
        yield KeyRange(b"", keys.start)
    if keys.end:
        yield KeyRange(keys.end, b"")


async def _extra_keys(
    db: "nokv.AsyncClient", wanted: KeyRange, pairs: Iterator[Pair], missing: Sequence[KeyRange]
) -> AsyncIterator["nokv.KV"]:
    """The wanted keys of the cluster that are neither among `pairs`, which are in key order, nor in `missing`."""
    known = b""  # lower than every key
    async for found in _keys_in(db, wanted):
        if known < found.key:
            known = next((key for key, _value, _expire_ms in pairs if key >= found.key), b"")
        if known != found.key and not any(gone.has(found.key) for gone in missing):
            yield found


async def _count_kept(extra: AsyncIterator["nokv.KV"], jump_ms: int) -> int:
    """Count the keys that stay. Raises BackupRefusedError if a jump of the oracle would cut their lives short."""
    kept = 0
    async for found in extra:
        if found.expire_ms and jump_ms > JUMP_MS_MAX:
            raise BackupRefusedError(
                f"the backup's clock is {duration(jump_ms)} ahead of this cluster's clock, and advancing the clock "
                f"would expire keys that the backup lacks, such as {found.key!r:.80}: restore into an empty cluster, "
                "or give --replace (deletes such keys in the restored range) or --reset-clock (fencing tokens then "
                "decrease)"
            )
        kept += 1
    return kept


async def _delete(db: "nokv.AsyncClient", extra: AsyncIterator["nokv.KV"]) -> int:
    """Delete keys in batches. Returns their number."""
    batch: list[bytes] = []
    deleted = 0
    async for found in extra:
        batch.append(found.key)
        deleted += 1
        if len(batch) == BATCH_KEYS:
            await db.delete_many(batch)
            batch = []
    await db.delete_many(batch)
    return deleted


async def _holds_keys(db: "nokv.AsyncClient", keys: KeyRange) -> bool:
    async for _pair in db.scan(keys.start, keys.end or None, limit=1, keys_only=True):
        return True
    return False


# ---- batches --------------------------------------------------------------------------------------------------------


def lanes(borders: Sequence[bytes], count: int) -> list[tuple[bytes, bytes]]:
    """Divide the key space into at most `count` ranges (start, end) with about equally many regions."""
    starts = sorted({b"", *(borders[at * len(borders) // count] for at in range(count))})
    return list(zip(starts, [*starts[1:], b""], strict=True))


def in_turn(sources: Iterable[Iterator[list[Pair]]]) -> Iterator[list[Pair]]:
    """One batch of each source after the other, until all sources have ended."""
    waiting = deque(sources)
    while waiting:
        source = waiting.popleft()
        if (batch := next(source, None)) is not None:
            waiting.append(source)
            yield batch


def batches(pairs: Iterator[Pair], borders: Sequence[bytes]) -> Iterator[list[Pair]]:
    """Divide pairs in key order into batches, at region borders and at the limits."""
    batch: list[Pair] = []
    batch_bytes, region = 0, -1
    for pair in pairs:
        home = bisect_right(borders, pair[0])
        size = len(pair[0]) + len(pair[1])
        if batch and (home != region or len(batch) >= BATCH_KEYS or batch_bytes + size > BATCH_BYTES):
            yield batch
            batch, batch_bytes = [], 0
        region = home
        batch.append(pair)
        batch_bytes += size
    if batch:
        yield batch
