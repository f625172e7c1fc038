"""Finds the time of the majority of group 0's voters from their heartbeats. The oracle follows this time, so that a
minority of wrong wall clocks cannot move it.

The time is kept as an *offset* from this node's monotonic clock, and so passes without any reading of a wall clock. The
offset changes only if a majority of the clocks was ahead of it, or behind it, at one moment. The last heartbeats cannot
show that: if one clock is corrected and another one steps, both may have been wrong in their last heartbeats.

- Each heartbeat of this node begins a *round*, which measures all clocks at the moment of that heartbeat.
- A voter takes part with its last heartbeat that arrived before that moment, and all further ones up to the first that
  echoes the round's heartbeat. Its clock at that moment lies in the range of these heartbeats.
- A heartbeat also reports how far its sender's clock has swung since the previous one. So a clock that is wrong at
  each heartbeat, but right at a tick between them, counts as possibly right.
- The delay of a heartbeat makes a clock seem behind, never ahead.
- If a voter is absent and the others disagree, the majority's time is only known to lie in a range.
"""

from collections import deque
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from msgspec import Struct

from nokv.control.leader.tso import ClockReading
from nokv.proto.control import StoreHeartbeat
from nokv.proto.ids import Incarnation, StoreId

ROUNDS_MAX: Final = 32
"""Most rounds that wait for an echo. Heartbeats are at least 20 ms apart, so this allows a round trip of 640 ms even
while they are sent at their highest rate."""
STEP_MS: Final = 1000
"""A larger step of a wall clock is logged, and causes early heartbeats. The majority's time does not depend on this
value."""


class Offsets(NamedTuple):
    """A range of differences between wall clocks and this node's monotonic clock."""

    low_ms: int
    high_ms: int

    def joined(self, other: Offsets) -> Offsets:
        """The smallest range that contains both ranges."""
        return Offsets(min(self.low_ms, other.low_ms), max(self.high_ms, other.high_ms))

    def moved_into(self, other: Offsets) -> Offsets:
        """This range, with each end moved only as far as needed to lie in the other range."""
        return Offsets(*(min(max(end_ms, other.low_ms), other.high_ms) for end_ms in self))


def majority_offsets(known: Collection[Offsets], voters: int) -> Offsets | None:
    """The range from the offset that a majority of the voters has reached to the offset that a majority has not passed.
    None unless a majority of the clocks is known. With an odd number of exactly known clocks, both are the median."""
    majority = voters // 2 + 1
    if len(known) < majority:
        return None
    lows_ms = sorted(one.low_ms for one in known)
    highs_ms = sorted(one.high_ms for one in known)
    return Offsets(lows_ms[-majority], highs_ms[majority - 1])


class _Report(Struct, frozen=True):
    """The clock of another store at its last heartbeat."""

    incarnation: Incarnation
    offset_ms: int
    is_measured: bool
    """Whether the store has completed a round since its start and since the last step of its clock."""


class _Round(Struct, frozen=True):
    """The clocks of the voters at the moment of one heartbeat of this node."""

    sent_us: int
    waiting: dict[StoreId, Offsets]
    measured: dict[StoreId, Offsets]


