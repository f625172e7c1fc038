"""Several worker cores on virtual time, with real Raft, logs and engines, but with a network and disks in memory.

Each store has one worker and no router. A simple replacement answers messages for the manifest. Time advances in
milliseconds, and the same seed gives the same run.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from random import Random

import msgspec

from nokv.config import NodeConfig, NodeSection, RaftSection, StorageSection
from nokv.mvcc.limits import Limits
from nokv.proto import control, errors, kv
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, LATEST, ClusterId, Incarnation, PeerId, RegionId, StoreId, Ts, WorkerId, ts_of
from nokv.proto.region import FIRST_EPOCH, Peer, Region, RegionEpoch
from nokv.proto.replication import region_changes
from nokv.storage.datadir import Condition
from nokv.storage.engine import OutOfSpaceError
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.wal.log import Wal
from nokv.workers.base.effects import Effects
from nokv.workers.damage.findings import Findings
from nokv.workers.loop import TickTimer
from nokv.workers.worker import Worker
from tests.sim.environment.memory_disk import MemoryDisk

WALL_MS = 1_700_000_000_000
TICK_MS = 100
WORKER = WorkerId(0)
NEVER = Ts(0)


def region(region_id: int = 1, start: bytes = b"", end: bytes = b"", stores: int = 3) -> Region:
    """A region with one voter on each of stores 1..stores. Peer ids are 100 * region + store."""
    peers = tuple(Peer(PeerId(100 * region_id + store), StoreId(store)) for store in range(1, stores + 1))
    return Region(RegionId(region_id), start, end, FIRST_EPOCH, peers)


@dataclass
class Store:
    """One store. A store's engine and disk survive `crash`, and its core does not."""

    store_id: StoreId
    engine: MemoryEngine
    disk: MemoryDisk
    core: Worker | None = None
    inbox: list[tuple[bytes, bytes]] = field(default_factory=list)
    fresh: bool = True
    paused: bool = False
    clock_lost_ms: int = 0
    """For how long the host has paused the store's machine, which also stops its clock."""
    ticking: TickTimer = field(default_factory=lambda: TickTimer(TICK_MS))
    sync_at_ms: int = -1
    slow_ms: int = 0
    """Additional duration of its log syncs."""
    distance_ms: int = 0
    """Additional duration of each message from and to the store."""
    flushed: int = 0
    condition: Condition = field(default_factory=Condition)
    """What the store's worker has recorded about damage."""


@dataclass
class Answer:
    """The response to a client: a reply or a refusal."""

    frame: Frame

    @property
    def detail(self) -> errors.ErrorDetail:
        """The refusal. Fails if the response is a reply."""
        assert self.frame.kind == Kind.ERROR, f"the response is not a refusal: {self.frame.kind}"
        return errors.decode_error(self.frame.body)

    @property
    def refused(self) -> bool:
        """Whether the response is a refusal."""
        return self.frame.kind == Kind.ERROR


