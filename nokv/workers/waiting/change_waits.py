"""Requests of clients that wait for a change of a key range, and the records of recent changes that serve them.

A client that watches a range asks the leader of the region to answer when a key of the range changes, and then reads
the changes as a snapshot (nokv.mvcc.watch.changes). The leader knows nothing else about the client, so nothing has to
be transferred to another leader.

- With the first request for a region, the leader starts to record the region's recent changes. The record is dropped
  RECORD_IDLE_MS after the last request, or when the replica loses the leadership or gets the data of another region.
- If the leadership or the region changes, all waiting requests are answered. The clients find the new leaders when they
  read.
- A request with a `turn` comes from a client that waits in line for items of a sequence. Such a request is not answered
  at each change. The leader decides whether the client must wake up, and otherwise lets the request wait for the keys
  that matter next (nokv.mvcc.watch.turns).
- Waiting requests do not keep a replica awake. They bypass admission, so the latency metrics do not include them.
"""

from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from typing import Final

from msgspec.structs import replace

from nokv.access.shares import LimitedUsers, Shares
from nokv.mvcc.records import is_deletion
from nokv.mvcc.scan_index.range_index import index_of
from nokv.mvcc.validate import wait_fault
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.mvcc.watch.turns import MUST_READ, Awaited, decide_turn
from nokv.proto import errors
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import Incarnation, RegionId, Term
from nokv.proto.kv import are_within
from nokv.proto.region import RegionEpoch
from nokv.proto.waiting.changes import AwaitChangeReply, AwaitChangeRequest, decode_await
from nokv.storage.engine import CorruptionError, Engine
from nokv.workers.base.change_tracker import Change, ChangeTracker
from nokv.workers.base.effects import Effects
from nokv.workers.replica.replica import PAUSED, Replica
from nokv.workers.replica.requests import decode_or_refuse, refuse
from nokv.workers.replica.states import State
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.waiting.waiting_ranges import Waiting, WaitingRanges

ENTRIES_MAX: Final = 65_536
"""Maximum number of entries in all change records of a worker. An entry takes 200 to 450 bytes plus the length of its
key. Beyond this number, the largest record forgets its older half, so idle regions take no space from busy ones."""
WAITING_MAX: Final = 16_384
"""Maximum number of waiting requests in one worker. Each takes about 1 KiB."""
RECORD_IDLE_MS: Final = 30_000
"""How long a record is kept without requests. If a client needs longer to process changes, its next read must search
the engine (nokv.mvcc.watch.search)."""
SWEEP_MS: Final = 1000
"""Time between two searches for idle records in all regions.

Other passes look only at the replicas that they have visited.
"""
TURNS_PER_PASS: Final = 64
"""Maximum number of turns that one pass decides, so that other requests are hardly delayed.

Further clients are woken, and read the keys of their waiting line themselves.
"""

_UNCHANGED: Final = AwaitChangeReply(changed=False)


class _WatchedRegion:
    """A region whose leader is in this worker, and whose recent changes are recorded."""

    __slots__ = ("epoch", "machine", "record", "replica", "term", "used_ms", "waiting")

    def __init__(self, replica: Replica, machine: RegionStateMachine, record: RecentChanges) -> None:
        self.replica: Final = replica
        self.machine: Final = machine
        self.record: Final = record
        self.term: Final[Term] = replica.term
        self.epoch: Final[RegionEpoch] = replica.region.epoch
        self.used_ms = 0
        self.waiting: Final = WaitingRanges()

    def is_current(self, replica: Replica | None) -> bool:
        """Whether `replica`, which the worker has now, still leads the same region in the same term."""
        return (
            replica is self.replica
            and replica.leads
            and replica.term == self.term
            and replica.region.epoch == self.epoch
            and replica.state is not State.LEAVING
            and self.machine.recent is self.record
        )


