"""Measures how long the input of a process waits, and how much CPU time the process gets while it has work. The control
plane finds starved workers by these values (nokv.control.observations.starvation).

The share of time in which a worker is busy cannot tell this. A worker with spare time uses it for smaller batches, and
a worker that lacks CPU time looks idle.

- Routers stamp their messages, and a late wake-up counts like a message that has waited. So the measurement also covers
  a container whose router is throttled together with its workers.
- Throttling comes in bursts. So the wait is the mean of the longest waits between two ticks, not that of all messages.
"""

from typing import Final

WAIT_MS_MIN: Final = 2
"""Shorter waits are ignored, because the stamps have only whole milliseconds."""
PROBE_MS: Final = 20
"""A process that has lately had work sleeps at most this long, so that it notices throttling. Ticks do not suffice,
because they are as far apart as the periods of a CPU quota: after one late tick, each is due when a period begins."""
WORKING_SHARE_MIN: Final = 0.5
"""A process that has work for less than this share of the time is not short of CPU time, even if it wakes up late."""


class InputWait:
    """The measurements of one process. Each `update` halves the weight of the earlier ones."""

    def __init__(self) -> None:
        self.pass_wait_ms = 0
        """The longest wait of the messages that this pass has read so far."""
        self._tick_wait_ms = 0
        self._waits_ms = 0.0
        self._ticks = 0.0
        self._unserved_us = 0
        """Time between passes in which input was waiting, since the start."""
        self._totals = 0, 0, 0
        self._passed_us = 0.0
        self._working_us = 0.0
        self._cpu_us = 0.0

        self.wait_ms = 0.0
        self.cpu_used = 0.0
        """The CPU time per second, in cores."""
        self.cpu_share = 1.0
        """The CPU time per second with work, in cores. It is 1 unless the process has work most of the time."""

    def note_pass(self, wait_ms: int, idle_us: int) -> None:
        """Record the longest wait of a pass's input. `idle_us` is the time since the end of the pass before."""
        self._tick_wait_ms = max(self._tick_wait_ms, wait_ms)
        self._unserved_us += min(1000 * wait_ms, idle_us)

    def note_tick(self) -> None:
        """End the period between two ticks."""
        self._waits_ms += self._tick_wait_ms
        self._ticks += 1
        self._tick_wait_ms = 0

    def update(self, now_us: int, *, busy_us: int, cpu_us: int) -> None:
        """Compute the results, about once a second.

        Args:
            busy_us: the total duration of all passes, without waits for the disk.
            cpu_us: the total CPU time of the process.
        """
        before = self._totals
        self._totals = now_us, busy_us + self._unserved_us, cpu_us
        if not before[0]:
            return
        self._passed_us = self._passed_us / 2 + now_us - before[0]
        self._working_us = self._working_us / 2 + self._totals[1] - before[1]
        self._cpu_us = self._cpu_us / 2 + cpu_us - before[2]

        self.wait_ms = self._waits_ms / max(1.0, self._ticks)
        self._waits_ms /= 2
        self._ticks /= 2
        self.cpu_used = self._cpu_us / max(1.0, self._passed_us)
        has_work = self._working_us > WORKING_SHARE_MIN * self._passed_us
        self.cpu_share = min(1.0, self._cpu_us / self._working_us) if has_work else 1.0
