"""Appends the commits of a cluster to a continuous backup as they happen.

Separate tasks read the commits, write them, write bases, and hold back garbage collection. So a slow sync or a large
base does not delay the reads, and the leaders can answer the reads from the recent changes in their memory.

- After a temporary failure of the cluster or the disk, the step is retried without limit. Such failures show as a
  growing lag.
- The follower's hold on the safe point outlives the process, so that the next follower can still read the missed
  commits. The hold is renewed only while the backup advances, so neither a dead follower nor a full disk stops garbage
  collection for long.
- A new span begins if the commits after the position cannot be read any more, or if a file is missing that a restore of
  the newest moment needs.
"""

import asyncio
import time
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final, NoReturn

from msgspec.structs import replace

import nokv
from nokv.backup.clocks import ClusterTime, cluster_time
from nokv.backup.continuous.appenders import appender_of
from nokv.backup.continuous.archive import ROLLED_BACK, Archive, Span, SpanState, Witness
from nokv.backup.continuous.locks import FOLLOW_LOCK, READ_LOCK
from nokv.backup.continuous.log import LogEnd
from nokv.backup.continuous.metrics import FollowerMetrics
from nokv.backup.continuous.moments import time_of
from nokv.backup.dump import back_up, setup_to_store
from nokv.backup.errors import BackupDamagedError, BackupRefusedError, CredentialsExpiredError, StorageUnavailableError
from nokv.backup.files import Directory, chain, verify_chain
from nokv.backup.index import CONTINUOUS_FORMAT, PARTIAL_FORMAT, SALVAGE_FORMAT, BackupIndex
from nokv.backup.locations.threads import REPORT, in_thread
from nokv.backup.setup import setup_of
from nokv.client.tail import Tail, history_of
from nokv.client.watching.spool import size_of
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import KeyChange
from nokv.runtime.backoff import Backoff
from nokv.system import clocks

SYNC_S: Final = 0.1
"""Pause between two writes of the log, unless the buffer is full."""
UPLOAD_S: Final = 1.0
"""Used instead of SYNC_S in object stores and encrypted backups, where each write replaces a whole segment. The pause
is longer because object stores charge for each request."""
BUFFER_BYTES: Final = 16 << 20
"""Maximum size of the changes that are read but not written yet. For an object store, the last transaction may exceed
this limit, because it is written whole."""
RETRY_S: Final = 0.5
"""Pause after a failure, and between two readings of the cluster's setup."""
SUSPECT_S: Final = 1.0
"""After this long without an answer, the follower checks whether the cluster was restarted from older disks."""
HOLD_LIFETIMES: Final = 6
"""The follower's hold on garbage collection lasts this many times `gc.lifetime_ms`, which gives an hour by default, and
at most `gc.hold_ttl_ms_max`."""
RENEW_S: Final = 30.0
"""Longest time between two renewals of the hold, and between two readings of the cluster's clock."""
LEAD_S: Final = 1.0
"""This value serves both as a threshold and as an interval. If the oracle is more than LEAD_S ahead of the nodes'
clocks, its lead is measured every LEAD_S instead of every RENEW_S. An oracle that is ahead runs at half speed, so its
lead changes quickly."""
BASE_LOG_BYTES_MIN: Final = 256 << 20
"""A new base is written when the log after the last base is larger than both this size and that base. So a restore
reads at most about twice the data."""
BASE_CHECK_S: Final = 30.0
CHECKED_SEGMENTS: Final = 2_000
"""Each check of the files lists the segments after the last base. Above this number of segments, checks become rarer,
so that their cost per second stays constant."""
BASE_RETRY_S_MAX: Final = 600.0
"""The pause after a failed base doubles up to this limit, because each attempt reads the cluster again."""
STOP_S: Final = 5.0
"""After a request to stop, the follower tries for at most this long to write the commits from before the request."""
CLOCK_STEP_S: Final = 0.25
"""The follower stops only when its log is complete up to this long after the request to stop. The margin is needed
because the cluster's clock advances in ticks, and must have passed the moment of the request."""
NEW_BASE_NAME: Final = "base.new"

