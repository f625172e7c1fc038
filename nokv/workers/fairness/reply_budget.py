"""Decides how large a reply may be, before its values are read. A read whose reply does not fit stays in the queue of
its region, where it takes hardly any memory.

Replies take memory in two places: in the link to their router, and in the router until the client reads them
(nokv.router.unread). A reply may exceed the free space, so that even the largest reply can be sent.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Final

from nokv.config import MIB, NodeConfig, router_count
from nokv.proto.replication.link import CLIENT_PREFIX_BYTES, router_link
from nokv.proto.replication.memory import UnreadReplies
from nokv.workers.fairness.fair_queue import FORGET_MS

LINKS_BYTES: Final = 2 * MIB
"""Limit for the large replies that wait in all links of a worker.

This much keeps the routers busy. More would only delay the replies that follow.
"""
REPORTS_MISSED_MAX: Final = 3
"""A router's report about unread replies expires after this many report intervals without a repetition, because the
router may have restarted.
"""


class Allowance(Enum):
    """What a reply may contain."""

    ANYTHING = "whatever the limits of requests allow"
    ONE_PAGE = "as much as a page of a scan; the client divides a larger batch of keys"
    SMALL = "less than LARGE_BYTES, and no long value"


class ReplyBudget:
    """The replies of one worker that are under way. Times are monotonic milliseconds."""

    def __init__(self, config: NodeConfig) -> None:
        self._link_bytes_max: Final = LINKS_BYTES // max(1, router_count(config))
        self._report_life_ms: Final = REPORTS_MISSED_MAX * config.router.stats_ms
        self._unsent: dict[bytes, int] = {}  # by link
        self._reports: Final[dict[bytes, tuple[UnreadReplies, int]]] = {}  # link -> (last report, time of its expiry)
        self._served: Final[set[bytes]] = set()  # the clients that have lately got a large reply
        self._forget_served_ms = 0
        self._has_news = False
        self.is_used = False
        """If false, the allowance of every client is ANYTHING."""

    def allowance(self, address: bytes) -> Allowance:
        """How large the next reply to a client may be.

        Clients that have lately got a large reply may fill the link only half as far as other clients, so that the
        replies to those others still get through.
        """
        link = _link_of(address)
        if self._unsent.get(link, 0) >= self._link_bytes_max * (1 if address in self._served else 2):
            return Allowance.SMALL
        if link not in self._reports:
            return Allowance.ANYTHING
        report, _until_ms = self._reports[link]
        if address in report.behind:
            return Allowance.SMALL
        return Allowance.ONE_PAGE if report.is_full else Allowance.ANYTHING

    def add_reply(self, address: bytes, size_bytes: int) -> None:
        """Count a large reply of this pass."""
        link = _link_of(address)
        self._unsent[link] = self._unsent.get(link, 0) + size_bytes
        self._served.add(address)
        self.is_used = True

    def add_report(self, report: UnreadReplies, now_ms: int) -> None:
        """Record a router's report about the replies that its clients have not read."""
        life_ms = self._report_life_ms if report.behind or report.is_full else 0
        self._reports[router_link(report.router)] = report, now_ms + life_ms
        self._has_news = True
        self.is_used = True

    def end_pass(self, unsent: Mapping[bytes, int], now_ms: int) -> bool:
        """Record how many bytes still wait in each link. Returns whether the reply to a waiting read may fit now."""
        if now_ms >= self._forget_served_ms:
            self._forget_served_ms = now_ms + FORGET_MS
            self._served.clear()
        ended = [link for link, (_report, until_ms) in self._reports.items() if until_ms <= now_ms]
        for link in ended:
            del self._reports[link]
        has_sent = any(unsent.get(link, 0) < self._link_bytes_max <= before for link, before in self._unsent.items())
        may_fit = has_sent or self._has_news or bool(ended)
        self._unsent = dict(unsent)
        self._has_news = False
        self.is_used = bool(self._unsent or self._reports)
        return may_fit


def _link_of(address: bytes) -> bytes:
    return address[1:CLIENT_PREFIX_BYTES]
