"""Stopped stores in memory, whose logs the tests write entry by entry."""

from collections.abc import Container, Sequence
from typing import Final

from msgspec import Struct

from nokv.control.replicated.state import ControlState
from nokv.manifest.bootstrap import founding_group_zero
from nokv.manifest.catalog import Catalog
from nokv.manifest.identity import IDENTITY_FORMAT, StoreIdentity, read_identity, write_identity
from nokv.manifest.moves.rehoming import Part
from nokv.mvcc.key_state import newest_commit, read_value
from nokv.proto.control import PutStore
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import (
    GROUP_ZERO,
    LATEST,
    ClusterId,
    Incarnation,
    LogIndex,
    PeerId,
    RegionId,
    StoreId,
    Term,
    Ts,
    WorkerId,
    ts_of,
)
from nokv.proto.kv import CommitRequest, Mutation, MutationOp, OnePhaseRequest, PrewriteRequest, SequenceRequest
from nokv.proto.raft import NO_PEER, Entry, HardState
from nokv.proto.region import FIRST_EPOCH, Peer, Region
from nokv.proto.replication import command
from nokv.proto.stores import StoreInfo, StoreStart
from nokv.recovery.plan import Plan, make_plan
from nokv.recovery.replay import StoppedStore
from nokv.recovery.rewrite import begin_rewrite, check_plan, read_progress, rewrite
from nokv.recovery.survey import NodeFacts, Survey, survey_store
from nokv.storage.keys import encode_key
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.replica.startup import make_replica
from tests.sim.environment.memory_disk import MemoryDisk
from tests.sim.environment.node import OpenedPart
from tests.sim.recovery import overlay_of

NOW_MS: Final = 1_700_000_000_000
INFOS: Final = tuple(StoreInfo(StoreId(at), f"c{at}:1", f"p{at}:1") for at in range(1, 6))


def at(seconds: int) -> Ts:
    """A timestamp within the last minute."""
    return ts_of(NOW_MS - 60_000 + seconds * 1000)


def region(id_: int, start: bytes, end: bytes, stores: Sequence[int] = (1, 2, 3, 4, 5)) -> Region:
    peers = tuple(Peer(PeerId(10 * id_ + store), StoreId(store)) for store in stores)
    return Region(RegionId(id_), start, end, FIRST_EPOCH, peers)


def entry(of: Region, kind: Kind, request: Struct, ts: int) -> bytes:
    origin = command.Origin(command.COMMANDS, Incarnation(1), 1, of.epoch.version, of.epoch.conf_ver, Ts(ts + 15))
    return command.encode_commands(origin, [(ts + 1, encode(kind, 1, of.id, encode_body(request)))])


def put(of: Region, key: bytes, ts: Ts, *, has_secondaries: bool = False) -> bytes:
    """A one-phase commit, whose value is its key."""
    mutations = (Mutation(MutationOp.PUT, key, key),)
    return entry(
        of, Kind.KV_ONE_PHASE, OnePhaseRequest(of.epoch, mutations, ts, False, ts if has_secondaries else Ts(0)), ts
    )


def append(of: Region, prefix: bytes, ts: Ts) -> bytes:
    """Two new items of a queue, and their receipt."""
    request = SequenceRequest(of.epoch, prefix + b"/receipt", ts, prefix + b"/items/", ((b"1", b""), (b"2", b"")))
    return entry(of, Kind.KV_SEQUENCE, request, ts)


def prewrite(of: Region, key: bytes, primary: bytes, ts: Ts, size: int) -> bytes:
    request = PrewriteRequest(of.epoch, (Mutation(MutationOp.PUT, key, key),), primary, ts, 3000, txn_size=size)
    return entry(of, Kind.KV_PREWRITE, request, ts)


def commit(of: Region, key: bytes, ts: Ts) -> bytes:
    return entry(of, Kind.KV_COMMIT, CommitRequest(of.epoch, (key,), ts, Ts(ts + 16)), ts + 16)


def change(of: Region, body: Struct) -> bytes:
    origin = command.Origin(command.ADMIN, Incarnation(1), 1, of.epoch.version, of.epoch.conf_ver, Ts(0))
    return command.encode_origin(origin) + encode_body(body)


