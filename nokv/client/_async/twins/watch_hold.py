"""Protects the position of a feed from garbage collection while the feed catches up. The first reads of a large range
may take longer than `gc.lifetime_ms`, and a new watch would only repeat them.

A hold stops garbage collection in the whole cluster, so it ends as soon as it does not help the feed to catch up:

- The feed has caught up, or no watch waits any more.
- No page has arrived for `gc.lifetime_ms`.
- The feed does not gain on the writers. It gets no hold again until it has caught up.
"""

import asyncio
import math
from typing import Final

from nokv.client._async.twins.watch_reader import ReaderParts
from nokv.proto.ids import Ts

SHORT_READ_S: Final = 0.1
"""A read that ends within this time needs no protection. This keeps the usual reads of a watch cheap."""
CAUGHT_UP_SHARE: Final = 0.25
"""A feed has caught up if its lag is below this share of `gc.lifetime_ms`. `ProtectedTimestamps` waits for another half
before it sets a hold, which leaves a quarter for the request."""
GROWING_READS_MAX: Final = 3
"""Number of reads that may begin with a higher lag than the read before. Even a feed that will catch up has such reads,
for example after its first search, and after a change of a leader."""


class CatchUpHold:
    """The hold of one feed. Times are seconds on the clock of the loop."""

    def __init__(self, parts: ReaderParts) -> None:
        # Constant
        self._oracle: Final = parts.oracle
        self._protected: Final = parts.protected
        self._net: Final = parts.sender.net
        self._session: Final = parts.sender.session

        # Volatile
        self._position = Ts(0)
        self._began_at = 0.0
        self._page_at = 0.0
        self._lag_s = math.inf
        """The lag at the last check."""
        self._growing_reads = 0
        self._stall_check: asyncio.TimerHandle | None = None
        """Set while the position is protected."""

    @property
    def _lifetime_s(self) -> float:
        return self._session.limits.gc_lifetime_ms / 1000

    def check_lag(self, position: Ts) -> None:
        """Note that the feed needs the versions from `position` on, for its next read or to repeat a failed read."""
        self._position = position
        lag_s = self._oracle.age_s(position)
        has_caught_up = lag_s < CAUGHT_UP_SHARE * self._lifetime_s
        if has_caught_up:
            self._growing_reads = 0
        elif lag_s >= self._lag_s:
            self._growing_reads += 1
        self._lag_s = lag_s

        if has_caught_up or self._growing_reads > GROWING_READS_MAX:
            self.release()
        elif self._stall_check is not None:
            self._protect()

    def begin_read(self) -> None:
        """Note that the feed asks for its first page."""
        self._began_at = self._net.now()

    def note_page(self) -> None:
        """Note that the read has advanced."""
        self._page_at = self._net.now()
        is_long = self._page_at >= self._began_at + SHORT_READ_S
        if is_long and self._stall_check is None and self._growing_reads <= GROWING_READS_MAX:
            self._protect()
            self._check_stall()

    def release(self) -> None:
        """Stop protecting the position."""
        if self._stall_check is not None:
            self._stall_check.cancel()
            self._stall_check = None
            self._protected.release(self)

    def _protect(self) -> None:
        is_old = self._oracle.age_s(self._position) >= CAUGHT_UP_SHARE * self._lifetime_s
        self._protected.protect(self, self._position, "watch", old=is_old)

    def _check_stall(self) -> None:
        left_s = self._page_at + self._lifetime_s - self._net.now()
        if left_s > 0:
            self._stall_check = self._net.loop.call_later(left_s, self._check_stall)
        else:
            self.release()