Tell = Callable[[str], None]

_commit_ts: Final = attrgetter("commit_ts")


class _SpanEndedError(Exception):
    """The log of the span cannot be continued. The text says why."""


async def follow(
    db: nokv.AsyncClient,
    archive: Archive,
    stop: asyncio.Event,
    metrics: FollowerMetrics,
    tell: Tell,
    *,
    jobs: int = 4,
    with_users: bool | None = None,
) -> None:
    """Begin or continue a continuous backup, until `stop` is set. An ordinary backup becomes the first base.

    Args:
        tell: receives a line for each event that the operator should know.
        jobs: number of ranges that are read at once for a base.
        with_users: whether to store all users and roles. By default they are stored if the user may read them.

    Raises:
        BackupRefusedError: the directory has other files, a backup of another cluster, or a follower.
        BackupDamagedError: the directory is damaged.
        nokv.NokvError: the cluster refuses the follower, or does not answer before a continuous backup exists.
        OSError: the disk failed before a continuous backup exists.
    """

    def report(error: Exception | None) -> None:
        metrics.failures += error is not None
        tell(f"a request fails, and is repeated: {error}" if error else "the request works again")

    async def run() -> NoReturn:
        REPORT.set(lambda error: follower.get_loop().call_soon_threadsafe(report, error))
        index = await in_thread(_usable_index, archive)
        if index is None or index.format != CONTINUOUS_FORMAT:
            _check_cluster(archive, index, await db.cluster.id())
            async with db.watch():
                pass  # a user who may not read all keys is refused before any file is created
            await setup_to_store(db, lambda text: tell(f"warning: {text}"), with_users=with_users)
            await in_thread(archive.path.make)
        # The executor is shut down before the follower's lock is released, so that no write happens without the lock.
        with await in_thread(archive.following), ThreadPoolExecutor(1, "nokv-backup") as disk:
            await _Follower(db, archive, disk, metrics, tell, jobs, with_users).run()

    async def end() -> None:
        await stop.wait()
        asked_at = time.monotonic()
        while time.monotonic() < asked_at + STOP_S:
            if metrics.complete_at >= asked_at + CLOCK_STEP_S and metrics.setup_at >= asked_at:
                break
            await asyncio.sleep(SYNC_S)
        if metrics.complete_at < asked_at or not metrics.has_base:
            tell("warning: stopping before the last changes can be restored; --status shows the covered times")
        follower.cancel()

    follower, ending = asyncio.create_task(run()), asyncio.create_task(end())
    try:
        await follower
    except asyncio.CancelledError:
        if not ending.done():
            raise
    finally:
        ending.cancel()


def _usable_index(archive: Archive) -> BackupIndex | None:
    """The index of a backup that can be continued; None if the directory is empty."""
    index = archive.read_index()
    if index is None:
        if archive.directory.has_other_files(FOLLOW_LOCK, READ_LOCK):
            raise BackupRefusedError(f"{archive.path} is not empty and holds no backup: choose an empty directory")
    elif index.format in (PARTIAL_FORMAT, SALVAGE_FORMAT):
        raise BackupRefusedError(
            f"{archive.path} has only some prefixes, or was read from stopped nodes: use a new directory"
        )
    elif index.format != CONTINUOUS_FORMAT:
        chain(archive.directory)
    return index


def _check_cluster(archive: Archive, index: BackupIndex | None, cluster_id: int) -> None:
    if index is not None and index.cluster_id != cluster_id:
        raise BackupRefusedError(
            f"{archive.path} is a backup of cluster {index.cluster_id}, not of {cluster_id}: use a new directory"
        )


