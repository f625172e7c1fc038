"""A feed reads the changes of a key range for all watches of a client that need them at the time.

A feed is a stretch of the range's history: it has all changes after `begin` and up to `end`, and continues at `end`
while a watch waits there. A watch reads from any feed of its range that covers the watch's position. So watches of the
same range that keep up share one feed, and each change is requested once.

- A feed sends requests only while a watch waits. It stops when no watch has waited for LINGER_S.
- A feed keeps a change until all its watches have taken it, but at most BUFFER_BYTES_MAX in total. A watch that falls
  behind further reads the changes again, in a feed that begins at its position.
- A watch that is ahead of a feed joins it only if the feed is about to reach the watch. So no watch waits for the
  backlog of another watch.
- Transient failures are retried for as long as a watch waits. Any other error ends the feed and reaches all watches
  that wait. If garbage collection has passed the feed but not the position of a watch, that watch continues in another
  feed.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from contextvars import Context
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Any, Final, Protocol
from weakref import WeakSet, WeakValueDictionary

from nokv.client._async.twins.watch_hold import CatchUpHold
from nokv.client._async.twins.watch_reader import RangeReader, ReaderParts, Subject
from nokv.client.base.backoff import retry_backoff
from nokv.client.base.forks import Forkable
from nokv.client.connections.async_net import fail, settle
from nokv.client.errors import ClientClosedError, HistoryChangedError, NokvError
from nokv.client.results import Change
from nokv.client.watching.delivery import Commit
from nokv.client.watching.expiries import Expiries, Expiry
from nokv.client.watching.spool import CHANGE_BYTES, size_of
from nokv.client.watching.window import Window
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import KeyChange

BUFFER_BYTES_MAX: Final = 16 << 20
"""The most bytes of changes that a feed keeps for slower watches."""
WINDOW_BYTES_MAX: Final = 4 << 20
"""The bytes of changes that a window keeps in memory and adds to the feed at once. A larger transaction is
added whole."""
TAKEN_MAX: Final = 512
"""The most commits that a watch takes at once."""
TAKEN_BYTES_MAX: Final = 128 << 10
"""The most bytes that a watch takes at once. A larger transaction is taken whole. The limit is small, because these
bytes stay in memory if the program stops iterating."""
IDLE_S: Final = 5.0
"""How long a feed waits for a change before it reads the range anyway, to keep its position recent.