class Cluster:
    """Stores 1..n with the given regions and one worker each."""

    def __init__(
        self,
        *regions: Region,
        stores: int = 3,
        seed: int = 1,
        config: NodeConfig | None = None,
        new_engine: Callable[[], MemoryEngine] = MemoryEngine,
    ) -> None:
        self.regions = regions or (region(stores=stores),)
        self.rng = Random(seed)
        self.now_ms = 1000
        self.config = config
        self.oracle_ms = WALL_MS
        self.oracle_answers = True
        self.data_format = NEWEST_FORMAT
        """The format of the cluster, which workers get when they register."""
        self.next_id = 5000
        self.directory_answers = True
        self.blocked: set[tuple[int, int]] = set()
        self.loses: Callable[[int, int, Frame], bool] = lambda _source, _target, _frame: False
        self.run_pass: Callable[[Store], None] = self._run_once
        """Runs one pass of a store's worker. Tests may wrap the function that runs a pass."""
        self.on_manifest_frame: Callable[[Store, Frame], object] = lambda _store, _frame: None
        """Called for each frame from a worker to its manifest."""
        self.sent: Counter[Kind] = Counter()
        self.sync_delay_ms = 1
        self.delay_ms = 1
        self.flight: list[tuple[int, int, int, bytes]] = []
        self.answers: dict[tuple[bytes, int], list[Answer]] = {}
        self.next_request = 0
        self.sent_unsynced: list[str] = []
        self.stores = {StoreId(i): Store(StoreId(i), new_engine(), MemoryDisk()) for i in range(1, stores + 1)}
        for store in self.stores.values():
            self.start(store)

    # ---- life ------------------------------------------------------------------------------------------------------

    def start(self, store: Store) -> None:
        """Start the worker of a store with the data on its disk."""
        base = self.config or NodeConfig(raft=RaftSection(log_retain_entries=16), storage=StorageSection())
        config = msgspec.structs.replace(base, node=NodeSection(store_id=store.store_id, workers=1))
        store.core = Worker(
            config=config,
            limits=Limits(),
            worker_id=WORKER,
            incarnation=Incarnation(self.rng.getrandbits(63)),
            pid=1,
            engine=store.engine,
            wal=Wal(store.disk, segment_bytes=config.storage.segment_bytes),
            clock_ms=lambda: self.now_ms - store.clock_lost_ms,
            rng=Random(self.rng.getrandbits(64)),
            claim=lambda cluster_id, store_id: None,
            findings=Findings(store.condition, 0, partial(setattr, store, "condition")),
        )
        store.inbox.clear()
        store.ticking = TickTimer(TICK_MS)
        store.sync_at_ms, store.flushed = -1, 0

    def crash(self, store_id: int, *, tear: bool = True) -> None:
        """Stop a store, which loses all data that was not synced."""
        store = self.stores[StoreId(store_id)]
        store.core = None
        store.disk.crash(self.rng, tear=tear)
        store.engine.crash()

    def kill(self, store_id: int) -> None:
        """Stop the process of a store. The disk of the store keeps all written data."""
        store = self.stores[StoreId(store_id)]
        store.core = None
        store.engine.crash()

    def restart(self, store_id: int) -> None:
        """Start a crashed store again."""
        self.start(self.stores[StoreId(store_id)])

    def cut(self, store_id: int) -> None:
        """Disconnect a store from all other stores, in both directions."""
        for other in self.stores:
            self.blocked |= {(store_id, other), (other, store_id)}

    def heal(self) -> None:
        """Connect all stores again."""
        self.blocked.clear()

    def core(self, store_id: int) -> Worker:
        """The core of a running store."""
        core = self.stores[StoreId(store_id)].core
        assert core is not None
        return core

    # ---- time ------------------------------------------------------------------------------------------------------

    def run(self, ms: int) -> None:
        """Advance the time."""
        for _ in range(ms):
            self.now_ms += 1
            self._deliver()
            for store_id in sorted(self.stores):
                store = self.stores[store_id]
                if store.core is not None and not store.paused:
                    self.run_pass(store)

    def until(self, condition: Callable[[], bool], *, within_ms: int = 10_000) -> None:
        """Advance the time until the condition holds."""
        for _ in range(within_ms):
            if condition():
                return
            self.run(1)
        raise AssertionError(f"the condition did not hold within {within_ms} virtual ms")

    def _deliver(self) -> None:
        due = [item for item in self.flight if item[0] <= self.now_ms]
        self.flight = [item for item in self.flight if item[0] > self.now_ms]
        for _at, source, target, message in due:
            store = self.stores[StoreId(target)]
            if (source, target) not in self.blocked and store.core is not None:
                store.inbox.append((b"P", message))

    def _run_once(self, store: Store) -> None:
        core = store.core
        assert core is not None
        now_ms = self.now_ms - store.clock_lost_ms
        core.host.meter.now_us = 1000 * now_ms
        if 0 <= store.sync_at_ms <= self.now_ms:
            store.sync_at_ms = -1
            core.host.synced(core.wal.sync())
        for address, message in store.inbox:
            core.receive(address, message, now_ms)
        store.inbox.clear()
        ticking = store.ticking
        if now_ms >= ticking.due_ms:
            core.tick(now_ms, WALL_MS + now_ms, ticking.ticks)
            ticking.restart(now_ms, core.idle_ticks)
        elif core.idle_ticks == 1:
            ticking.shorten(now_ms)
        for half in (core.propose, core.apply):
            effects, logged = half(now_ms)
            if logged or core.state.is_log_full:
                self._flush(store)
            self._send(store, effects)
            if not core.wants_apply:
                break
        if core.host.replies.is_used:
            core.host.sent({}, now_ms)
        if (core.engine.dirty_bytes() > 1 << 16 or core.wants_checkpoint) and not core.host.checkpoint.blocks_engine:
            self.checkpoint(store.store_id)

    def _flush(self, store: Store) -> None:
        core = store.core
        assert core is not None
        try:
            position = core.wal.flush()
        except OutOfSpaceError:
            core.state.note_log_full()
            core.set_disk(free_bytes=0, full=True)
            return
        core.state.note_log_written()
        core.host.flushed(position)
        if store.sync_at_ms < 0:
            store.sync_at_ms = self.now_ms + self.sync_delay_ms + store.slow_ms

    def checkpoint(self, store_id: int) -> None:
        """Take a checkpoint of a store now. The checkpoint is postponed if the disk is full."""
        core = self.core(store_id)
        core.host.begin_checkpoint()
        try:
            core.engine.checkpoint()
        except OutOfSpaceError:
            core.set_disk(free_bytes=0, full=True)
            core.end_checkpoint(committed=False)
            return
        core.end_checkpoint(committed=True)

    def _send(self, store: Store, effects: Effects) -> None:
        for target, frames in effects.peers.items():
            at = self.now_ms + self.delay_ms + self.rng.randrange(2)
            at += store.distance_ms + (self.stores[target].distance_ms if target in self.stores else 0)
            leaving = list(split(b"".join(frames)))
            self.sent.update(Kind(frame.kind) for frame in leaving)
            kept = [frame.whole for frame in leaving if not self.loses(store.store_id, target, frame)]
            for frame in leaving:
                if frame.region_id == GROUP_ZERO and (store.store_id, target) not in self.blocked:
                    self._manifest(store, frame)  # to the manifest of the other store, which returns the response
            self.flight.append((at, store.store_id, target, b"".join(kept)))
        for address, frames in effects.replies.items():
            for frame in split(b"".join(frames)):
                self.answers.setdefault((address, frame.request_id), []).append(Answer(frame))
        for _address, message in effects.local:
            for frame in split(message):
                self._manifest(store, frame)

    def _manifest(self, store: Store, frame: Frame) -> None:
        """Answer a frame for the manifest or group 0."""
        self.on_manifest_frame(store, frame)
        if frame.kind == Kind.REGISTER:
            seeds = tuple(
                control.AssignedRegion(one, fresh=store.fresh, campaign=store.store_id == 1)
                for one in self.regions
                if one.peer_on(store.store_id)
            )
            stores = tuple(control.StoreInfo(store_id, f"c{store_id}", f"p{store_id}") for store_id in self.stores)
            assign = control.Assign(ClusterId(5), store.store_id, WORKER, seeds, stores, data_format=self.data_format)
            store.inbox.append((b"M", encode(Kind.ASSIGN, 0, 0, encode_body(assign))))
        elif frame.kind == Kind.WORKER_HEARTBEAT:
            store.fresh = False
        elif frame.kind == Kind.PEER_TSO and self.oracle_answers:
            request = msgspec.msgpack.decode(frame.body, type=control.PeerTsoRequest)
            grant = control.PeerTsoGrant(self.timestamp(), request.term, request.version, request.count)
            message = encode(Kind.PEER_TSO_GRANT, 0, request.region_id, encode_body(grant))
            store.inbox.append((b"P", message))
        elif frame.kind == Kind.PEER_IDS and self.oracle_answers:
            wanted = region_changes.decode_ids_request(frame.body)
            ids = region_changes.PeerIdsGrant(self.next_id, wanted.count, wanted.term)
            self.next_id += wanted.count
            store.inbox.append((b"P", encode(Kind.PEER_IDS_GRANT, 0, wanted.region_id, encode_body(ids))))
        elif frame.kind == Kind.PEER_TXN_STATUS and self.directory_answers:
            asked = msgspec.msgpack.decode(frame.body, type=control.PeerTxnStatusRequest)
            home = next(one for one in self.regions if one.covers(asked.primary))
            message = encode(Kind.PEER_TXN_STATUS, 0, home.id, frame.body)
            for other in self.stores.values():
                if (other.store_id, store.store_id) not in self.blocked and self._leads(other, home.id):
                    other.inbox.append((b"P", message))
        elif frame.kind == Kind.PEER_TXN_STATUS_REPLY:
            store.inbox.append((b"P", frame.whole))

    def _leads(self, store: Store, region_id: RegionId) -> bool:
        replica = None if store.core is None else store.core.host.replicas.get(region_id)
        return replica is not None and replica.leads

    def push_safe_points(self, safe_point: Ts, collect_ts: Ts = NEVER) -> None:
        """Send the safe points of group 0 to all workers."""
        body = encode_body(control.SafePoints(safe_point, collect_ts))
        for store in self.stores.values():
            store.inbox.append((b"M", encode(Kind.SAFE_POINTS, 0, 0, body)))

    # ---- clients ---------------------------------------------------------------------------------------------------

    def timestamp(self) -> Ts:
        """A new timestamp of the oracle."""
        self.oracle_ms = max(self.oracle_ms + 1, WALL_MS + self.now_ms)
        return ts_of(self.oracle_ms)

    def send(
        self,
        store_id: int,
        kind: Kind,
        body: msgspec.Struct,
        *,
        region_id: int = 1,
        deadline_ms: int = 5000,
        client: bytes = b"Cx",
        request_id: int = 0,
    ) -> tuple[bytes, int]:
        """Send a request to a store. Returns the token for `answer`."""
        if not request_id:
            self.next_request += 1
            request_id = self.next_request
        frame = encode(kind, request_id, region_id, msgspec.msgpack.encode(body), deadline_ms=deadline_ms)
        self.stores[StoreId(store_id)].inbox.append((client, frame))
        return client, request_id

    def answer(self, token: tuple[bytes, int], *, within_ms: int = 10_000) -> Answer:
        """Wait for the response to a request."""
        self.until(lambda: token in self.answers, within_ms=within_ms)
        assert len(self.answers[token]) == 1, "a request must get exactly one answer"
        return self.answers[token][0]

    def leader(self, region_id: int = 1, *, among: Iterator[int] | None = None) -> int:
        """Wait until a region has a leader that serves reads and writes. Returns its store id."""
        stores = list(among) if among is not None else [int(store_id) for store_id in self.stores]
        found: list[int] = []

        def lead() -> bool:
            found[:] = [
                store_id
                for store_id in stores
                if (core := self.stores[StoreId(store_id)].core) is not None
                and (replica := core.host.replicas.get(RegionId(region_id))) is not None
                and replica.serves_reads
                and replica.has_timestamp_floor
            ]
            return bool(found)

        self.until(lead)
        return found[-1]

    def put(
        self, store_id: int, key: bytes, value: bytes, *, epoch: RegionEpoch = FIRST_EPOCH, region_id: int = 1
    ) -> tuple[bytes, int]:
        """Send a blind one-phase put."""
        mutation = kv.Mutation(kv.MutationOp.PUT, key, value)
        request = kv.OnePhaseRequest(epoch, (mutation,), self.timestamp(), True)
        return self.send(store_id, Kind.KV_ONE_PHASE, request, region_id=region_id)

    def get(self, store_id: int, key: bytes, *, ts: Ts = LATEST) -> tuple[bytes, int]:
        """Send a read of a key."""
        return self.send(store_id, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, key, ts))

    def value(self, answer: Answer) -> bytes | None:
        """The value in the reply to a read."""
        assert answer.frame.kind == Kind.OK, answer.detail
        reply = kv.REPLY_DECODERS[Kind.KV_GET].decode(answer.frame.body)
        assert isinstance(reply, kv.GetReply)
        return reply.value
