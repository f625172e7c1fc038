"""Drives the timestamp oracle: starts it when this replica leads group 0, proposes its windows, and sets its clock.

If the oracle followed only the clock of its own store, a leader whose clock is hours ahead would at once expire all
values that are due in those hours, and timestamps never go back. So the oracle follows the majority of group 0's
voters (nokv.control.stores.majority_clock).

- The oracle runs only while this replica serves reads in its term. At each start, the oracle continues after the
  *windows* (reserved ranges of timestamps) that the replica has applied.
- A leader that transfers its leadership or stops releases the unused rest of its window to the next leader. If the
  transfer fails, the oracle starts again.
- The first leader of a cluster issues no timestamp before it knows the majority's time.
"""

from collections.abc import Callable
from typing import Final

from nokv.control.leader.tso import ClockReading
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.heartbeat_parts import HeartbeatPart
from nokv.proto import control
from nokv.proto.frame import encode_body
from nokv.proto.ids import Term, ts_of
from nokv.proto.stats import ORACLE_CLOCK, Problem
from nokv.workers.replica.replica import Replica

CLOCKS_TIMEOUT_MS: Final = 2000
"""How long a new leader waits until enough clocks are known: two heartbeats. Usually the clocks are known before the
election. If all stores have just started, an oracle that did not wait would begin with the time at which the cluster
was stopped."""

UNCERTAINTY_MS_MAX: Final = 1000
"""A new leader also waits for further clocks if the known ones leave more doubt about the majority's time."""

RELEASE_TIMEOUT_MS: Final = 500
"""How long a stopping leader waits for the commit of the entry that releases its window. Without a quorum, the commit
never comes."""

AHEAD_MS_MAX: Final = 30_000
"""A problem is reported if the oracle is ahead of the voters' clocks by more than one window plus this time. Each crash
of a leader puts the oracle up to one window ahead, but the clocks catch up within seconds."""


class OracleDriver:
    """Connects the oracle with this node's replica of group 0. Times are monotonic milliseconds."""

    def __init__(self, machine: ControlMachine, replica: Replica, touch: Callable[[Replica], None]) -> None:
        """`touch` is ReplicaHost.touch."""
        self._machine: Final = machine
        self._oracle: Final = machine.oracle
        self._replica: Final = replica
        self._touch: Final = touch

        self.has_deferred_window = False
        """Whether a window must be proposed as soon as the log has room for it."""
        self._term = Term(0)
        self._not_leading_ms = 0  # the last time at which the replica did not serve reads
        self._stop_by_ms: int | None = None  # set when the process is about to end

    def tick(self, now_ms: int) -> None:
        """Let the time of the oracle pass. Called every `raft.tick_ms`."""
        self._machine.clock.watch_own_clock()
        self.update(now_ms)

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        wall_ms, swing_ms = self._machine.clock.report()
        return HeartbeatPart(wall_ms=wall_ms, wall_swing_ms=swing_ms)

    def finish(self, now_ms: int) -> bool:
        """Stop the oracle for ever and release its window. Returns whether the process may end."""
        if self._stop_by_ms is None:
            self._stop_by_ms = now_ms + RELEASE_TIMEOUT_MS
            self._replica.hand_over()
            self._touch(self._replica)
        return not (self._machine.is_releasing and self._replica.leads) or now_ms >= self._stop_by_ms

    def update(self, now_ms: int) -> None:
        """Start or stop the oracle, and propose a window if it needs one.

        If the log accepts no more proposals, windows and other commands take turns (see ManifestCore.propose).
        Without turns, windows could starve the other commands, or the other way round.
        """
        replica = self._replica
        oracle = self._oracle
        reading = self._machine.read_clock()
        self.has_deferred_window = False
        if not replica.serves_reads:
            oracle.stop()
            self._not_leading_ms = now_ms
            return
        if self._term != replica.term:
            oracle.stop()
            # Stop waiting for the release of a window from an earlier term: that entry is applied or lost by now.
            self._term, self._machine.is_releasing = replica.term, False
        if not oracle.leading:
            if self._machine.is_releasing or self._stop_by_ms is not None or replica.node.is_transferring:
                return
            if self._waits_for_clocks(reading, now_ms):
                return
            oracle.lead(self._machine.state.tso_ahead, self._machine.state.tso_unused_from)
        until = oracle.wanted_window(reading)
        if until is not None:
            origin = oracle.advanced_to if self._machine.state.tso_ahead else ts_of(oracle.clock_ms)
            if not replica.propose_control(encode_body(control.ExtendTsoWindow(until, origin=origin)), None):
                oracle.window_dropped()
                self.has_deferred_window = True
            self._touch(replica)

    def problems(self, window_ms: int) -> list[Problem]:
        """Report a problem if this node runs the oracle and the oracle is far ahead of the voters' clocks."""
        ahead_ms = self._oracle.statistics().ahead_ms
        if not self._oracle.leading or ahead_ms <= window_ms + AHEAD_MS_MAX:
            return []
        cause = (
            f"the oracle is {_span(ahead_ms)} ahead of the nodes' clocks, because the clocks were ahead or a backup of "
            "such a cluster was restored: values and locks live twice as long as their ttl"
        )
        remedy = (
            f"if the clocks are behind, correct them; otherwise wait {_span(2 * ahead_ms)}, or restore a backup into a "
            "new "
            "cluster with nokv-node restore --reset-clock (fencing tokens then go back)"
        )
        return [Problem(ORACLE_CLOCK, cause, remedy)]

    def _waits_for_clocks(self, reading: ClockReading, now_ms: int) -> bool:
        """Whether the oracle should not start yet, because it knows too little about the majority's time."""
        has_time_left = now_ms - self._not_leading_ms < CLOCKS_TIMEOUT_MS
        if reading.earliest_ms is None:
            return has_time_left or not self._machine.state.tso_ahead
        return has_time_left and reading.latest_ms - reading.earliest_ms > UNCERTAINTY_MS_MAX


def _span(ms: int) -> str:
    """Format a duration in the largest unit that gives a number of at least two."""
    for unit, unit_ms in (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000)):
        if ms >= 2 * unit_ms:
            return f"{round(ms / unit_ms)} {unit}"
    return f"{round(ms / 1000)} seconds"
