"""The store in memory: a node without processes that answers each message when it is called.

So unit tests run the same client code as a cluster, down to the bytes that are sent. Every frame gets one answer. One
message is served at a time. Time comes from the given clock; timestamps increase even if the clock stands still.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from enum import Enum
from functools import partial
from itertools import pairwise
from typing import Final

import msgspec

from nokv.client.expiry_clock import ExpiryClock
from nokv.control.leader.tso import ClockReading, Oracle
from nokv.proto import kv
from nokv.proto.access import AccessPolicy, AccessReply
from nokv.proto.control import (
    Hello,
    HelloReply,
    HoldSafePointReply,
    RegionRoute,
    RoutesReply,
    RoutesRequest,
    StatusReply,
    StoreInfo,
    TsoReply,
    TsoRequest,
)
from nokv.proto.errors import (
    REMEDY,
    ClusterMismatch,
    EpochNotMatch,
    MalformedFrame,
    ProtocolMismatch,
    UnknownKind,
)
from nokv.proto.formats import NEWEST_FORMAT, NodeFormats, RaiseFormatReply
from nokv.proto.frame import VERSION, Frame, Kind, encode, encode_body, split
from nokv.proto.ids import TS_STEP, ClusterId, PeerId, RegionId, StoreId, Ts, physical_ms, ts_of
from nokv.proto.notes import NoteRequest, NoteStore
from nokv.proto.placement.scheduling import PrepareLoadReply
from nokv.proto.region import FIRST_EPOCH, Peer, Region, RegionEpoch
from nokv.proto.stats import NodeStatus, OracleStats, RouterStats
from nokv.proto.waiting.changes import AwaitChangeReply, decode_await
from nokv.region.presplit import split_keys
from nokv.storage.memory_engine import MemoryEngine
from nokv.system.clocks import boot_ms
from nokv.testing.memory.leader import Leader

ADDRESS: Final = "memory:6658"
"""The address that the clients of a store in memory use."""
STORE: Final = StoreId(1)
CLUSTER: Final = ClusterId(1)

_decode_hello: Final = msgspec.msgpack.Decoder(Hello).decode
_decode_routes: Final = msgspec.msgpack.Decoder(RoutesRequest).decode
_decode_tso: Final = msgspec.msgpack.Decoder(TsoRequest).decode


_WRITE_KINDS: Final = kv.WRITE_KINDS | kv.PLAIN_KINDS.keys()


class _Fault(Enum):
    UNREACHABLE = "no request arrives"
    LOSES_ANSWERS = "answers to writes do not arrive"


SYSTEM_CLOCK: Final = partial(time.time)
"""The default clock. It has an identity of its own, because tests replace `time.time`."""


class MemoryStore:
    """A cluster of one node in this process."""

    def __init__(
        self, *, regions: int = 1, splits: Sequence[bytes] = (), clock: Callable[[], float] = SYSTEM_CLOCK
    ) -> None:
        """Create an empty store.

        Args:
            regions: number of regions; the key space is split as in a new cluster.
            splits: ascending keys at which to split instead.
            clock: a function that returns seconds since 1970, for example a ManualClock.

        Raises:
            ValueError: `splits` do not ascend, both `regions` and `splits` are given, or the number of regions is zero
                or too large.
        """
        if splits and regions != 1:
            raise ValueError(f"both regions={regions} and splits were given: omit regions or splits")
        boundaries = (b"", *(splits or split_keys(regions)), b"")
        if any(left >= right for left, right in pairwise(boundaries[:-1])):
            raise ValueError(f"splits={splits!r:.80} has an empty, repeated or unsorted key: give ascending keys")
        self._clock = clock
        self.expiry_clock = ExpiryClock(clock, jump_s=0.0, is_manual=clock not in (SYSTEM_CLOCK, SYSTEM_CLOCK.func))
        """The clock that clients of this store use for expiry times. The oracle in memory never crashes, so its clock
        does not jump."""
        self._lock = threading.Lock()
        self._fault: _Fault | None = None
        self._notes = NoteStore()
        self._engine = MemoryEngine()
        self._info = StoreInfo(STORE, ADDRESS, "")

        self._last_clocks_ms = 0, 0
        self._passed_ms = 0
        self._oracle = Oracle()
        self._oracle.lead(Ts(TS_STEP))  # a clock may begin at 0, which is not a timestamp
        self._origin = max(Ts(TS_STEP), ts_of(round(clock() * 1000)))
        self._leaders: dict[RegionId, Leader] = {}
        for at, (start, end) in enumerate(pairwise(boundaries), start=1):
            self._leaders[RegionId(at)] = Leader(_region(at, start, end, FIRST_EPOCH), self._engine, self._new_ts)

    # ---- what tests do ----------------------------------------------------------------------------------------------

    @property
    def regions(self) -> tuple[Region, ...]:
        """All regions in key order."""
        with self._lock:
            return tuple(sorted((leader.region for leader in self._leaders.values()), key=lambda one: one.start))

    def split(self, key: bytes) -> None:
        """Split the region that contains `key`, so that a new region begins at `key`. Clients notice the split by
        themselves.

        Raises:
            ValueError: a region begins at `key` already.
        """
        with self._lock:
            left = next(leader for leader in self._leaders.values() if leader.region.covers(key))
            old = left.region
            if key == old.start:
                raise ValueError(f"a region already begins at {key!r:.80}: split at another key")
            epoch = RegionEpoch(old.epoch.version + 1, old.epoch.conf_ver)
            new_id = RegionId(max(self._leaders) + 1)
            left.region = _region(old.id, old.start, key, epoch)
            right = _region(new_id, key, old.end, epoch)
            self._leaders[new_id] = Leader(right, self._engine, self._new_ts, read_ts_max=left.read_ts_max)
            self._leaders[new_id].written_ts = left.written_ts

    def unreachable(self) -> AbstractContextManager[None]:
        """No request reaches the store until the `with` block ends. Calls fail at their deadline, so set a short one::

        with store.unreachable(), nokv.deadline(0.1), pytest.raises(nokv.NokvError):
            db.get(b"k")
        """
        return self._with_fault(_Fault.UNREACHABLE)

    def losing_answers(self) -> AbstractContextManager[None]:
        """During the `with` block, writes are executed but their answers are lost. Calls that write fail at their
        deadline with the outcome "unknown"."""
        return self._with_fault(_Fault.LOSES_ANSWERS)

    @contextmanager
    def _with_fault(self, fault: _Fault) -> Iterator[None]:
        before = self._fault
        self._fault = fault
        try:
            yield
        finally:
            self._fault = before

    # ---- what nodes do ----------------------------------------------------------------------------------------------

    def receive(self, message: bytes) -> bytes:
        """Answer all frames of a message with one message.

        Raises:
            ConnectionError: the test asked for a fault.
            FrameError: the message is invalid. Clients of this package never send such a message.
        """
        if self._fault is _Fault.UNREACHABLE:
            raise ConnectionError("the store is unreachable")
        with self._lock:
            reply = b"".join(self._answers(message))
        if self._fault is _Fault.LOSES_ANSWERS and any(frame.kind in _WRITE_KINDS for frame in split(message)):
            raise ConnectionError("the connection was lost before the answer")
        return reply

    def _answers(self, message: bytes) -> Iterator[bytes]:
        for frame in split(message):
            outcome = self._serve(frame)
            kind = Kind.ERROR if type(outcome) in REMEDY else Kind.OK
            yield encode(kind, frame.request_id, frame.region_id, encode_body(outcome))

    def _serve(self, frame: Frame) -> msgspec.Struct:
        try:
            match frame.kind:
                case Kind.HELLO:
                    return self._greet(_decode_hello(frame.body))
                case Kind.ROUTES:
                    return self._routes(_decode_routes(frame.body))
                case Kind.STATUS:
                    return StatusReply(self._status())
                case Kind.TSO:
                    return self._timestamps(_decode_tso(frame.body))
                case Kind.KV_AWAIT_CHANGE:
                    return self._look_for_change(frame)
                case Kind.HOLD_SAFE_POINT:
                    return HoldSafePointReply(Ts(0))  # old versions are never collected here
                case Kind.NOTE:
                    note = msgspec.msgpack.decode(frame.body, type=NoteRequest)
                    return self._notes.answer(note, round(self._clock() * 1000))
                case Kind.ACCESS:
                    return AccessReply(AccessPolicy())  # there are no users
                case Kind.PREPARE_LOAD:
                    return PrepareLoadReply()
                case Kind.RAISE_FORMAT:
                    return RaiseFormatReply(NEWEST_FORMAT)
                case _:
                    return self._data(frame)
        except msgspec.DecodeError as error:
            return MalformedFrame(str(error))

    def _data(self, frame: Frame) -> msgspec.Struct:
        decoder = kv.REQUEST_DECODERS.get(kv.PLAIN_KINDS.get(frame.kind, frame.kind))
        if decoder is None:
            return UnknownKind(frame.kind)
        leader = self._leaders.get(RegionId(frame.region_id))
        if leader is None:
            return EpochNotMatch(RegionId(frame.region_id))
        request = decoder.decode(frame.body)
        is_leased = frame.kind == Kind.KV_LEASED_WRITE
        reply = leader.serve(request, stamped=frame.kind in kv.STAMPED_KINDS, is_leased=is_leased)
        if is_leased:  # imitate a lease: a later write in any region must commit above this write
            for one in self._leaders.values():
                one.read_ts_max = max(one.read_ts_max, self._new_ts())
        if isinstance(request, kv.DecidingRequest) and isinstance(reply, kv.OnePhaseReply | kv.CommitReply):
            for _store_id, region_id, keys in request.secondaries:
                if (other := self._leaders.get(region_id)) is not None:
                    other.serve(kv.ResolveLockRequest(other.region.epoch, request.start_ts, reply.commit_ts, keys))
        return reply

    def _look_for_change(self, frame: Frame) -> msgspec.Struct:
        """A real node waits for a change, but this store answers at once and clients poll. So clients notice when a
        test moves the clock."""
        request = decode_await(frame.body)
        leader = self._leaders.get(RegionId(frame.region_id))
        if leader is None or request.epoch != leader.region.epoch:
            return EpochNotMatch(RegionId(frame.region_id), () if leader is None else (leader.region,))
        if request.turn is not None:
            return leader.look_for_turn(request, ts_of(round(self._clock() * 1000)))
        passed_ms = self._clock() * 1000 - physical_ms(request.after_ts)
        return AwaitChangeReply(leader.written_ts > request.after_ts or passed_ms >= request.wait_ms)

    def _read_clock(self) -> ClockReading:
        """A test may freeze or set the system's clock. Only time that has passed on both that clock and the monotonic
        one counts as passed. The oracle follows a step ahead anyway."""
        now_ms = round(self._clock() * 1000)  # rounding of float seconds may lose a millisecond
        if self.expiry_clock.is_manual:
            return ClockReading(now_ms, now_ms, now_ms)

        real_ms = boot_ms()
        last_now_ms, last_real_ms = self._last_clocks_ms
        self._last_clocks_ms = now_ms, real_ms
        self._passed_ms += max(0, min(now_ms - last_now_ms, real_ms - last_real_ms))
        return ClockReading(self._passed_ms, now_ms, now_ms)

    def _timestamps(self, request: TsoRequest) -> msgspec.Struct:
        refusal = self._oracle.refusal(request.count, request.above)
        if refusal is not None:
            return refusal
        if request.above:
            self._oracle.advance(request.above)
            self._origin = max(self._origin, self._oracle.advanced_to)
        reading = self._read_clock()
        reply = self._oracle.grant(reading, request.count)
        if reply is None:
            until = self._oracle.wanted_window(reading)
            assert until is not None, "less than half of the window was left"
            self._oracle.window_committed(until)
            reply = self._oracle.grant(reading, request.count)
            assert reply is not None, "every grant fits into the window just committed"
        self._origin = min(self._origin, reply.first)  # the clock may go back before the first timestamp
        return TsoReply(reply.first, reply.count, reply.step, self._origin)

    # ---- what nodes say about themselves ----------------------------------------------------------------------------

    def _new_ts(self) -> Ts:
        reply = self._timestamps(TsoRequest(1))
        assert isinstance(reply, TsoReply)
        return reply.first

    def _greet(self, hello: Hello) -> HelloReply | ClusterMismatch | ProtocolMismatch:
        if hello.protocol != VERSION:
            return ProtocolMismatch(VERSION, hello.protocol)
        if hello.cluster_id not in (0, CLUSTER):
            return ClusterMismatch(CLUSTER, hello.cluster_id)
        # The store has no coordinator, so it names a format at which clients drive their commits themselves.
        limits = {"data_format": NEWEST_FORMAT, "lacks_coordinator": 1}
        return HelloReply(VERSION, CLUSTER, STORE, "memory", limits, reads_passes=True)

    def _routes(self, request: RoutesRequest) -> RoutesReply:
        ordered = sorted((leader.region for leader in self._leaders.values()), key=lambda region: region.start)
        after = [region for region in ordered if not region.end or region.end > request.start]
        page = tuple(RegionRoute(region, STORE) for region in after[: request.limit])
        return RoutesReply(CLUSTER, (self._info,), page, more=len(after) > request.limit)

    def _status(self) -> NodeStatus:
        count = len(self._leaders)
        return NodeStatus(
            cluster_id=CLUSTER,
            store_id=STORE,
            version="memory",
            uptime_ms=0,
            manifest_pid=0,
            router_pid=0,
            workers=(),
            router=RouterStats(),
            control_role="leader",
            control_leader=STORE,
            control_term=1,
            regions=count,
            leaders=count,
            regions_without_leader=0,
            oracle=OracleStats(leading=True, ahead_ms=self._oracle.statistics().ahead_ms),
            formats=NodeFormats(NEWEST_FORMAT, NEWEST_FORMAT, NEWEST_FORMAT),
        )


def _region(region_id: int, start: bytes, end: bytes, epoch: RegionEpoch) -> Region:
    return Region(RegionId(region_id), start, end, epoch, (Peer(PeerId(region_id), STORE),))
