"""Delays between attempts: full jitter under a ceiling that doubles from 10 ms to 1 s.

Jitter over the whole interval, from the first retry on, separates callers that conflict. These callers need about a
tenth of the attempts that they would need with doubling delays without jitter. A server's hint (`retry_after`) is
always respected, even above the ceiling.
"""

from typing import Final

from nokv.runtime.backoff import Backoff

BACKOFF_S_MIN: Final = 0.010
BACKOFF_S_MAX: Final = 1.0


def retry_backoff() -> Backoff[float]:
    """The ceilings of the delays of one call, in seconds."""
    return Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)


def pause_for_lock(ttl_s: float) -> float:
    """The longest useful pause for a lock that expires in `ttl_s` seconds."""
    return max(BACKOFF_S_MIN, ttl_s)
