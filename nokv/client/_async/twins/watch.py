"""The watch of an asynchronous client. The twin for threads is in `_sync/twins`."""

import asyncio
import builtins
import math
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from types import TracebackType
from typing import Any, Final, Self

from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.reads import Reads
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client._async.twins.watch_feed import Feed, Feeds
from nokv.client._async.twins.watch_reader import RangeReader, ReaderParts, Subject
from nokv.client.calls.call_context import CallContext
from nokv.client.deadline import block_deadline
from nokv.client.errors import NokvError, SnapshotTooOldError, TimeoutError, UsageError, WatchCompactedError
from nokv.client.key_range import KeyRange
from nokv.client.results import Change
from nokv.client.timestamps import checked_moment, watch_position
from nokv.client.watching.delivery import Commit, Decode, Delivery
from nokv.proto.ids import Ts

PROGRESS_S: Final = 1.0
"""The interval at which a watch with `progress` reports its position while nothing changes."""
NO_CHANGE: Final = "watch: no change arrived within the timeout; the watch stays usable"


class ChangeSource:
    """Reads changes for one watch, from a feed that covers the watch's position."""

    def __init__(
        self, feeds: Feeds, wanted: KeyRange, since: int | datetime | None, *, previous: bool, progress: bool
    ) -> None:
        # Constant
        self._feeds = feeds
        self._parts = feeds.parts
        self._wanted = wanted
        self._previous = previous
        self._progress = progress

        # Volatile
        self._since = None if since is None else checked_moment(since)
        self.position = 0
        """The watch has taken all changes up to this timestamp. It is 0 until the watch has begun."""
        self._origin = Ts(0)
        """The first timestamp of the cluster that has issued `position`. A cluster that replaces it has another
        origin."""
        self._feed: Feed | None = None
        self._told_at = 0.0
        """When the last change was returned, on the clock of the loop."""
        self._is_asked = False
        """Whether `request_progress` was called, and `take` has not reported the progress yet."""
        self.closed = False

    async def begin(self) -> None:
        """Take the position at which the watch begins, and fence the range (see `nokv.client.routing.fences`).

        Raises:
            UsageError, HistoryChangedError: see `watch_position`. NokvError: the oracle or a region does not answer.
        """
        if self.position or self.closed:
            return
        with self._parts.begin("watch") as ctx:
            ts = await self._parts.oracle.get_timestamp(ctx)
            origin = self._parts.oracle.origin
            position = ts if self._since is None else watch_position(self._since, origin=origin, now=ts)
            await RangeReader(self._parts, Subject(self._wanted, False, origin), ctx).fence(ts)
        self.position = self.position or position  # another task may have begun the watch meanwhile
        self._origin = origin
        self._told_at = self._parts.sender.net.now()

    async def take(self, due: float = math.inf) -> list[Commit]:
        """Wait for changes and return them. An empty list means that the watch was closed.

        Raises:
            TimeoutError: no change arrived before `due`.
            WatchCompactedError: garbage collection has removed changes after `position`.
            NokvError: a retry cannot help.
        """
        net = self._parts.sender.net
        await self.begin()
        while not self.closed:
            net.check()
            feed = self._feed
            if feed is None or not feed.has(self.position) or self.position >= feed.end:
                feed = self._join()
            now = net.now()
            before = self.position
            commits, self.position = feed.after(before)
            if commits:
                self._told_at = now
                return commits
            advanced = self.position > before
            if advanced and (self._is_asked or (self._progress and now >= self._told_at + PROGRESS_S / 2)):
                self._told_at = now
                self._is_asked = False
                return [Commit(self.position, (Change("progress", b"", None, self.position),))]
            if now >= due:
                raise TimeoutError(NO_CHANGE)
            if self._is_asked:
                feed.read_now()
            await self._wait(feed, due)
        return []

    def request_progress(self) -> None:
        """Let `take` return progress after the next read of the range."""
        self._is_asked = True
        if self._feed is not None:
            self._feed.read_now()

    def _join(self) -> Feed:
        """Join the feed that covers this position and is furthest ahead."""
        feed = self._feeds.find(Subject(self._wanted, self._previous, self._origin), self.position)
        if feed is not self._feed:
            if self._feed is not None:
                self._feed.leave(self)
            self._feed = feed
            feed.watches.add(self)
        return feed

    async def _wait(self, feed: Feed, due: float) -> None:
        idle_s = PROGRESS_S if self._progress else self._feeds.idle_s
        try:
            async with asyncio.timeout_at(None if due == math.inf else due):
                await feed.wait(self, idle_s)
        except builtins.TimeoutError:
            pass
        except SnapshotTooOldError as error:
            # Garbage collection has passed the feed. A watch that is ahead of the feed and not below the safe point has
            # lost nothing, so it gets no error, and `take` continues in another feed.
            if not self.closed and self.position < max(error.safepoint, feed.end + 1):
                raise _compacted(error, self.position) from None
        except NokvError as error:
            if isinstance(error, WatchCompactedError):
                error.position = self.position
            if not self.closed:
                raise

    def close(self) -> None:
        """End the watch. A `take` that waits returns an empty list."""
        if not self.closed:
            self.closed = True
            if self._feed is not None:
                self._feed.leave(self)
                self._feed = None


