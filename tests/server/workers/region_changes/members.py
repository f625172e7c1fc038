"""A cluster whose regions can change their members. The cluster has a directory of all regions, and manifests that
follow the directory."""

import msgspec

from nokv.proto import control, kv
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import LATEST, ClusterId, RegionId, StoreId
from nokv.proto.raft import EntryType, MessageType, decode_message
from nokv.proto.region import PeerRole, Region, RegionState
from nokv.proto.replication.region_changes import (
    ChangePeersReply,
    ChangePeersRequest,
    PeerChange,
    PeerChangeKind,
    PeerRemoved,
)
from nokv.region.membership import was_removed
from nokv.workers.replica.replica import Replica
from nokv.workers.state.move_record import is_log_empty, read_move_records
from nokv.workers.state.stored_state import stored_region
from tests.server.workers.cluster import WORKER, Answer, Cluster, Store, region
from tests.server.workers.regions import FAMILIES, ONE, SHORT_LOGS

ADD, PROMOTE = PeerChangeKind.ADD_LEARNER, PeerChangeKind.PROMOTE
REMOVE, DEMOTE = PeerChangeKind.REMOVE, PeerChangeKind.DEMOTE
VOTER = PeerRole.VOTER


class MemberCluster(Cluster):
    """A cluster whose manifests create and remove replicas according to the directory. Most methods
    concern region 1."""

    directory: dict[RegionId, Region]
    tombstones: dict[tuple[int, int], Region]
    """(store, region) -> description of the region when its replica was removed."""
    manifests_notify = True
    """Whether manifests send their workers the content of the directory."""

    def _run_once(self, store: Store) -> None:
        super()._run_once(store)
        core = store.core
        if (
            core is not None
            and self.now_ms % 1000 == 0
            and core.engine.dirty_bytes()
            and not core.host.checkpoint.blocks_engine
        ):
            self.checkpoint(store.store_id)

    def checkpoint(self, store_id: int) -> None:
        """Take a checkpoint, and flush the log as the loop does after a checkpoint."""
        super().checkpoint(store_id)
        self._flush(self.stores[StoreId(store_id)])

    def _manifest(self, store: Store, frame: Frame) -> None:
        if frame.kind == Kind.WORKER_HEARTBEAT:
            self._heartbeat(store, msgspec.msgpack.decode(frame.body, type=control.WorkerHeartbeat))
        super()._manifest(store, frame)

    def _heartbeat(self, store: Store, heartbeat: control.WorkerHeartbeat) -> None:
        directory = self.__dict__.setdefault("directory", {})
        tombstones = self.__dict__.setdefault("tombstones", {})
        for tombstone in heartbeat.gone:
            tombstones[store.store_id, tombstone.id] = tombstone
        for status in heartbeat.regions:
            known = directory.get(status.region.id)
            if status.role == "leader" and (known is None or status.region.epoch > known.epoch):
                directory[status.region.id] = status.region
        if not self.manifests_notify:
            return
        served = {status.region.id: status for status in heartbeat.regions}
        for listed in directory.values():
            status, tombstone = served.get(listed.id), tombstones.get((store.store_id, listed.id))
            if status is not None and was_removed(status.peer_id, status.region, listed):
                body = msgspec.msgpack.encode(PeerRemoved(status.peer_id, listed))
                store.inbox.append((b"M", encode(Kind.PEER_REMOVED, 0, listed.id, body)))
            is_newer = tombstone is None or tombstone.epoch < listed.epoch
            if status is None and listed.peer_on(store.store_id) and is_newer:
                self.assign(store, listed)

    def assign(self, store: Store, region: Region) -> None:
        """Let a store's worker create a replica without data."""
        assigned = control.AssignedRegion(
            msgspec.structs.replace(region, state=RegionState.NEW), fresh=True, awaits_snapshot=True
        )
        assign = control.Assign(ClusterId(5), store.store_id, WORKER, (assigned,), ())
        store.inbox.append((b"M", encode(Kind.ASSIGN, 0, 0, encode_body(assign))))

    def replica(self, store_id: int) -> Replica | None:
        """The replica of region 1 on a store. None if the store has no replica or is down."""
        core = self.stores[StoreId(store_id)].core
        return None if core is None else core.host.replicas.get(ONE)

    def newest_region(self) -> Region:
        """The newest description of region 1 that any replica has."""
        regions = [replica.region for store_id in self.stores if (replica := self.replica(store_id)) is not None]
        return max(regions, key=lambda region: region.epoch)

    def has_caught_up(self, store_id: int) -> bool:
        """Whether a store's replica has applied as many entries as the leader."""
        replica, leader = self.replica(store_id), self.replica(self.leader())
        return replica is not None and leader is not None and replica.applied == leader.applied

    # ---- changes of members ----------------------------------------------------------------------------------------

    def request_change(
        self, store_id: int, *changes: tuple[PeerChangeKind, int], region: Region | None = None
    ) -> tuple[bytes, int]:
        """Request a change of region 1 from a store."""
        peer_changes = tuple(PeerChange(kind, StoreId(store)) for kind, store in changes)
        epoch = (region or self.newest_region()).epoch
        return self.send(store_id, Kind.CHANGE_PEERS, ChangePeersRequest(epoch, peer_changes))

    def change(self, *changes: tuple[PeerChangeKind, int], within_ms: int = 30_000) -> Region:
        """Change region 1 like a client: repeat the request until the change is complete and the
        region is not joint."""
        until_ms = self.now_ms + within_ms
        last: Answer | None = None
        while self.now_ms < until_ms:
            last = self.answer(self.request_change(self.leader(), *changes))
            if not last.refused:
                region = msgspec.msgpack.decode(last.frame.body, type=ChangePeersReply).region
                if not region.joint:
                    return region
            self.run(50)
        raise AssertionError(
            f"the members were not changed: {last.detail if last is not None and last.refused else last}"
        )

    def make_joint(self, *changes: tuple[PeerChangeKind, int]) -> None:
        """Enter a joint configuration. The region cannot leave the configuration until `allow_leaving_joint` is
        called."""
        self.loses = lambda _source, _target, frame: leaves_joint(frame)
        for _ in range(20):
            self.answer(self.request_change(self.leader(), *changes))
            if self.newest_region().joint:
                return
        raise AssertionError("the region has not entered a joint configuration")

    def allow_leaving_joint(self) -> None:
        """Deliver entries that leave a joint configuration again."""
        self.loses = lambda _source, _target, _frame: False

    # ---- data ------------------------------------------------------------------------------------------------------

    def write(self, key: bytes, value: bytes) -> None:
        """Write a key like a client: repeat the request until a leader accepts it."""
        for _ in range(100):
            leader = self.leader()
            replica = self.replica(leader)
            assert replica is not None
            mutation = kv.Mutation(kv.MutationOp.PUT, key, value)
            body = kv.OnePhaseRequest(replica.region.epoch, (mutation,), self.timestamp(), True)
            if not self.answer(self.send(leader, Kind.KV_ONE_PHASE, body)).refused:
                return
            self.run(20)
        raise AssertionError("no leader accepts the write")

    def read(self, key: bytes) -> bytes | None:
        """Read a key like a client: repeat the request until a leader answers it."""
        for _ in range(100):
            leader = self.leader()
            replica = self.replica(leader)
            assert replica is not None
            answer = self.answer(self.send(leader, Kind.KV_GET, kv.GetRequest(replica.region.epoch, key, LATEST)))
            if not answer.refused:
                return self.value(answer)
            self.run(20)
        raise AssertionError("no leader answers the read")


