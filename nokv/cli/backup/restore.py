"""Restores a backup: it checks every block first, then writes batches of one region each, several at once.

Damage that is found half way would leave a cluster that is neither empty nor complete, so nothing is written before the
whole chain is checked. Batches follow the regions as they were at the start; a batch that a split divides is written as
a transaction. The order of batches does not matter, because each key is written once.
"""

import asyncio
import time
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct

import nokv
from nokv.cli.backup.dump import BackupRefusedError, Pair, Progress
from nokv.cli.backup.files import Folder, chain, state_in
from nokv.cli.backup.index import BackupIndex
from nokv.proto.ids import Ts, physical_ms

BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 512 << 10
"""Size of a batch, which is one log entry: large enough to share a sync, small enough not to delay other writes."""


class Restored(Struct, frozen=True):
    """The result of a restore: how many values were written, how many had expired and were skipped, and the timestamps
    of the backups, beginning with the full backup."""

    keys: int
    value_bytes: int
    expired: int
    chain: tuple[int, ...]


def verify(path: Folder) -> list[tuple[Folder, BackupIndex]]:
    """Check every file of a backup and its parents against hashes and checksums. Returns the chain.

    Raises:
        BackupDamagedError: a file is damaged.
        OSError: the disk failed.
    """
    indexes = chain(path)
    for folder, index in indexes:
        for part in index.parts:
            folder.verify(part)
    return indexes


async def restore(
    db: "nokv.AsyncClient", folder: Folder, *, jobs: int = 8, overwrite: bool = False, progress: Progress | None = None
) -> Restored:
    """Write the keys and values of a backup into a cluster.

    Args:
        jobs: number of batches written at once.
        overwrite: replace existing keys, and continue an interrupted restore. Keys that are not in the backup stay.

    Raises:
        BackupRefusedError: the cluster contains keys.
        BackupDamagedError: the backup is damaged; nothing was restored.
        nokv.NokvError: the cluster failed.
        OSError: the disk failed.
    """
    assert jobs > 0
    indexes = await asyncio.to_thread(verify, folder)
    if not overwrite and await _holds_keys(db):
        raise BackupRefusedError("the cluster holds keys already: restore into an empty one, or give --overwrite")
    borders = [route.region.start for route in await db.cluster.regions()]
    report = progress or (lambda _file, _changes, _bytes: None)
    source = batches(state_in(indexes, b"", b""), borders)
    clock = OracleClock(physical_ms(Ts(await db.now())))
    keys = value_bytes = expired = 0

    async def work() -> None:
        nonlocal keys, value_bytes, expired
        for batch in source:
            await db.put_many({key: value for key, value, expire_ms in batch if not expire_ms})
            for key, value, expire_ms in batch:
                left_ms = expire_ms - clock.now_ms() if expire_ms else 0
                if left_ms > 0:  # values with an expiry time are written one by one
                    await db.put(key, value, ttl=left_ms / 1000)
                expired += expire_ms > 0 and left_ms <= 0
            keys += len(batch)
            value_bytes += sum(len(key) + len(value) for key, value, _expire_ms in batch)
            report("restore", keys, value_bytes)

    async with asyncio.TaskGroup() as group:
        for _ in range(jobs):
            group.create_task(work())
    return Restored(keys - expired, value_bytes, expired, tuple(index.ts for _folder, index in indexes))


class OracleClock:
    """Estimates the physical time of the oracle: its time at the start of the restore, plus the time that has passed
    since."""

    def __init__(self, physical_ms_now: int) -> None:
        self._ahead_ms = physical_ms_now - time.monotonic_ns() // 1_000_000

    def now_ms(self) -> int:
        """Physical time in milliseconds. The error is at most one round trip."""
        return self._ahead_ms + time.monotonic_ns() // 1_000_000


async def _holds_keys(db: "nokv.AsyncClient") -> bool:
    async for _pair in db.scan(limit=1, keys_only=True):
        return True
    return False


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
