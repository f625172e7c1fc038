"""`client.cluster`: nodes, regions and health of the cluster, and administrative changes.

Requests for the status go to the manifest processes, not to the workers, so even a busy node answers.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from nokv.client._async.admin.region_changes import RegionChanges
from nokv.client.errors import UsageError
from nokv.client.limits import Duration, as_bytes, checked_seconds
from nokv.client.results import ClusterStatus, cluster_status
from nokv.client.routing.region_cache import is_listed
from nokv.proto.control import HoldSafePointRequest, RegionRoute, StatusRequest, StoreInfo, TsoReply, TsoRequest
from nokv.proto.formats import NEWEST_FORMAT, RaiseFormatReply, RaiseFormatRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId, Ts
from nokv.proto.notes import NoteReply, NoteRequest
from nokv.proto.placement.scheduling import (
    OperationsReply,
    OperationsRequest,
    PrepareLoadReply,
    PrepareLoadRequest,
    SchedulersReply,
    SchedulersRequest,
    SchedulerStatus,
)
from nokv.proto.replication.cluster_records import RecordsChanged
from nokv.proto.settings import ChangeSettingsRequest, SettingsReply, SettingsRequest
from nokv.proto.stats import Hold
from nokv.proto.stores import DecommissionReply, DecommissionRequest, StoresReply, StoresRequest, StoreState, StoreView

STATUS_S: Final = 3.0
"""How long to wait for the status of a node."""
LISTED_S: Final = 3.0
"""How long to wait until a node lists a changed region. Leaders report changes about once a second."""
POLL_S: Final = 0.05
"""Interval for polling the list of regions, and for asking whether the regions of `prepare_load` are ready."""

_decode_prepare: Final = msgspec.msgpack.Decoder(PrepareLoadReply).decode
_decode_timestamps: Final = msgspec.msgpack.Decoder(TsoReply).decode
_decode_changed: Final = msgspec.msgpack.Decoder(RecordsChanged).decode


class AsyncCluster(RegionChanges):
    """`client.cluster`: inspect and change the nodes, regions and settings of the cluster."""

    # ---- state ------------------------------------------------------------------------------------------------------

    async def id(self) -> int:
        """The id of the cluster.

        Raises:
            ConnectError: no node answers.
        """
        with self._begin("cluster_id") as ctx:
            return int((await self._routes.load(ctx)).cluster_id)

    async def nodes(self) -> tuple[StoreInfo, ...]:
        """All nodes by id.

        Raises:
            ConnectError: no node answers.
        """
        with self._begin("nodes") as ctx:
            return tuple(sorted((await self._routes.load(ctx)).stores, key=lambda store: store.id))

    def known_nodes(self) -> list[StoreInfo]:
        """The last known result of `nodes`, without a request. It is empty until the client has connected."""
        control = self._sender.cache.control()
        members = {peer.store_id for peer in control.region.peers} if control else ()
        return [store for store in self._sender.cache.stores() if store.id in members]

    async def exchange_note(self, node: StoreInfo, request: NoteRequest, timeout: float) -> NoteReply | None:
        """Send the `NoteRequest` of a Redis gateway to one node, without retries. Returns None if the node does not
        serve it."""
        ctx = self._sender.context("note", timeout)
        [(_, (code, body))] = await self._sender.ask_stores(ctx, [node], Kind.NOTE, request, ctx.deadline)
        return msgspec.msgpack.decode(body, type=NoteReply) if code == Kind.OK else None

    async def regions(self) -> tuple[RegionRoute, ...]:
        """All regions in key order, with the leaders that the first answering node knows.

        `route.region.automatic_start` says whether the cluster may remove the boundary at which the region begins.
        The list includes this client's last `split` or `merge`, unless the node needs more than 3 s to learn of it.

        Raises:
            ConnectError: no node answers.
        """
        with self._begin("regions") as ctx:
            changed = self._changed
            self._changed = ()
            until = min(ctx.started + LISTED_S, (ctx.started + ctx.deadline) / 2)
            while True:
                routes = (await self._routes.load(ctx)).regions
                if all(is_listed(region, routes) for region in changed) or self._net.now() >= until:
                    return routes
                await self._net.sleep(POLL_S)

    async def status(self) -> ClusterStatus:
        """The status of every node. A node that does not answer is listed with the reason.

        Raises:
            ConnectError: no node answers.
            PermissionDeniedError: the client's user lacks the permission to monitor.
        """
        with self._begin("status") as ctx:
            routes = await self._routes.load(ctx)
            stores = sorted(routes.stores, key=lambda store: store.id)
            due = self._net.now() + STATUS_S
            answers = await self._sender.poll_stores(ctx, stores, Kind.STATUS, StatusRequest(), due)
        return cluster_status(answers, routes.regions)

    async def advance_timestamps(self, above: int) -> int:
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
            first = (await self._sender.call_control(ctx, Kind.TSO, body, _decode_timestamps)).first
            if first <= above:
                text = f"the control plane's leader is too old to advance timestamps to {above}: upgrade the node"
                raise ctx.failed(UsageError(text))
            return first

    async def raise_data_format(self) -> int:
        """Let the cluster use the features of this client's version, and return its data format.

        Afterwards no node can go back to a version that lacks this format. `status` shows the formats of each node.

        Raises:
            UpgradeRequiredError: a node runs an older version, or is down.
            NokvError: as for a write.
        """
        request = RaiseFormatRequest(NEWEST_FORMAT, by_operator=True)
        return (await self._control("raise_data_format", Kind.RAISE_FORMAT, request, RaiseFormatReply)).data_format

    # ---- settings ---------------------------------------------------------------------------------------------------

    async def settings(self) -> dict[str, Any]:
        """The settings that are stored in the control plane, by dotted path, as the node that answers knows them.

        Raises:
            NokvError: as for a read.
        """
        return (await self._control("settings", Kind.SETTINGS, SettingsRequest(), SettingsReply)).cluster

    async def change_settings(self, changes: Mapping[str, bool | int | float | str | None]) -> int:
        """Store settings of `gc.*`, `limits.*` and `schedule.*` for all nodes, all or none. Returns their revision.

        A value may be a text with a unit, such as "1h". None removes a setting, so that each node uses its own value.

        Raises:
            UsageError: a setting is unknown, belongs to each node, or has an invalid value.
            UpgradeRequiredError: an absent node keeps an upgraded cluster at a data format that is too low.
            NokvError: as for a write.
        """
        with self._begin("change_settings") as ctx:
            try:
                body = encode_body(ChangeSettingsRequest(dict(changes)))
                msgspec.msgpack.decode(body, type=ChangeSettingsRequest)
            except (msgspec.ValidationError, TypeError, ValueError, OverflowError) as error:
                raise ctx.failed(UsageError(f"a setting needs a text, a number, a bool or None: {error}")) from None
            return (await self._sender.call_control(ctx, Kind.CHANGE_SETTINGS, body, _decode_changed)).revision

    # ---- stores -----------------------------------------------------------------------------------------------------

    async def stores(self, *, gone: bool = False) -> tuple[StoreView, ...]:
        """All stores by id, as the control plane sees them: state, replicas, and what blocks a decommission.

        `gone` includes stores that have left the cluster.

        Raises:
            NokvError: as for a write.
        """
        return (await self._control("stores", Kind.STORE_LIST, StoresRequest(gone), StoresReply)).stores

    async def decommission(self, store_id: int, *, force: bool = False) -> StoreState:
        """Move all replicas away from a store and remove it from the cluster. Returns its current state.

        This takes time; `stores` shows the progress. A repeated request is not an error. `force` decommissions the
        store even if a region could lose its quorum, or must lose a replica because every other store already has a
        replica of that region.

        Raises:
            StoreRefusedError: the store should not leave now; see `code`.
            NokvError: as for a write.
        """
        request = DecommissionRequest(StoreId(store_id), forced=force)
        return (await self._control("decommission", Kind.DECOMMISSION, request, DecommissionReply)).state

    async def cancel_decommission(self, store_id: int) -> StoreState:
        """Keep a store that is being decommissioned. Returns its current state.

        Raises:
            StoreRefusedError: the store has no replicas left, or does not exist.
            NokvError: as for a write.
        """
        request = DecommissionRequest(StoreId(store_id), cancel=True)
        return (await self._control("cancel_decommission", Kind.DECOMMISSION, request, DecommissionReply)).state

    # ---- schedulers -------------------------------------------------------------------------------------------------

    async def operations(self, *, history: int = 32) -> OperationsReply:
        """The automatic region changes that the control plane is running, and the last `history` finished ones.

        Raises:
            NokvError: as for a write.
        """
        request = OperationsRequest(history)
        return await self._control("operations", Kind.OPERATIONS, request, OperationsReply)

    async def schedulers(self) -> tuple[SchedulerStatus, ...]:
        """The schedulers of the control plane by name, and whether they are on.

        Raises:
            NokvError: as for a write.
        """
        return (await self._control("schedulers", Kind.SCHEDULERS, SchedulersRequest(), SchedulersReply)).schedulers

    async def switch_scheduler(self, name: str, *, on: bool) -> tuple[SchedulerStatus, ...]:
        """Switch a scheduler on or off. Returns all schedulers.

        The switch lasts until the control plane elects another leader, which starts with the configured schedulers.
        `change_settings` switches a scheduler for good.

        Raises:
            UsageError: there is no scheduler with this name.
            NokvError: as for a write.
        """
        request = SchedulersRequest(name, on)
        return (await self._control("switch_scheduler", Kind.SCHEDULERS, request, SchedulersReply)).schedulers

    async def holds(self) -> list[Hold]:
        """The 32 oldest holds with which snapshots and backups keep old versions from garbage collection.

        Raises:
            NokvError: as for `status`.
        """
        nodes = [node.status for node in (await self.status()).nodes if node.status is not None]
        newest = max(nodes, key=lambda node: (node.control_role == "leader", node.gc.safe_point), default=None)
        return [] if newest is None else list(newest.gc.holds)

    async def release_hold(self, name: str) -> None:
        """End a hold that `holds` lists. If its owner still runs, the owner takes the hold again, unless garbage
        collection has removed the versions by then.

        Raises:
            NokvError: as for a write.
        """
        request = HoldSafePointRequest(name, Ts(0), 0)
        await self._control("release_hold", Kind.HOLD_SAFE_POINT, request, object)

    async def prepare_load(self, *starts: bytes, patience: Duration = 0.0) -> PrepareLoadReply:
        """Announce that regions beginning at `starts` will soon be filled. Loaders, imports and restores do this.

        The schedulers create the regions with automatic boundaries, move them to the workers and nodes with the least
        data while they are empty, and do not merge them for a minute. The reply says how much to write into each
        region, and how many regions are still `pending`. If `region_bytes` is 0, the cluster does not split regions by
        size, or its version lacks this request. In both cases, the call has no effect.

        Args:
            patience: wait until all regions are ready, or none has become ready for this many seconds.

        Raises:
            LimitError: a key is too long, or there are more than 1,024 keys.
            NokvError: as for a write.
        """
        patience = checked_seconds("patience", patience)
        body = encode_body(PrepareLoadRequest(tuple(as_bytes("key", start) for start in starts)))
        reply = await self._request_preparation(body)
        pending = reply.pending
        progress_s = self._net.now()
        while reply.pending and self._net.now() - progress_s < patience:
            await self._net.sleep(POLL_S)
            reply = await self._request_preparation(body)
            if reply.pending < pending:
                pending = reply.pending
                progress_s = self._net.now()
        return reply

    async def _request_preparation(self, body: bytes) -> PrepareLoadReply:
        with self._begin("prepare_load") as ctx:
            return await self._sender.call_control(ctx, Kind.PREPARE_LOAD, body, _decode_prepare)