class ChangeWaits:
    """The waiting requests of one worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        engine: Engine,
        replicas: Mapping[RegionId, Replica],
        tracker: ChangeTracker[Replica],
        incarnation: Incarnation,
        users: LimitedUsers,
    ) -> None:
        self._users: Final = users
        self._engine: Final = engine
        self._replicas: Final = replicas
        self._last_id: int = incarnation
        """Id of the newest record. The first id is random, so that a leader never mistakes another leader's record for
        its own."""
        self.regions: Final[dict[RegionId, _WatchedRegion]] = {}
        self._entries = 0
        """At least the number of entries that `step` has seen in the present records."""
        self._used: Final = tracker.subscribe(Change.VISITED, Change.STOPPED)
        self.next_sweep_ms = 0
        """Time at which `step` is due even without watched regions, so that stopped replicas are released."""
        self._waiting: Final[dict[Waiting, str]] = {}
        """Maps each waiting request to the user who has sent it."""
        self._shares: Final = Shares(WAITING_MAX)
        self._deadlines: list[tuple[int, int, Waiting]] = []
        """A heap by deadline and number of arrival. It may still contain requests that were answered."""
        self._arrivals = 0
        self._undecided: Final[dict[Waiting, None]] = {}
        """The requests of clients that wait in line (`turn`), for which the leader must still decide whether to wake
        the client.

        These requests are new, or their range has changed.
        """

    def __len__(self) -> int:
        """Number of waiting requests."""
        return len(self._waiting)

    def request(self, address: bytes, frame: Frame, effects: Effects, now_ms: int) -> None:
        """Handle a request of a client."""
        if (request := decode_or_refuse(address, frame, decode_await, effects)) is None:
            return
        replica = self._replicas.get(RegionId(frame.region_id))
        user = self._users.at(address)
        refusal = self._refusal(frame, request, replica, user)
        if refusal is not None:
            refuse(address, frame, refusal, effects)
            return
        assert replica is not None
        region = self._watched(replica, effects)
        region.used_ms = now_ms
        due_ms = now_ms + min(request.wait_ms, frame.deadline_ms)
        waiting = Waiting(address, frame.request_id, replica.region_id, request)
        if request.turn is not None:
            self._undecided[waiting] = None
        elif region.record.commits(waiting.low, waiting.high, request.after_ts) != []:
            # The range has changed, or the result is None because the record does not reach back to `after_ts`.
            _answer(region, waiting, effects, MUST_READ)
            return
        region.waiting.add(waiting)
        self._waiting[waiting] = user
        self._shares.add(user, 1)
        self._arrivals += 1
        heappush(self._deadlines, (due_ms, self._arrivals, waiting))
        if len(self._deadlines) > 2 * len(self._waiting) + 64:
            self._deadlines = [entry for entry in self._deadlines if entry[2] in self._waiting]
            heapify(self._deadlines)

    def _refusal(
        self, frame: Frame, request: AwaitChangeRequest, replica: Replica | None, user: str
    ) -> errors.ErrorDetail | None:
        if replica is None:
            return errors.EpochNotMatch(RegionId(frame.region_id))
        region = replica.region
        start = request.start
        end = request.end
        inside = region.start <= start and (not region.end or (start < region.end and end <= region.end))
        if request.turn is not None:
            inside = inside and are_within(request.turn.spans, region.start, region.end)
        if request.epoch != region.epoch or not inside:
            return errors.EpochNotMatch(region.id, (region,))
        if not replica.leads:
            return replica.not_leader()
        if not replica.accepts_requests:
            return PAUSED
        if not self._shares.allows(user):
            return errors.ServerIsBusy(f"{len(self._waiting)} requests already wait for changes", 1000)
        return wait_fault(request)

    def _watched(self, replica: Replica, effects: Effects) -> _WatchedRegion:
        """Return the watch state of a leader's region. Starts to record the region's changes if necessary."""
        known = self.regions.get(replica.region_id)
        if known is not None:
            if known.is_current(replica):
                return known
            self._end(known, effects)
        machine = replica.machine
        assert isinstance(machine, RegionStateMachine)
        self._last_id += 1
        record = RecentChanges(self._last_id, self._engine)
        machine.record_changes(record)
        region = self.regions[replica.region_id] = _WatchedRegion(replica, machine, record)
        return region

    # ---- each pass ---------------------------------------------------------------------------------------------------

    def step(self, effects: Effects, now_ms: int, *, may_read: bool) -> None:
        """Answer the requests whose range has changed or whose time has passed.

        `may_read` is False while a checkpoint blocks the engine.
        """
        region_ids = tuple(self._used.changed)
        self._used.changed.clear()
        if now_ms >= self.next_sweep_ms:
            region_ids = tuple(self.regions)
            self.next_sweep_ms = now_ms + SWEEP_MS
        for region_id in region_ids:
            if (region := self.regions.get(region_id)) is None:
                continue
            if region.record.has_new:
                self._answer_changed(region, effects)
            idle = region.waiting.is_empty and now_ms >= region.used_ms + RECORD_IDLE_MS
            if idle or not region.is_current(self._replicas.get(region_id)):
                self._end(region, effects)
        if self._entries > ENTRIES_MAX:
            self._limit_entries()
        if self._undecided and may_read:
            self._decide_turns(effects)
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            waiting = heappop(self._deadlines)[2]
            if waiting in self._waiting:
                region = self.regions[waiting.region_id]
                region.used_ms = now_ms
                self._end_wait(region, waiting, effects, _UNCHANGED)

    def _limit_entries(self) -> None:
        """Free a quarter of ENTRIES_MAX, so that the records need not be counted again soon."""
        records = [region.record for region in self.regions.values()]
        self._entries = sum(map(len, records))
        while self._entries > ENTRIES_MAX * 3 // 4:
            largest = max(records, key=len)
            self._entries -= len(largest)
            largest.forget_older_half()
            self._entries += len(largest)

    def _answer_changed(self, region: _WatchedRegion, effects: Effects) -> None:
        new = region.record.take_new()
        self._entries += len(new)
        if region.waiting.is_empty:
            return
        concerned = region.waiting.covering(sorted([stored for _ts, stored, _raw in new]))
        if any(waiting.ignores_deletions for waiting in concerned):
            puts = sorted([stored for _ts, stored, raw in new if not is_deletion(raw)])
            with_puts = set(region.waiting.covering(puts))
            concerned = [waiting for waiting in concerned if waiting in with_puts or not waiting.ignores_deletions]
        for waiting in concerned:
            if waiting.request.turn is None:
                self._end_wait(region, waiting, effects, MUST_READ)
            else:
                self._undecided[waiting] = None

    def _decide_turns(self, effects: Effects) -> None:
        for number, waiting in enumerate(list(self._undecided)):
            region = self.regions[waiting.region_id]
            found = self._decide_turn(region, waiting.request) if number < TURNS_PER_PASS else MUST_READ
            if isinstance(found, AwaitChangeReply):
                self._end_wait(region, waiting, effects, found)
                continue
            region.waiting.remove(waiting)
            waiting.wait_for(found)
            region.waiting.add(waiting)
            if (turn := waiting.request.turn) is not None and turn.checks:
                waiting.request = replace(waiting.request, turn=replace(turn, checks=False))
        self._undecided.clear()

    def _decide_turn(self, region: _WatchedRegion, request: AwaitChangeRequest) -> AwaitChangeReply | Awaited:
        if not region.is_current(self._replicas.get(region.replica.region_id)):
            return MUST_READ
        ts = max(region.machine.issued_ts, region.replica.proposals.max_known_ts)
        try:
            return decide_turn(self._engine, request, ts, index_of(self._engine))
        except CorruptionError:  # the client's own read reports the damage
            return MUST_READ

    def _end_wait(self, region: _WatchedRegion, waiting: Waiting, effects: Effects, reply: AwaitChangeReply) -> None:
        region.waiting.remove(waiting)
        self._shares.add(self._waiting.pop(waiting), -1)
        self._undecided.pop(waiting, None)
        _answer(region, waiting, effects, reply)

    def _end(self, region: _WatchedRegion, effects: Effects) -> None:
        """End the record of a region, and answer the requests that wait."""
        del self.regions[region.replica.region_id]
        if region.machine.recent is region.record:
            region.machine.record_changes(None)
        for waiting in list(region.waiting.all()):
            self._end_wait(region, waiting, effects, MUST_READ)


def _answer(region: _WatchedRegion, waiting: Waiting, effects: Effects, reply: AwaitChangeReply) -> None:
    recorder = region.record.id if region.machine.recent is region.record else 0
    body = encode_body(replace(reply, recorder=recorder))
    effects.reply_untracked(waiting.address, encode(Kind.OK, waiting.request_id, region.replica.region_id, body))
