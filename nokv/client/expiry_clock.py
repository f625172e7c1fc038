"""What a program knows without a request about the clock by which values expire. Holders of leases need this."""

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

from nokv.system.clocks import boot_s


class ExpiryClock(NamedTuple):
    """A local clock that runs at the rate of the oracle's clock."""

    now: Callable[[], float]
    """Seconds since any fixed time."""
    jump_s: float
    """How far the oracle's clock may jump ahead of `now` when the leader of the control plane crashes."""
    is_manual: bool = False
    """Whether a test moves the clock, so that sleeping does not lead to a given time."""


@cache
def local_clock(tso_window_ms: int) -> ExpiryClock:
    """The clock of this machine for a cluster with this setting. The result is cached, because each job of a queue
    needs it several times."""
    return ExpiryClock(boot_s, tso_window_ms / 1000)
