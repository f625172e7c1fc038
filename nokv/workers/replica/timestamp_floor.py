"""Requests timestamps from the oracle for a region leader. A new leader proposes nothing before it has its first
timestamp.

One-phase writes must commit above all snapshot reads that earlier leaders have answered. Any new timestamp of the
oracle is above these reads, and serves as the timestamp floor of the leader's term.

- The leader repeats its request every REQUEST_EVERY_TICKS, each time through another store
  (`ask_control_plane`).
- A merge adds keys whose reads another leader has answered, so the leader needs a new floor. The request
  contains the version of the region's epoch, which each merge raises, so the leader recognizes the reply to an
  older request.
- The first leader of a region that was just split off uses the timestamps of the parent region if the leader of
  the parent region is on the same store. No other leader can have answered reads of these keys.
"""

import math
from typing import Final

from nokv.proto.control import PeerTsoRequest
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId, Term, Ts
from nokv.proto.region import Region
from nokv.region.split import FIRST_TERM
from nokv.workers.base.effects import Effects, ask_control_plane
from nokv.workers.replica.proposals import Proposals

REQUEST_EVERY_TICKS: Final = 3
"""Ticks between two requests. Group 0 may be electing a leader at the same time."""

CHECK_VALID_MS: Final = 1000
"""How long FutureTimestampCheck remembers when it first saw a future timestamp."""


class FutureTimestampCheck:
    """Checks a client's timestamp that is far ahead of this node's clock. Times are monotonic milliseconds.

    The clock of this node may be wrong. So a timestamp is refused only if the oracle's time is still too far below it
    in a reply that arrived after the timestamp was first seen. Earlier replies of the oracle do not count, because its
    clock may have jumped since.
    """

    def __init__(self) -> None:
        self._answered_ms = -CHECK_VALID_MS
        self._ts = Ts(0)
        self._since_ms = -CHECK_VALID_MS

    def oracle_answered(self, now_ms: int) -> None:
        """Record that the oracle has sent a timestamp. From now on, this leader knows an upper limit for all earlier
        timestamps."""
        self._answered_ms = now_ms

    def is_refuted(self, ts: Ts, now_ms: int) -> bool:
        """Whether the oracle has replied since `ts` was first seen. The first call of this method for a timestamp
        returns False."""
        fresh = now_ms - self._since_ms < CHECK_VALID_MS
        if fresh and ts <= self._ts:
            return self._answered_ms > self._since_ms
        self._ts = ts
        self._since_ms = now_ms
        return False


class TimestampFloor:
    """The timestamp requests of one replica while it leads."""

    def __init__(self, store_id: StoreId, proposals: Proposals, *, needed: bool) -> None:
        """`needed` says whether commands of the state machine have timestamps. Commands of group 0 have none."""
        self._store_id: Final = store_id
        self._proposals: Final = proposals
        self._needed: Final = needed

        self.future_check: Final = FutureTimestampCheck()
        self.received_ms = 0.0
        """Time at which this leader got its floor from the oracle. Infinite while the leader waits for the floor."""
        self._wait_ticks = 0
        self._unanswered = 0  # number of requests since the last reply
        self._parent: Proposals | None = None
        # the floor must come from a request that was sent at this version of the region or a later one
        self._version = 0

    def inherit(self, parent: Proposals | None) -> None:
        """Use the timestamps of the parent region if this replica leads in its first term."""
        self._parent = parent

    @property
    def inherits(self) -> bool:
        """Whether the replica can use the timestamps of a parent region, so that it should campaign at once."""
        return self._parent is not None

    def begin(self, term: Term, region: Region, effects: Effects) -> None:
        """Request the first timestamp after the replica became leader in `term`."""
        parent = self._parent
        self._parent = None
        proposals = self._proposals
        if parent is not None and term == FIRST_TERM + 1:
            proposals.inherit(parent)
        proposals.has_timestamp_floor = not self._needed or proposals.has_timestamp_floor
        if not proposals.has_timestamp_floor:
            self._wait_ticks = REQUEST_EVERY_TICKS
            self.received_ms = math.inf
            self.ask(term, region, effects)

    def renew(self, term: Term, region: Region, effects: Effects) -> None:
        """Request a new floor after a merge. The current one is no longer sufficient, because another leader has
        answered reads of the added keys."""
        self._proposals.has_timestamp_floor, self._version = False, region.epoch.version
        self.begin(term, region, effects)

    def tick(self, term: Term, region: Region, effects: Effects) -> None:
        """Repeat the request of a leader when it is due."""
        if self._proposals.has_timestamp_floor:
            return
        self._wait_ticks -= 1
        if self._wait_ticks <= 0:
            self._wait_ticks = REQUEST_EVERY_TICKS
            self.ask(term, region, effects)

    def ask(self, term: Term, region: Region, effects: Effects) -> None:
        """Request a timestamp. The requested timestamp arrives at `Replica.receive_timestamp`."""
        request = PeerTsoRequest(self._store_id, region.id, term, region.epoch.version)
        frame = encode(Kind.PEER_TSO, 0, GROUP_ZERO, encode_body(request))
        ask_control_plane(frame, region, self._store_id, self._unanswered, effects)
        self._unanswered += 1

    def received(self, ts: Ts, now_ms: int, version: int) -> None:
        """Handle the reply to a request of this term that was sent at `version` of the region."""
        self._unanswered = 0
        if version >= self._version:
            self._proposals.set_timestamp_floor(ts)
            self.received_ms = min(self.received_ms, now_ms)
        self.future_check.oracle_answered(now_ms)
