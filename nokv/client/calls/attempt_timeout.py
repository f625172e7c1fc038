"""Decides how long an attempt waits for its answer. retry.py decides what follows if none comes.

- The first attempt of a call gets ATTEMPT_S, and each timeout doubles the time of the next attempt.
- An attempt gets at most half of the remaining time, so that another replica can still answer.
- While the cluster answers slowly, all attempts get more time. Some requests time out merely because they wait in a
  worker's queue. Repeating them makes that queue longer, until the worker serves nothing but repetitions. So after a
  timeout the client measures its answers, and waits three times as long as the slowest recent one took (`python -m
  ops.bench.scaling.workers --automatic`). A silent node gives no answers, so it does not extend the time limits.
"""

from typing import Final

from nokv.client.calls.call_context import CallContext

ATTEMPT_S: Final = 1.0
"""Time limit of the first attempt."""
ATTEMPT_DOUBLINGS_MAX: Final = 6
"""Attempts take up to 64 s."""
ATTEMPT_S_MIN: Final = 0.05
"""With less time than this left, an attempt gets all of the time. It also gets all of the time after two timeouts, or
after one timeout if answers are known to be slow. Halving the time again and again would make all attempts fail."""
SLOW_S: Final = 0.3
"""An answer that takes longer counts as slow, because it comes close to the time limit of a first attempt."""
SLOW_MEMORY_S: Final = 10.0
"""A slow answer extends the time limits for this long, or twice as long if no answer follows."""


class AttemptTimeout:
    """The time limits for attempts of one kind, which learn from the answers to these attempts."""

    __slots__ = ("_until", "extended_s")

    def __init__(self) -> None:
        self.extended_s = 0.0
        """The extended time limit of an attempt, or 0 while answers are fast."""
        self._until = 0.0

    def due(self, ctx: CallContext, now: float) -> float:
        """When an attempt that starts now is given up.

        Raises:
            NokvError: the deadline has passed.
        """
        left_s = ctx.time_left(now)
        limit_s = ATTEMPT_S
        if ctx.timeouts:
            limit_s *= 1 << min(ctx.timeouts, ATTEMPT_DOUBLINGS_MAX)
        halved_attempts = 2
        if self.extended_s and now < self._until + SLOW_MEMORY_S:
            limit_s = max(limit_s, self.extended_s)
            halved_attempts = 1
        if left_s > ATTEMPT_S_MIN and ctx.timeouts < halved_attempts:
            left_s /= 2
        return now + (limit_s if limit_s < left_s else left_s)

    def answered(self, sent: float, now: float) -> None:
        """Record the times of a successful attempt.

        The caller may skip this method if no earlier attempt of its call has timed out and `extended_s` is 0.
        """
        extended_s = 3 * (now - sent) if now - sent > SLOW_S else 0.0
        if extended_s > self.extended_s or now >= self._until:
            self.extended_s = extended_s
            self._until = now + SLOW_MEMORY_S