def leaves_joint(frame: Frame) -> bool:
    """Whether a frame contains an entry that leaves a joint configuration."""
    if frame.kind != Kind.RAFT:
        return False
    message = decode_message(frame.body)
    if message.type is not MessageType.APP:
        return False
    return any(entry.type is EntryType.CONF_CHANGE_V2 and not entry.data for entry in message.entries)


def member_cluster(stores: int = 4, *, seed: int = 1) -> MemberCluster:
    """A cluster whose region 1 has replicas on stores 1 to 3. The other stores are empty."""
    return MemberCluster(region(), stores=stores, seed=seed, config=SHORT_LOGS)


def roles(cluster: MemberCluster) -> dict[int, PeerRole]:
    """Store -> role of its replica in region 1."""
    return {int(peer.store_id): peer.role for peer in cluster.newest_region().peers}


def fill(cluster: MemberCluster, count: int = 60) -> None:
    """Write `count` keys."""
    for number in range(count):
        cluster.write(b"k%04d" % number, b"v%d" % number * 20)


def has_only_tombstone(cluster: MemberCluster, store_id: int) -> bool:
    """Whether a store has only a tombstone of region 1: no data, no log and no move record."""
    store = cluster.stores[StoreId(store_id)]
    if store.core is None or cluster.replica(store_id) is not None:
        return False
    tombstone = stored_region(store.engine, ONE)
    return (
        not any(list(store.engine.scan(family, b"", b"")) for family in FAMILIES)
        and is_log_empty(store.core.wal, ONE)
        and not read_move_records(store.engine)
        and tombstone is not None
        and tombstone.state is RegionState.TOMBSTONE
    )
