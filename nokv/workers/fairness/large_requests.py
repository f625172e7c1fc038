"""Holds large requests back, and admits them one by one. Otherwise a small request would wait behind all large
requests, in the log of its region or in the region's queue of reads.

Reordering alone is not enough. A small request needs several passes, and if the worker is always busy with a large
request, each of these passes is delayed. So while other connections send small requests, a pause follows each large
request, and scans get shorter pages.

- Without such small requests there are no pauses, and enough large requests are in flight to keep the worker busy.
- A range request is large if it may find many keys, and its connection has lately sent or received many keys.
- A write never passes a waiting write of its connection that has a key in common with it (policies/contention.py).
- A request that waits for other stores does not keep the worker idle: after IDLE_MS_MAX, the request no longer counts
  as in flight.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import astuple, replace

from nokv.mvcc.checked_scan import BLOCK_SPEEDUP
from nokv.mvcc.evaluate import NEEDS_COMMIT_TS
from nokv.mvcc.footprint import Footprint, footprint_of
from nokv.proto.frame import HEADER, Frame, Kind
from nokv.proto.kv import READ_KINDS, CheckedScan, DeleteRangeRequest, ScanRequest
from nokv.workers.base.effects import Effects
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pacer
from nokv.workers.fairness.costs import SMALL_COST_MAX, page_cost
from nokv.workers.fairness.fair_queue import FORGET_MS, FairQueue, Queued, Refuse, UserOf

SHARE: Final = 0.45
"""Share of the time that large requests get while there are small requests too.

The share is below one half, so that the median small request does not wait for a large request.
"""
PAUSE_MS_MAX: Final = 1000
"""The longest pause after a large request.

A pause is proportional to the duration of the pass. Without a limit, a pass during which the machine has stalled would
stop large requests for even longer than the stall.
"""

LOW_PRIORITY_SMALL_COST_MAX: Final = 32
LOW_PRIORITY_WEIGHT: Final = 4
"""Requests with a low priority count as large above LOW_PRIORITY_SMALL_COST_MAX. They get the same share of the time as
background work. Their cost counts LOW_PRIORITY_WEIGHT times in the queue, so they get a quarter as much work done as
other large requests."""

YIELD_MS: Final = 100
YIELD_MS_MAX: Final = 1000
"""Large requests *yield* for some time after a small request: they pause, and their scans get shorter pages.

Each small request extends this time by YIELD_MS, up to YIELD_MS_MAX from now. So ten small requests a second make large
requests yield all the time, but an occasional health check hardly slows a bulk load.
"""

IN_FLIGHT_COST_MAX: Final = 8192
YIELDING_IN_FLIGHT_COST_MAX: Final = 1000
"""No large request is admitted while this much work is in flight.

The first limit is about 150 ms of writes. The second limit, about 20 ms, applies while there are small requests too.
"""
IDLE_MS_MAX: Final = 50
"""A request no longer counts as in flight when the worker has been idle for this long since its admission."""
ALONE_KEYS_PER_MS: Final = 80
"""In a worker with time to spare, a large write with a low priority stays alone in flight for 1 ms of idle time per
this many keys, unless it is answered sooner.

With the larger share, a small write would otherwise often wait behind two such writes (ops/bench/storage/movement.py).
The wait is about as long as the pause of the usual share, so the writes still overlap if replicas or disks are slow.
"""
PAGE_COST_MAX: Final = 10_000
"""Highest assumed cost of a page. The limit in the request is not validated yet, so it may have any value."""
YIELDING_PAGE_KEYS: Final = 334
"""Maximum number of pairs in a page of a scan while there are small requests too.

This is a third of the client's default, and takes about a millisecond.
"""

_BACKGROUND_KINDS: Final = frozenset({int(Kind.KV_CHANGES), int(Kind.KV_TXN_HEARTBEAT), int(Kind.KV_CHECK_TXN_STATUS)})
"""Requests that clients repeat while they wait. Large requests do not yield to them."""

Admit = Callable[[bytes, Frame, Footprint, int, int], None]
"""Admits a request.

