"""Opens a store: founds it from the topology at the first start, and relies on its stored state afterwards.

If someone edited the topology file on one node, this node must still use the same members, regions and workers as the
rest of the cluster: two different sets of voters could elect two leaders. Addresses are an exception, because a wrong
address only makes a connection fail. So the addresses of the file are tried first.

- Identity, catalog and the first state of group 0 become durable in one checkpoint. So a crash never leaves a partly
  founded store.
- All founding stores derive the same state of group 0 from the same topology.
- The replica of group 0 is durable before it votes or accepts entries.
- A new store serves nothing until the other stores of the topology have started too (stores/founders.py).
"""

from collections.abc import Callable, Mapping, Sequence
from random import Random

from msgspec import Struct
from msgspec.structs import replace

from nokv.config import NodeConfig
from nokv.control.replicated.state import ControlState
from nokv.manifest.catalog import Catalog
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.identity import (
    IDENTITY_FORMAT,
    MissingIdentityError,
    OtherStoreError,
    StoreIdentity,
    read_identity,
    verify,
    write_identity,
    write_nonce,
)
from nokv.proto.control import StoreInfo
from nokv.proto.ids import GROUP_ZERO, ClusterId, Incarnation, PeerId, RegionId, StoreId, WorkerId
from nokv.proto.region import FIRST_EPOCH, Peer, PeerRole, Region
from nokv.proto.stores import StoreStart
from nokv.runtime.fault_sites import site
from nokv.runtime.topology import with_listed_addresses
from nokv.storage.datadir import JoinRecord
from nokv.storage.engine import Engine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.replica.startup import finish_restore, make_empty_replica, make_replica
from nokv.workers.replica_host import NoNeighbours, ReplicaHost
from nokv.workers.state.stored_state import stored_region


class Founding(Struct, frozen=True):
    """The topology and the settings with which a store starts.

    `cluster_id` is 0 without a topology file, and a new cluster then gets a random id. `leaders` names the store that
    should lead each region first. `next_id` is the first id that group 0 allocates, unless the stores and regions
    already use ids that high.
    """

    cluster_id: ClusterId
    stores: tuple[StoreInfo, ...]
    regions: tuple[Region, ...]
    leaders: Mapping[RegionId, StoreId] = {}
    next_id: int = 1
    joined: JoinRecord | None = None
    """Set if the store has joined an existing cluster. Then `stores` contains only the store itself."""
    bound: StoreInfo | None = None
    """The addresses to which this store is bound, if they differ from its addresses in `stores`. The addresses in
    `stores` may be out of date, but may also be correct, for example as a host name or a mapped port."""
    start: StoreStart = StoreStart()
    """The number and token that identify this start of the node (stores/runs.py)."""
    absent: tuple[StoreId, ...] = ()
    """The stores of the topology without which the cluster may be founded (`node.found_without`)."""

    def awaited(self, own: StoreId, founders: Sequence[StoreInfo]) -> tuple[StoreId, ...]:
        """The other stores that must run before this store can found the cluster (stores/founders.py)."""
        return tuple(store.id for store in founders if store.id != own and store.id not in self.absent)


class NotAMemberError(Exception):
    """The topology does not contain the store id with which this node was started."""

    def __init__(self, store_id: StoreId, listed: Sequence[StoreId]) -> None:
        names = ", ".join(map(str, listed)) or "none"
        super().__init__(f"this node was started as store {store_id}, but the topology lists only: {names}")


class Started(Struct, frozen=True):
    """An opened store.

    `stores` lists all stores with the addresses to use. `group_zero` describes group 0, in case this store must create
    its replica. `joins` is True if the store has joined an existing cluster. `notes` are warnings for the log.
    """

    identity: StoreIdentity
    control: ControlState
    catalog: Catalog
    first_start: bool
    stores: tuple[StoreInfo, ...]
    group_zero: Region
    founding: Founding
    joins: bool = False
    notes: tuple[str, ...] = ()


