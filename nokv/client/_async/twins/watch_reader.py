"""Reads the changes of a key range from the leaders of all its regions, and waits for the next ones.

- All regions are read at the same timestamp of the oracle. Nothing commits at or below this timestamp afterwards; the
  docstring of `nokv.client.watching` has the proof.
- Several regions are asked at the same time.
- A request that waits for a change stays pending at the leader, even while other regions are read.
- A search of a range may take minutes. The leaders must record their changes meanwhile, or the next read would have to
  search again. So a long read asks them to record, before it takes its timestamp and while it lasts.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.reads import Reads
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import NokvError
from nokv.client.key_range import Cursor, KeyRange
from nokv.client.lookup import Found
from nokv.client.routing.retry import learn
from nokv.client.timestamps import check_position
from nokv.client.watching.window import Window
from nokv.commits.requests import RegionRequest
from nokv.proto.control import RegionRoute
from nokv.proto.errors import KeyIsLocked
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import ChangesReply, ChangesRequest, ScanReply, ScanRequest
from nokv.proto.region import Region, RegionEpoch
from nokv.proto.waiting.changes import AwaitChangeReply, AwaitChangeRequest, decode_await_reply

PAGE: Final = 4096
"""The most changes in one reply."""
REGIONS_ABREAST: Final = 6
"""Regions of one node that are read at the same time. Each reply has up to 1 MiB, and a router drops replies to a
client that has 8 MiB of them unread."""
LOCK_PAUSE_S: Final = 0.002
"""The first pause when a read meets a lock. Most transactions end in this time. Asking for the outcome of a live
transaction would delay its commit."""
ANSWER_SLACK_S: Final = 2.0
"""The timeout of a request is its wait time plus this value. An idle node checks the time only about once a second, so
it may answer that much later than requested."""
FAILED_PAUSE_S: Final = 0.05
"""Pause after a failed request to wait for a change, e.g. because the region has a new leader."""
RECORDING_S: Final = 10.0
"""Time between two requests that keep the leaders recording, well below their RECORD_IDLE_MS."""
ASK_AGAIN_S: Final = 0.005
"""Pause before the next request if a store answers at once that nothing has changed, as the store in memory does."""

_log: Final = logging.getLogger("nokv.client")
_decode_changes: Final = msgspec.msgpack.Decoder(ChangesReply).decode
_decode_scan: Final = msgspec.msgpack.Decoder(ScanReply).decode

_WaitKey = tuple[RegionId, RegionEpoch, StoreId]


class ReaderParts(NamedTuple):
    """The parts of a client that reading needs."""

    begin: Callable[[str], CallContext]
    """Begins a call that the program has made."""
    sender: RequestSender
    oracle: AsyncOracle
    reads: Reads
    resolver: LockResolver
    protected: ProtectedTimestamps


class Subject(NamedTuple):
    """What a watch reads. Watches with the same subject can share their requests."""

    keys: KeyRange
    previous: bool
    origin: Ts
    """The first timestamp of the cluster in which the watch has begun. It shows whether the cluster was replaced since.
    See `nokv.client.timestamps`."""


class _Part(NamedTuple):
    """The keys of a range that lie in one region, and the leader of the region."""

    route: RegionRoute
    store_id: StoreId
    keys: KeyRange

    @property
    def leader(self) -> _WaitKey:
        """What must stay the same for a request to keep waiting."""
        return self.route.region.id, self.route.region.epoch, self.store_id


class RangeReader:
    """Reads one range. Not for concurrent calls."""

    def __init__(
        self,
        parts: ReaderParts,
        subject: Subject,
        call: CallContext | None = None,
        *,
        on_page: Callable[[], None] = lambda: None,
    ) -> None:
        """`call` is the program's call that waits for this reader, or None if the reader works in the background.
        `on_page` is called after each page of changes or of expiring values."""
        # Constant
        self._on_page = on_page
        self._call = call
        self._parts = parts
        self._sender = parts.sender
        self._cache = parts.sender.cache
        self._wanted, self._previous, self._origin = subject

        # Volatile
        self._lanes: list[list[KeyRange]] = [[subject.keys]]
        """The range, divided at the boundaries of the regions as the cache knew them last. A lane is a list of parts
        that are read one after the other. The lanes are read in parallel."""
        self._asked: set[_WaitKey] = set()
        """The leaders that the last `wait_for_change` has asked."""
        self.has_new_leader = False
        """Whether a leader outside `_asked` has answered a read. The feed must then call `wait_for_change`, because a
        leader begins its record of recent changes only after that request."""
        self._recorders: dict[_WaitKey, int] = {}
        """The id of each leader's record of recent changes (proto.waiting.changes.AwaitChangeReply)."""
        self._recording_at = math.inf
        """When the read in progress must ask the leaders to continue their records."""
        self._waits: dict[_WaitKey, asyncio.Task[bool]] = {}
        self._has_file = True
        """Whether a window can use a temporary file."""
        self._must_end_wait = False
        self._wait_ended: asyncio.Future[None] | None = None

    def context(self) -> CallContext:
        """The state of one request. No hook is told about it, because the program has not made it."""
        if self._call is not None:
            return self._call.child("watch", self._sender.net.now())
        return self._sender.context("watch", self._sender.config.timeout)

    async def _divide(self) -> list[_Part]:
        """Divide the range at the boundaries of its regions, and distribute the parts over lanes."""
        ctx = self.context()
        start, end = self._wanted.start, self._wanted.end
        parts: list[_Part] = []
        by_store: dict[StoreId, list[KeyRange]] = {}
        while True:
            route, store_id, _ = await self._sender.find_leader(ctx, self._cache.lookup, start)
            region = route.region
            is_last = not region.end or (bool(end) and end <= region.end)
            keys = KeyRange(start, end if is_last else region.end)
            parts.append(_Part(route, store_id, keys))
            by_store.setdefault(store_id, []).append(keys)
            if is_last:
                break
            start = region.end
        self._lanes = [
            led[at::REGIONS_ABREAST] for led in by_store.values() for at in range(min(REGIONS_ABREAST, len(led)))
        ]
        return parts

    # ---- waiting ----------------------------------------------------------------------------------------------------

    async def wait_for_change(self, after: Ts, seconds: float) -> None:
        """Wait until there may be a change above `after`, at most `seconds`.

        Raises:
            NokvError: the regions of the range are not known.
        """
        net = self._sender.net
        until = net.now() + seconds
        self._wait_ended = wait_ended = net.loop.create_future()
        while not self._must_end_wait and (left_s := until - net.now()) > 0:
            await self._start_waits(after, left_s)
            waits = (*self._waits.values(), wait_ended)
            done, _ = await asyncio.wait(waits, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            ended = [self._waits.pop(key) for key, task in list(self._waits.items()) if task in done]
            if any(task.result() for task in ended):
                break
        self._must_end_wait = False

        if not self._asked <= self._recorders.keys():
            await self._ask_to_record([part for part in await self._divide() if part.leader not in self._recorders])
        self._recording_at = net.now() + RECORDING_S

    def end_wait(self) -> None:
        """End the current `wait_for_change`. If none is running, the next `wait_for_change` returns at once."""
        self._must_end_wait = True
        if self._wait_ended is not None and not self._wait_ended.done():
            self._wait_ended.set_result(None)

    async def _start_waits(self, after: Ts, seconds: float) -> None:
        """Send a wait request to each region that has none pending."""
        keys: set[_WaitKey] = set()
        for part in await self._divide():
            key = part.leader
            keys.add(key)
            if key not in self._waits:
                self._waits[key] = self._sender.net.loop.create_task(self._wait_in(part, after, seconds))
        self._asked = keys
        self.has_new_leader = False
        for key in self._waits.keys() - keys:
            self._waits.pop(key).cancel()
        for key in self._recorders.keys() - keys:
            del self._recorders[key]

    async def _wait_in(self, part: _Part, after: Ts, seconds: float) -> bool:
        """Wait in one region. Returns whether there may be a change."""
        net = self._sender.net
        began = net.now()
        reply = await self._ask(part, after, seconds)
        if reply is None:
            await net.sleep(FAILED_PAUSE_S)
            return True
        if not reply.changed and net.now() < began + seconds / 2:
            await net.sleep(min(seconds, ASK_AGAIN_S))
        return reply.changed

    async def _ask(self, part: _Part, after: Ts, seconds: float) -> AwaitChangeReply | None:
        """Send one wait request, and remember the id of the leader's record. Returns None if the request fails."""
        route, _, keys = part
        request = AwaitChangeRequest(route.region.epoch, keys.start, keys.end, after, round(seconds * 1000))
        due = self._sender.net.now() + seconds + ANSWER_SLACK_S
        ctx = self.context()
        asked = RegionRequest(Kind.KV_AWAIT_CHANGE, route, request)
        ((_, store_id, answer),) = await self._sender.ask_leaders(ctx, [asked], due)
        earlier = self._recorders.pop(part.leader, 0)
        if answer[0] != Kind.OK:
            learn(self._cache, route=route, store_id=store_id, answer=answer)
            return None

        reply = ctx.decode(decode_await_reply, answer[1])
        has_ended_record = earlier and not reply.recorder
        if not has_ended_record:
            self._recorders[part.leader] = reply.recorder
        return reply

    async def _ask_to_record(self, parts: Sequence[_Part]) -> None:
        """Let the leaders of these parts begin or continue their records. A failure costs at most a further search."""
        # No record reaches back to the first timestamp, so the leaders answer at once.
        await _together([self._ask(part, Ts(1), ANSWER_SLACK_S) for part in parts])

    def stop_waiting(self) -> None:
        """Cancel the requests that wait. The leaders will then end their records."""
        self._recorders.clear()
        for task in self._waits.values():
            task.cancel()
        self._waits.clear()

    # ---- reading ----------------------------------------------------------------------------------------------------

    async def fence(self, ts: Ts) -> None:
        """Read all regions at `ts`. Afterwards, every change that a read does not see commits above `ts`.

        Raises:
            NokvError: a region does not answer.
        """
        await self._divide()
        window = Window(ts, ts, bytes_max=0)
        await _together([self._read_parts(lane, window, {}) for lane in self._lanes])

    async def now(self, position: Ts) -> Ts:
        """Fetch a new timestamp, and check that the cluster is still the one that has issued `position`.

        Raises:
            HistoryChangedError: the store has another history. NokvError: the oracle does not answer.
        """
        oracle = self._parts.oracle
        ts = await oracle.get_timestamp(self.context())
        check_position(position, self._origin, origin=oracle.origin, now=ts)
        return ts

    async def window(self, after: Ts, *, bytes_max: int) -> Window:
        """Read the changes above `after`. The window ends now, or earlier if it is full. See `Window` for `bytes_max`.

        Raises:
            SnapshotTooOldError: garbage collection may have removed the data.
            HistoryChangedError: the store has another history. NokvError: a region does not answer.
        """
        # Copy the recorder ids before taking the timestamp. A leader's record of changes is known to be complete only
        # for a timestamp that was requested after the leader sent the id.
        recorders = {region_id: recorder for (region_id, _epoch, _store_id), recorder in self._recorders.items()}
        window = Window(after, await self.now(after), bytes_max=bytes_max, has_file=self._has_file)
        try:
            if after < window.until:
                await _together([self._read_parts(lane, window, recorders) for lane in self._lanes])
            window.finish()
        except BaseException as error:
            window.close()
            if not isinstance(error, OSError) or isinstance(error, NokvError) or not self._has_file:
                raise
            _log.warning("a watch catches up more slowly, because it cannot write a temporary file: %s", error)
            self._has_file = False
            return await self.window(after, bytes_max=bytes_max)
        return window

    async def _read_parts(self, parts: Sequence[KeyRange], window: Window, recorders: Mapping[RegionId, int]) -> None:
        for part in parts:
            await self._read(part, window, recorders)

    async def _read(self, part: KeyRange, window: Window, recorders: Mapping[RegionId, int]) -> None:
        """Read the changes of a part of the range, in any number of regions."""
        start = part.start
        start_ts = Ts(0)
        page_end = b""

        def build(region: Region) -> bytes:
            nonlocal page_end
            page_end = part.end if not region.end or (part.end and part.end <= region.end) else region.end
            until = ctx.read_ts = window.until
            recorder = 0 if window.is_shortened else recorders.get(region.id, 0)
            request = ChangesRequest(
                region.epoch, start, page_end, window.after, until, PAGE, start_ts, self._previous, recorder
            )
            return encode_body(request)

        while True:
            ctx = self.context()
            reply = await self._sender.call(
                ctx, Kind.KV_CHANGES, self._cache.lookup, start, build, _decode_changes, resolve_lock=self._resolve
            )
            window.add(reply.changes)
            route = self._cache.lookup(start)
            if route is None or (route.region.id, route.region.epoch, route.leader_store) not in self._asked:
                self.has_new_leader = True
            self._on_page()
            if self._sender.net.now() >= self._recording_at:
                self._recording_at = self._sender.net.now() + RECORDING_S
                await self._ask_to_record(await self._divide())

            if reply.more:
                start = reply.resume
                start_ts = reply.resume_ts
            elif page_end == part.end:
                return
            else:
                start, start_ts = page_end, Ts(0)

    async def _resolve(self, ctx: CallContext, lock: KeyIsLocked) -> float:
        if ctx.attempts <= 1:
            return LOCK_PAUSE_S
        return await self._parts.resolver.resolve_one(ctx, lock)

    # ---- values that expire -----------------------------------------------------------------------------------------

    async def expiring(self, ts: Ts) -> list[tuple[bytes, int]]:
        """The keys whose values at `ts` will expire, each with the time in the oracle's milliseconds.

        Raises:
            SnapshotTooOldError: the values may have been removed. NokvError: a region does not answer.
        """
        cursor = Cursor(self._wanted, reverse=False)
        found: list[tuple[bytes, int]] = []
        requested = self._wanted

        def build(region: Region) -> bytes:
            nonlocal requested
            requested = cursor.clip(region)
            request = ScanRequest(
                region.epoch, requested.start, requested.end, PAGE, ts, keys_only=True, expiring_only=True
            )
            return encode_body(request)

        while not cursor.done:
            ctx = self.context()
            ctx.read_ts = ts
            reply = await self._sender.call(
                ctx, Kind.KV_SCAN, self._cache.lookup, cursor.start, build, _decode_scan, resolve_lock=self._resolve
            )
            found += ((reply.pairs[at][0], expire_ms) for at, expire_ms in reply.expiries)
            cursor.advance(requested, reply)
            self._on_page()
        return found

    async def values(self, keys: Sequence[bytes], ts: Ts) -> dict[bytes, bytes]:
        """The values of keys at a timestamp.

        Raises:
            SnapshotTooOldError: garbage collection may have removed the data. NokvError: a region does not answer.
        """
        await self._parts.reads.read_keys(self.context(), keys, found := Found(ts, [], {}, {}))
        return found.present(keys)


async def _together(reads: Sequence[Coroutine[object, object, object]]) -> None:
    """Run all reads concurrently. If a read fails, cancel the other reads."""
    if len(reads) == 1:
        await reads[0]
        return
    try:
        async with asyncio.TaskGroup() as group:
            for read in reads:
                group.create_task(read)
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