The arguments are the client address, the frame, the footprint of the request, the time of arrival and the present time.
"""
NoteLongPage = Callable[[Frame, Footprint, int, int], None]
"""Gets a range request whose page was long, with the cost of the page in keys and the bytes of the reply."""


class Held(Queued):
    """A decoded request that waits for its turn."""

    __slots__ = ("_keys", "cost", "footprint")

    def __init__(self, address: bytes, frame: Frame, arrived_ms: int, footprint: Footprint, cost: int) -> None:
        super().__init__(address, frame, arrived_ms)
        self.footprint: Final = footprint
        self.cost: Final = cost
        self._keys: frozenset[bytes] | None = None

    def must_precede(self, later: Footprint) -> bool:
        """Whether this request may write a key of a later write."""
        own = self.footprint.request
        if type(own) not in NEEDS_COMMIT_TS:
            return False
        if isinstance(later.request, DeleteRangeRequest):
            return True
        if isinstance(own, DeleteRangeRequest):
            return False  # a range delete spares the keys that were written after its start_ts
        if self._keys is None:
            self._keys = frozenset(self.footprint.keys)
        return not self._keys.isdisjoint(later.keys)


def must_follow(queue: FairQueue[Held], address: bytes, footprint: Footprint) -> bool:
    """Whether a request is a write that must not pass a waiting write of its connection."""
    is_write = type(footprint.request) in NEEDS_COMMIT_TS
    return is_write and any(held.must_precede(footprint) for held in queue.waiting_of(address))


def _shortened(request: ScanRequest, *, has_low_priority: bool) -> Footprint:
    """A scan with the work of YIELDING_PAGE_KEYS pairs. With a low priority it reads blocks, which give more pairs."""
    if not has_low_priority or request.reverse or request.keys_only or request.expiring_only or request.count_only:
        return footprint_of(replace(request, limit=YIELDING_PAGE_KEYS))
    footprint = footprint_of(replace(request, limit=min(request.limit, round(BLOCK_SPEEDUP * YIELDING_PAGE_KEYS))))
    assert isinstance(footprint.request, ScanRequest)
    footprint.request = replace(CheckedScan(*astuple(footprint.request)), work_max=YIELDING_PAGE_KEYS)
    return footprint


class _InFlight(NamedTuple):
    cost: int
    has_low_priority: bool
    idle_until_ms: int  # on a clock that stands still while the worker is busy
    alone_until_ms: int  # on the same clock


class LargeRequests:
    """The second stage of reads and writes. Times are monotonic milliseconds."""

    def __init__(
        self,
        admit: Admit,
        user_of: UserOf,
        refuse: Refuse,
        pacer: Pacer,
        note_long_page: NoteLongPage = lambda _frame, _footprint, _keys, _size_bytes: None,
    ) -> None:
        self._admit: Final = admit
        self._note_long_page: Final = note_long_page
        self._pacer: Final = pacer
        self.queue: Final[FairQueue[Held]] = FairQueue(user_of, refuse)

        self._in_flight: dict[tuple[bytes, int], _InFlight] = {}
        self._pages: dict[tuple[bytes, int], tuple[Frame, Footprint]] = {}  # unanswered range requests
        self._bulk: dict[bytes, int] = {}  # connection -> time of its last large request or page
        self._holding: tuple[bytes, int] | None = None  # the small write for which the pacer holds all steps back
        self._yield_until_ms = 0
        self._pause_until_ms = 0
        self._busy_ms = 0  # duration of all passes with a request in flight
        self._pass_priorities: set[bool] = set()  # `has_low_priority` of the requests that this pass has served

    def holds(
        self, address: bytes, frame: Frame, footprint: Footprint, cost: int, arrived_ms: int, now_ms: int
    ) -> bool:
        """Queue a request if it is large, and return whether it was queued.

        The caller admits a request that was not queued. `cost` is the result of costs.known_cost.
        """
        limit = footprint.page
        small_max = LOW_PRIORITY_SMALL_COST_MAX if frame.has_low_priority else SMALL_COST_MAX
        is_bulk = frame.has_low_priority or address in self._bulk
        if cost > small_max:
            self._bulk[address] = now_ms
        elif not (is_bulk and limit > small_max) and not (
            self.queue.count and must_follow(self.queue, address, footprint)
        ):
            if not is_bulk and frame.kind not in _BACKGROUND_KINDS:
                self._yield_until_ms = min(max(self._yield_until_ms, now_ms) + YIELD_MS, now_ms + YIELD_MS_MAX)
                if self._pacer.spare_users and type(footprint.request) in NEEDS_COMMIT_TS and self._pacer.hold(now_ms):
                    self._holding = address, frame.request_id
            if limit > SMALL_COST_MAX:
                self._pages[address, frame.request_id] = frame, footprint
            return False
        self.queue.add(Held(address, frame, arrived_ms, footprint, max(cost, min(limit, PAGE_COST_MAX))), now_ms)
        return True

    def due_ms(self, now_ms: int) -> int:
        """The time at which the next request can be admitted, unless a reply allows it sooner."""
        if not self.queue.count:
            return NOTHING_DUE_MS
        yields = now_ms < self._yield_until_ms
        counted = [one for one in self._in_flight.values() if one.idle_until_ms + self._busy_ms > now_ms]
        if sum(one.cost for one in counted) >= (YIELDING_IN_FLIGHT_COST_MAX if yields else IN_FLIGHT_COST_MAX):
            return counted[0].idle_until_ms + self._busy_ms

        pause_until_ms = self._pause_until_ms
        if counted:
            pause_until_ms = max(pause_until_ms, counted[-1].alone_until_ms + self._busy_ms)
        return max(min(pause_until_ms, self._yield_until_ms), self._pacer.held_until_ms)

    def admit_next(self, now_ms: int) -> None:
        """Admit one request if it is due."""
        if self.due_ms(now_ms) <= now_ms:
            self.queue.serve_next(self._serve, now_ms)

    def _serve(self, held: Held, now_ms: int) -> int:
        frame = held.frame
        footprint = held.footprint
        request = held.footprint.request
        cost = held.cost
        if now_ms < self._yield_until_ms and isinstance(request, ScanRequest) and request.limit > YIELDING_PAGE_KEYS:
            footprint = _shortened(request, has_low_priority=frame.has_low_priority)
            cost = YIELDING_PAGE_KEYS
        self._pass_priorities.add(frame.has_low_priority)

        idle_ms = now_ms - self._busy_ms
        alone_until_ms = 0
        if frame.has_low_priority:
            is_write = frame.kind not in READ_KINDS
            self._pacer.low_priority_requests += footprint.calls + is_write
            if is_write and self._pacer.has_spare_time:
                alone_until_ms = idle_ms + min(cost // ALONE_KEYS_PER_MS, IDLE_MS_MAX)
        in_flight = _InFlight(cost, frame.has_low_priority, idle_ms + IDLE_MS_MAX, alone_until_ms)
        self._in_flight[held.address, frame.request_id] = in_flight

        if footprint.page:
            self._pages[held.address, frame.request_id] = frame, footprint
        self._admit(held.address, frame, footprint, held.arrived_ms, now_ms)
        return cost * (LOW_PRIORITY_WEIGHT if frame.has_low_priority else 1)

    @property
    def has_work(self) -> bool:
        """Whether a request waits for its turn, or `end_pass` waits for a reply."""
        return bool(self.queue.count or self._in_flight or self._pages or self._holding)

    def end_pass(self, effects: Effects, began_ms: int) -> None:
        """Account for the time of a pass, and for the replies in the effects of its second half."""
        if self._holding is not None and self._holding not in effects.pending:
            self._holding = None
            self._pacer.release(self._pacer.clock_ms())
        if self._pages:
            self._measure_pages(effects, began_ms)
        if not self._in_flight:
            return
        now_ms = self._pacer.clock_ms()
        self._busy_ms += now_ms - began_ms
        for answered in [request for request in self._in_flight if request not in effects.pending]:
            self._pass_priorities.add(self._in_flight.pop(answered).has_low_priority)
        if self._pass_priorities:
            share = self._pacer.low_priority_share() if True in self._pass_priorities else SHARE
            if False not in self._pass_priorities:
                self._pacer.low_priority_ms += now_ms - began_ms
            # While large requests yield, the pause for this pass is added to the rest of earlier pauses. Otherwise the
            # earlier pauses are dropped. The pause for this pass is recorded in both cases, because a small request may
            # have arrived during the pass.
            since_ms = max(self._pause_until_ms, began_ms) if began_ms < self._yield_until_ms else began_ms
            self._pause_until_ms = min(since_ms + round((now_ms - began_ms) / share), now_ms + PAUSE_MS_MAX)
            self._pass_priorities.clear()

    def _measure_pages(self, effects: Effects, now_ms: int) -> None:
        for address in {address for address, _ in self._pages}:
            for reply in effects.replies.get(address, ()):
                _, _, kind, _, _, _, request_id, _ = HEADER.unpack_from(reply)
                page = self._pages.pop((address, request_id), None)
                if page is None or kind != Kind.OK:
                    continue
                frame, footprint = page
                if (keys := page_cost(frame.kind, reply, footprint.page)) > SMALL_COST_MAX:
                    self._bulk[address] = now_ms
                    self._note_long_page(frame, footprint, keys, len(reply))
        self._pages = {request: page for request, page in self._pages.items() if request in effects.pending}

    def expire(self, now_ms: int) -> None:
        """Refuse the requests that have waited too long, and forget connections without large requests."""
        self._bulk = {
            address: last_ms
            for address, last_ms in self._bulk.items()
            if now_ms - last_ms < FORGET_MS or self.queue.waiting_of(address)
        }
        self.queue.expire(now_ms)
