"""Limits the rate of requests. Routers use it for the limits of roles, and for the work that users cause in the
control plane. Workers limit the bytes of snapshots with the same bucket. Times are monotonic milliseconds.

A request beyond the rate of a role is refused, but gets a *turn*: the refusal names the time at which a retry will be
accepted. So calls are served in the order of their arrival, and the router stores no request. If clients retried after
random delays instead, new calls would overtake the waiting calls until those time out.
"""

from collections.abc import Hashable, Sequence
from math import ceil, inf
from typing import Final

BURST_MS: Final = 1000
"""An idle bucket saves up tokens for at most this long. A burst may use the saved tokens at once."""
EVEN_BURST_MS: Final = 21
"""Replaces BURST_MS for work that must be spread evenly, so that it delays no other work.

The burst is just large enough to catch up after a timer that is 20 ms late.
"""
TURN_MS_MAX: Final = 3000
"""A turn is at most this far in the future. Calls time out after 5 s by default, so a later turn could be wasted."""
NO_TURN_MS: Final = 250
"""Time after which a request without a turn should be repeated."""
REMEMBERED_MS: Final = 2 * TURN_MS_MAX
"""A call is remembered for at least this long after its last request, and for at most twice as long."""


class TokenBucket:
    """Allows `per_s` units in a second, which may be changed at any time. The last request may overdraw the bucket."""

    __slots__ = ("_burst_ms", "_charge_ms_max", "_full_ms", "per_s")

    def __init__(self, per_s: float, burst_ms: int = BURST_MS, *, charge_ms_max: float = inf) -> None:
        """One charge removes at most the tokens that accrue in `charge_ms_max`. This ensures progress even at the
        lowest rate."""
        self.per_s = per_s
        self._burst_ms: Final = burst_ms
        self._charge_ms_max: Final = charge_ms_max
        self._full_ms = 0.0

    @property
    def due_ms(self) -> int:
        """The time from which the bucket has tokens."""
        return ceil(self._full_ms + 1 - self._burst_ms)

    def wait_ms(self, now_ms: int) -> int:
        """The time until the bucket has tokens again, or 0."""
        return max(0, self.due_ms - now_ms)

    def charge(self, cost: float, now_ms: int) -> None:
        """Remove tokens, even if there are none."""
        self._full_ms = max(self._full_ms, now_ms) + min(cost * 1000 / self.per_s, self._charge_ms_max)

    def take(self, cost: float, now_ms: int) -> int:
        """Remove tokens and return 0, or return the time until there are some."""
        wait_ms = self.wait_ms(now_ms)
        if not wait_ms:
            self.charge(cost, now_ms)
        return wait_ms


class _Call:
    """What a rate limit knows about a call that waits or has several keys."""

    __slots__ = ("extra", "has_locks", "turn_ms")

    def __init__(self) -> None:
        self.turn_ms = 0
        """The time from which the call's waiting request may pass, or 0 if no request waits. That request is already
        counted."""
        self.extra = 0
        """The number of tokens that this call has paid for additional keys, beyond one token for each request."""
        self.has_locks = False


class RateLimit:
    """The part of a role's rate that one process may use.

    Each key counts as a request, because clients combine concurrent calls. But one call is charged for at most as many
    keys as the rate allows in one second, so that a large call neither times out nor makes the next call time out.
    """

    def __init__(self, per_s: int) -> None:
        self.per_s: Final = per_s
        self.used = 0
        """Requests that were counted. The caller may reset the number."""
        self._bucket: Final = TokenBucket(per_s)
        self._calls: dict[Hashable, _Call] = {}
        self._older_calls: dict[Hashable, _Call] = {}
        self._forget_ms = 0

    def share_with(self, others_per_s: Sequence[float]) -> None:
        """Use the rate that the other processes leave, but at least an equal share."""
        self._bucket.per_s = max(self.per_s - sum(others_per_s), self.per_s / (1 + len(others_per_s)))

    def reserve(self, call_id: Hashable, keys: int, now_ms: int) -> int:
        """Assign a request the time at which it may pass (its turn), and return the wait until then. A repeated request
        keeps its turn. If the result is 0 and the request passes, call `use`."""
        if now_ms >= self._forget_ms:
            self._calls, self._older_calls, self._forget_ms = {}, self._calls, now_ms + REMEMBERED_MS
        call = self._calls.get(call_id) or self._older_calls.get(call_id) or _Call()
        if not call.turn_ms:
            wait_ms = self._bucket.wait_ms(now_ms)
            if wait_ms > TURN_MS_MAX:
                return NO_TURN_MS
            extra = max(0, min(keys, int(self._bucket.per_s) - call.extra) - 1)
            self._bucket.charge(1 + extra, now_ms)
            self.used += 1 + extra
            call.extra += extra
            # A call that holds locks gets its turn at once, because other calls may wait for its locks.
            call.turn_ms = now_ms if call.has_locks else now_ms + wait_ms
        self._calls[call_id] = call
        return max(0, call.turn_ms - now_ms)

    def use(self, call_id: Hashable, *, locks: bool = False) -> None:
        """End the turn of a request that passes. `locks` is True if the request locks keys."""
        call = self._calls[call_id]
        call.turn_ms = 0
        call.has_locks |= locks
        if not call.extra and not call.has_locks:
            del self._calls[call_id]