This time also determines how soon an idle watch notices revoked permissions ("about 5 s" in docs/operate/access.md).
nokv/router/guard.py checks the permissions when a request arrives, and does not end a request that already waits. So
the watch fails only with its next request. A client with many ranges waits longer than IDLE_S. Its watches notice
within about the guard's WAIT_MS_MAX, which limits how long one request waits.
"""
IDLE_READS_PER_S: Final = 50
"""A client with many ranges waits longer than IDLE_S, so that all its idle feeds together read about this often."""
IDLE_S_MAX: Final = 60.0
"""The upper limit of `Feeds.idle_s` for a client with many ranges. It is also how late a watch may notice a leader that
hangs."""
AHEAD_MS_MAX: Final = round(IDLE_S * 1000) + 1000
"""How far a watch may be ahead of a feed that it joins. The end of an idle feed is usually up to IDLE_S old."""
LINGER_S: Final = 1.0
"""How long a feed stays ready while its watches process changes. Most watches soon wait for further changes."""
PERIOD_S: Final = 0.005
"""Shortest time between two reads."""
BUSY_PERIOD_S: Final = 0.01
"""Shortest time between two reads while each read returns several changes. Most of the cost is per read, not per
change, so this period determines both the cost of a watch and its delay of about half a period
(`python -m ops.cluster_tests watch-cost`)."""
WAIT_AGAIN_S: Final = 1.0
"""While each read returns several changes, a feed skips `wait_for_change` before a read. The feed still makes that call
at this interval and when a region has a new leader, because a leader records recent changes only while it gets these
requests."""


_ts: Final = attrgetter("ts")
_size_bytes: Final = attrgetter("size_bytes")
_new_change: Final[Callable[[type[Change[Any, Any]], tuple[object, ...]], Change[bytes, bytes]]] = tuple.__new__
"""Creates a `Change` in half the time that calling the class takes."""


class Reader(Protocol):
    """The part of a watch that its feed uses."""

    position: int
    """The watch has taken all changes up to this timestamp."""


class Feed:
    """The changes of one range from `begin` on."""

    def __init__(self, parts: ReaderParts, subject: Subject, position: int, siblings: _Siblings) -> None:
        # Constant
        self._siblings = siblings  # keeps the entry in `Feeds` alive
        self._net = parts.sender.net
        self._random = parts.sender.random
        self._hold = CatchUpHold(parts)
        self._reader = RangeReader(parts, subject, on_page=self._hold.note_page)
        self._previous = subject.previous

        # Volatile
        self.begin = position
        self.end = position
        self.failed = False
        """Whether the feed has ended, because of an error or because its last watch has left."""
        self._commits: list[Commit] = []
        self._size_bytes = 0
        self._expiries: Expiries | None = None
        self._window: Window | None = None
        """A window with changes after `end` that were read already."""
        self._read_at = 0.0
        """When the changes up to `end` were read, on the clock of the loop."""
        self._is_behind = False
        """Whether there are more changes than the feed has got with its last step."""
        self._is_busy = False
        """Whether the last read has returned several changes. If so, the next read will probably find changes too, so
        the feed usually skips the wait before it (see WAIT_AGAIN_S)."""
        self._waited_at = 0.0
        """When the feed last waited for a change."""
        self.watches: WeakSet[Reader] = WeakSet()
        self._waiting: dict[Reader, tuple[asyncio.Future[None], float]] = {}
        """For each watch that waits, its future and how long it wants to wait without a change."""
        self._idle_s = 0.0
        """The shortest time in `_waiting` when the current wait for a change began. It is 0 while the feed does not
        wait."""
        self._task: asyncio.Task[None] | None = None
        self._lingering: asyncio.Future[None] | None = None

    def has(self, position: int) -> bool:
        """Whether a watch can continue here from `position`."""
        if self.failed or position <= self.end:
            return not self.failed and self.begin <= position
        is_near = physical_ms(Ts(position - self.end)) <= AHEAD_MS_MAX
        return is_near and self._task is not None and not self._is_behind

    def after(self, position: int) -> tuple[list[Commit], int]:
        """The next commits after a position, and the position after them. REQUIRES: `has(position)`."""
        first = bisect_right(self._commits, position, key=_ts)
        commits = self._commits[first : first + TAKEN_MAX]
        if sum(map(_size_bytes, commits)) > TAKEN_BYTES_MAX:
            del commits[max(1, bisect_right(list(accumulate(map(_size_bytes, commits))), TAKEN_BYTES_MAX)) :]
        return commits, max(position, self.end if first + len(commits) == len(self._commits) else commits[-1].ts)

    async def wait(self, watch: Reader, idle_s: float) -> None:
        """Wait until `end` has advanced. That happens with the next change, or after about `idle_s`.

        Raises:
            SnapshotTooOldError: garbage collection has removed changes after `end`. NokvError: a retry cannot help.
        """
        waiter: asyncio.Future[None] = self._net.loop.create_future()
        self._waiting[watch] = waiter, idle_s
        if idle_s < self._idle_s / 2:
            self.read_now()
        if self._task is None:
            # The `deadline` block around one watch must not end requests that other watches share. So the task gets an
            # empty context.
            self._task = self._net.spawn(self._run(), Context())
        elif self._lingering is not None and not self._lingering.done():
            self._lingering.set_result(None)
        try:
            await waiter
        finally:
            # After a cancellation, another task may wait for the same watch already. Keep that task's entry.
            if watch in self._waiting and self._waiting[watch][0] is waiter:
                del self._waiting[watch]

    def read_now(self) -> None:
        """Read now, without waiting for a change."""
        self._reader.end_wait()

    def leave(self, watch: Reader) -> None:
        """Remove a watch from the feed, and end its `wait`."""
        self.watches.discard(watch)
        if watch in self._waiting and not (waiter := self._waiting[watch][0]).done():
            waiter.set_result(None)
        if not self.watches:
            self.failed = True
            self._drop_window()
            if self._task is not None:
                self._task.cancel()

    # ---- reading ----------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            while self._waiting or await self._linger():
                await self._advance()
        except asyncio.CancelledError:
            self._fail(ClientClosedError("the client was closed"))
            raise
        except NokvError as error:
            self._fail(error)
        except Exception as error:
            self._fail(error)
            raise
        finally:
            self._task = None
            self._reader.stop_waiting()
            self._hold.release()

    async def _linger(self) -> bool:
        """Pause up to LINGER_S until a watch waits for changes. Returns whether a watch waits."""
        self._lingering = self._net.loop.create_future()
        await asyncio.wait((self._lingering,), timeout=LINGER_S)
        self._lingering = None
        return bool(self._waiting)

    def _drop_window(self) -> None:
        if self._window is not None:
            self._window.close()
            self._window = None

    def _fail(self, error: Exception) -> None:
        self.failed = True
        self._drop_window()
        for waiter, _idle_s in self._waiting.values():
            fail(waiter, error)

    async def _advance(self) -> None:
        """Read the next changes, and let all watches continue."""
        if self._window is None:
            self._window = await self._read()
        window = self._window
        changes = window.take()
        until = window.taken_ts
        self._is_behind = window.is_shortened or not window.is_done
        if window.is_done:
            self._window = None
        expired = self._expired(changes, until)
        values = await self._values_of(expired) if self._previous else {}
        self._add(_commits(changes, expired, values), until)
        self._is_busy = len(changes) > 1
        waiting = self._waiting
        self._waiting = {}
        for waiter, _idle_s in waiting.values():
            settle(waiter, None)
        await asyncio.sleep(0)  # lets watches call `wait` again before the feed ends

    async def _read(self) -> Window:
        """Wait until there may be changes after `end`, and read them."""
        reader = self._reader
        end = Ts(self.end)
        self._hold.check_lag(end)
        if self._expiries is None:
            self._expiries = Expiries(await self._persist(lambda: reader.expiring(end)), end)
        if not self._is_behind:
            period_s = BUSY_PERIOD_S if self._is_busy else PERIOD_S
            await self._net.sleep(max(0.0, self._read_at + period_s - self._net.now()))
            if not self._is_busy or reader.has_new_leader or self._net.now() >= self._waited_at + WAIT_AGAIN_S:
                self._idle_s = min((idle_s for _waiter, idle_s in self._waiting.values()), default=0.0)
                await self._persist(lambda: reader.wait_for_change(end, self._pause_s()))
                self._waited_at = self._net.now()
                self._idle_s = 0.0
        began = self._net.now()
        window = await self._persist(lambda: reader.window(end, bytes_max=WINDOW_BYTES_MAX))
        self._read_at = began
        return window

    async def _persist[R](self, step: Callable[[], Awaitable[R]]) -> R:
        """Repeat a step until it succeeds.

        Raises:
            NokvError: a retry cannot help.
        """
        backoff = retry_backoff()
        while True:
            self._hold.begin_read()
            try:
                return await step()
            except NokvError as error:
                if not error.retryable:
                    if not isinstance(error, HistoryChangedError):
                        await self._check_history()
                    raise
                await self._net.sleep(backoff.next_random(self._random))
                self._hold.check_lag(Ts(self.end))

    async def _check_history(self) -> None:
        """Check whether a refusal means that the cluster was founded again. Nodes refuse timestamps of the previous
        cluster if its clock was ahead.

        Raises:
            HistoryChangedError.
        """
        try:
            await self._reader.now(Ts(self.end))
        except HistoryChangedError:
            raise
        except NokvError:
            pass  # the caller raises the original refusal, which explains more than this error

    def _pause_s(self) -> float:
        """How long to wait for a change: until the shortest idle interval of a watch ends, or a value expires."""
        pause_s = self._idle_s
        assert self._expiries is not None
        if self._expiries.next_ms is not None:
            passed_s = self._net.now() - self._read_at if self._read_at else 0.0
            left_s = (self._expiries.next_ms - physical_ms(Ts(self.end))) / 1000 - passed_s
            pause_s = min(pause_s, max(PERIOD_S, left_s))
        return pause_s

    def _expired(self, changes: list[KeyChange], until: Ts) -> list[Expiry]:
        """The values that have expired up to `until`. `changes` must have all changes of this period, in commit
        order."""
        expiries = self._expiries
        expired = list[Expiry]()
        assert expiries is not None
        for change in changes:
            if change.expire_ms or expiries.next_ms is not None:
                expired += expiries.take(change.commit_ts)
                expiries.changed(change)
        return expired + expiries.take(until)

    async def _values_of(self, expired: list[Expiry]) -> dict[Expiry, bytes]:
        """The values that have expired. One read returns all values that existed at the same time."""
        found: dict[Expiry, bytes] = {}
        at = 0
        while at < len(expired):
            ts = Ts(expired[at].ts - 1)
            keys = dict[bytes, Expiry]()
            while at < len(expired) and expired[at].commit_ts <= ts and expired[at].key not in keys:
                keys[expired[at].key] = expired[at]
                at += 1
            # The value was committed after `ts`, the last timestamp before its expiry. No read sees it, so skip it.
            if not keys:
                at += 1
                continue
            values = await self._persist(lambda keys=keys, ts=ts: self._reader.values(list(keys), ts))  # type: ignore[misc]
            found.update({keys[key]: value for key, value in values.items()})
        return found

    # ---- buffer -----------------------------------------------------------------------------------------------------

    def _add(self, commits: list[Commit], until: Ts) -> None:
        """Add what was read, and drop commits that all watches have taken or that exceed BUFFER_BYTES_MAX."""
        self._commits += commits
        self._size_bytes += sum(map(_size_bytes, commits))
        self.end = until
        taken = min((watch.position for watch in self.watches), default=self.end)
        drop = bisect_right(self._commits, taken, key=_ts)
        size_bytes = self._size_bytes - sum(map(_size_bytes, self._commits[:drop]))
        while size_bytes > BUFFER_BYTES_MAX and drop < len(self._commits) - len(commits):
            size_bytes -= self._commits[drop].size_bytes
            drop += 1
        if drop:
            self.begin = self._commits[drop - 1].ts
            self._size_bytes = size_bytes
            del self._commits[:drop]


_Siblings = WeakValueDictionary[int, Feed]
"""The feeds of one range by their numbers."""


class Feeds(Forkable):
    """The feeds of one client."""

    def __init__(self, parts: ReaderParts) -> None:
        self.parts = parts
        self.begin_anew()
        parts.sender.net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable. The feeds belong to the parent."""
        self._ranges: WeakValueDictionary[Subject, _Siblings] = WeakValueDictionary()
        """The feeds of each subject. Only the feeds keep an entry alive, so it disappears with its last feed."""
        self._made = 0

    @property
    def idle_s(self) -> float:
        """How long a feed may wait for a change. It must read well before garbage collection passes its position."""
        wanted_s = min(max(IDLE_S, len(self._ranges) / IDLE_READS_PER_S), IDLE_S_MAX)
        return min(wanted_s, max(LINGER_S, self.parts.sender.session.limits.gc_lifetime_ms / 4000))

    def find(self, subject: Subject, position: int) -> Feed:
        """The feed of the range that covers `position` and is furthest ahead, or a new feed."""
        siblings = self._ranges.get(subject)
        if siblings is None:
            siblings = self._ranges[subject] = WeakValueDictionary()
        suitable = [feed for feed in siblings.values() if feed.has(position)]
        if suitable:
            return max(suitable, key=lambda feed: feed.end)
        self._made += 1
        feed = siblings[self._made] = Feed(self.parts, subject, position, siblings)
        return feed


def _commits(changes: list[KeyChange], expired: list[Expiry], values: dict[Expiry, bytes]) -> list[Commit]:
    """The changes and expiries together, by their timestamps. Values expire before changes at the same timestamp."""
    single = [
        Commit(
            one.commit_ts,
            (
                _new_change(
                    Change, ("delete" if one.value is None else "put", one.key, one.value, one.commit_ts, one.previous)
                ),
            ),
            size_of(one),
        )
        for one in changes
    ]
    if expired:
        single = sorted([*(_expiry_commit(expiry, values.get(expiry)) for expiry in expired), *single], key=_ts)
    commits = []
    for ts, group in groupby(single, _ts):
        commit, *others = group
        if others:
            together = (*commit.changes, *[other.changes[0] for other in others])
            commit = Commit(ts, together, commit.size_bytes + sum(map(_size_bytes, others)))
        commits.append(commit)
    return commits


def _expiry_commit(expiry: Expiry, previous: bytes | None) -> Commit:
    change = Change[bytes, bytes]("expire", expiry.key, None, expiry.ts, previous)
    return Commit(expiry.ts, (change,), CHANGE_BYTES + len(expiry.key) + len(previous or b""))
