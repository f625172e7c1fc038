# Generated from _async/admin/cluster.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""`client.cluster`: nodes, regions and health of the cluster, and administrative changes.

Requests for the status go to the manifest processes, not to the workers, so even a busy node answers.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from nokv.client._sync.admin.data_format import call_with_format, raise_format
from nokv.client._sync.admin.region_changes import RegionChanges, Tell
from nokv.client._sync.request_sender import RequestSender
from nokv.client.call_context import CallContext
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.net import Request
from nokv.client.errors import ProtocolError, TimeoutError, UsageError, error_of
from nokv.client.limits import as_bytes
from nokv.client.results import ClusterStatus, NodeView
from nokv.proto.access import is_denial
from nokv.proto.control import (
    HoldSafePointRequest,
    RegionRoute,
    StatusReply,
    StatusRequest,
    StoreInfo,
    TsoReply,
    TsoRequest,
)
from nokv.proto.errors import FormatTooLow, decode_error
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId, Ts
from nokv.proto.placement.scheduling import (
    OperationsReply,
    OperationsRequest,
    PrepareLoadReply,
    PrepareLoadRequest,
    SchedulersReply,
    SchedulersRequest,
    SchedulerStatus,
)
from nokv.proto.region import Region
from nokv.proto.replication.cluster_records import RECORDS_FORMAT, RecordsChanged
from nokv.proto.settings import ChangeSettingsRequest, SettingsReply, SettingsRequest
from nokv.proto.stats import Hold, has_control_leader
from nokv.proto.stores import (
    DecommissionReply,
    DecommissionRequest,
    StoresReply,
    StoresRequest,
    StoreState,
    StoreView,
)

STATUS_S: Final = 3.0
"""How long to wait for the status of a node."""
LISTED_S: Final = 3.0
"""How long to wait until a node lists a changed region. Leaders report changes about once a second."""
POLL_S: Final = 0.05
"""Interval for polling the list of regions, or the progress of a load's regions."""

_decode_prepare: Final = msgspec.msgpack.Decoder(PrepareLoadReply).decode
_decode_operations: Final = msgspec.msgpack.Decoder(OperationsReply).decode
_decode_schedulers: Final = msgspec.msgpack.Decoder(SchedulersReply).decode
_decode_timestamps: Final = msgspec.msgpack.Decoder(TsoReply).decode
_decode_settings: Final = msgspec.msgpack.Decoder(SettingsReply).decode
_decode_changed: Final = msgspec.msgpack.Decoder(RecordsChanged).decode
_decode_stores: Final = msgspec.msgpack.Decoder(StoresReply).decode
_decode_decommission: Final = msgspec.msgpack.Decoder(DecommissionReply).decode
_decode_status: Final = msgspec.msgpack.Decoder(StatusReply).decode


