"""Requests timestamps from the oracle for stamped writes, which commit above them, and for lookups, which read at
them.

The client of a stamped write has fetched its start_ts in advance. A commit just above this start_ts could precede a
write that another region has already acknowledged, or a snapshot that a client has already taken.

- Each write gets its own timestamp from a request that was first sent after the write had arrived. From then on the
  leader treats the write like one whose client has asked the oracle.
- A worker has one request in flight, for the waiting writes of all its regions. So the busier the worker, the more
  writes share a request. A request overlaps with the region's entry in flight.
- After a grant for several regions, the next request waits for all their entries, at most HOLD_MS. So the regions keep
  proposing in the same pass, and their entries share messages and syncs (`./run bench --compare versions`, case
  `put-8c-8r`).
- If the link to the oracle's node is broken, another store relays the requests (oracle_requests.py).
- If the oracle is silent for SILENCE_MS, writes are refused until it answers again. Their clients then ask the oracle
  themselves: they may still reach it, and otherwise know that nothing was written. The request is repeated until no
  write has been refused for FORGET_MS. Then the request is forgotten, and the next write begins a new request.

`nokv.control` explains why these writes keep all guarantees.
"""

from collections.abc import Callable, Mapping
from itertools import chain, repeat
from typing import Final

from nokv.proto.control import PeerTsoGrant
from nokv.proto.errors import ServerIsBusy
from nokv.proto.fixed_texts import ORACLE_IS_SILENT
from nokv.proto.ids import TS_STEP, Incarnation, RegionId, StoreId, Term, WorkerId
from nokv.proto.replication.link import oracle_address
from nokv.workers.base.effects import Effects
from nokv.workers.replica.replica import Replica
from nokv.workers.timestamps.oracle_requests import OracleRequests

NO_TERM: Final = Term(0)
"""The term in the requests of this module and in their grants.

No leader has this term, so these grants cannot be mistaken for the grant of a timestamp floor.
"""

SILENCE_MS: Final = 500
"""Longest wait for the oracle: half of a client's first attempt, so that the refusal arrives before the client gives
the attempt up."""
FORGET_MS: Final = 3000
"""Time without a refused write after which a silent oracle is no longer asked. Clients try a stamped write again
after 2 s, so they are refused at once for as long as an outage lasts."""
HOLD_MS: Final = 20
"""Longest time for which a slow region delays the writes of other regions. It is about the time that an entry takes on
a saturated machine. A region whose entry is still in flight at the next grant delays no further request."""

SILENT: Final = ServerIsBusy(ORACLE_IS_SILENT)


class WriteTimestamps:
    """The timestamp requests of one worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        store_id: StoreId,
        worker_id: WorkerId,
        incarnation: Incarnation,
        replicas: Mapping[RegionId, Replica],
        touch: Callable[[Replica], None],
    ) -> None:
        """`touch` includes a replica in the coming pass."""
        self._requests: Final = OracleRequests(store_id, incarnation, NO_TERM, oracle_address(worker_id))
        self._replicas: Final = replicas
        self._touch: Final = touch

        self.waiting: dict[RegionId, Replica] = {}
        """Leaders with writes for the next request."""
        self._asked: dict[RegionId, Replica] = {}  # leaders with writes in the request in flight
        self._count = 0  # timestamps in the request in flight; 0: there is no request
        self._asked_ms = 0
        self.is_silent = False
        """Whether the oracle does not answer."""
        self._refused_ms = 0
        self._granted: list[Replica] = []  # leaders whose entries the next request waits for
        self._hold_until_ms = 0

    def due_ms(self, otherwise_ms: int) -> int:
        """The time at which the next oracle request is sent even if earlier entries are still in flight (HOLD_MS).

        Returns `otherwise_ms` if that is earlier, or if no request is held back.
        """
        return min(self._hold_until_ms, otherwise_ms) if self._granted and self.waiting else otherwise_ms

    def refusal(self, replica: Replica, effects: Effects, now_ms: int) -> ServerIsBusy | None:
        """The refusal of a new write while the oracle is silent. Refused writes cause the request to be repeated."""
        if not self.is_silent or not replica.leads:
            return None
        self._refused_ms = now_ms
        self._requests.repeat(replica.region, effects, now_ms)
        return SILENT

    def ask(self, effects: Effects, now_ms: int) -> None:
        """Send a request for the waiting writes, unless one is in flight."""
        if self._count or self._holds(now_ms):
            return
        waiting = self.waiting
        self.waiting = {}
        for region_id, replica in waiting.items():
            if count := replica.ask_for_timestamps():  # 0: the requests were refused in the meantime
                self._asked[region_id] = replica
                self._count += count
        if self._count:
            self._asked_ms = now_ms
            self._requests.send(next(iter(self._asked)), self._count, effects, now_ms)

    def receive(self, grant: PeerTsoGrant, effects: Effects, now_ms: int) -> None:
        """Give the timestamps of a grant to the writes of its request."""
        if not self._count or not self._requests.accept(grant):
            return
        asked, self._asked, is_shared = self._asked, {}, grant.count < self._count
        self._count = 0
        self.is_silent = False
        # The oracle limits the size of a grant. The remaining writes share its last timestamp.
        last = grant.ts + (max(1, grant.count) - 1) * TS_STEP
        timestamps = chain(range(grant.ts, last, TS_STEP), repeat(last))
        for region_id, replica in asked.items():
            if self._replicas.get(region_id) is replica:
                # The grant has too few timestamps. Refuse the lookups: they cannot share a timestamp, because it may
                # become the start_ts that identifies a transaction.
                if is_shared:
                    replica.refuse_reads(replica.reads.take_asked(), SILENT, effects)
                replica.receive_write_timestamps(timestamps, effects, now_ms)
                self._touch(replica)
        proposing = [replica for replica in asked.values() if not len(replica.pipeline)] if len(asked) > 1 else []
        self._granted = proposing if len(proposing) > 1 else []
        self._hold_until_ms = now_ms + HOLD_MS

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Repeat the request or give it up."""
        if not self._count:
            return
        if now_ms - self._asked_ms >= SILENCE_MS:
            if not self.is_silent:
                self.is_silent = True
                self._refused_ms = now_ms
            for replica in (self._asked | self.waiting).values():
                replica.refuse_stamped(SILENT, effects)
            self._asked = {}
            self.waiting = {}
            if now_ms - self._refused_ms >= FORGET_MS:
                self._count = 0
                self.is_silent = False
            elif named := self._replicas.get(self._requests.region_id):
                self._requests.repeat(named.region, effects, now_ms)
        elif region_ids := [one for one in self._asked | self.waiting if one in self._replicas]:
            self._requests.repeat(self._replicas[region_ids[0]].region, effects, now_ms)

    def _holds(self, now_ms: int) -> bool:
        """Whether the next request waits for entries with the timestamps of the last grant."""
        if now_ms < self._hold_until_ms:
            for replica in self._granted:
                if len(replica.pipeline):
                    return True
        self._granted = []
        return False
