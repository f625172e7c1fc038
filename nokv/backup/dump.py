"""Creates a backup: it takes one timestamp and scans all ranges at this timestamp, several at once.

Clients continue to write, and the backup does not contain their later writes. All parts are read at the same timestamp,
including those that a resumed backup adds. Each job holds one block and two scan pages in memory. An incremental
backup also holds one block of each parent for each job.
"""

import asyncio
from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

import nokv
from nokv.access.rights import KeySet
from nokv.backup.blocks import Change, Pair, in_blocks, offsets_of, size_of, sizes_of
from nokv.backup.clocks import ClusterTime, cluster_time
from nokv.backup.continuous.archive import STATE_NAME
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
from nokv.client._async.scan import next_page
from nokv.client.key_range import successor

PAGE: Final = 1_000
"""The number of pairs in a scan page, and the maximum number of changes in a block."""
BLOCK_BYTES: Final = 4 << 20
"""Maximum size of a block, which limits the memory for values of a megabyte."""
TURNS_TO_SEND: Final = 2
"""Turns of the event loop until a new task has sent its request: one runs the task, and one flushes the connection."""

Progress = Callable[[str, int, int], None]
"""Receives the file name of a part, the number of changes written, and the bytes read from the cluster."""


async def back_up(
    db: nokv.AsyncClient,
    path: Path | Location,
    *,
    since: Path | Location | None = None,
    at: ClusterTime | None = None,
    selection: Selection = ALL,
    with_users: bool | None = None,
    jobs: int = 4,
    progress: Progress | None = None,
    warn: Warn = lambda _text: None,
) -> BackupIndex:
    """Back up the cluster into a directory, or continue an interrupted backup. Returns the complete index.

    Args:
        since: an earlier backup of this cluster; only the differences to it are stored.
        at: the moment of a new backup, by default now.
        selection: the keys to back up.
        with_users: whether to store all users and roles. By default they are stored if the user may read them.
        jobs: number of ranges read at once.
        warn: is called if the selection is implausible, or the user may not read the users.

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
    if earlier and since and (earlier.format == CONTINUOUS_FORMAT or await in_thread(_is_base, located(since))):
        raise BackupRefusedError(
            f"{since} belongs to a continuous backup, which pruning changes: give an ordinary backup"
        )
    # Resolve symbolic links in the parent's path, because a link such as `latest` will soon point to another backup.
    parents = await in_thread(chain, Directory(located(since).resolve())) if since is not None else []
    if len(parents) >= CHAIN_MAX:
        raise BackupRefusedError(f"--since ends a chain of {CHAIN_MAX} backups, the limit: make a full backup")
    # Download or decrypt the parents now, in a thread. Doing so during the scan would block the event loop.
    if parents and parents[-1][0].path.plain is None:
        await in_thread(partial(verify_chain, parents, keep=True))
    # The owner of some prefixes must not be advised to get the password hashes of all users.
    setup = await setup_to_store(db, warn if selection.keys.is_everything else lambda _: None, with_users=with_users)
    index = await _index(db, directory, parents, at, selection, warn)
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


async def setup_to_store(db: nokv.AsyncClient, warn: Warn, *, with_users: bool | None) -> Setup:
    """Like `setup_of`, and tells the operator if the backup will lack the users."""
    setup = await setup_of(db, with_users=with_users)
    if setup.policy is None and with_users is None:
        warn("this user may not read the users and roles, so the backup lacks them: grant its role --gateway")
    return setup


def _is_base(path: Location) -> bool:
    """Whether a backup is a base in a span of a continuous backup."""
    resolved = path.resolve()
    return resolved.name.startswith("base-") and bool((resolved / "..").entries(STATE_NAME).files)


async def _index(
    db: nokv.AsyncClient,
    directory: Directory,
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
        # Check the permission to read before any file is written. Otherwise a refused user would leave an incomplete
        # backup, and the directory could not be used for another selection of keys.
        for wanted in ranges_in(keys):
            await first_key_in(db, wanted)
        await selection.check("the cluster", partial(first_key_in, db), warn)

        await in_thread(directory.path.make)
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
        raise BackupRefusedError(f"{base_dir.path} may lack acknowledged writes: make a full backup")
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
    snapshot: nokv.AsyncSnapshot,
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
        blocks = _Blocks(writer, partial(report, part.file))
        if not end or start < end:
            differences = _Differences(state_in(parents, start, end))
            async with aclosing(_pages(snapshot.scan(start, end or None, page=PAGE))) as pages:
                async for page in pages:
                    if parents:
                        blocks.add_each(differences.up_to(page))
                    else:
                        blocks.add(page, sizes_of(page))
            blocks.add_each(differences.rest())
        writer.add(blocks.pending)
        finished = await in_thread(writer.finish)
        report(part.file, finished.changes, blocks.seen_bytes)
        return finished
    finally:
        writer.close()


async def _pages(scan: nokv.AsyncScan) -> AsyncGenerator[list[Pair]]:
    """The pages of a scan. The node reads the next page while the caller compresses the current page."""
    reading = asyncio.create_task(next_page(scan))
    try:
        while (page := await reading) is not None:
            reading = asyncio.create_task(next_page(scan))
            for _ in range(TURNS_TO_SEND):
                await asyncio.sleep(0)
            yield page
    finally:
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


class _Blocks:
    """Collects changes, and writes a block whenever they reach PAGE changes or BLOCK_BYTES."""

    def __init__(self, writer: PartWriter, report: Callable[[int, int], None]) -> None:
        self._writer: Final = writer
        self._report: Final = report
        self.pending: list[Change] = []
        self._pending_bytes = 0
        self.seen_bytes = 0

    def add(self, changes: Sequence[Change], sizes: Iterable[int]) -> None:
        """Add changes with their sizes. Raises OSError."""
        offsets = offsets_of(sizes)
        at = 0
        while at < len(changes):
            full = bisect_left(offsets, offsets[at] + BLOCK_BYTES - self._pending_bytes, at)
            stop = min(len(changes), at + PAGE - len(self.pending), full)
            self.pending += changes[at:stop]
            self._pending_bytes += offsets[stop] - offsets[at]
            self.seen_bytes += offsets[stop] - offsets[at]
            at = stop
            if len(self.pending) >= PAGE or self._pending_bytes >= BLOCK_BYTES:
                self._writer.add(self.pending)
                self.pending = []
                self._pending_bytes = 0
                self._report(self._writer.changes, self.seen_bytes)

    def add_each(self, changes: Iterable[Change]) -> None:
        """Add changes of which there may be more than fit into memory. Raises OSError."""
        for block in in_blocks(changes, size_of):
            self.add(block, map(size_of, block))


class _Differences:
    """Finds the changes from the pairs of the parents to the pages of a scan, in key order."""

    def __init__(self, old: Iterator[Pair]) -> None:
        self._old: Final = old
        self._known = next(old, None)

    def up_to(self, page: list[Pair]) -> Iterator[Change]:
        """The changes up to the last key of the next page."""
        for pair in page:
            while self._known is not None and self._known[0] < pair[0]:
                yield self._known[0], None, 0
                self._known = next(self._old, None)
            if self._known != pair:
                yield pair
            if self._known is not None and self._known[0] == pair[0]:
                self._known = next(self._old, None)

    def rest(self) -> Iterator[Change]:
        """The deletions after the last page."""
        while self._known is not None:
            yield self._known[0], None, 0
            self._known = next(self._old, None)
