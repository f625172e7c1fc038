"""Serves one region of the store in memory like a real leader: checks, commit timestamps, and the rules of nokv.mvcc.

Like a real leader it refuses requests with another epoch or range and requests above a limit. It gives each write a
commit timestamp above every timestamp at which a read was answered, and below every timestamp that the oracle will
issue.
"""

from collections.abc import Callable

from msgspec.structs import replace

from nokv.mvcc.evaluate import NEEDS_COMMIT_TS, evaluate, evaluate_read
from nokv.mvcc.footprint import Footprint, footprint_of
from nokv.mvcc.limits import LIMITS
from nokv.mvcc.records import NO_TS
from nokv.mvcc.sequence import free_names
from nokv.mvcc.validate import validate
from nokv.mvcc.watch.turns import decide_turn
from nokv.proto.errors import EpochNotMatch, ErrorDetail
from nokv.proto.ids import LATEST, TS_STEP, Ts
from nokv.proto.kv import UNISSUED_START_TS, KvReply, KvRequest, LookupRequest, ReadRequest, SequenceRequest
from nokv.proto.region import Region
from nokv.proto.waiting.changes import AwaitChangeReply, AwaitChangeRequest
from nokv.storage.engine import Engine


class Leader:
    """One region. All regions share an engine, because a split moves no data."""

    def __init__(self, region: Region, engine: Engine, new_ts: Callable[[], Ts], *, read_ts_max: Ts = NO_TS) -> None:
        """`new_ts` takes a timestamp from the oracle."""
        self.region = region
        self.read_ts_max = read_ts_max
        self.written_ts = NO_TS
        """All commits so far are at or below this timestamp."""
        self._engine = engine
        self._new_ts = new_ts

    def serve(self, request: KvRequest, *, stamped: bool = False, is_leased: bool = False) -> KvReply | ErrorDetail:
        """Answer one request.

        Args:
            stamped: whether to take a new timestamp from the oracle before the request is evaluated, as the requests
                in kv.STAMPED_KINDS need.
            is_leased: whether this is a leased write, whose conditions may name keys of any region.
        """
        footprint = footprint_of(request)
        if is_leased:
            footprint.spans = [(key, end) for key, end in footprint.spans if end is not None]
        refusal = validate(request, LIMITS) or self._misrouted(footprint)
        if refusal is not None:
            return refusal
        if isinstance(request, LookupRequest) and request.ts in (0, LATEST):
            request = replace(request, ts=self._new_ts())
            footprint.read_ts = request.ts
        ts = self._new_ts() if stamped else footprint.read_ts
        if stamped and ts <= footprint.read_ts:
            return UNISSUED_START_TS
        self.read_ts_max = max(self.read_ts_max, ts)
        region = self.region
        if isinstance(request, ReadRequest):
            return evaluate_read(self._engine, request, region_start=region.start, region_end=region.end, limits=LIMITS)
        if isinstance(request, SequenceRequest) and request.claim is not None:
            request = replace(request, names=free_names(self._engine, request, b"", ts, region.end))
        assigned = type(request) in NEEDS_COMMIT_TS
        # A write commits at `read_ts_max + 1`. That number must not be a multiple of TS_STEP, because the oracle issues
        # those timestamps. If it would be, first raise `read_ts_max` to a new timestamp of the oracle.
        if self.read_ts_max % TS_STEP == TS_STEP - 1:
            self.read_ts_max = max(self.read_ts_max, self._new_ts())
        # Derive the limit from this region's `read_ts_max`, not from the oracle. A real leader, too, knows only the
        # timestamps that have reached its own region.
        ts_limit = Ts(self.read_ts_max - self.read_ts_max % TS_STEP + TS_STEP - 1)
        self.written_ts = max(self.written_ts, ts_limit, footprint.commit_ts)
        return evaluate(
            self._engine,
            request,
            commit_ts=Ts(self.read_ts_max + 1) if assigned else NO_TS,
            ts_limit=ts_limit,
            region_start=region.start,
            region_end=region.end,
        )

    def look_for_turn(self, request: AwaitChangeRequest, now: Ts) -> AwaitChangeReply:
        """Tell a consumer of a queue whether it is its turn to claim an item. Unlike a real leader, do not wait."""
        found = decide_turn(self._engine, request, max(now, request.after_ts, self.written_ts))
        return found if isinstance(found, AwaitChangeReply) else AwaitChangeReply(changed=False)

    def _misrouted(self, footprint: Footprint) -> EpochNotMatch | None:
        """Check the epoch, then every key of the request against the region's range."""
        region = self.region
        inside = footprint.request.epoch == region.epoch and footprint.is_within(region.start, region.end)
        return None if inside else EpochNotMatch(region.id, (region,))
