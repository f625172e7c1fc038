"""The part of each replica in a comparison: it hashes pages at the requested log index, and keeps the result. The
leader's own replica takes part like the others."""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from nokv.proto.ids import RegionId, StoreId
from nokv.proto.region import RegionEpoch
from nokv.proto.replication.scrub import ComparisonResult, Difference, PageReply, PageRequest, ScrubMessage
from nokv.storage.engine import Engine
from nokv.workers.base.pacing import Pace
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import State
from nokv.workers.scrub.replica_hash import hash_records

Send = Callable[[StoreId, Replica, ScrubMessage], None]
"""Sends a message to a store's replica of the same region. The store may be this worker's own store."""


class Participation(NamedTuple):
    """A comparison, and the time and the epoch at which a replica has hashed its first page."""

    comparison: int
    began_ms: int
    epoch: RegionEpoch


class Participant:
    """Answers for all replicas of one worker. Times are monotonic milliseconds."""

    def __init__(self, store_id: StoreId, host: RegionHost, engine: Engine, send: Send, pace: Pace) -> None:
        self._store_id: Final = store_id
        self._host: Final = host
        self._engine: Final = engine
        self._send: Final = send
        self._pace: Final = pace
        self._begun: Final[dict[RegionId, Participation]] = {}
        self.completed: Final[dict[RegionId, Participation]] = {}
        """The last comparison of each replica since the process started."""
        self.requests: Final[dict[Replica, PageRequest]] = {}
        """The requests that wait until their replica has applied the requested log index."""
        self.later_pages = 0
        """Number of hashed pages that follow a compared page. A first page shows no progress: it is hashed again and
        again while no other replica can take part."""

    def can_compare(self, replica: Replica) -> bool:
        """Whether the records in the replica's range are exactly those of its applied index."""
        if replica.state is not State.RUNNING or not replica.applied or replica.frozen or replica.has_log_conflict:
            return False
        return not self._host.state.findings.is_damaged and not self._host.fills(replica.region)

    def request(self, replica: Replica, request: PageRequest) -> None:
        """Accept a request for the hash of a page. It replaces any earlier request to the same replica."""
        self.requests[replica] = request
        replica.before_entry = partial(self._answer_if_due, replica)

    def step(self) -> None:
        """Answer the requests whose index is applied. REQUIRES: the engine is not blocked."""
        for replica in tuple(self.requests):
            self._answer_if_due(replica)

    def _answer_if_due(self, replica: Replica) -> None:
        request = self.requests[replica]
        can_compare = self.can_compare(replica)
        if can_compare and replica.applied < request.index:
            return
        del self.requests[replica]
        replica.before_entry = None
        if can_compare and replica.applied == request.index:
            self._send(request.store_id, replica, self._hash(replica, request))
        else:
            self._send(request.store_id, replica, PageReply(self._store_id, request))

    def _hash(self, replica: Replica, request: PageRequest) -> PageReply:
        region = replica.region
        now_ms = self._host.pacer.clock_ms()
        if not request.cursor:
            self._begun[region.id] = Participation(request.comparison, now_ms, region.epoch)
        self._pace.begin_step()
        read_block = self._engine.read_block_uncached
        page = hash_records(read_block, region, request.index, request.cursor, request.records_max, request.bytes_max)
        self._pace.end_step()
        self._host.meter.scrub_records += page.records
        self.later_pages += bool(request.cursor)
        pause_ms = max(0, self._pace.due_ms - now_ms)
        return PageReply(self._store_id, request, page.digest, page.cursor, pause_ms, not self._host.pacer.yields)

    def finish(self, replica: Replica, result: ComparisonResult) -> None:
        """Record the result of a comparison.

        A known difference is cleared only if all replicas took part and were equal.
        """
        begun = self._begun.get(replica.region_id)
        if begun is None or begun.comparison != result.comparison or replica.has_log_conflict:
            return
        self.completed[replica.region_id] = self._begun.pop(replica.region_id)
        self._host.meter.scrub_comparisons += 1
        stores = tuple(sorted(peer.store_id for peer in replica.region.peers))
        if len(result.groups) > 1:
            replica.set_difference(Difference(replica.region_id, result.index, result.groups))
        elif result.groups == (stores,):
            replica.set_difference(None)

    def forget(self, region_id: RegionId) -> None:
        """Forget a replica that has stopped."""
        self._begun.pop(region_id, None)
        self.completed.pop(region_id, None)
