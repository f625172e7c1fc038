"""The steps of scheduler operations. For each step there is a desired state of the cluster, a check whether it is
reached, and a request that leads to it.

Messages can be lost and leaders can change, so schedulers do not rely on replies. A step is complete when the cluster
has the desired state, whatever has caused it. So a repeated request and a new leader of group 0 need no special
treatment.

- The functions are pure.
- `request_for` creates the request that an administrator would send. A repeated request contains the newest
  epoch of the region.
"""

from typing import assert_never

from msgspec import Struct

from nokv.control.cluster_view import INFINITE_MS, ClusterView, RegionView
from nokv.proto import control
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO, RegionId, StoreId, WorkerId
from nokv.proto.placement.moves import MoveWorkerRequest
from nokv.proto.region import PeerRole, printable
from nokv.proto.replication import region_changes
from nokv.proto.replication.region_changes import ChangePeersRequest, MergeRequest, PeerChange, PeerChangeKind
from nokv.proto.vitals import FRESH_MS


class TransferLeader(Struct, frozen=True):
    """The replica on `to_store` leads the region."""

    to_store: StoreId


class SplitAt(Struct, frozen=True):
    """A region begins at each of `keys`, which are inside the region when the operation is planned. The new boundaries
    are automatic, which means that a scheduler may remove them again."""

    keys: tuple[bytes, ...]


class AddLearner(Struct, frozen=True):
    """The region has a replica on `store`, which may be a learner or a voter."""

    store: StoreId


class Replace(Struct, frozen=True):
    """The replica on `new` is a voter, and `gone` has no replica. This takes one membership change, or two if `gone`
    has the only voter."""

    new: StoreId
    gone: StoreId


class GiveVotes(Struct, frozen=True):
    """The replicas on `stores` are voters. One membership change promotes all of these replicas."""

    stores: tuple[StoreId, ...]


class RemovePeer(Struct, frozen=True):
    """The region has no replica on `store`. If `on_request` is set, the store has asked for the removal, and the
    operation is cancelled if the store withdraws its request."""

    store: StoreId
    on_request: bool = False


class MergeInto(Struct, frozen=True):
    """The region is merged into its neighbour `target`, as long as the boundary between them is automatic or
    `even_if_fixed` is set.

    An administrator may make the boundary fixed while the request is in flight. That change raises an epoch, so the
    request, which carries the earlier epochs, has no effect.
    """

    target: RegionId
    even_if_fixed: bool = False


class MoveToWorker(Struct, frozen=True):
    """`worker` serves the replica on `store`."""

    store: StoreId
    worker: WorkerId


Step = TransferLeader | SplitAt | AddLearner | Replace | GiveVotes | RemovePeer | MergeInto | MoveToWorker


class StepRequest(Struct, frozen=True):
    """A client request, the store to which it is sent, and the region in the header of the frame. Region 0 means the
    manifest of this store."""

    store_id: StoreId
    region_id: RegionId
    kind: Kind
    body: bytes


def is_done(step: Step, region_id: RegionId, view: ClusterView) -> bool:
    """Whether the cluster has the desired state of the step."""
    region = view.regions.get(region_id)
    match step:
        case TransferLeader():
            return region is not None and region.leader == step.to_store
        case SplitAt():
            return all(view.has_boundary(key) for key in step.keys)
        case AddLearner():
            return region is not None and step.store in region.stores
        case Replace():
            return region is not None and step.new in region.voters and step.gone not in region.stores
        case GiveVotes():
            return region is not None and set(region.voters).issuperset(step.stores)
        case RemovePeer():
            return region is not None and step.store not in region.stores
        case MergeInto():
            return region is None
        case MoveToWorker():
            return view.worker_id_of(region_id, step.store) == step.worker
        case _:
            assert_never(step)


def step_fault(step: Step, region_id: RegionId, view: ClusterView) -> str:
    """The reason why an incomplete step can never be completed, or "" if it still can."""
    region = view.regions.get(region_id)
    if region is None:
        return f"region {region_id} is gone"
    given_up = view.given_up(region)
    if given_up and not isinstance(step, RemovePeer):
        return f"the replica on store {given_up[0]} must be removed first"

    match step:
        case TransferLeader():
            return _transfer_fault(step, region, view)
        case SplitAt():
            return _split_fault(step, region, view)
        case AddLearner():
            return f"store {step.store} is leaving and accepts no replicas" if _leaves(step.store, view) else ""
        case Replace() | GiveVotes():
            return _promotion_fault(step, region, view)
        case RemovePeer():
            is_withdrawn = step.on_request and step.store not in given_up
            return f"store {step.store} keeps its replica" if is_withdrawn else ""
        case MergeInto():
            return _merge_fault(step, region, view)
        case MoveToWorker():
            return _move_fault(step, region, view)
        case _:
            assert_never(step)