class Cluster:
    """`client.cluster`."""

    def __init__(self, begin: Callable[[str], CallContext], sender: RequestSender) -> None:
        self._begin = begin
        self._net = sender.net
        self._sender = sender
        self._routes = sender.routes
        self._changes = RegionChanges(sender)
        self._changed: tuple[Region, ...] = ()
        """The results of the last split or merge, until `regions` has waited for them."""

    # ---- state ------------------------------------------------------------------------------------------------------

    def id(self) -> int:
        """The id of the cluster.

        Raises:
            ConnectError: no node answers.
        """
        with self._begin("cluster_id") as ctx:
            return int((self._routes.load(ctx)).cluster_id)

    def nodes(self) -> tuple[StoreInfo, ...]:
        """All nodes by id.

        Raises:
            ConnectError: no node answers.
        """
        with self._begin("nodes") as ctx:
            return tuple(sorted((self._routes.load(ctx)).stores, key=lambda store: store.id))

    def regions(self) -> tuple[RegionRoute, ...]:
        """All regions in key order, with the leaders that the first answering node knows.

        `route.region.automatic_start` says whether the cluster may remove the border at which the region begins.
        The list includes this client's last `split` or `merge`, unless the node needs more than 3 s to learn of it.

        Raises:
            ConnectError: no node answers.
        """
        with self._begin("regions") as ctx:
            changed, self._changed = self._changed, ()
            until = min(ctx.started + LISTED_S, (ctx.started + ctx.deadline) / 2)
            while True:
                routes = (self._routes.load(ctx)).regions
                if all(_is_listed(region, routes) for region in changed) or self._net.now() >= until:
                    return routes
                self._net.sleep(POLL_S)

    def status(self) -> ClusterStatus:
        """The status of every node. A node that does not answer is listed with the reason.

        Raises:
            ConnectError: no node answers.
            PermissionDeniedError: the client's user lacks the right to monitor.
        """
        with self._begin("status") as ctx:
            routes = self._routes.load(ctx)
            stores = sorted(routes.stores, key=lambda store: store.id)
            due = min(ctx.deadline, self._net.now() + STATUS_S)
            body = encode_body(StatusRequest())
            requests: list[Request] = [
                (Endpoint(store.client_addr, store.server_key), Kind.STATUS, GROUP_ZERO, body, due, ctx.trace)
                for store in stores
            ]
            answers = self._net.request_many(requests)
        nodes = tuple(_node_view(store, code, reply) for store, (code, reply) in zip(stores, answers, strict=True))
        leaderless = sum(not route.leader_store for route in routes.regions)
        answering = sum(node.status is not None for node in nodes)
        led = has_control_leader({node.store.id: node.status.control_leader if node.status else 0 for node in nodes})
        healthy = led and answering == len(nodes) and not leaderless
        state = "healthy" if healthy else "degraded" if answering else "unavailable"
        return ClusterStatus(state, nodes, len(routes.regions), leaderless)

    def advance_timestamps(self, above: int) -> int:
        """Make all later timestamps of the cluster higher than `above`, and return the first of them.

        A restore uses this so that fencing tokens continue to rise. It cannot be undone: if `above` is in the future,
        the cluster's time jumps there, and values and locks that are due until then expire at once. A
        new history begins, so watches may raise HistoryChangedError.

        Raises:
            UsageError: `above` is not a timestamp, or the leader of the control plane has a version without this call.
            NokvError: as for a write.
        """
        with self._begin("advance_timestamps") as ctx:
            if not 0 <= above < 1 << 63:
                raise ctx.failed(UsageError(f"timestamp {above!r} is out of range: pass 0 to 2**63 - 1"))
            body = encode_body(TsoRequest(1, Ts(above)))
            first = (self._sender.call_control(ctx, Kind.TSO, body, _decode_timestamps)).first
            if first <= above:
                text = f"the control plane's leader is too old to advance timestamps to {above}: upgrade the node"
                raise ctx.failed(UsageError(text))
            return first

    def raise_data_format(self) -> int:
        """Let the cluster use the features of this client's version, and return its data format.

        The first call that needs such a feature does the same, unless a node has the setting `node.hold_data_format`.
        Afterwards no node can go back to an older version. `status` shows the formats of each node.

        Raises:
            UpgradeRequiredError: a node runs an older version, or is down.
            NokvError: as for a write.
        """
        with self._begin("raise_data_format") as ctx:
            outcome = raise_format(self._sender, ctx, NEWEST_FORMAT, by_operator=True)
            if isinstance(outcome, FormatTooLow):
                raise error_of(outcome)
            return outcome.data_format

    # ---- settings ---------------------------------------------------------------------------------------------------

    def settings(self) -> dict[str, Any]:
        """The settings that are stored in the control plane, by dotted path, as the node that answers knows them.

        Raises:
            NokvError: as for a read.
        """
        with self._begin("settings") as ctx:
            body = encode_body(SettingsRequest())
            return (self._sender.call_control(ctx, Kind.SETTINGS, body, _decode_settings)).cluster

    def change_settings(self, changes: Mapping[str, bool | int | float | str | None]) -> int:
        """Store settings of `gc.*`, `limits.*` and `schedule.*` for all nodes, all or none. Returns their revision.

        A value may be a text with a unit, such as "1h". None removes a setting, so that each node uses its own value.

        Raises:
            UsageError: a setting is unknown, belongs to each node, or has an invalid value.
            UpgradeRequiredError: this is the first setting of an upgraded cluster, and a node is old, down or holds
                the data format.
            NokvError: as for a write.
        """
        with self._begin("change_settings") as ctx:
            try:
                body = encode_body(ChangeSettingsRequest(dict(changes)))
                msgspec.msgpack.decode(body, type=ChangeSettingsRequest)
            except (msgspec.ValidationError, TypeError, ValueError, OverflowError) as error:
                raise ctx.failed(UsageError(f"a setting needs a text, a number, a bool or None: {error}")) from None
            return (
                call_with_format(self._sender, ctx, RECORDS_FORMAT, Kind.CHANGE_SETTINGS, body, _decode_changed)
            ).revision

    # ---- stores -----------------------------------------------------------------------------------------------------

    def stores(self, *, gone: bool = False) -> tuple[StoreView, ...]:
        """All stores by id, as the leader of group 0 sees them: state, replicas, and what blocks a decommission.

        `gone` includes stores that have left the cluster.

        Raises:
            NokvError: as for a write.
        """
        with self._begin("stores") as ctx:
            body = encode_body(StoresRequest(gone))
            return (self._sender.call_control(ctx, Kind.STORE_LIST, body, _decode_stores)).stores

    def decommission(self, store_id: int, *, force: bool = False) -> StoreState:
        """Move all replicas away from a store and remove it from the cluster. Returns its current state.

        This takes time; `stores` shows the progress. A repeated request is not an error. `force` decommissions the
        store even if a region could lose its quorum, or must lose a replica because every other store already has a
        replica of that region.

        Raises:
            StoreRefusedError: the store should not leave now; see `code`.
            NokvError: as for a write.
        """
        with self._begin("decommission") as ctx:
            body = encode_body(DecommissionRequest(StoreId(store_id), forced=force))
            return (self._sender.call_control(ctx, Kind.DECOMMISSION, body, _decode_decommission)).state

    def cancel_decommission(self, store_id: int) -> StoreState:
        """Keep a store that is being decommissioned. Returns its current state.

        Raises:
            StoreRefusedError: the store has no replicas left, or does not exist.
            NokvError: as for a write.
        """
        with self._begin("cancel_decommission") as ctx:
            body = encode_body(DecommissionRequest(StoreId(store_id), cancel=True))
            return (self._sender.call_control(ctx, Kind.DECOMMISSION, body, _decode_decommission)).state

    # ---- schedulers -------------------------------------------------------------------------------------------------

    def operations(self, *, history: int = 32) -> OperationsReply:
        """The automatic region changes that group 0's leader is running, and the last `history` finished ones.

        Raises:
            NokvError: as for a write.
        """
        with self._begin("operations") as ctx:
            body = encode_body(OperationsRequest(history))
            return self._sender.call_control(ctx, Kind.OPERATIONS, body, _decode_operations)

    def schedulers(self) -> tuple[SchedulerStatus, ...]:
        """The schedulers of group 0's leader by name, and whether they are on.

        Raises:
            NokvError: as for a write.
        """
        with self._begin("schedulers") as ctx:
            body = encode_body(SchedulersRequest())
            return (self._sender.call_control(ctx, Kind.SCHEDULERS, body, _decode_schedulers)).schedulers

    def switch_scheduler(self, name: str, *, on: bool) -> tuple[SchedulerStatus, ...]:
        """Switch a scheduler on or off. Returns all schedulers.

        The switch lasts until group 0 elects another leader, which starts with the configured schedulers.
        `change_settings` switches a scheduler for good.

        Raises:
            UsageError: there is no scheduler with this name.
            NokvError: as for a write.
        """
        with self._begin("switch_scheduler") as ctx:
            body = encode_body(SchedulersRequest(name, on))
            return (self._sender.call_control(ctx, Kind.SCHEDULERS, body, _decode_schedulers)).schedulers

    def holds(self) -> list[Hold]:
        """The 32 oldest holds with which snapshots and backups keep old versions from garbage collection.

        Raises:
            NokvError: as for `status`.
        """
        nodes = [node.status for node in (self.status()).nodes if node.status is not None]
        newest = max(nodes, key=lambda node: (node.control_role == "leader", node.gc.safe_point), default=None)
        return [] if newest is None else list(newest.gc.holds)

    def release_hold(self, name: str) -> None:
        """End a hold of `holds`. An owner that still runs takes it again, unless its versions are gone by then.

        Raises:
            NokvError: as for a write.
        """
        with self._begin("release_hold") as ctx:
            body = encode_body(HoldSafePointRequest(name, Ts(0), 0))
            self._sender.call_control(ctx, Kind.HOLD_SAFE_POINT, body, bytes)

    def prepare_load(self, *starts: bytes, patience: float = 0.0) -> PrepareLoadReply:
        """Announce that regions beginning at `starts` will soon be filled. Loaders, imports and restores do this.

        The schedulers create the regions with automatic borders, move them to the workers and nodes with the least data
        while they are empty, and do not merge them for a minute. The reply says how much to write into each region, and
        how many regions are still `pending`. If `region_bytes` is 0, the cluster does not split regions by size, or is
        too old, and nothing happens.

        Args:
            patience: wait until all regions are ready, or none has become ready for this many seconds.

        Raises:
            LimitError: a key is too long, or there are more than 1,024 keys.
            NokvError: as for a write.
        """
        body = encode_body(PrepareLoadRequest(tuple(as_bytes("key", start) for start in starts)))
        reply = self._request_preparation(body)
        pending, progress_s = reply.pending, self._net.now()
        while reply.pending and self._net.now() - progress_s < patience:
            self._net.sleep(POLL_S)
            reply = self._request_preparation(body)
            if reply.pending < pending:
                pending, progress_s = reply.pending, self._net.now()
        return reply

    def _request_preparation(self, body: bytes) -> PrepareLoadReply:
        with self._begin("prepare_load") as ctx:
            try:
                return self._sender.call_control(ctx, Kind.PREPARE_LOAD, body, _decode_prepare)
            except ProtocolError as error:
                if error.code != "unknown_kind":
                    raise
                return PrepareLoadReply()

    # ---- regions ----------------------------------------------------------------------------------------------------

    def split(self, *keys: bytes) -> tuple[Region, ...]:
        """Split regions so that one begins at each of `keys`. Returns the resulting regions in key order.

        The borders are fixed: they stay until `merge` removes them. If a region begins at a key already, it is returned
        too, and its border becomes fixed. After an error, some splits may have been made; calling it again makes the
        others.

        Raises:
            LimitError: a key is too long.
            UsageError: a key is empty, or there are no keys.
            NokvError: as for a write.
        """
        with self._begin("split") as ctx:
            if not keys:
                raise ctx.failed(UsageError("split was given no key: pass at least one key"))
            self._changed = self._changes.split(ctx, {as_bytes("key", key) for key in keys})
            return self._changed

    def merge(self, source: int, target: int) -> Region:
        """Merge region `source` into its neighbour `target`. Returns the target, which then has the keys of both.

        Both regions need replicas on the same stores. If a store has the two replicas on different workers, the
        source's replica moves to the target's worker first. During the merge, calls for the source's keys wait for some
        milliseconds. After an error, the merge may still happen; calling it again returns the result.

        Raises:
            UsageError: there is no such region, or the two cannot be merged; the text says why.
            NokvError: as for a write.
        """
        with self._begin("merge") as ctx:
            try:
                merged = self._changes.merge(ctx, source, target)
            except TimeoutError as error:
                error.args = (f"{error}; a merge waits until all nodes with its replicas are up", *error.args[1:])
                raise
            self._changed = (merged,)
            return merged

    def transfer_leader(self, region: int, store: int) -> None:
        """Transfer the leadership of a region to the replica on `store`. Returns when that replica is the leader.

        Raises:
            UsageError: there is no such region, or it has no replica on this store.
            NokvError: as for a write.
        """
        with self._begin("transfer_leader") as ctx:
            self._changes.transfer_leader(ctx, region, store)

    def move_worker(self, region: int, store: int, worker: int) -> None:
        """Move the replica of a region on `store` to another worker of that node. Returns when it is done.

        The replica is copied in the background. A leader remains the leader, and its region pauses for a few round
        trips and syncs. After an error, the move may still happen; calling it again returns when it is done.

        Raises:
            UsageError: there is no such store, replica or worker.
            TransientError: the move was cancelled; the text says why.
            NokvError: as for a write.
        """
        with self._begin("move_worker") as ctx:
            self._changes.move_worker(ctx, region, store, worker)

    def add_peer(
        self, region: int, store: int, *, learner: bool = False, tell: Tell = lambda _text: None
    ) -> Region:
        """Add a replica of a region on `store`. Returns the changed region.

        The new replica starts as a learner and becomes a voter once it has caught up, unless `learner` is set. If the
        region has fewer voters than the setting `schedule.replicas`, the scheduler promotes the learner in any case.

        `tell` receives a line of text for each step. After an error, a repeated call resumes the change.

        Raises:
            MembershipError: the region's leader refuses; see `code`.
            UsageError: there is no such region or store.
            NokvError: as for a write. All steps together must end before the deadline.
        """
        self._need_store(store)
        with self._begin("add_peer") as ctx:
            return self._changes.add_peer(ctx, region, store, tell, learner=learner)

    def remove_peer(self, region: int, store: int, *, tell: Tell = lambda _text: None) -> Region:
        """Remove the replica of a region on `store`, which may be dead. See `add_peer`.

        If the region then has fewer replicas than the setting `schedule.replicas`, the scheduler adds another one after
        half a minute.

        Raises:
            NokvError: as for `add_peer`.
        """
        with self._begin("remove_peer") as ctx:
            return self._changes.remove_peer(ctx, region, store, tell)

    def replace_peer(
        self, region: int, from_store: int, to_store: int, *, tell: Tell = lambda _text: None
    ) -> Region:
        """Move a replica of a region from one store to another, in one step once the new replica has the data.

        Raises:
            NokvError: as for `add_peer`.
        """
        self._need_store(to_store)
        with self._begin("replace_peer") as ctx:
            return self._changes.replace_peer(ctx, region, from_store, to_store, tell)

    def _need_store(self, store_id: int) -> None:
        """Refuse a store that does not exist. Otherwise the region would get a member that can never be created."""
        if all(view.info.id != store_id for view in self.stores()):
            raise UsageError(f"there is no store {store_id}")


def _node_view(store: StoreInfo, code: int, body: bytes) -> NodeView:
    try:
        if code == Kind.OK:
            return NodeView(store, status=_decode_status(body).node)
        if code == Kind.ERROR:
            if is_denial(detail := decode_error(body)):
                raise error_of(detail)
            return NodeView(store, error=str(error_of(detail)))
    except msgspec.MsgspecError as error:
        return NodeView(store, error=f"unreadable answer: {error}")
    return NodeView(store, error=body.decode(errors="replace"))


def _is_listed(region: Region, routes: Sequence[RegionRoute]) -> bool:
    """Whether the routes have this version of the region's first key, or a later one."""
    at = bisect_right(routes, region.start, key=lambda route: route.region.start) - 1
    listed = routes[at].region if at >= 0 else None
    return listed is not None and listed.covers(region.start) and listed.epoch.version >= region.epoch.version
