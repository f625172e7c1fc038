"""The leader's part in a comparison: it asks all replicas for one page after the other, and announces the result.

A worker compares one region at a time. It abandons a comparison if the region or its leader changes. This is safe,
because the replicas keep asking for a comparison until they have a result.
"""

from hashlib import sha256
from typing import Final

from nokv.proto.ids import Incarnation, RegionId, StoreId
from nokv.proto.replication.scrub import ComparisonResult, PageReply, PageRequest
from nokv.workers.base.pacing import NOTHING_DUE_MS, PAUSE_MS_MAX
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.scrub.participant import Send
from nokv.workers.scrub.replica_hash import PAGE_BYTES_MAX

PAGE_RECORDS: Final = 384
PAGE_BYTES: Final = 256 << 10
"""Limits of a page. Hashing it delays requests by about half a millisecond."""
PAGE_RECORDS_IDLE: Final = 2048
"""Replaces PAGE_RECORDS while no replica's node serves requests, because each page also costs a round trip."""
OUTRUN_FACTOR: Final = 2
"""The limits of a page grow by this multiple of the writes since the previous page.

So the comparison reaches the end of the region even while clients append keys.
"""
TIMEOUTS_MS: Final = (500, 1500, 4000)
"""Time for each attempt at a page. After the last attempt, the comparison continues without the missing replicas."""


class Comparison:
    """The comparison of one region. Times are monotonic milliseconds."""

    def __init__(self, number: int, replica: Replica, stores: list[StoreId], wanted_by: set[StoreId]) -> None:
        self.number: Final = number
        self.replica: Final = replica
        self.epoch: Final = replica.region.epoch
        self.wanted_by: Final = wanted_by
        self.digests = dict.fromkeys(sorted(stores), b"")
        """The hash of all pages so far, for each store that still takes part."""
        self.cursor = b""
        self.page_records = PAGE_RECORDS
        self.attempt = 0
        self.request: PageRequest | None = None
        """The request for the current page, or None in the pause between two pages."""
        self.replies: Final[dict[StoreId, PageReply]] = {}
        self.asked_ms = 0
        self.due_ms = 0
        self._index = replica.log.last_index()
        self._mutations = replica.machine.mutations

    def next_request(self, store_id: StoreId) -> PageRequest:
        """The request of the leader on `store_id` for the page at the cursor."""
        replica = self.replica
        records_max = self.page_records + OUTRUN_FACTOR * (replica.machine.mutations - self._mutations)
        bytes_max = min(PAGE_BYTES + OUTRUN_FACTOR * replica.log.bytes_behind(self._index), PAGE_BYTES_MAX)
        self._index = replica.log.last_index()
        self._mutations = replica.machine.mutations
        return PageRequest(store_id, self.number, self._index, self.cursor, records_max, bytes_max)

    @property
    def is_useful(self) -> bool:
        """Whether the comparison can still give a result to a replica that wants one."""
        region = self.replica.region
        if not self.replica.leads or region.epoch != self.epoch or self.wanted_by.isdisjoint(self.digests):
            return False
        return len(self.digests) > 1 or len(region.peers) == 1

    def groups(self) -> tuple[tuple[StoreId, ...], ...]:
        """The stores, grouped by their data."""
        by_digest: dict[bytes, list[StoreId]] = {}
        for store_id, digest in self.digests.items():
            by_digest.setdefault(digest, []).append(store_id)
        return tuple(tuple(stores) for stores in by_digest.values())


class Comparisons:
    """The comparisons of the regions that one worker leads. Times are monotonic milliseconds."""

    def __init__(self, store_id: StoreId, incarnation: Incarnation, host: RegionHost, send: Send) -> None:
        self._store_id: Final = store_id
        self._host: Final = host
        self._send: Final = send
        self._number: int = incarnation
        self._wanted: Final[dict[RegionId, set[StoreId]]] = {}
        self._current: Comparison | None = None

    @property
    def due_ms(self) -> int:
        """Time of the next step."""
        if self._current is not None:
            return max(self._current.due_ms, self._host.pacer.held_until_ms)
        return 0 if self._wanted else NOTHING_DUE_MS

    def want(self, replica: Replica, store_id: StoreId) -> None:
        """Queue a region for a store, unless the region is being compared."""
        if self._current is None or self._current.replica is not replica:
            self._wanted.setdefault(replica.region_id, set()).add(store_id)

    def receive(self, reply: PageReply) -> None:
        """Keep a reply to the current request."""
        current = self._current
        if current is None or reply.request != current.request or reply.store_id not in current.digests:
            return
        current.replies[reply.store_id] = reply
        replica = current.replica
        if len(current.replies) == len(current.digests):
            current.due_ms = 0
        elif reply.store_id == self._store_id and reply.digest:
            # The followers wait for the commit index, which would otherwise travel with the next write.
            replica.sender.flush(replica.region, replica.term, self._host.effects)

    def step(self, now_ms: int) -> None:
        """Begin a comparison, ask for a page, or evaluate the replies."""
        if now_ms < self.due_ms:
            return
        current = self._current
        if current is None:
            self._begin()
        elif not current.is_useful:
            self._current = None
        elif current.request is None:
            self._ask(current, now_ms)
        else:
            self._end_page(current)

    def _begin(self) -> None:
        region_id = next(iter(self._wanted))
        wanted_by = self._wanted.pop(region_id)
        replica = self._host.replicas.get(region_id)
        if replica is None or not replica.leads:
            return
        others = [peer for peer in replica.region.peers if peer.id != replica.peer_id]
        stores = [peer.store_id for peer in others if not self._host.hibernation.is_absent(replica, peer)]
        self._number += 1
        self._current = Comparison(self._number, replica, [self._store_id, *stores], wanted_by)

    def _ask(self, current: Comparison, now_ms: int) -> None:
        current.request = current.next_request(self._store_id)
        current.replies.clear()
        current.asked_ms = now_ms
        current.due_ms = now_ms + TIMEOUTS_MS[current.attempt]
        for store_id in current.digests:
            self._send(store_id, current.replica, current.request)

    def _end_page(self, current: Comparison) -> None:
        pages = {store_id: reply for store_id, reply in sorted(current.replies.items()) if reply.digest}
        pause_ms = max((reply.pause_ms for reply in pages.values()), default=0)
        current.due_ms = current.asked_ms + min(pause_ms, PAUSE_MS_MAX)  # a pause includes the time of the step
        current.request = None
        current.attempt += 1
        if len(pages) < len(current.digests) and current.attempt < len(TIMEOUTS_MS):
            return
        current.attempt = 0
        current.page_records = PAGE_RECORDS_IDLE if all(page.is_idle for page in pages.values()) else PAGE_RECORDS
        current.digests = {
            store_id: sha256(current.digests[store_id] + page.digest + page.next_cursor).digest()
            for store_id, page in pages.items()
        }
        own = pages.get(self._store_id)
        if own is None or not current.is_useful:
            self._current = None
        elif own.next_cursor:
            current.cursor = own.next_cursor
        else:
            self._current = None
            result = ComparisonResult(self._store_id, current.number, own.request.index, current.groups())
            for store_id in current.digests:
                self._send(store_id, current.replica, result)