class Store:
    """A founding store of five. Its replicas are on worker 0, except for those `on_worker_1`. `nonce`: that of its
    directory. `knows`: the stores that have the same nonce in its registry. `parts`: the manifest and two
    workers, in place of those in memory."""

    def __init__(
        self,
        store_id: int,
        regions: Sequence[Region],
        on_worker_1: Sequence[Region] = (),
        *,
        nonce: bytes = b"n",
        knows: Container[int] = range(1, 6),
        parts: Sequence[Part] = (),
    ) -> None:
        self.identity: Final = StoreIdentity(IDENTITY_FORMAT, ClusterId(7), StoreId(store_id), 2, nonce=nonce)
        self.disks: Final = [(MemoryEngine(), MemoryDisk()) for _ in range(3)]
        self.wall_ms, self.idle_ms = NOW_MS, 0
        manifest, *workers = self._parts = parts or [OpenedPart(engine, Wal(disk)) for engine, disk in self.disks]
        write_identity(manifest.engine, self.identity)
        self.control: Final = ControlState.seed(manifest.engine, stores=INFOS, regions=regions)
        for info in INFOS:
            self.control.apply(PutStore(info, nonce if info.id in knows else b""))
        make_replica(manifest.engine, RaftLog(manifest.wal, GROUP_ZERO), founding_group_zero(INFOS))
        catalog = Catalog(manifest.engine, self.identity.store_id)
        self._logs: Final[dict[RegionId, RaftLog]] = {}
        for one in filter(lambda one: one.peer_on(StoreId(store_id)), regions):
            worker_id = WorkerId(int(one in on_worker_1))
            catalog.place(one, worker_id)
            self._logs[one.id] = RaftLog(workers[worker_id].wal, one.id)
            make_replica(workers[worker_id].engine, self._logs[one.id], one)
        self.sync()

    def log(self, of: Region, *data: bytes, term: int = 6, committed: bool = True) -> tuple[Entry, ...]:
        """Append entries to the log of a region."""
        log = self._logs[of.id]
        numbered = enumerate(data, log.last_index() + 1)
        entries = tuple(Entry(term=Term(term), index=LogIndex(index), data=one) for index, one in numbered)
        log.append(entries)
        log.set_hard_state(
            HardState(Term(term), NO_PEER, log.last_index() if committed else log.initial_state()[0].commit)
        )
        self.sync()
        return entries

    def sync(self) -> None:
        for part in self._parts:
            part.wal.flush()
            part.wal.sync()
            part.engine.checkpoint()

    def survey(self) -> Survey:
        store = _stopped([overlay_of(engine, disk) for engine, disk in self.disks])
        identity = read_identity(store.manifest.engine)
        assert identity is not None
        progress = read_progress(store.manifest.engine)
        facts = NodeFacts(StoreStart(), 1, self.wall_ms, self.idle_ms)
        return survey_store(store, identity, facts, progress.identity.nonce if progress else b"")

    def rewrite(self, plan: Plan) -> None:
        store = _stopped([OpenedPart(engine, Wal(disk)) for engine, disk in self.disks])
        begin_rewrite(store, check_plan(store, plan, StoreStart()))
        rewrite(store, plan)

    def values(self, keys: bytes) -> bytes:
        """Those of the one-letter keys that have a value."""
        found = set()
        for engine, _disk in self.disks[1:]:
            for key in (encode_key(bytes([letter])) for letter in keys):
                if newest := newest_commit(engine, key, LATEST):
                    found.add(read_value(engine, key, newest[1]) or b"")
        return b"".join(sorted(found))


def _stopped(parts: Sequence[OpenedPart]) -> StoppedStore:
    workers = {WorkerId(at): part for at, part in enumerate(parts[1:])}
    return StoppedStore(parts[0], workers, checkpoint_bytes=1)


def plan_for(*stores: Store, above: int = 0) -> Plan:
    return make_plan([store.survey() for store in stores], above=Ts(above), secret=b"secret")


def recover(*stores: Store) -> Plan:
    plan = plan_for(*stores)
    for store in stores:
        store.rewrite(plan)
    return plan