def _compacted(error: SnapshotTooOldError, position: int) -> WatchCompactedError:
    text = (
        f"garbage collection has removed changes after {position}: take a new snapshot, and watch from its timestamp; "
        f"{error.safepoint} is the earliest timestamp at which a watch can begin"
    )
    return WatchCompactedError(text, position=position, earliest=error.safepoint)


class AsyncWatch[T](AsyncIterator[T]):
    """The changes of a key range as they happen. Get one from `client.watch()`, and iterate over it in a `with` block.

    It never ends by itself. While the cluster cannot be reached, it waits. One task at a time may use it.
    """

    def __init__(self, source: ChangeSource, delivery: Delivery[T]) -> None:
        self._source = source
        self._delivery = delivery

    def decoded(self, decode: Decode) -> AsyncWatch[Any]:
        """The same watch for a space. `decode` returns None for changes to leave out."""
        return AsyncWatch(self._source, self._delivery.decoded(decode))

    @property
    def position(self) -> int:
        """Every change up to this timestamp was returned. Pass it as `since` to continue later, or elsewhere.

        Raises:
            UsageError: the watch has not begun.
        """
        if not self._source.position:
            raise UsageError("the watch has not begun: enter its with block, or read a change first")
        return self._delivery.position(self._source.position)

    async def __aenter__(self) -> Self:
        """Begin the watch. It returns every change that a later read does not see, and all changes after `since`.

        Raises:
            UsageError: `since` is no timestamp. HistoryChangedError: it is not from the history of this cluster.
            NokvError: the cluster cannot be reached.
        """
        await self._source.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        """The next change. Nothing is lost if the caller is cancelled.

        Raises:
            WatchCompactedError: garbage collection has removed the next changes.
            TimeoutError: no change arrived within the enclosing `nokv.deadline`.
            CodecError: a space cannot decode the change. NokvError: a retry cannot help.
        """
        while (found := self._delivery.take()) is None:
            commits = await self._source.take(block_deadline())
            if not commits:
                raise StopAsyncIteration
            self._delivery.add(commits)
        return found

    def request_progress(self) -> None:
        """Return a change of the kind "progress" within milliseconds, also without `progress=True`.

        To wait for everything that is committed now, call `now()` first, then iterate until `position` reaches that
        timestamp.
        """
        self._source.request_progress()

    def close(self) -> None:
        """End the watch. An iteration that waits ends, too."""
        self._source.close()


class AsyncWatches:
    """Makes the watches of one client."""

    def __init__(
        self,
        begin: Callable[[str], CallContext],
        sender: RequestSender,
        oracle: AsyncOracle,
        reads: Reads,
        resolver: LockResolver,
        protected: ProtectedTimestamps,
    ) -> None:
        """`begin` begins a call that the program has made."""
        self.parts: Final = ReaderParts(begin, sender, oracle, reads, resolver, protected)
        self.feeds: Final = Feeds(self.parts)

    def watch(
        self, wanted: KeyRange, since: int | datetime | None, *, previous: bool, progress: bool, batches: bool
    ) -> AsyncWatch[Any]:
        """A new watch."""
        source = ChangeSource(self.feeds, wanted, since, previous=previous, progress=progress)
        return AsyncWatch(source, Delivery(batches=batches))
