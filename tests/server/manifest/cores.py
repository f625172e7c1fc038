"""Manifest cores on virtual time, with real replicas of group 0 and real logs, but with a network and disks in memory.

The stores have no workers. Time advances in steps of one millisecond, and the same seed gives the same run.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from random import Random
from typing import TypeVar

import msgspec
from msgspec import structs

from nokv.config import GcSection, LabelsSection, ManifestSection, NodeConfig, NodeSection, RaftSection, ScheduleSection
from nokv.control.leader.tso import Oracle
from nokv.control.stores.majority_clock import MajorityClock
from nokv.manifest import bootstrap
from nokv.manifest.bootstrap import Founding, finish_snapshot, open_group_zero
from nokv.manifest.core import ManifestCore
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.identity import IdentityError, LostDataError, OutdatedDataError
from nokv.manifest.stores.membership import ALIAS_STEP
from nokv.proto import stores as proto_stores
from nokv.proto.control import PutRegion, RoutesReply, RoutesRequest
from nokv.proto.errors import ErrorDetail, decode_error
from nokv.proto.formats import FIRST_FORMAT, NEWEST_FORMAT
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, ClusterId, Incarnation, StoreId
from nokv.proto.labels import NO_LABELS, Labels
from nokv.proto.region import Region
from nokv.proto.stores import StoreInfo, StoreStart
from nokv.router.frames import FROM_REMOVED_STORES
from nokv.storage.datadir import JoinRecord
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.wal.log import Wal
from nokv.workers.base.effects import Effects
from tests.server.control.builders import region, store
from tests.sim.environment.memory_disk import MemoryDisk

R = TypeVar("R")

WALL_MS = 1_700_000_000_000
TICK_MS = 100
CLUSTER = ClusterId(77)
GROUP = GROUP_ZERO


@dataclass
class Node:
    """The manifest of one store. The engine and the disk of the manifest survive a crash, and its core does not."""

    founding: Founding
    engine: MemoryEngine = field(default_factory=MemoryEngine)
    disk: MemoryDisk = field(default_factory=MemoryDisk)
    core: ManifestCore | None = None
    at: str = ""
    """The address of the store for messages of other stores."""
    inbox: list[tuple[bytes, bytes]] = field(default_factory=list)
    next_tick_ms: int = 0
    sync_at_ms: int = -1
    starts: int = 0
    """How often the store was started on this disk."""
    data_format: int = FIRST_FORMAT
    """The format of its data directory."""
    ended_with: IdentityError | None = None

    def raise_directory(self, data_format: int) -> int:
        """See RaiseDirectory."""
        self.data_format = max(self.data_format, data_format)
        return self.data_format


class Cores:
    """A cluster that stores 1 to n found, with one region on all stores. Further stores can join."""

    def __init__(
        self,
        stores: int = 3,
        *,
        seed: int = 1,
        regions: tuple[Region, ...] = (),
        gc: GcSection | None = None,
        proposals_max: int = 8,
        latency_ms: int = 1,
        leases: bool = True,
        may_join: Callable[[str], bool] | None = None,
        labels: Mapping[StoreId, Labels] | None = None,
        data_format: int = FIRST_FORMAT,
        waits: bool = False,
        stopwatch_us: Callable[[], int] | None = None,
        **manifest: int,
    ) -> None:
        """Found the cluster. `latency_ms` is the shortest delay of a message. `waits`: the founders wait for each other
        as real nodes do; otherwise each begins at once."""
        self.rng = Random(seed)
        self.gc = gc or GcSection()
        self.proposals_max = proposals_max
        self.latency_ms = latency_ms
        self.leases = leases
        self.stopwatch_us = stopwatch_us
        self.may_join = may_join
        self.labels: dict[int, Labels] = {**(labels or {})}
        """The labels of stores from their next start on."""
        self.holding: set[int] = set()
        """The stores that hold their data format from their next start on."""
        self.now_ms = 1000
        self.manifest = ManifestSection(**manifest)
        self.blocked: set[tuple[int, int]] = set()
        self.former: set[int] = set()
        """Stores that all routers treat like stores that have left the cluster."""
        self.wall_off_ms: dict[int, int] = {}
        """How far the wall clocks of stores are ahead of the correct time."""
        self.network: list[tuple[int, int, int, str, bytes]] = []
        """Messages on the network: (time of arrival, sender, receiver, address, message)."""
        self.answers: dict[int, tuple[int, bytes]] = {}
        self.requests = 0
        infos = tuple(store(at) for at in range(1, stores + 1))
        listed = regions or (region(1, stores=tuple(range(1, stores + 1))),)
        founding = Founding(CLUSTER, infos, listed, {}, 1000, absent=() if waits else tuple(info.id for info in infos))
        self.nodes = {info.id: Node(founding, at=info.peer_addr, data_format=data_format) for info in infos}
        for at in self.nodes:
            self.start(at)

    # ---- life ------------------------------------------------------------------------------------------------------

    def start(self, at: int, run: StoreStart | None = None) -> None:
        """Start a store with the data on its disk. With `run`, only the manifest of that run starts again."""
        node, store_id = self.nodes[at], StoreId(at % 100 if at < 1000 else at)
        if run is None:
            node.starts += 1
            run = StoreStart(node.starts, b"%d at %d" % (at, self.now_ms))
        raft = RaftSection(
            log_retain_entries=8,
            log_lag_entries_max=24,
            proposals_inflight_max=self.proposals_max,
            leases=self.leases,
        )
        config = NodeConfig(
            node=NodeSection(store_id=store_id, workers=1, hold_data_format=at in self.holding),
            raft=raft,
            manifest=self.manifest,
            gc=self.gc,
            schedule=ScheduleSection(store_gone_s=60.0),
            labels=LabelsSection(*self.labels.get(at, NO_LABELS).path),
        )
        wal = Wal(node.disk)
        finish_snapshot(config, node.engine, wal)
        started = bootstrap.start(
            node.engine,
            structs.replace(node.founding, start=run),
            store_id=store_id,
            workers=1,
            random_cluster_id=CLUSTER,
            nonce=b"%d" % self.now_ms,
        )
        incarnation = Incarnation(self.rng.getrandbits(63))
        clock = MajorityClock(started.identity.store_id, lambda: self.wall_ms(at), lambda: self.now_ms)
        machine = ControlMachine(started.control, started.group_zero, Oracle(), incarnation, clock)
        rng = Random(self.rng.getrandbits(64))
        host = open_group_zero(
            config, node.engine, wal, machine, incarnation, clock_ms=lambda: self.now_ms, rng=rng, joins=started.joins
        )
        node.core = ManifestCore(
            config=config,
            started=started,
            host=host,
            machine=machine,
            engine=node.engine,
            wal=wal,
            incarnation=incarnation,
            pid=1,
            clock_ms=lambda: self.now_ms,
            raise_directory=node.raise_directory,
            may_join=self.may_join,
            stopwatch_us=self.stopwatch_us,
        )
        node.inbox.clear()
        node.next_tick_ms, node.sync_at_ms = self.now_ms, -1

    def crash(self, at: int) -> None:
        """Stop a store, which loses all data that was not synced."""
        node = self.nodes[at]
        node.core = None
        node.disk.crash(self.rng, tear=True)
        node.engine.crash()

    def move(self, at: int, place: StoreInfo, *others: StoreInfo) -> None:
        """Start a stopped store at another address. The store knows only this address and the addresses of `others`."""
        node, own = self.nodes[at], structs.replace(place, id=StoreId(at))
        node.founding = structs.replace(node.founding, stores=(own, *others), regions=())
        node.at = own.peer_addr
        self.start(at)

    def saved(self, at: int) -> Node:
        """A copy of a store's disk in its current state."""
        node = self.nodes[at]
        return Node(node.founding, deepcopy(node.engine), deepcopy(node.disk), at=node.at, starts=node.starts)

    def set_back(self, at: int, saved: Node) -> None:
        """Start a stopped store with an older copy of its disk."""
        self.nodes[at] = saved
        self.start(at)

    def clone(self, at: int, place: StoreInfo) -> int:
        """Start a copy of a stopped store's disk at another address. Returns the number of the copy in `nodes`."""
        copy, name, own = self.saved(at), 100 + at, structs.replace(place, id=StoreId(at))
        copy.founding, copy.at = structs.replace(copy.founding, stores=(own,), regions=()), own.peer_addr
        self.nodes[name] = copy
        self.start(name)
        return name

    def lose_data(self, at: int) -> None:
        """Start a store with an empty data directory and the same settings."""
        self.crash(at)
        node = self.nodes[at]
        node.engine, node.disk = MemoryEngine(), MemoryDisk()
        self.start(at)

    def stop(self, at: int) -> None:
        """Stop a store regularly, with all data durable."""
        core = self.core(at)
        core.wal.flush()
        core.wal.sync()
        core.host.begin_checkpoint()
        core.engine.checkpoint()
        self.nodes[at].core = None

    def join(self, *, nonce: bytes = b"n" * 16, port: int = 7000, at: int = 0) -> int:
        """Let a new store join, and start it. Returns its id."""
        info = store(at or 9, port=port)
        info = msgspec.structs.replace(info, id=StoreId(at))
        request = proto_stores.JoinRequest(info, nonce, known_format=NEWEST_FORMAT)
        reply = self.ask(Kind.JOIN, request, proto_stores.JoinReply)
        own = next(one for one in reply.stores if one.id == reply.store_id)
        record = JoinRecord(nonce, CLUSTER, reply.store_id, reply.stores, reply.group_zero)
        self.nodes[reply.store_id] = Node(Founding(CLUSTER, (own,), (), joined=record), at=own.peer_addr)
        self.start(reply.store_id)
        return reply.store_id

    def wall_ms(self, at: int) -> int:
        """The wall clock of a store."""
        return WALL_MS + self.now_ms + self.wall_off_ms.get(at, 0)

    def core(self, at: int) -> ManifestCore:
        """The core of a running store."""
        core = self.nodes[at].core
        assert core is not None
        return core

    # ---- time ------------------------------------------------------------------------------------------------------

    def run(self, ms: int) -> None:
        """Advance the time."""
        for _ in range(ms):
            self.now_ms += 1
            self._deliver()
            for at in sorted(self.nodes):
                if self.nodes[at].core is not None:
                    self._run_pass(at)

    def until(self, condition: Callable[[], bool], *, within_ms: int = 20_000) -> None:
        """Advance the time until the condition holds."""
        for _ in range(within_ms // 5):
            if condition():
                return
            self.run(5)
        raise AssertionError(f"the condition did not hold within {within_ms} virtual ms")

    def _deliver(self) -> None:
        due = [item for item in self.network if item[0] <= self.now_ms]
        self.network = [item for item in self.network if item[0] > self.now_ms]
        for _at, source, target, address, message in due:
            found, node = next(((at, node) for at, node in self.nodes.items() if node.at == address), (0, None))
            if node is None or node.core is None or found == source or (source, found) in self.blocked:
                continue
            if source in self.former or self._has_lost_data(source, node.core):
                node.inbox += self._heartbeats_in(b"F", message)
            elif target % ALIAS_STEP != node.core.store_id or self._is_copy(source, node.core):
                node.inbox += self._heartbeats_in(b"A", message)
            else:
                node.inbox.append((b"P", message))

    def _has_lost_data(self, source: int, receiver: ManifestCore) -> bool:
        """Whether the receiver's router would detect, by the sender's nonce, that the sender has lost its data."""
        sender = self.nodes[source].core
        known = dict(receiver.processes.nonces).get(StoreId(source))
        return sender is not None and known not in (None, sender.processes.nonce)

    def _is_copy(self, source: int, receiver: ManifestCore) -> bool:
        """Whether the receiver's router would refuse the sender as a copy of another store."""
        sender, runs = self.nodes[source].core, dict(receiver.processes.runs)
        if sender is None or sender.store_id not in runs or not sender.processes.start.count:
            return False
        start, run = sender.processes.start, runs[sender.store_id]
        return start.token in receiver.processes.copied_runs or (start.token != run.token and start.count <= run.count)

    @staticmethod
    def _heartbeats_in(origin: bytes, message: bytes) -> list[tuple[bytes, bytes]]:
        """The heartbeats in a message. A router forwards only the heartbeats of a store that it refuses."""
        heartbeats = [frame for frame in split(message) if FROM_REMOVED_STORES[frame.kind]]
        return [(origin, encode(heartbeat.kind, 0, GROUP_ZERO, heartbeat.body)) for heartbeat in heartbeats]

    def _run_pass(self, at: int) -> None:
        node, core = self.nodes[at], self.core(at)
        if 0 <= node.sync_at_ms <= self.now_ms:
            node.sync_at_ms = -1
            core.host.synced(core.wal.sync())
        try:
            for address, message in node.inbox:
                core.receive(address, message, self.now_ms)
        except (LostDataError, OutdatedDataError) as error:
            node.core, node.ended_with = None, error
            return
        finally:
            node.inbox.clear()
        if self.now_ms >= node.next_tick_ms:
            node.next_tick_ms = self.now_ms + TICK_MS
            core.tick(self.now_ms, self.wall_ms(at), 1)
        for half in (core.propose, core.apply):
            effects, logged = half(self.now_ms)
            if logged:
                core.host.flushed(core.wal.flush())
                node.sync_at_ms = self.now_ms + 1 if node.sync_at_ms < 0 else node.sync_at_ms
            self._send(at, effects)
        if (core.engine.dirty_bytes() > 1 << 14 or core.wants_checkpoint) and not core.host.checkpoint.blocks_engine:
            self.checkpoint(at)
        if core.stopped:
            self.stop(at)

    def checkpoint(self, at: int) -> None:
        """Take a checkpoint, as the loop of a manifest does from time to time."""
        core = self.core(at)
        core.host.begin_checkpoint()
        core.engine.checkpoint()
        core.end_checkpoint(committed=True)

    def _send(self, at: int, effects: Effects) -> None:
        dialled = {info.id: info.peer_addr for info in self.core(at).stores.stores}
        for target, frames in effects.peers.items():
            if target in dialled:  # the real transport also connects only to known addresses
                arrives_ms = self.now_ms + self.latency_ms + self.rng.randrange(2)
                self.network.append((arrives_ms, at, target, dialled[target], b"".join(frames)))
        for frames in effects.replies.values():
            for frame in split(b"".join(frames)):
                self.answers[frame.request_id] = (frame.kind, frame.body)

    # ---- clients ---------------------------------------------------------------------------------------------------

    def send(self, at: int, kind: Kind, body: msgspec.Struct) -> int:
        """Send a request to a store. Returns the id of the request, under which `answers` gets the response."""
        self.requests += 1
        frame = encode(kind, self.requests, 0, encode_body(body), deadline_ms=3000)
        self.nodes[at].inbox.append((b"Cx", frame))
        return self.requests

    def ask_store(self, at: int, kind: Kind, body: msgspec.Struct) -> tuple[int, bytes]:
        """Send a request to a store. Returns the kind and body of the response."""
        asked = self.send(at, kind, body)
        self.until(lambda: asked in self.answers)
        return self.answers[asked]

    def ask(self, kind: Kind, body: msgspec.Struct, reply: type[R]) -> R:
        """Send a request to the leader of group 0. Returns the reply, and fails if it is refused."""
        code, answer = self.ask_store(self.leader(), kind, body)
        assert code == Kind.OK, decode_error(answer)
        return msgspec.msgpack.decode(answer, type=reply)

    def refusal(self, kind: Kind, body: msgspec.Struct) -> ErrorDetail:
        """Send a request to the leader of group 0. Returns the refusal of the request."""
        code, answer = self.ask_store(self.leader(), kind, body)
        assert code == Kind.ERROR
        return decode_error(answer)

    def routes(self, at: int) -> RoutesReply:
        """The directory and the stores, as a node returns them to clients."""
        code, answer = self.ask_store(at, Kind.ROUTES, RoutesRequest())
        assert code == Kind.OK
        return msgspec.msgpack.decode(answer, type=RoutesReply)

    # ---- looking ---------------------------------------------------------------------------------------------------

    def leader(self) -> int:
        """Wait until group 0 has a leader that serves reads. Returns its store id."""
        found: list[int] = []

        def lead() -> bool:
            found[:] = [at for at, node in self.nodes.items() if node.core is not None and self._leads(at)]
            return bool(found)

        self.until(lead)
        return found[-1]

    def _leads(self, at: int) -> bool:
        return self.core(at).host.replicas[GROUP].serves_reads

    def group(self, at: int) -> Region:
        """Group 0 according to the log entries that a store has applied."""
        return self.core(at).host.replicas[GROUP].region

    def roles(self) -> dict[int, str]:
        """The roles of the stores in group 0, according to the leader."""
        return {peer.store_id: peer.role.name.lower() for peer in self.group(self.leader()).peers}

    def put_region(self, moved: Region) -> None:
        """Propose a new description of a region, as if the region's leader had reported it."""
        leader = self.core(self.leader())
        replica = leader.host.replicas[GROUP]
        assert replica.propose_control(encode_body(PutRegion(moved)), None)
        leader.host.touch(replica)
