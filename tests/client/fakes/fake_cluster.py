"""A cluster in one object. It answers frames like real nodes, with the real MVCC rules, and fails as the tests demand.

Rules see each request before it is executed, and may refuse it, answer it or lose it. So a test can cause wrong
leaders, splits, lost replies and dead nodes at exact moments. All stores share one engine and one lock. So results are
always linearizable, and an inconsistency in a test comes from the client.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from dataclasses import replace as changed
from enum import Enum
from itertools import pairwise

import msgspec
from msgspec.structs import astuple, replace

from nokv.mvcc.evaluate import evaluate, evaluate_read
from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.sequence import free_names
from nokv.proto import kv
from nokv.proto.control import (
    Hello,
    HelloReply,
    HoldSafePointReply,
    HoldSafePointRequest,
    RegionRoute,
    RoutesReply,
    RoutesRequest,
    StatusReply,
    StoreInfo,
    TransferLeaderReply,
    TsoReply,
    TsoRequest,
)
from nokv.proto.coordination import decode_coordinated
from nokv.proto.errors import (
    ClusterMismatch,
    EpochNotMatch,
    ErrorDetail,
    NotLeader,
    SnapshotTooOld,
    UnknownKind,
    encode_error,
)
from nokv.proto.formats import NEWEST_FORMAT, NodeFormats, RaiseFormatReply
from nokv.proto.frame import VERSION, Frame, Kind, encode, encode_body, split
from nokv.proto.ids import LATEST, TS_STEP, ClusterId, PeerId, RegionId, StoreId, Ts
from nokv.proto.labels import Labels
from nokv.proto.placement.moves import MoveWorkerReply
from nokv.proto.region import Peer, Region, RegionEpoch
from nokv.proto.replication.region_changes import SplitReply, SplitRequest
from nokv.proto.stats import NodeStatus, RouterStats
from nokv.proto.waiting.changes import AwaitChangeReply
from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine

CLUSTER_ID = ClusterId(77)

KINDS_WITH_SPANS = (
    Kind.KV_EXTENDED_ONE_PHASE,
    Kind.KV_PREWRITE_UPDATES,
    Kind.KV_REFRESH,
    Kind.KV_CONDITIONAL_WRITE,
    Kind.KV_SEQUENCE,
    Kind.KV_LOOKUP,
)


class Fault(Enum):
    """A fault that loses a message."""

    LOSE_REQUEST = "the request does not arrive"
    LOSE_REPLY = "the request is executed, but the reply does not arrive"


@dataclass(frozen=True)
class ReceivedRequest:
    """One request that a store has received."""

    store_id: StoreId
    kind: Kind
    region_id: RegionId
    body: bytes
    deadline_ms: int
    trace: int = 0
    stamped: bool = False
    """Whether it is a stamped write. `kind` is the plain kind."""
    has_low_priority: bool = False
    is_leased: bool = False
    """Whether its conditions may lie in other regions."""

    def decoded(self) -> object:
        """The decoded body of a read or write."""
        return kv.REQUEST_DECODERS[self.kind].decode(self.body)


COORDINATING = {"lacks_coordinator": 0}
"""The `limits` with which clients leave their small commits to the leaders. By default, clients take the locks."""

Rule = Callable[[ReceivedRequest], object]
"""Returns a Fault, a refusal or a reply instead of the store's, or None."""


