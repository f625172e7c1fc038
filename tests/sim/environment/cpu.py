"""The CPU time of simulated workers, and quotas as those of a control group. Without a quota, work takes no time."""

from typing import Final, NamedTuple

from nokv.workers.base.meter import Meter


class Costs(NamedTuple):
    """CPU microseconds for each thing that a worker does. They are far above the real costs, so that few simulated
    calls saturate a worker."""

    request_us: int = 5000
    peer_frame_us: int = 100
    entry_us: int = 500
    command_us: int = 1000
    """For applying one write, on every replica."""

    def total_us(self, meter: Meter) -> int:
        """The cost of all that a worker has done since its start."""
        received_us = self.request_us * meter.requests + self.peer_frame_us * meter.peer_frames
        return received_us + self.entry_us * meter.applied_entries + self.command_us * meter.applied_commands


class Quota(NamedTuple):
    """A worker runs at full speed until it has used `share` of the current period, and then waits for the next one."""

    share: float
    period_us: int = 100_000
    costs: Costs = Costs()


class Cpu:
    """The CPU time of one process."""

    def __init__(self, meter: Meter) -> None:
        self._meter: Final = meter
        self._charged_us: int | None = None
        self._period = 0
        self._used_us = 0

    def charge(self, quota: Quota, now_us: int) -> tuple[int, int]:
        """The CPU time of the work since the last call, and the time that passes until this work is done."""
        total_us = quota.costs.total_us(self._meter)
        cost_us = 0 if self._charged_us is None else max(0, total_us - self._charged_us)
        self._charged_us = total_us

        allowed_us = round(quota.share * quota.period_us)
        at_us = now_us
        left_us = cost_us
        while left_us:
            period = at_us // quota.period_us
            if period != self._period:
                self._period, self._used_us = period, 0
            end_us = (period + 1) * quota.period_us
            run_us = max(0, min(left_us, allowed_us - self._used_us, end_us - at_us))
            self._used_us += run_us
            left_us -= run_us
            at_us = end_us if self._used_us >= allowed_us else at_us + run_us
        return cost_us, at_us - now_us