def start(
    engine: Engine,
    founding: Founding,
    *,
    store_id: StoreId,
    workers: int,
    random_cluster_id: ClusterId,
    nonce: bytes,
    is_new: bool = True,
) -> Started:
    """Open the store in `engine`, and found it if it is new.

    Args:
        nonce: a random value that identifies the data directory. It is used only if the directory has no nonce yet.
        is_new: False if the store had data before. Then an empty engine means that the data is lost.

    Raises:
        IdentityError: the engine belongs to another store, cluster, number of workers or format. Nothing was changed.
        NotAMemberError: the store is new, and the topology does not contain it. Nothing was changed.
        ControlSeedError: the store is new, and the topology is inconsistent. Nothing was changed.
        StorageError: the disk failed, or a record cannot be decoded.
    """
    assert store_id > 0
    assert workers > 0
    identity = read_identity(engine)
    if identity is None and not is_new:
        raise MissingIdentityError
    if identity is None and founding.joined is not None:
        return _join(engine, founding, founding.joined, store_id, workers)
    if identity is None:
        cluster_id = founding.cluster_id or random_cluster_id
        waits = bool(founding.awaited(store_id, founding.stores))
        new = StoreIdentity(IDENTITY_FORMAT, cluster_id, store_id, workers, nonce=nonce, awaits_founders=waits)
        return _first_start(engine, founding, new)
    verify(identity, store_id=store_id, cluster_id=founding.cluster_id, workers=workers)
    if not identity.nonce:
        identity = write_nonce(engine, identity, nonce)
        engine.checkpoint()
    control = ControlState(engine)
    catalog = Catalog(engine, store_id)
    members = control.stores()
    notes = differences(founding, control)
    group_zero = founding_group_zero(members)
    if founding.joined is not None:
        members = members or founding.joined.stores
        notes = ()
        group_zero = joining_group_zero(founding.joined)
    stores = with_listed_addresses(members, founding.stores)
    return Started(
        identity,
        control,
        catalog,
        first_start=False,
        stores=stores,
        group_zero=group_zero,
        joins=founding.joined is not None,
        founding=founding,
        notes=notes,
    )


def _first_start(engine: Engine, founding: Founding, identity: StoreIdentity) -> Started:
    """Found the store: write identity, state of group 0 and catalog, and make them durable."""
    store_id = identity.store_id
    listed = [store.id for store in founding.stores]
    if store_id not in listed:
        raise NotAMemberError(store_id, listed)
    control = ControlState.seed(engine, stores=founding.stores, regions=founding.regions, next_id=founding.next_id)
    site("identity.write")
    write_identity(engine, identity)
    site("identity.written")
    catalog = Catalog(engine, store_id)
    for region, worker_id in spread(founding.regions, store_id, identity.workers, founding.leaders):
        catalog.place(region, worker_id, first_leader=founding.leaders.get(region.id, StoreId(0)))
    engine.checkpoint()
    site("identity.durable")
    stores = control.stores()
    return Started(
        identity,
        control,
        catalog,
        first_start=True,
        stores=stores,
        group_zero=founding_group_zero(stores),
        founding=founding,
    )


def _join(engine: Engine, founding: Founding, joined: JoinRecord, store_id: StoreId, workers: int) -> Started:
    """Write the identity of a store that joins. It gets everything else from group 0."""
    assert joined.complete
    if store_id != joined.store_id:
        raise OtherStoreError(stored=joined.store_id, wanted=store_id)
    identity = StoreIdentity(IDENTITY_FORMAT, joined.cluster_id, store_id, workers, nonce=joined.nonce)
    write_identity(engine, identity)
    engine.checkpoint()
    return Started(
        identity,
        ControlState(engine),
        Catalog(engine, store_id),
        first_start=True,
        stores=with_listed_addresses(joined.stores, founding.stores),
        group_zero=joining_group_zero(joined),
        joins=True,
        founding=founding,
    )