@dataclass(frozen=True)
class _Follower:
    """Follows one span after the other."""

    db: nokv.AsyncClient
    archive: Archive
    disk: ThreadPoolExecutor
    """Has one thread, which makes all changes of span.json."""
    metrics: FollowerMetrics
    tell: Tell
    jobs: int
    with_users: bool | None

    async def run(self) -> NoReturn:
        span = await self._open()
        while True:
            try:
                await self._cut_damaged_end(span)
                await self._recover_end(span)
                await _SpanFollower(self, span).run()
            except* _SpanEndedError as ended:
                gap = str(ended.exceptions[0])
            self.metrics.gaps += 1
            self.metrics.has_base = False
            ended_at = span.state.position
            await self.write((span.path / NEW_BASE_NAME).remove_tree)
            span = await self._new_span(span, gap)
            self.tell(
                f"gap: moments between {time_of(ended_at)} and {time_of(span.state.position)} cannot be restored, "
                f"because {gap}"
            )

    async def _open(self) -> Span:
        """Open the last span, or begin the first span if there is none."""
        archive = self.archive
        span = await in_thread(self.archive.last_span)
        if span is not None:
            behind_ms = clocks.wall_ms() - span.state.time_at(span.state.position).wall_ms
            self.metrics.complete_at = time.monotonic() - max(0, behind_ms) / 1000
        # Check the index again, because `follow` has checked it before taking the follower's lock.
        index = await in_thread(_usable_index, archive)
        cluster_id = await self.persist("reaching the cluster", self.db.cluster.id)
        _check_cluster(archive, index, cluster_id)
        if span is not None:
            return span
        now = await self.persist("reaching the cluster", partial(cluster_time, self.db))
        if index is None:
            index = BackupIndex(CONTINUOUS_FORMAT, cluster_id, now.ts, now.made, nokv.__version__, ())
            _check_cluster(archive, index := await in_thread(archive.directory.begin, index), cluster_id)
        if index.parts:
            await in_thread(lambda: verify_chain(chain(archive.directory)))
        await in_thread(archive.directory.update_index, lambda found: replace(found or index, format=CONTINUOUS_FORMAT))
        return await self._new_span(None, "", Ts(index.ts) if index.parts else None)

    async def _cut_damaged_end(self, span: Span) -> None:
        """If the end of the log is damaged, move the position back so that these changes are read again.

        A disk that ignores syncs, or a copy of a growing directory, can lose the end of the log. The cluster probably
        still has these changes.
        """
        try:
            intact = await self.write(partial(span.log.intact_end, span.state.end))
        except BackupDamagedError as error:
            raise _SpanEndedError(f"the backup was damaged: {error}") from error
        if intact is not None:
            end, position = intact
            # Never move the position below the first base, because that base can be restored without any log.
            position = max(position, span.first or position)
            self.tell(f"the log is damaged after {time_of(position)}: reading the later changes again")
            await self.write(
                partial(span.write, replace(span.state, end=end, position=position, next_base=Ts(0), witness=None))
            )

    async def _recover_end(self, span: Span) -> None:
        """Record in span.json the commits that an earlier follower has written to the log just before it ended."""
        end, last = await self.write(partial(appender_of(span.log).recover, span.state.end))
        if last is not None:
            position = max(span.state.position, last.commit_ts)
            state = replace(span.state, end=end, position=position, witness=Witness.of(last))
            await self.write(partial(span.write, state))

    async def _new_span(self, previous: Span | None, gap: str, base_ts: Ts | None = None) -> Span:
        """Begin a span now, or at the timestamp of an existing base."""
        now = await self.persist("reaching the cluster", partial(cluster_time, self.db))
        origin, ts = await self.persist("reaching the cluster", partial(history_of, self.db))
        if base_ts is not None:
            origin = origin if origin - 1 <= base_ts <= ts else Ts(0)
            ts = base_ts
        begin = ClusterTime(ts, physical_ms(ts) - now.lead_ms)
        return await self.write(partial(self.archive.begin_span, previous, SpanState.new(origin, begin, gap, previous)))

    async def write[T](self, change: Callable[[], T]) -> T:
        """Run a change of the files in the `disk` thread, and retry it after temporary errors."""
        return await self.persist("writing the backup", partial(in_thread, change, executor=self.disk))

    async def persist[T](self, activity: str, step: Callable[[], Awaitable[T]]) -> T:
        """Repeat a step until it succeeds or raises a permanent error."""
        has_failed = False
        while True:
            try:
                result = await step()
            except (nokv.NokvError, OSError) as error:
                if not _can_end(error):
                    raise
                self.metrics.failures += 1
                if not has_failed:
                    self.tell(f"{activity} fails, and is repeated: {error}")
                has_failed = True
                await asyncio.sleep(RETRY_S)
            else:
                if has_failed:
                    self.tell(f"{activity} works again")
                return result