def _transfer_fault(step: TransferLeader, region: RegionView, view: ClusterView) -> str:
    if step.to_store not in region.voters:
        return f"store {step.to_store} has no voter of the region"
    if _is_silent(step.to_store, view):
        return f"store {step.to_store} sends no heartbeats"
    return ""


def _split_fault(step: SplitAt, region: RegionView, view: ClusterView) -> str:
    for key in step.keys:
        if not region.description.covers(key) and not view.has_boundary(key):
            return f"{printable(key)} is not inside the region any more"
    return ""


def _promotion_fault(step: Replace | GiveVotes, region: RegionView, view: ClusterView) -> str:
    for store_id in new_voters(step):
        peer = region.description.peer_on(store_id)
        if peer is None:
            return f"the replica on store {store_id} is gone"
        if peer.role is PeerRole.LEARNER and _leaves(store_id, view):
            return f"store {store_id} is leaving, so its replica cannot become a voter"
        if peer.role is PeerRole.LEARNER and view.is_too_small(store_id):
            return f"the disk of store {store_id} has become full"
        # The next plan chooses another store, or removes the other learners.
        if peer.role is PeerRole.LEARNER and isinstance(step, GiveVotes) and _is_silent(store_id, view):
            return f"store {store_id} sends no heartbeats"
    return ""


def _merge_fault(step: MergeInto, region: RegionView, view: ClusterView) -> str:
    if step.target not in view.regions:
        return f"region {step.target} is gone"

    right = max(region, view.regions[step.target], key=lambda side: side.description.start)
    if not (right.automatic_start or step.even_if_fixed):
        return f"the border at {printable(right.description.start)} is fixed"

    # Cancel the merge if a leaving store cannot take part. A waiting merge would keep the region busy, so `repair`
    # could not move that store's replica.
    for store_id in region.stores:
        if _leaves(store_id, view) and (_is_silent(store_id, view) or view.stores[store_id].disk_full):
            return f"store {store_id} is leaving and cannot take part in the merge"
    return ""


def _move_fault(step: MoveToWorker, region: RegionView, view: ClusterView) -> str:
    if step.store not in region.stores:
        return f"store {step.store} has no replica any more"
    if _is_silent(step.store, view):
        return f"store {step.store} sends no heartbeats"
    return ""


def request_for(step: Step, region: RegionView, view: ClusterView) -> StepRequest | str:
    """The request that must be sent now, or a text that says what the step waits for."""
    if not region.leader and not isinstance(step, MoveToWorker):
        return "the region has no known leader"

    match step:
        case TransferLeader():
            body = encode_body(control.TransferLeaderRequest(step.to_store))
            return StepRequest(region.leader, region.id, Kind.TRANSFER_LEADER, body)
        case SplitAt():
            keys = tuple(key for key in step.keys if region.description.start < key and region.description.covers(key))
            body = encode_body(region_changes.SplitRequest(region.description.epoch, keys, automatic=True))
            return StepRequest(region.leader, region.id, Kind.SPLIT_REGION, body)
        case AddLearner():
            return _change(region, PeerChange(PeerChangeKind.ADD_LEARNER, step.store))
        case Replace():
            return _replacement_request(step, region, view)
        case GiveVotes():
            missing = (store_id for store_id in step.stores if store_id not in region.voters)
            return _change(region, *(PeerChange(PeerChangeKind.PROMOTE, store_id) for store_id in missing))
        case RemovePeer():
            return _change(region, PeerChange(PeerChangeKind.REMOVE, step.store))
        case MergeInto():
            request = MergeRequest(region.description.epoch, step.target, view.regions[step.target].description.epoch)
            return StepRequest(region.leader, region.id, Kind.MERGE_REGION, encode_body(request))
        case MoveToWorker():
            wanted = MoveWorkerRequest(region.id, step.worker)
            return StepRequest(step.store, GROUP_ZERO, Kind.MOVE_WORKER, encode_body(wanted))
        case _:
            assert_never(step)