def founding_group_zero(stores: Sequence[StoreInfo]) -> Region:
    """Group 0 of a new cluster. Every founding store is a voter, and its peer id is its store id."""
    peers = tuple(Peer(PeerId(store.id), store.id) for store in stores)
    return Region(GROUP_ZERO, b"", b"", FIRST_EPOCH, peers)


def joining_group_zero(joined: JoinRecord) -> Region:
    """Group 0 as it was when the store joined, with this store as a learner. This membership applies until the leader
    sends a snapshot."""
    assert joined.group_zero is not None
    if joined.group_zero.peer_on(joined.store_id) is not None:
        return joined.group_zero
    own = Peer(PeerId(joined.store_id), joined.store_id, PeerRole.LEARNER)
    return replace(joined.group_zero, peers=(*joined.group_zero.peers, own))


def spread(
    regions: Sequence[Region], store_id: StoreId, workers: int, leaders: Mapping[RegionId, StoreId]
) -> tuple[tuple[Region, WorkerId], ...]:
    """Distribute this store's regions over its workers, in key order, so that adjacent regions get different workers.

    The regions that this store should lead come first. A leader costs several times as much as a follower, and if there
    are as many stores as workers, a plain round-robin over all regions would give all leaders to one worker.
    """
    assert workers > 0
    here = sorted((region for region in regions if region.peer_on(store_id) is not None), key=lambda r: r.start)
    led = [region for region in here if leaders.get(region.id) == store_id]
    followed = [region for region in here if leaders.get(region.id) != store_id]
    return tuple((region, WorkerId(at % workers)) for at, region in enumerate(led + followed))


def differences(founding: Founding, control: ControlState) -> tuple[str, ...]:
    """Warnings about stores and regions in the topology file that differ from the stored state. The stored state takes
    precedence."""
    if not founding.cluster_id:
        return ()  # no topology file
    listed = {store.id for store in founding.stores}
    members = {store.id for store in control.stores()}
    strange = [f"store {it} is in the topology but not in the cluster: ignored" for it in sorted(listed - members)]
    missing = [
        f"store {it} is in the cluster but not in the topology: kept, with its stored addresses"
        for it in sorted(members - listed)
    ]
    ahead = [
        f"the topology has {region.describe()}, which is not in the cluster: ignored"
        for region in founding.regions
        if not _is_known(region, control.directory.get(region.id))
    ]
    return (*strange, *missing, *ahead)


def _is_known(region: Region, known: Region | None) -> bool:
    """Whether the cluster has, or had, this description of the region."""
    return known is not None and (known == region or known.epoch > region.epoch)


def finish_snapshot(config: NodeConfig, engine: Engine, wal: Wal) -> None:
    """Complete the restore of a snapshot that a crash has interrupted. Call this before the state of group 0 is read.

    Raises:
        CorruptionError: entries are missing between the applied state and the log, and no snapshot can replace them.
    """
    if stored_region(engine, GROUP_ZERO) is not None:
        finish_restore(engine, RaftLog(wal, GROUP_ZERO), config.storage.checkpoint_bytes)


def open_group_zero(
    config: NodeConfig,
    engine: Engine,
    wal: Wal,
    machine: ControlMachine,
    incarnation: Incarnation,
    *,
    clock_ms: Callable[[], int],
    rng: Random,
    joins: bool = False,
) -> ReplicaHost:
    """Start this store's replica of group 0, and return its host. A new replica becomes durable first.

    `joins` is True if the store has joined an existing cluster. A new replica is then empty and waits for a snapshot.
    """
    log = RaftLog(wal, machine.region.id)
    stored = stored_region(engine, machine.region.id)
    if stored is None:
        if joins:
            make_empty_replica(engine, machine.region)
        else:
            make_replica(engine, log, machine.region)
        wal.flush()
        wal.sync()
        engine.checkpoint()
    else:
        machine.region = stored
    host = ReplicaHost(config, engine, incarnation, clock_ms, NoNeighbours())
    host.start(machine, log, incarnation, rng, clock_ms(), fresh=stored is None)
    return host