def _can_end(error: Exception) -> bool:
    if isinstance(error, nokv.SnapshotTooOldError | nokv.WatchCompactedError | CredentialsExpiredError):
        return False
    return not isinstance(error, nokv.NokvError) or error.retryable or error.outcome == "unknown"


class _SpanFollower:
    """The tasks that continue one span."""

    def __init__(self, follower: _Follower, span: Span) -> None:
        self._follower: Final = follower
        self._metrics: Final = follower.metrics
        self._span: Final = span
        self._tail: Final = Tail(follower.db, span.state.origin)
        self._lead_ms = span.state.lead_ms
        self._segments = 0
        self._appender: Final = appender_of(span.log)
        self._partial_end: LogEnd | None = None
        """The end of the log while it has only a part of its last commit. Such an end is never recorded in span.json,
        so readers never see half of a commit."""
        self._state_turn: Final = asyncio.Lock()
        """Serialises the writes of span.json. A failed write may have taken effect, so it must be repeated before any
        other write."""

        self._read_ts = span.state.position
        """All commits up to this timestamp are in the log or in the buffer."""
        self._complete_at = 0.0
        """The time of `_read_ts` on the monotonic clock."""
        self._witness = span.state.witness
        self._buffer: list[KeyChange] = []
        self._buffer_bytes = 0
        self._changed: Final = asyncio.Condition()
        """Notified when the buffer or the span's position changes."""

    async def run(self) -> None:
        """Run all tasks until one fails. Raises an ExceptionGroup, which contains _SpanEndedError if the next span must
        begin."""
        self._follower.tell(f"following from {time_of(self._read_ts)} in {self._span.path}")
        with closing(self._tail):
            async with asyncio.TaskGroup() as group:
                for task in (
                    self._read,
                    self._write,
                    self._write_bases,
                    self._hold,
                    self._measure_lead,
                    self._note_setup,
                ):
                    group.create_task(task())

    # ---- the log ----------------------------------------------------------------------------------------------------

    async def _read(self) -> NoReturn:
        try:
            while True:
                await self._follower.persist("reading the changes", self._read_window)
        except nokv.HistoryChangedError:
            gap = "the history of the cluster was changed by a restore, a recovery or a new foundation"
        except nokv.SnapshotTooOldError:
            gap = "garbage collection removed changes before the follower had read them"
        except _SpanEndedError as error:
            gap = str(error)
        await self._wait_for(lambda: self._span.state.position == self._read_ts)
        raise _SpanEndedError(gap)

    async def _read_window(self) -> None:
        with closing(await self._tail.read(self._read_ts)) as window:
            if time.monotonic() > self._complete_at + SUSPECT_S:
                await self._check_witness()
            while not window.is_done:
                await self._wait_for(lambda: self._buffer_bytes < BUFFER_BYTES)
                changes = window.take(whole=self._appender.needs_whole_commits)
                self._buffer += changes
                self._buffer_bytes += sum(map(size_of, changes))
                complete = bisect_right(changes, window.taken_ts, key=_commit_ts)
                self._witness = Witness.of(changes[complete - 1]) if complete else self._witness
                self._read_ts = window.taken_ts
                behind_ms = physical_ms(window.read_ts) - physical_ms(window.taken_ts)
                self._complete_at = self._tail.read_at - behind_ms / 1000
                await self._notify()

    async def _check_witness(self) -> None:
        """End the span if the cluster lacks the last change that was read. This detects a cluster that was started from
        older disks, which keeps its origin (the first timestamp of its history) but lacks the latest commits."""
        witness = self._witness
        ts = self._read_ts
        if witness is not None and not witness.agrees(await self._tail.value(witness.key, ts), ts):
            raise _SpanEndedError(ROLLED_BACK)

    async def _write(self) -> NoReturn:
        while True:
            await self._wait_for(lambda: bool(self._buffer) or self._read_ts > self._span.state.position)
            changes = self._buffer
            complete_at = self._complete_at
            self._buffer = []
            self._buffer_bytes = 0
            position = self._read_ts
            witness = self._witness
            await self._notify()
            await self._append(changes, position, witness)
            self._metrics.complete_at = complete_at
            self._metrics.changes += len(changes)
            await self._notify()
            with suppress(TimeoutError):
                async with asyncio.timeout(UPLOAD_S if self._span.path.plain is None else SYNC_S):
                    await self._wait_for(lambda: self._buffer_bytes >= BUFFER_BYTES)

    async def _append(self, changes: list[KeyChange], position: Ts, witness: Witness | None) -> None:
        span = self._span
        part = [change for change in changes if change.commit_ts > position]
        if position > span.state.position:
            end = await self._extended([change for change in changes if change.commit_ts <= position])
            async with self._state_turn:
                state = replace(span.state, position=position, end=end, witness=witness, lead_ms=self._lead_ms)
                await self._follower.write(partial(span.write, state))
            self._partial_end = None
        if part:
            self._partial_end = await self._extended(part)

    async def _extended(self, changes: list[KeyChange]) -> LogEnd:
        """The end of the log after writing changes to it."""
        state = self._span.state
        end, position = (state.end, state.position) if self._partial_end is None else (self._partial_end, 0)
        return await self._follower.write(partial(self._appender.append, end, position, changes)) if changes else end

    async def _wait_for(self, is_reached: Callable[[], bool]) -> None:
        async with self._changed:
            await self._changed.wait_for(is_reached)

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    # ---- bases ------------------------------------------------------------------------------------------------------

    async def _write_bases(self) -> NoReturn:
        span = self._span
        write = self._follower.write
        backoff = Backoff(RETRY_S, BASE_RETRY_S_MAX)
        await self._check_files()
        # Wait for the first successful read of changes, which proves that the cluster still has the history of this
        # span. A base of a cluster that was replaced or rolled back would not match the span's log.
        await self._wait_for(lambda: self._complete_at > 0)
        while True:
            if not span.state.next_base:
                while not await write(self._needs_base):
                    await asyncio.sleep(BASE_CHECK_S * max(1, self._segments / CHECKED_SEGMENTS))
                    await self._check_files()
                async with self._state_turn:
                    await write(partial(span.write, replace(span.state, next_base=span.state.position)))
            try:
                await self._write_base(span.state.next_base)
                backoff.reset()
            except* (nokv.NokvError, OSError, BackupDamagedError, BackupRefusedError) as errors:
                self._metrics.failures += 1
                self._follower.tell(f"the base has failed, and begins again: {errors.exceptions[0]}")
                backoff.next()
            await write((span.path / NEW_BASE_NAME).remove_tree)  # on a full disk, the log needs the space
            async with self._state_turn:
                await write(partial(span.write, replace(span.state, next_base=Ts(0))))
            await asyncio.sleep(backoff.pause)
            await self._check_files()

    async def _check_files(self) -> None:
        check = partial(in_thread, self._span.check_newest)
        try:
            self._metrics.has_base = await self._follower.persist("checking the backup", check)
        except BackupDamagedError as error:
            self._metrics.has_base, found_at = False, time.monotonic()
            self._follower.tell(f"the newest moments cannot be restored, so a new base follows: {error}")
            # Before the span ends, log all commits up to now. If an operator puts the missing file back, these moments
            # can be restored again.
            await self._wait_for(lambda: self._metrics.complete_at >= found_at)
            raise _SpanEndedError(f"the backup was damaged: {error}") from error

    def _needs_base(self) -> bool:
        if not (bases := self._span.bases()):
            return True
        newest = max(bases)
        sizes = self._span.log.segments(newest).values()
        self._segments, log_bytes = len(sizes), sum(sizes)
        if log_bytes < BASE_LOG_BYTES_MIN:
            return False
        with suppress(BackupDamagedError):  # if the newest base is damaged, a new base is needed anyway
            return log_bytes > sum(part.file_bytes for _, index in chain(bases[newest]) for part in index.parts)
        return True

    async def _write_base(self, ts: Ts) -> None:
        """Write or continue the base at a timestamp."""
        follower = self._follower
        span = self._span
        fresh = Directory(span.base_path(ts).draft(span.path / NEW_BASE_NAME))

        async def attempt() -> None:
            index = await in_thread(fresh.read_index)
            if index is not None and index.ts != ts:
                raise BackupDamagedError(f"{fresh.path} was begun at another timestamp")
            if index is None or not index.complete:
                await back_up(
                    follower.db,
                    fresh.path,
                    at=span.state.time_at(ts),
                    jobs=follower.jobs,
                    with_users=follower.with_users,
                )

        while ts not in await follower.write(span.bases):
            try:
                await attempt()
                await follower.write(partial(span.base_path(ts).publish, fresh.path))
            except* (nokv.NokvError, StorageUnavailableError) as errors:
                if not all(map(_can_end, errors.exceptions)):
                    raise
                self._metrics.failures += 1
                await asyncio.sleep(RETRY_S)
        self._metrics.has_base = True
        follower.tell(f"the base of {time_of(ts)} is complete")

    # ---- the cluster's clock and setup ------------------------------------------------------------------------------

    async def _measure_lead(self) -> NoReturn:
        while True:
            # Wait for the next successful read of changes, which proves that the cluster still has the history of this
            # span. If the cluster was replaced or rolled back, its oracle may be ahead of the clocks by a different
            # amount, which must not be stored in this span.
            await self._wait_for(partial(self._has_read_above, self._read_ts))
            with suppress(nokv.NokvError):  # `_read` reports failures of the cluster
                self._lead_ms = (await cluster_time(self._follower.db)).lead_ms
            await asyncio.sleep(LEAD_S if self._lead_ms > LEAD_S * 1000 else RENEW_S)

    async def _note_setup(self) -> NoReturn:
        """Keep the stored setup about as current as the log, because it says whether the keys are protected."""
        follower = self._follower
        stored, stored_at = None, 0.0
        while True:
            read_at = time.monotonic()
            try:
                setup = await setup_of(follower.db, with_users=follower.with_users)
                now = Ts(await follower.db.now())
            except nokv.PermissionDeniedError:
                raise
            except nokv.NokvError:  # `_read` reports failures of the cluster
                await asyncio.sleep(RETRY_S)
                continue
            # Store the setup only after a later read of changes has succeeded. That read proves that the setup does not
            # come from a cluster that was replaced or rolled back since this span began.
            if setup != stored or read_at > stored_at + RENEW_S:  # a renewal replaces lost files
                await self._wait_for(partial(self._has_read_above, now))
                await follower.write(partial(setup.write, self._span.path))
                stored, stored_at = setup, read_at
            self._metrics.setup_at = read_at
            await asyncio.sleep(RETRY_S)

    def _has_read_above(self, ts: Ts) -> bool:
        return self._read_ts > ts

    # ---- garbage collection -----------------------------------------------------------------------------------------

    async def _hold(self) -> NoReturn:
        db = self._follower.db
        renewed_at = Ts(0)
        while True:
            state = self._span.state
            limits = db.limits
            ttl_ms = min(HOLD_LIFETIMES * limits.gc_lifetime_ms, limits.gc_hold_ttl_ms_max)
            pause_s = min(RENEW_S, max(RETRY_S, min(limits.gc_lifetime_ms, ttl_ms) / 4000))
            if state.position > renewed_at:
                try:
                    await self._tail.hold(state.hold, state.next_base or state.position, ttl_ms)
                    renewed_at = state.position
                except nokv.NokvError as error:
                    if _can_end(error):
                        pause_s = RETRY_S
                    elif not isinstance(error, nokv.SnapshotTooOldError):  # `_read` reports collected history
                        self._follower.tell(f"garbage collection cannot be held back: {error}")
            await asyncio.sleep(pause_s)
