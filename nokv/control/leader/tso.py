"""The timestamp oracle: issues timestamps in memory, below a limit that is committed in group 0's log.

Transactions are ordered by timestamps, so a repeated or decreasing timestamp would corrupt data silently. A log entry
for each timestamp would be safe, but cost a disk sync. So the leader commits a limit for a few seconds (a *window*) and
issues timestamps below it without further entries.

- Every timestamp lies in a window that this leader has committed in this term (ExtendTsoWindow). The leader begins
  above all timestamps that earlier leaders may have issued (`ControlState.tso_unused_from`).
- Every proposed window ends above the windows of all earlier leaders (`ControlState.tso_ahead`).
- Timestamps only rise and are multiples of TS_STEP, whatever the wall clocks show.
- The oracle's clock moves only by a monotonic clock and by the time of the majority of the voters (ClockReading).

The docstring of `nokv.control` proves that this is safe when leaders change, and says which lease the caller needs.
"""

from collections import deque
from typing import Final

from msgspec import Struct

from nokv.proto.control import ExtendTsoWindow, TsoReply
from nokv.proto.errors import InvalidArgument
from nokv.proto.ids import TS_LOGICAL_BITS, TS_STEP, Ts, physical_ms, ts_of
from nokv.proto.stats import OracleStats

TSO_WINDOW_MS: Final = 3_000
"""Length of a window. Longer windows need fewer log entries, and shorter windows waste fewer timestamps when the
leader changes."""

TSO_COUNT_MAX: Final = 65_536
"""Maximum number of timestamps in one reply. These timestamps span 4 ms, which is much less than half a window."""

WINDOW_RETRY_MS: Final = 2_000
"""Time after which an ExtendTsoWindow is proposed again if it has not been applied. Two committed proposals of the
same window do no harm, but on a slow disk the sync of the second one delays the next window."""

IDLE_MS: Final = 10_000
"""Time without a request after which no further windows are committed. After such an idle time, the next request waits
for a commit."""

PROPOSED_MAX: Final = 16
"""Maximum number of proposed windows that are remembered. A leader that cannot commit loses its leadership before it
has proposed more. A window that is forgotten and then committed is treated like the window of another leader. That is
safe, because the oracle then stops and starts again above the window."""

PHYSICAL_MS_MAX: Final = 1 << 45
"""Times from this value on (year 3084) are ignored. This limit is half of the range of a
timestamp, so the oracle can always continue above every accepted reading."""

TS_MAX: Final = ts_of(PHYSICAL_MS_MAX + (1 << 44))
"""Highest end of a window. Replicas refuse an ExtendTsoWindow above it."""

_UNKNOWN: Final = Ts(0)

assert (1 << TS_LOGICAL_BITS) % TS_STEP == 0, "a physical timestamp is a multiple of the step"


class ClockReading(Struct, frozen=True, gc=False):
    """A monotonic clock, and the time of the majority of the voters at the same moment, in milliseconds."""

    monotonic_ms: int
    earliest_ms: int | None = None
    """The time since 1970 that a majority of the wall clocks has reached. None if too few clocks are known."""
    latest_ms: int = PHYSICAL_MS_MAX
    """The time that a majority of the wall clocks has not passed."""


