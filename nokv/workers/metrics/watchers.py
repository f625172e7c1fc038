"""Counts the clients that watch keys of a worker's regions, and measures how far they are behind.

A worker keeps no state of a watch. But each request for changes contains the timestamp that the watch has reached and a
current timestamp. Their difference is the lag. A watch that does not read is not noticed.

The lag does not grow during one read, however long that takes. So long searches are measured separately: all pages of a
search have the same timestamp.
"""

from typing import Final

from nokv.events.journal import Journal
from nokv.events.serving import WATCH_SEARCHES
from nokv.mvcc.watch.search import Search
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import ChangesRequest
from nokv.proto.stats import LONG_SEARCH_MS

CLIENT_KEPT_MS: Final = 10_000
"""How long a client counts after its last read. A watch that waits for changes reads at least every 5 s."""
LAG_KEPT_MS: Final = 30_000
"""A measured lag stays in the reports for between one and two times this long, because a slow watch seldom reads."""
SEARCH_KEPT_MS: Final = 10_000
"""How long a search counts after its last page."""


class Watchers:
    """The recent reads of changes in one worker. Times are monotonic milliseconds."""

    def __init__(self, search: Search, journal: Journal) -> None:
        self._search: Final = search
        self._journal: Final = journal
        self._searches: dict[Ts, tuple[int, int]] = {}  # the times of the first and the last page
        self._read_ms: dict[bytes, int] = {}  # by the address of the client
        self._lag_ms = self._earlier_lag_ms = 0  # the highest lags of this period and of the one before
        self._period_ends_ms = 0

    def __len__(self) -> int:
        """Number of client connections that have read changes lately."""
        return len(self._read_ms)

    @property
    def lag_ms(self) -> int:
        """The highest lag of the recent reads."""
        return max(self._lag_ms, self._earlier_lag_ms)

    @property
    def search_ms(self) -> int:
        """The duration so far of the longest recent search."""
        return max([last_ms - first_ms for first_ms, last_ms in self._searches.values()], default=0)

    def note(self, address: bytes, request: ChangesRequest, now_ms: int) -> None:
        """Count a read of changes."""
        self._read_ms[address] = now_ms
        if position_ms := physical_ms(request.after_ts):  # a watch from the very beginning has no position yet
            self._lag_ms = max(self._lag_ms, physical_ms(request.ts) - position_ms)

    def expire(self, now_ms: int) -> None:
        """Forget old reads, and measure the searches. Called about once a second."""
        self._measure_searches(now_ms)
        self._read_ms = {address: at_ms for address, at_ms in self._read_ms.items() if now_ms - at_ms < CLIENT_KEPT_MS}
        if now_ms >= self._period_ends_ms:
            self._earlier_lag_ms = self._lag_ms
            self._lag_ms = 0
            self._period_ends_ms = now_ms + LAG_KEPT_MS

    def _measure_searches(self, now_ms: int) -> None:
        was_long = self.search_ms >= LONG_SEARCH_MS
        searches = {ts: times for ts, times in self._searches.items() if now_ms - times[1] < SEARCH_KEPT_MS}
        for ts in self._search.take_scanning():
            first_ms = searches[ts][0] if ts in searches else now_ms
            searches[ts] = first_ms, now_ms
        self._searches = searches
        if self.search_ms >= LONG_SEARCH_MS and not was_long:
            self._journal.add(WATCH_SEARCHES, duration_ms=self.search_ms)