class MajorityClock:
    """The majority's time, as one store sees it. Followers measure it too, so a new leader knows it at once."""

    def __init__(self, store_id: StoreId, wall_ms: Callable[[], int], clock_ms: Callable[[], int]) -> None:
        """`clock_ms` reads the monotonic clock. The time of a pass cannot replace it: a process may be suspended in a
        pass, and all wall clocks would then seem ahead."""
        self._store_id: Final = store_id
        self._wall_ms: Final = wall_ms
        self._clock_ms: Final = clock_ms

        self._voters: frozenset[StoreId] = frozenset()
        self._is_only_voter = False
        self._reports: Final[dict[StoreId, _Report]] = {}
        self._rounds: Final[deque[_Round]] = deque(maxlen=ROUNDS_MAX)
        self._majority: Offsets | None = None
        self.has_news = False
        """Whether an early heartbeat would help to measure a clock that has started or stepped."""

        self._own_offset_ms = wall_ms() - clock_ms()
        self._swing = Offsets(self._own_offset_ms, self._own_offset_ms)  # own offsets since the last heartbeat
        self.steps_back = 0
        self.jumps = 0
        self.jump_ms_max = 0

    def set_voters(self, voters: frozenset[StoreId]) -> None:
        """Measure anew if the voters have changed, because a former majority may now be a minority."""
        if voters != self._voters:
            self._voters = voters
            self._is_only_voter = voters == {self._store_id}
            self._rounds.clear()
            self._majority = None
            self.has_news = True

    def read(self) -> ClockReading:
        """The monotonic clock and the majority's time."""
        now_ms = self._clock_ms()
        if self._is_only_voter:
            wall_ms = self._wall_ms()
            return ClockReading(now_ms, wall_ms, wall_ms)
        if self._majority is None:
            return ClockReading(now_ms)
        return ClockReading(now_ms, now_ms + self._majority.low_ms, now_ms + self._majority.high_ms)

    @property
    def wall_off_ms(self) -> int:
        """How far this node's wall clock is ahead of the majority's time, or 0 if that time is unknown."""
        if self._majority is None or self._is_only_voter:
            return 0
        return self._own_offset_ms - self._majority.low_ms

    # ---- this node's wall clock -------------------------------------------------------------------------------------

    def watch_own_clock(self) -> int:
        """Read the wall clock and record its steps. Called in each tick."""
        before_ms = self._clock_ms()
        wall_ms = self._wall_ms()
        offset_ms = wall_ms - self._clock_ms()
        if wall_ms - before_ms - offset_ms > STEP_MS // 2:
            return wall_ms  # the process was suspended between the readings

        step_ms = offset_ms - self._own_offset_ms
        self._own_offset_ms = offset_ms
        self._swing = self._swing.joined(Offsets(offset_ms, offset_ms))
        if step_ms < -STEP_MS:
            self.steps_back += 1
            self.has_news = True
        elif step_ms > STEP_MS:
            self.jumps += 1
            self.jump_ms_max = max(self.jump_ms_max, step_ms)
            self.has_news = True
        return wall_ms

    def report(self) -> tuple[int, tuple[int, int]]:
        """`wall_ms` and `wall_swing_ms` for a heartbeat that is sent now."""
        wall_ms = self.watch_own_clock()
        offset_ms = self._own_offset_ms
        swing_ms = (self._swing.low_ms - offset_ms, self._swing.high_ms - offset_ms)
        self._swing = Offsets(offset_ms, offset_ms)
        self.has_news = False
        return wall_ms, swing_ms

    # ---- rounds -----------------------------------------------------------------------------------------------------

    def record(self, heartbeat: StoreHeartbeat) -> None:
        """Handle a heartbeat that this store has just sent or received."""
        offset_ms = heartbeat.wall_ms - self._clock_ms()
        if heartbeat.store.id == self._store_id:
            self._begin_round(heartbeat.sent_us, offset_ms)
        else:
            self._continue_rounds(heartbeat, offset_ms)

    def _begin_round(self, sent_us: int, own_offset_ms: int) -> None:
        reports = {voter: self._reports[voter] for voter in self._voters if voter in self._reports}
        waiting = {voter: Offsets(report.offset_ms, report.offset_ms) for voter, report in reports.items()}
        own = {self._store_id: Offsets(own_offset_ms, own_offset_ms)} if self._store_id in self._voters else {}
        self._rounds.append(_Round(sent_us, waiting, own))

    def _continue_rounds(self, heartbeat: StoreHeartbeat, offset_ms: int) -> None:
        store_id = heartbeat.store.id
        below_ms, above_ms = heartbeat.wall_swing_ms
        last = self._reports.get(store_id)
        if last is not None and last.incarnation != heartbeat.incarnation:
            last = None
            for round_ in self._rounds:  # nobody has watched the clock between the two processes
                round_.waiting.pop(store_id, None)

        echoed_us = next((sent_us for echoed, sent_us, _held_us in heartbeat.echoes if echoed == self._store_id), None)
        has_completed = self._add(store_id, Offsets(offset_ms + below_ms, offset_ms + above_ms), echoed_us)

        was_measured = last is not None and last.is_measured and above_ms - below_ms <= STEP_MS
        self._reports[store_id] = _Report(heartbeat.incarnation, offset_ms, was_measured or has_completed)
        if not was_measured and store_id in self._voters:
            self.has_news = True

    def _add(self, store_id: StoreId, offsets: Offsets, echoed_us: int | None) -> bool:
        """Add the clock of a store to the rounds that wait for it. Returns whether the store has completed a round."""
        rounds = self._rounds
        # An echo of an earlier process of this node matches no round.
        echoed = next((at for at, round_ in enumerate(rounds) if round_.sent_us == echoed_us), -1)
        has_completed = False
        for at, round_ in enumerate(rounds):
            if store_id in round_.waiting:
                round_.waiting[store_id] = round_.waiting[store_id].joined(offsets)
                if at <= echoed:
                    round_.measured[store_id] = round_.waiting.pop(store_id)
                    has_completed = True
            # Follow the later rounds again, so that a slow voter does not give an old round the last word.
            if has_completed:
                self._follow(round_)

        while rounds and not rounds[0].waiting:
            rounds.popleft()
        return has_completed

    def _follow(self, round_: _Round) -> None:
        found = majority_offsets(round_.measured.values(), len(self._voters))
        if found is not None:
            self._majority = found if self._majority is None else self._majority.moved_into(found)
