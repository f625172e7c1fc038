"""Creates a backup: it takes one timestamp and scans all ranges at this timestamp, several at once.

Clients continue to write, and the backup does not contain their later writes. All parts are read at the same timestamp,
including those that a resumed backup adds. At most `jobs` scan pages are in memory. An incremental backup also holds
the same number of blocks of its parents.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

import nokv
from nokv.access.rights import KeySet
from nokv.backup.blocks import Change
from nokv.backup.clocks import ClusterTime, cluster_time
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Chain, Directory, PartWriter, chain, state_in, verify_chain
from nokv.backup.index import (
    CHAIN_MAX,
    CONTINUOUS_FORMAT,
    FORMAT,
    PARTIAL_FORMAT,
    SALVAGE_FORMAT,
    BackupIndex,
    Parent,
    Part,
    parts_of,
    ranges_in,
)
from nokv.backup.locations.local import located
from nokv.backup.locations.location import Location
from nokv.backup.locations.threads import in_thread
from nokv.backup.selection import ALL, Selection, Warn, first_key_in
from nokv.backup.setup import Setup, setup_of
from nokv.client.key_range import successor

PAGE: Final = 1_000
"""The number of pairs in a scan page, and the maximum number of changes in a block."""
BLOCK_BYTES: Final = 4 << 20
"""Maximum size of a block, which limits the memory for values of a megabyte."""

Progress = Callable[[str, int, int], None]
"""Receives the file name of a part, the number of changes written, and the bytes read from the cluster."""


async def back_up(
    db: "nokv.AsyncClient",
    path: Path | Location,
    *,
    since: Path | Location | None = None,
    at: ClusterTime | None = None,
    selection: Selection = ALL,
    with_users: bool = False,
    jobs: int = 4,
    progress: Progress | None = None,
    warn: Warn = lambda _text: None,
) -> BackupIndex:
    """Back up the cluster into a directory, or continue an interrupted backup. Returns the complete index.

    Args:
        since: an earlier backup of this cluster; only the differences to it are stored.
        at: the moment of a new backup, by default now.
        selection: the keys to back up.
        with_users: also store all users and roles.
        jobs: number of ranges read at once.
        warn: is called before a new backup begins if the selection is implausible.

    Raises:
        BackupRefusedError: the directory contains a complete backup, or one of another cluster or with another parent.
        SelectionError: the selection is misspelt; nothing was written.
        BackupDamagedError: the directory or the parent is damaged.
        nokv.NokvError: the cluster failed; SnapshotTooOldError if the versions of the timestamp were collected.
        OSError: the disk failed.
    """
    assert jobs > 0
    directory = Directory(path)
    earlier = None if since is None else await in_thread(Directory(since).read_index)
    if earlier and earlier.format == CONTINUOUS_FORMAT:
        raise BackupRefusedError(f"{since} is a continuous backup, which pruning changes: give an ordinary backup")
    # Resolve symbolic links in the parent's path, because a link such as `latest` will soon point to another backup.
    parents = await in_thread(chain, Directory(located(since).resolve())) if since is not None else []
    if len(parents) >= CHAIN_MAX:
        raise BackupRefusedError(f"--since ends a chain of {CHAIN_MAX} backups, the limit: make a full backup")
    # Download or decrypt the parents now, in a thread. Doing so during the scan would block the event loop.
    if parents and parents[-1][0].path.plain is None:
        await in_thread(partial(verify_chain, parents, keep=True))
    setup = await setup_of(db, with_users=with_users)
    index = await _index(db, directory, setup, parents, at, selection, warn)
    await in_thread(setup.write, directory.path)
    indexes = asyncio.Lock()
    queue = [part for part in index.parts if not part.done]
    queue.reverse()
    report = progress or (lambda _file, _changes, _bytes: None)

    # The open snapshot holds back garbage collection until all parts are written.
    async with db.snapshot(at=index.ts, purpose="backup") as snapshot:

        async def work() -> None:
            nonlocal index
            while queue:
                part = await _dump_part(snapshot, directory, queue.pop(), parents=parents, report=report)
                async with indexes:
                    index = await in_thread(directory.add_part, index, part)

        async with asyncio.TaskGroup() as group:
            for _ in range(min(jobs, len(queue))):
                with nokv.low_priority():  # the new task inherits the low priority
                    group.create_task(work())
    assert index.complete
    return index


async def _index(
    db: "nokv.AsyncClient",
    directory: Directory,
    setup: Setup,
    parents: Chain,
    at: ClusterTime | None,
    selection: Selection,
    warn: Warn,
) -> BackupIndex:
    """The index in the directory, or a new one."""
    cluster_id = await db.cluster.id()
    keys = selection.keys
    parent = _parent_of(directory, parents, cluster_id, keys)

    index = await in_thread(directory.read_index)
    if index is None:
        if await in_thread(directory.has_other_files):
            raise BackupRefusedError(f"{directory.path} is not empty and holds no backup: choose an empty directory")
        # Check the right to read before any file is written. Otherwise a refused user would leave an incomplete backup,
        # and the directory could not be used for another selection of keys.
        for wanted in ranges_in(keys):
            await first_key_in(db, wanted)
        await selection.check("the cluster", partial(first_key_in, db), warn)

        await in_thread(setup.make_directory, directory.path)
        regions = [route.region for route in await db.cluster.regions()]
        now = at or await cluster_time(db)
        number = FORMAT if keys.is_everything else PARTIAL_FORMAT
        index = BackupIndex(number, cluster_id, now.ts, now.made, nokv.__version__, parts_of(regions, keys), parent)
        index = await in_thread(directory.begin, index)
    elif not index.complete:
        await in_thread(directory.path.make)

    _check_continuation(directory, index, cluster_id, parent, keys)
    return msgspec.structs.replace(index, parent=parent)  # the parent's directory may have moved, or be a link


def _parent_of(directory: Directory, parents: Chain, cluster_id: int, keys: KeySet) -> Parent | None:
    """The reference to the last of `parents`. Raises BackupRefusedError if a backup cannot build on it."""
    if not parents:
        return None

    base_dir, base = parents[-1]
    if base.format == SALVAGE_FORMAT:
        raise BackupRefusedError(f"{base_dir.path} was read from damaged files: make a full backup")
    if base.cluster_id != cluster_id:
        raise BackupRefusedError(f"{base_dir.path} is a backup of cluster {base.cluster_id}, not {cluster_id}")
    if not keys.is_everything and base.ranges != ranges_in(keys):
        raise BackupRefusedError(f"{base_dir.path} has other keys: give the same --prefix and --table as then")
    if (relative := base_dir.path.relative_to(directory.path)) is None:
        raise BackupRefusedError(f"{base_dir.path} is in another storage: keep an increment beside its parent")
    return Parent(relative, base.ts)


def _check_continuation(
    directory: Directory, index: BackupIndex, cluster_id: int, parent: Parent | None, keys: KeySet
) -> None:
    """Raise BackupRefusedError unless `index` is an unfinished backup of this cluster, parent and keys."""
    if index.format == CONTINUOUS_FORMAT:
        raise BackupRefusedError(f"{directory.path} has a continuous backup: give --follow, or another directory")
    if index.cluster_id != cluster_id:
        raise BackupRefusedError(f"{directory.path} is a backup of cluster {index.cluster_id}, not of {cluster_id}")
    if (index.parent and index.parent.ts) != (parent and parent.ts):
        raise BackupRefusedError(
            f"{directory.path} was begun with another parent: give the same --since, or another directory"
        )
    if index.complete or index.format == SALVAGE_FORMAT or (index.format == PARTIAL_FORMAT and keys.is_everything):
        raise BackupRefusedError(f"{directory.path} already has a backup of {index.made}: choose another directory")
    if index.ranges != ranges_in(keys):
        raise BackupRefusedError(f"{directory.path} was begun with other keys: give the same --prefix and --table")


async def _dump_part(
    snapshot: "nokv.AsyncSnapshot",
    directory: Directory,
    part: Part,
    *,
    parents: Chain,
    report: Progress,
) -> Part:
    """Write the rest of a part. Returns its new entry for the index."""
    start, end = part.bounds()
    # Opening reads the existing file, and must not block the event loop, in which `backup --follow` reads changes.
    writer = await asyncio.to_thread(PartWriter, directory, part)
    try:
        if writer.last_key is not None:
            start = successor(writer.last_key)
        seen_bytes = 0
        block: list[Change] = []
        block_bytes = 0
        if not end or start < end:
            old = state_in(parents, start, end) if parents else iter(())
            async for change in _changes(_pairs(snapshot, start, end), old):
                block.append(change)
                size = len(change[0]) + len(change[1] or b"")
                block_bytes += size
                seen_bytes += size
                if len(block) >= PAGE or block_bytes >= BLOCK_BYTES:
                    writer.add(block)
                    block = []
                    block_bytes = 0
                    report(part.file, writer.changes, seen_bytes)
        writer.add(block)
        finished = await in_thread(writer.finish)
        report(part.file, finished.changes, seen_bytes)
        return finished
    finally:
        writer.close()


Pair = tuple[bytes, bytes, int]
"""Key, value and expiry time (0: never)."""


async def _pairs(snapshot: "nokv.AsyncSnapshot", start: bytes, end: bytes) -> AsyncIterator[Pair]:
    async for pair in snapshot.scan(start, end or None, page=PAGE):
        yield pair.key, pair.value, pair.expire_ms


async def _changes(pairs: AsyncIterator[Pair], old: Iterator[Pair]) -> AsyncIterator[Change]:
    """The changes from `old` to `pairs` in key order."""
    known = next(old, None)
    async for pair in pairs:
        while known is not None and known[0] < pair[0]:
            yield known[0], None, 0
            known = next(old, None)
        if known is not None and known[0] == pair[0]:
            same = known == pair
            known = next(old, None)
            if same:
                continue
        yield pair
    while known is not None:
        yield known[0], None, 0
        known = next(old, None)