def _replacement_request(step: Replace, region: RegionView, view: ClusterView) -> StepRequest | str:
    silent = [store_id for store_id in region.voters if store_id != step.gone and _is_silent(store_id, view)]
    removes_healthy = not _is_silent(step.gone, view) and not _leaves(step.gone, view)
    if silent and removes_healthy:
        return f"a healthy replica is not removed while store {silent[0]} sends no heartbeats"

    changes = []
    if step.new not in region.voters:
        changes.append(PeerChange(PeerChangeKind.PROMOTE, step.new))
        if region.voters == (step.gone,):
            # The only voter is the leader, which can be removed only when another voter can lead.
            return _change(region, *changes)
    if step.gone in region.stores:
        changes.append(PeerChange(PeerChangeKind.REMOVE, step.gone))
    return _change(region, *changes)


def view_after(step: Step, region_id: RegionId, view: ClusterView) -> ClusterView:
    """The cluster as it will be after the step, so that no scheduler plans the same change again."""
    match step:
        case TransferLeader():
            return view.with_leader(region_id, step.to_store)
        case SplitAt():
            return view  # the loads of the new regions are unknown until they are measured
        case AddLearner():
            return view  # the Replace or GiveVotes that follows adds the replica to the view
        case Replace():
            return view.with_replica_moved(region_id, gone=step.gone, new=step.new)
        case GiveVotes():
            for store_id in step.stores:
                view = view.with_replica_moved(region_id, gone=StoreId(0), new=store_id)
            return view
        case RemovePeer():
            return view.with_replica_moved(region_id, gone=step.store, new=StoreId(0))
        case MergeInto():
            return view.with_busy_regions((step.target,))
        case MoveToWorker():
            return view.with_replica_on_worker(region_id, step.store, step.worker)
        case _:
            assert_never(step)


def replica_age_ms(step: Step, region_id: RegionId, view: ClusterView) -> int:
    """The time since a store last reported the new replica that the step waits for. 0 if the step waits for no
    replica."""
    stores = [view.stores.get(store_id) for store_id in new_voters(step)]
    ages = (INFINITE_MS if store is None or region_id not in store.loads else store.age_ms for store in stores)
    return max(ages, default=0)


def copied_bytes(step: Step, region: RegionView, view: ClusterView) -> int:
    """The progress of the copies that the step waits for."""
    match step:
        case Replace() | GiveVotes():
            source = view.stores.get(region.leader)
        case MoveToWorker():
            source = view.stores.get(step.store)
        case _:
            return 0
    load = None if source is None else source.loads.get(region.id)
    return 0 if load is None else load.copied_bytes


def new_voters(step: Step) -> tuple[StoreId, ...]:
    """The stores whose replicas the step promotes. A promotion waits until the replicas to be promoted have copied the
    data."""
    match step:
        case Replace():
            return (step.new,)
        case GiveVotes():
            return step.stores
        case _:
            return ()


def describe(step: Step) -> str:
    """The step as a text for administrators."""
    match step:
        case TransferLeader():
            return f"transfer the leader to store {step.to_store}"
        case SplitAt():
            return f"split at {', '.join(map(printable, step.keys))}"
        case AddLearner():
            return f"add a replica on store {step.store}"
        case Replace():
            return f"replace the replica on store {step.gone} by the one on store {step.new}"
        case GiveVotes():
            return f"promote the replicas on stores {', '.join(map(str, step.stores))}"
        case RemovePeer():
            return f"remove the replica on store {step.store}"
        case MergeInto():
            return f"merge into region {step.target}"
        case MoveToWorker():
            return f"move the replica on store {step.store} to worker {step.worker}"
        case _:
            assert_never(step)


def _leaves(store_id: StoreId, view: ClusterView) -> bool:
    """Whether a store is leaving or has left the cluster."""
    return store_id not in view.stores or view.stores[store_id].leaving


def _is_silent(store_id: StoreId, view: ClusterView) -> bool:
    return store_id not in view.stores or view.stores[store_id].age_ms > FRESH_MS


def _change(region: RegionView, *changes: PeerChange) -> StepRequest:
    """A request for a membership change. Without `changes`, the request ends a joint configuration if there is one."""
    body = encode_body(ChangePeersRequest(region.description.epoch, changes))
    return StepRequest(region.leader, region.id, Kind.CHANGE_PEERS, body)