@dataclass
class FakeCluster:
    """Stores 1 to n, each with a replica of every region."""

    store_count: int = 3
    cuts: tuple[bytes, ...] = ()
    cluster_id: ClusterId = CLUSTER_ID
    limits: dict[str, int] = field(default_factory=dict)
    first_ts: int = 1 << 40
    labels: dict[StoreId, Labels] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.lock = threading.RLock()
        self.engine = MemoryEngine()
        self.stores = {
            StoreId(i): StoreInfo(StoreId(i), f"store{i}:6658", f"store{i}:6659")
            for i in range(1, self.store_count + 1)
        }
        self.left: set[StoreId] = set()
        boundaries = (b"", *self.cuts, b"")
        self.next_id = 1
        self.regions: dict[RegionId, Region] = {}
        self.leaders: dict[RegionId, StoreId] = {RegionId(0): StoreId(1)}
        for at, (start, end) in enumerate(pairwise(boundaries)):
            self.add_region(start, end, RegionEpoch(1, 1), StoreId(at % self.store_count + 1))
        self.last_ts = self.first_ts
        self.safe_point = Ts(0)
        self.moves: list[MoveWorkerReply] = []
        """The answers of manifest processes to MOVE_WORKER. The last one is repeated."""
        self.holds: list[HoldSafePointRequest] = []
        self.commits_secondaries = True
        self.max_read = 0
        self.rules: list[Rule] = []
        self.received: list[ReceivedRequest] = []
        self.messages: Counter[StoreId] = Counter()
        self.tso_batches: list[int] = []
        self.tso_count_max = 1 << 16
        self.names: list[str] = []

    # ---- for tests --------------------------------------------------------------------------------------------------

    def add_region(self, start: bytes, end: bytes, epoch: RegionEpoch, leader: StoreId) -> Region:
        """A region with a replica on every store."""
        region_id = RegionId(self.next_id)
        peers = tuple(Peer(PeerId(region_id * 100 + store), store) for store in self.stores)
        self.next_id += 1
        self.regions[region_id] = Region(region_id, start, end, epoch, peers)
        self.leaders[region_id] = leader
        return self.regions[region_id]

    def region_of(self, key: bytes) -> Region:
        """The region of a key."""
        return next(region for region in self.regions.values() if region.covers(key))

    def split(self, key: bytes) -> Region:
        """Split a region at `key`. The right half is the new region, and the next store leads it."""
        with self.lock:
            old = self.region_of(key)
            epoch = RegionEpoch(old.epoch.version + 1, old.epoch.conf_ver)
            self.regions[old.id] = Region(old.id, old.start, key, epoch, old.peers)
            leader = StoreId(self.leaders[old.id] % self.store_count + 1)
            return self.add_region(key, old.end, epoch, leader)

    def merge(self, key: bytes) -> RegionId:
        """Merge the region that begins at `key` into the one before it. Returns the id of that one."""
        with self.lock:
            source = self.region_of(key)
            target = next(region for region in self.regions.values() if region.end == source.start)
            version = max(source.epoch.version, target.epoch.version) + 1
            epoch = RegionEpoch(version, target.epoch.conf_ver)
            self.regions[target.id] = replace(target, end=source.end, epoch=epoch)
            del self.regions[source.id]
            return target.id

    def set_leader(self, region_id: int, store_id: int) -> None:
        """Make a store the leader."""
        with self.lock:
            self.leaders[RegionId(region_id)] = StoreId(store_id)

    def replace_store(self, old: int, client_addr: str = "") -> None:
        """Replace a store by a new one, in every region and as a leader."""
        with self.lock:
            new = StoreId(max(self.stores) + 1)
            self.stores[new] = StoreInfo(new, client_addr or f"store{new}:6658", f"store{new}:6659")
            self.left.add(StoreId(old))
            for region in tuple(self.regions.values()):
                epoch = RegionEpoch(region.epoch.version, region.epoch.conf_ver + 1)
                stores = [new if peer.store_id == old else peer.store_id for peer in region.peers]
                peers = tuple(Peer(PeerId(region.id * 100 + store), store) for store in stores)
                self.regions[region.id] = replace(region, epoch=epoch, peers=peers)
            self.leaders = {region: new if leader == old else leader for region, leader in self.leaders.items()}

    def rule(self, rule: Rule) -> Rule:
        """Add a rule. The first rule that returns a value decides."""
        self.rules.append(rule)
        return rule

    def fail_next(self, kind: Kind, *faults: ErrorDetail | Fault) -> None:
        """Apply each fault to one of the next requests of this kind."""
        left = list(faults)

        def rule(received: ReceivedRequest) -> ErrorDetail | Fault | None:
            return left.pop(0) if received.kind == kind and left else None

        self.rules.append(rule)

    def count(self, kind: Kind) -> int:
        """The number of received requests of a kind."""
        return sum(received.kind == kind for received in self.received)

    def locks(self) -> int:
        """The number of locked keys."""
        with self.lock:
            return sum(1 for _ in self.engine.scan(ColumnFamily.LOCK, b"", b""))

    def requests(self, kind: Kind) -> list[object]:
        """The decoded requests of a kind, in the order of their arrival."""
        return [received.decoded() for received in self.received if received.kind == kind]

    def apply(self, request: kv.WriteRequest) -> object:
        """Execute a write without a client."""
        with self.lock:
            ts = Ts(max(getattr(request, "start_ts", 0), self.max_read) + 1)
            return evaluate(self.engine, request, commit_ts=ts, ts_limit=self._ts_limit())

    def put(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:
        """Set keys without a client."""
        for key, value in pairs:
            mutation = kv.Mutation(kv.MutationOp.PUT, key, value)
            self.apply(kv.OnePhaseRequest(RegionEpoch(1, 1), (mutation,), self.next_ts(), True))

    def next_ts(self) -> Ts:
        """A new timestamp of the oracle."""
        with self.lock:
            self.last_ts += TS_STEP
            return Ts(self.last_ts)

    # ---- requests ---------------------------------------------------------------------------------------------------

    def receive(self, store_id: StoreId, message: bytes) -> bytes:
        """Answer a message. Returns all replies as one message, or b""."""
        with self.lock:
            self.messages[store_id] += 1
            return b"".join(self._answer(store_id, frame) for frame in split(message))

    def _answer(self, store_id: StoreId, frame: Frame) -> bytes:
        kind = Kind(kv.PLAIN_KINDS.get(frame.kind, frame.kind))
        received = ReceivedRequest(
            store_id,
            kind,
            RegionId(frame.region_id),
            frame.body,
            frame.deadline_ms,
            frame.trace,
            frame.kind in kv.STAMPED_KINDS,
            frame.has_low_priority,
            frame.kind == Kind.KV_LEASED_WRITE,
        )
        self.received.append(received)
        decision = next((found for rule in self.rules if (found := rule(received)) is not None), None)
        if decision is Fault.LOSE_REQUEST:
            return b""
        if decision is None or isinstance(decision, Fault):
            result = self.serve(received)
            if decision is Fault.LOSE_REPLY:
                return b""
        else:
            result = decision
        if type(result) in _REFUSALS:
            return encode(Kind.ERROR, frame.request_id, frame.region_id, encode_error(result))  # type: ignore[arg-type]
        return encode(Kind.OK, frame.request_id, frame.region_id, encode_body(result))

    def serve(self, received: ReceivedRequest) -> object:
        """Execute a request without asking the rules."""
        match received.kind:
            case Kind.HELLO:
                return self._hello(received)
            case Kind.ROUTES:
                return self.routes(msgspec.msgpack.decode(received.body, type=RoutesRequest))
            case Kind.STATUS:
                return StatusReply(self.status(received.store_id))
            case Kind.TSO:
                if self.leaders[RegionId(0)] != received.store_id:
                    return self._not_leader(RegionId(0))
                return self._tso(msgspec.msgpack.decode(received.body, type=TsoRequest))
            case Kind.KV_AWAIT_CHANGE:
                return AwaitChangeReply(changed=True)
            case Kind.RAISE_FORMAT:
                return RaiseFormatReply(NEWEST_FORMAT)
            case Kind.HOLD_SAFE_POINT:
                return self._hold(msgspec.msgpack.decode(received.body, type=HoldSafePointRequest))
            case Kind.TRANSFER_LEADER | Kind.SPLIT_REGION if self.leaders[received.region_id] != received.store_id:
                return self._not_leader(received.region_id)
            case Kind.TRANSFER_LEADER:
                return TransferLeaderReply()  # the leader does not change
            case Kind.MOVE_WORKER if self.moves:
                return self.moves.pop(0) if len(self.moves) > 1 else self.moves[0]
            case Kind.SPLIT_REGION:
                keys = msgspec.msgpack.decode(received.body, type=SplitRequest).keys
                parts = [self.split(key) for key in keys]
                return SplitReply((self.regions[received.region_id], *parts))
            case Kind.KV_COORDINATED:  # all regions share one engine, so the commit needs no locks
                whole = decode_coordinated(received.body)
                conditions = whole.conditions + whole.leased
                write = kv.ConditionalWriteRequest(*astuple(whole)[:6], conditions, whole.commit_before)
                return self._data(
                    changed(received, kind=Kind.KV_CONDITIONAL_WRITE, body=encode_body(write), is_leased=True)
                )
            case _ if received.kind in kv.REQUEST_OF:
                return self._data(received)
            case _:
                return UnknownKind(received.kind)

    def _data(self, received: ReceivedRequest) -> object:
        region = self.regions.get(received.region_id)
        if region is None:
            return EpochNotMatch(received.region_id)
        if self.leaders[region.id] != received.store_id:
            return self._not_leader(region.id)
        request = kv.REQUEST_DECODERS[received.kind].decode(received.body)
        if request.epoch != region.epoch or (
            received.kind in KINDS_WITH_SPANS
            and not received.is_leased
            and not footprint_of(request).is_within(region.start, region.end)
        ):
            return EpochNotMatch(region.id, tuple(self.regions.values()))
        if isinstance(request, kv.LookupRequest) and request.ts in (0, LATEST):
            request = replace(request, ts=self.next_ts())
        if isinstance(request, kv.ReadRequest):
            if request.ts != LATEST:
                self.max_read = max(self.max_read, request.ts)
            bounds = {"region_start": region.start, "region_end": region.end}
            reply = evaluate_read(self.engine, request, safe_point=self.safe_point, **bounds)
            if isinstance(reply, kv.LookupReply) and request.stable:  # as if the leader had a lease
                leased = evaluate_read(self.engine, kv.GetRequest(region.epoch, request.stable, request.ts))
                reply.values.update({request.stable: leased.value} if isinstance(leased, kv.GetReply) else {})
            return reply
        self.max_read = max(self.max_read, self.next_ts() if received.stamped else footprint_of(request).read_ts)
        commit_ts = Ts(max(getattr(request, "start_ts", 0), self.max_read) + 1)
        if isinstance(request, kv.SequenceRequest) and request.claim is not None:
            request = replace(request, names=free_names(self.engine, request, b"", commit_ts, region.end))
        reply = evaluate(
            self.engine,
            request,
            commit_ts=commit_ts,
            ts_limit=self._ts_limit(),
            region_start=region.start,
            region_end=region.end,
        )
        if isinstance(request, kv.DecidingRequest) and isinstance(reply, kv.OnePhaseReply | kv.CommitReply):
            for _store, _region, keys in request.secondaries if self.commits_secondaries else ():
                evaluate(self.engine, kv.ResolveLockRequest(region.epoch, request.start_ts, reply.commit_ts, keys))
        return reply

    def _ts_limit(self) -> Ts:
        return Ts(self.last_ts + TS_STEP - 1)

    def _not_leader(self, region_id: RegionId) -> NotLeader:
        leader = self.leaders[region_id]
        return NotLeader(region_id, leader, PeerId(region_id * 100 + leader) if leader else PeerId(0))

    def _hello(self, received: ReceivedRequest) -> HelloReply | ClusterMismatch:
        hello = msgspec.msgpack.decode(received.body, type=Hello)
        self.names.append(hello.client_name)
        if hello.cluster_id not in (0, self.cluster_id):
            return ClusterMismatch(self.cluster_id, hello.cluster_id)
        limits = {"lacks_coordinator": 1} | self.limits
        return HelloReply(VERSION, self.cluster_id, received.store_id, "test", limits, reads_passes=True)

    def routes(self, request: RoutesRequest) -> RoutesReply:
        """One page of the directory."""
        ordered = sorted(self.regions.values(), key=lambda region: region.start)
        after = [region for region in ordered if not region.end or region.end > request.start]
        page = tuple(RegionRoute(region, self.leaders[region.id]) for region in after[: request.limit])
        stores = tuple(store for store in self.stores.values() if store.id not in self.left)
        return RoutesReply(self.cluster_id, stores, page, more=len(after) > request.limit, labels=self.labels)

    def _tso(self, request: TsoRequest) -> TsoReply:
        self.tso_batches.append(request.count)
        first = Ts(self.last_ts + TS_STEP)
        count = min(request.count, self.tso_count_max)
        self.last_ts += TS_STEP * count
        return TsoReply(first, count, TS_STEP)

    def _hold(self, request: HoldSafePointRequest) -> HoldSafePointReply | SnapshotTooOld:
        if 0 < request.ts < self.safe_point:
            return SnapshotTooOld(request.ts, self.safe_point)
        self.holds.append(request)
        return HoldSafePointReply(self.safe_point)

    def status(self, store_id: StoreId) -> NodeStatus:
        """The status of a store."""
        leads = sum(leader == store_id for leader in self.leaders.values())
        return NodeStatus(
            self.cluster_id, store_id, "test", 1000, 1, 2, (), RouterStats(), "leader", self.leaders[RegionId(0)], 1,
            len(self.regions), leads, 0, formats=NodeFormats(NEWEST_FORMAT, NEWEST_FORMAT, NEWEST_FORMAT),
        )  # fmt: skip


_REFUSALS = frozenset(ErrorDetail.__args__)