class Oracle:
    """Issues timestamps while its replica leads group 0. The caller passes the time.

    The caller proposes the result of `wanted_window` as an ExtendTsoWindow and reports whether the proposal was
    committed or dropped. The caller must call `wanted_window` in every tick, because the oracle measures time by these
    calls.
    """

    def __init__(self, *, window_ms: int = TSO_WINDOW_MS, count_max: int = TSO_COUNT_MAX) -> None:
        assert count_max >= 1
        assert count_max * TS_STEP <= ts_of(window_ms) // 2, "the largest grant fits into half a window"
        self._window_ms: Final = window_ms
        self._count_max: Final = count_max

        # The following values belong to one leadership.
        self.leading = False
        """Whether this replica leads and may issue timestamps once it has a window."""
        self._next = Ts(0)  # lowest timestamp that may be issued
        self._window = Ts(0)  # end of the window; all issued timestamps are below this value
        self._inherited = Ts(0)  # end of the windows of earlier leaderships
        self._reserved = Ts(0)  # highest end of all windows that are committed or that this leader has proposed
        self._proposed: deque[Ts] = deque(maxlen=PROPOSED_MAX)  # ends of proposed windows, ascending
        self._proposed_at_ms = 0  # oracle's clock at the last proposal

        self.advanced_to = Ts(0)
        """The first timestamp after the last jump that `advance` has caused, or 0."""

        self._requested_ms: int | None = None  # oracle's clock at the last request for timestamps
        self._window_exhausted = False  # whether the last request had to wait for a window

        # The oracle's clock, which only rises during a leadership
        self.clock_ms = 0
        """The oracle's clock at the last reading. All later timestamps are at or above this time."""
        self._reading: ClockReading | None = None
        self._slew_rest_ms = 0

        self._grants = 0
        self._timestamps = 0
        self._windows = 0
        self._waits = 0
        self._foreign_windows = 0
        self._refused_readings = 0

    # ---- leadership -------------------------------------------------------------------------------------------------

    def lead(self, ahead_until: Ts, unused_from: Ts | None = None) -> None:
        """Begin a leadership. The arguments are the replicated `tso_ahead` and `tso_unused_from`.

        REQUIRES: this replica has applied an entry of its own term, and so all entries of earlier terms. After this
        call, the oracle issues nothing until it has proposed a new window and that window is committed.
        """
        first = ahead_until if unused_from is None else unused_from
        assert 0 <= first <= ahead_until <= TS_MAX
        self.leading = True
        self._next = Ts(-(-first // TS_STEP) * TS_STEP)
        self._window = self._next
        self._reserved = self._inherited = ahead_until
        self._proposed.clear()
        self.advanced_to = Ts(0)
        self._requested_ms = None
        self._window_exhausted = False
        self.clock_ms = physical_ms(first)
        self._reading = None
        self._slew_rest_ms = 0

    def stop(self) -> None:
        """End the leadership. The remaining timestamps of the window are never issued."""
        self.leading = False

    def release(self) -> ExtendTsoWindow | None:
        """End the leadership, and return the command that lets the next leader continue without a jump in time. Returns
        None if there is no window to release.

        REQUIRES: `lead` is not called again while the command is in the log and not applied.
        """
        if not self.leading:
            return None
        self.stop()
        if self._reserved == self._inherited:
            return None
        return ExtendTsoWindow(self._reserved, min(self._next_free(), self._reserved))

    # ---- windows ----------------------------------------------------------------------------------------------------

    def wanted_window(self, reading: ClockReading) -> Ts | None:
        """The `until` to propose as an ExtendTsoWindow now, None if no window is needed.

        A new window is needed when less than half of the last window is left. So requests rarely wait for a commit.
        """
        if not self.leading:
            return None
        self._read_clock(reading)
        if self._requested_ms is None:
            self._requested_ms = self.clock_ms
        if self.clock_ms - self._requested_ms >= IDLE_MS:
            return None
        head = self._next_free()
        half = ts_of(self._window_ms) // 2
        if self._window - head >= half:
            return None
        newest = self._proposed[-1] if self._proposed else self._window
        if newest - head >= half and self.clock_ms - self._proposed_at_ms < WINDOW_RETRY_MS:
            return None
        until = ts_of(max(physical_ms(head) + self._window_ms, physical_ms(self._inherited)) + 1)
        assert self._window < until <= TS_MAX
        self._proposed.append(until)
        self._reserved = max(self._reserved, until)
        self._proposed_at_ms = self.clock_ms
        return until

    def wake(self) -> None:
        """Make an idle oracle reserve windows again, as if a request had arrived."""
        self._requested_ms = self.clock_ms

    def window_committed(self, until: Ts) -> None:
        """Handle an applied ExtendTsoWindow. Call this method in log order, and before further timestamps are issued.

        A window that this oracle has not proposed belongs to another leader, which may have issued timestamps from it.
        Then this oracle stops, and `lead` must be called with the new `tso_ahead`.
        """
        if not self.leading or until <= self._window:
            return
        if until not in self._proposed:
            self._foreign_windows += 1
            self.stop()
            return
        self._window = until
        self._windows += 1
        while self._proposed and self._proposed[0] <= until:
            self._proposed.popleft()

    def window_dropped(self) -> None:
        """Record that the last window could not be proposed. The next call of `wanted_window` then asks for a window
        again, without waiting for WINDOW_RETRY_MS."""
        if self._proposed:
            self._proposed.pop()

    @property
    def has_waiting_request(self) -> bool:
        """Whether a request waits for a window that has not been proposed yet."""
        return self.leading and self._window_exhausted and not self._proposed

    # ---- timestamps -------------------------------------------------------------------------------------------------

    def refusal(self, count: int, above: int = 0) -> InvalidArgument | None:
        """The reason for refusing a TsoRequest with these fields, or None if the request is valid."""
        if not 0 <= above < ts_of(PHYSICAL_MS_MAX):
            return InvalidArgument("above", f"{above} is outside 0 to {ts_of(PHYSICAL_MS_MAX) - 1}")
        return InvalidArgument("count", f"{count} is below 1") if count < 1 else None

    def advance(self, above: Ts) -> None:
        """Move the clock forward if necessary, so that all further timestamps are higher than `above`."""
        assert self.leading
        if physical_ms(above) >= self.clock_ms:
            self.clock_ms = physical_ms(above) + 1
            self.advanced_to = ts_of(self.clock_ms)

    def grant(self, reading: ClockReading, count: int, origin: Ts = _UNKNOWN) -> TsoReply | None:
        """Issue up to `count` timestamps, which are all above every earlier one. None means that the request must wait
        for the next window.

        A request for more than `count_max` timestamps gets `count_max`, and the client requests the remaining ones
        again. `origin` is passed on in the reply.

        REQUIRES: `refusal(count)` is None, and this replica leads. The caller has checked group 0's leader lease on a
        clock that was read after the request arrived, or a ReadIndex round that began after the request arrived has
        confirmed the leadership.
        """
        assert self.leading
        assert count >= 1
        count = min(count, self._count_max)
        self._read_clock(reading)
        self._requested_ms = self.clock_ms
        first = self._next_free()
        end = Ts(first + count * TS_STEP)
        self._window_exhausted = end > self._window
        if self._window_exhausted:
            self._waits += 1
            return None
        self._next = end
        self._grants += 1
        self._timestamps += count
        assert first % TS_STEP == 0
        return TsoReply(first, count, TS_STEP, origin)

    def statistics(self) -> OracleStats:
        """Counters since the process started."""
        return OracleStats(
            leading=self.leading,
            grants=self._grants,
            timestamps=self._timestamps,
            windows=self._windows,
            waits=self._waits,
            foreign_windows=self._foreign_windows,
            refused_readings=self._refused_readings,
            ahead_ms=0 if self._reading is None else max(0, self.clock_ms - self._reading.latest_ms),
        )

    # ---- the clock --------------------------------------------------------------------------------------------------

    def _next_free(self) -> Ts:
        """The next timestamp to issue, which is above the last one and not below the oracle's clock."""
        return max(self._next, ts_of(self.clock_ms))

    def _read_clock(self, reading: ClockReading) -> None:
        """Advance the oracle's clock by the monotonic time that has passed. The clock jumps to the majority's time if
        it is behind, and runs at half speed while it is ahead."""
        earliest_ms = reading.earliest_ms or 0
        if not 0 <= earliest_ms < PHYSICAL_MS_MAX:
            self._refused_readings += 1
            return
        passed_ms = 0 if self._reading is None else max(0, reading.monotonic_ms - self._reading.monotonic_ms)
        self._reading = reading

        if self.clock_ms + passed_ms <= reading.latest_ms:
            self.clock_ms = max(self.clock_ms + passed_ms, earliest_ms)
            self._slew_rest_ms = 0
        else:
            whole_ms, self._slew_rest_ms = divmod(self._slew_rest_ms + passed_ms, 2)
            self.clock_ms = max(self.clock_ms + whole_ms, reading.latest_ms)
