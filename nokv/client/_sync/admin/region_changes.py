# Generated from _async/admin/region_changes.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Administrative changes of regions: split, merge, replicas, leaders and workers. The API is `Cluster`.

Most changes take several steps at several nodes, and regions may change meanwhile. So each change reads the current
state, asks for the next step, and repeats until the change is complete.

- Each request names the region epochs that it was made for, or the wanted state. A repeated request has no second
  effect, and a change that was interrupted continues when it is requested again.
- If a call fails after a step has taken effect, its error has the outcome "unknown".
"""

from collections.abc import Callable
from typing import Final

import msgspec

from nokv.client._sync.request_sender import RequestSender
from nokv.client.call_context import CallContext
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import LOST_ANSWER, NO_ANSWER
from nokv.client.connections.net import Request
from nokv.client.errors import MembershipError, TransientError, UsageError, error_of
from nokv.proto.control import (
    RegionRoute,
    StatusReply,
    StatusRequest,
    StoreInfo,
    TransferLeaderReply,
    TransferLeaderRequest,
)
from nokv.proto.errors import EpochNotMatch, ErrorDetail, InvalidArgument, ServerIsBusy, decode_error
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO, RegionId, StoreId, WorkerId
from nokv.proto.placement.moves import MoveWorkerReply, MoveWorkerRequest
from nokv.proto.region import PeerRole, Region
from nokv.proto.replication.region_changes import (
    ChangePeersReply,
    ChangePeersRequest,
    MergeReply,
    MergeRequest,
    PeerChange,
    PeerChangeKind,
    SplitReply,
    SplitRequest,
)

Tell = Callable[[str], None]
"""Receives a line of text for each step."""

SPLIT_KEYS_MAX: Final = 64
"""Split keys in one request. A region accepts no more."""
MEMBERSHIP_RETRY_S: Final = 0.2
"""Pause before a refused replica change is requested again. The leader already waits briefly before it refuses."""
JOINT_S: Final = 0.02
"""Pause while a region leaves a joint configuration, which takes a few round trips."""
LEADER_POLL_S: Final = 0.1
"""Pause between two checks for the new leader. Other nodes learn of it within a heartbeat."""
LEADER_POLLS: Final = 20
"""Checks before the transfer is requested again. Raft gives up a transfer to a slow target after an election
timeout."""
MOVE_POLL_S: Final = 0.05
"""Interval for polling the progress of a move."""
DIFFERENT_WORKERS: Final = "workers"
"""`InvalidArgument.field` of a refused merge if a store serves the two regions by different workers."""

_ADD, _PROMOTE, _REMOVE = PeerChangeKind.ADD_LEARNER, PeerChangeKind.PROMOTE, PeerChangeKind.REMOVE
_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_decode_change: Final = msgspec.msgpack.Decoder(ChangePeersReply).decode
_decode_merge: Final = msgspec.msgpack.Decoder(MergeReply).decode
_decode_move: Final = msgspec.msgpack.Decoder(MoveWorkerReply).decode
_decode_split: Final = msgspec.msgpack.Decoder(SplitReply).decode
_decode_status: Final = msgspec.msgpack.Decoder(StatusReply).decode
_decode_transfer: Final = msgspec.msgpack.Decoder(TransferLeaderReply).decode


class _DifferentWorkersError(Exception):
    """A store serves the two regions by different workers."""


class _AlreadyMergedError(Exception):
    """The target has the keys of the source already."""

    def __init__(self, region: Region) -> None:
        super().__init__()
        self.region = region


class RegionChanges:
    """Changes regions for `Cluster`, where the methods are documented."""

    def __init__(self, sender: RequestSender) -> None:
        self._net = sender.net
        self._sender = sender
        self._routes = sender.routes
        self._cache = sender.cache

    def _current_region(self, ctx: CallContext, region_id: int) -> Region:
        # Load the routes, then use the cache, not the reply: the cache may have newer routes from other answers.
        self._routes.load(ctx)
        for route in self._cache.routes():
            if route.region.id == region_id:
                return route.region
        raise ctx.failed(UsageError(f"there is no region {region_id}"))

    # ---- split and merge --------------------------------------------------------------------------------------------

    def split(self, ctx: CallContext, keys: set[bytes]) -> tuple[Region, ...]:
        """Split regions at keys. Returns the resulting regions in key order."""
        left = sorted(keys)
        parts: dict[RegionId, Region] = {}
        while left:
            sent: list[bytes] = []

            def build(region: Region, sent: list[bytes] = sent, left: list[bytes] = left) -> bytes:
                sent[:] = [key for key in left if region.covers(key)][:SPLIT_KEYS_MAX]
                return encode_body(SplitRequest(region.epoch, tuple(sent), automatic_start=region.automatic_start))

            lookup = self._cache.lookup
            reply = self._sender.call(ctx, Kind.SPLIT_REGION, lookup, left[0], build, _decode_split)
            ctx.maybe_applied = True
            self._cache.learn_changed(reply.regions)
            parts.update((part.id, part) for part in reply.regions)
            left = [key for key in left if key not in sent]
        return tuple(sorted(parts.values(), key=lambda part: part.start))

    def merge(self, ctx: CallContext, source_id: int, target_id: int) -> Region:
        """Merge a region into its neighbour.

        Every worker has its own data. So if a store serves the two regions by different workers, the source is moved to
        the target's worker first.
        """
        self._routes.load(ctx)
        regions = {route.region.id: route.region for route in self._cache.routes()}
        if missing := [wanted for wanted in (source_id, target_id) if wanted not in regions]:
            raise ctx.failed(UsageError(f"there is no region {missing[0]}"))
        source, target = regions[RegionId(source_id)], regions[RegionId(target_id)]
        lookup = self._cache.lookup

        def build(region: Region) -> bytes:
            neighbour = lookup(target.start)
            if neighbour is None or neighbour.region.id != target_id:
                raise ctx.failed(UsageError(f"the start key of region {target_id} has changed"))
            if region.id == target_id:
                raise _AlreadyMergedError(region)
            if region.id != source_id:
                raise ctx.failed(UsageError(f"the start key of region {source_id} has changed"))
            return encode_body(MergeRequest(region.epoch, target.id, neighbour.region.epoch))

        def on_refusal(detail: ErrorDetail) -> None:
            if isinstance(detail, InvalidArgument) and detail.field == DIFFERENT_WORKERS:
                raise _DifferentWorkersError

        while True:
            try:
                reply = self._sender.call(
                    ctx, Kind.MERGE_REGION, lookup, source.start, build, _decode_merge, on_refusal
                )
            except _AlreadyMergedError as merged:
                return merged.region
            except _DifferentWorkersError:
                if not self._move_to_same_workers(ctx, source.id, target.id):
                    self._sender.pause(ctx, ctx.backoff())
                continue
            self._cache.learn_changed((reply.region,))
            return reply.region

    def _move_to_same_workers(self, ctx: CallContext, source_id: RegionId, target_id: RegionId) -> bool:
        """On every store, move the source to the target's worker. Returns False if no store reports a difference."""
        stores = (self._routes.load(ctx)).stores
        body, due = encode_body(StatusRequest(regions=True)), ctx.attempt_due(self._net.now())
        requests: list[Request] = [
            (Endpoint(store.client_addr, store.server_key), Kind.STATUS, GROUP_ZERO, body, due, ctx.trace)
            for store in stores
        ]
        moved = False
        for store, (code, answer) in zip(stores, self._net.request_many(requests), strict=True):
            if code != Kind.OK:
                continue  # if this store has different workers, it refuses the merge again
            workers = {one.region.id: one.worker_id for one in ctx.decode(_decode_status, answer).regions}
            worker_id = workers.get(target_id)
            if worker_id is not None and workers.get(source_id, worker_id) != worker_id:
                self.move_worker(ctx, source_id, store.id, worker_id)
                moved = True
        return moved

    # ---- replicas ---------------------------------------------------------------------------------------------------

    def add_peer(self, ctx: CallContext, region_id: int, store_id: int, tell: Tell, *, learner: bool) -> Region:
        """Add a replica as a learner, and promote it once it has caught up, unless `learner` is set."""
        tell(f"adding a learner on store {store_id}")
        region = self._change_peers(ctx, region_id, [(_ADD, store_id)], tell)
        if not learner:
            tell(f"promoting the replica on store {store_id}")
            region = self._change_peers(ctx, region_id, [(_PROMOTE, store_id)], tell)
        return region

    def remove_peer(self, ctx: CallContext, region_id: int, store_id: int, tell: Tell) -> Region:
        """Remove a replica."""
        tell(f"removing the replica on store {store_id}")
        return self._change_peers(ctx, region_id, [(_REMOVE, store_id)], tell)

    def replace_peer(
        self, ctx: CallContext, region_id: int, from_store: int, to_store: int, tell: Tell
    ) -> Region:
        """Add a replica as a learner, then promote it and remove the old replica in one membership change."""
        if from_store == to_store:
            raise ctx.failed(UsageError(f"store {to_store} is both source and target: choose another target"))
        region = self._current_region(ctx, region_id)
        if region.peer_on(StoreId(from_store)) is None and region.peer_on(StoreId(to_store)) is None:
            raise ctx.failed(UsageError(f"region {region_id} has no replica on store {from_store}"))
        tell(f"adding a learner on store {to_store}")
        region = self._change_peers(ctx, region_id, [(_ADD, to_store)], tell)
        voters = [peer for peer in region.peers if peer.role is PeerRole.VOTER]
        if all(peer.store_id == from_store for peer in voters):
            # A single voter can transfer its leadership only after the new replica is a voter.
            tell(f"promoting the replica on store {to_store}")
            self._change_peers(ctx, region_id, [(_PROMOTE, to_store)], tell)
            return self.remove_peer(ctx, region_id, from_store, tell)
        tell(f"store {to_store} gets the vote of store {from_store}")
        return self._change_peers(ctx, region_id, [(_PROMOTE, to_store), (_REMOVE, from_store)], tell)

    def _change_peers(
        self, ctx: CallContext, region_id: int, wanted: list[tuple[PeerChangeKind, int]], tell: Tell
    ) -> Region:
        """Request one change until it is applied and the region has left the joint configuration."""
        changes = tuple(PeerChange(kind, StoreId(store_id)) for kind, store_id in wanted)

        def build(region: Region) -> bytes:
            if region.id != region_id:
                raise ctx.failed(UsageError(f"the start key of region {region_id} has changed"))
            return encode_body(ChangePeersRequest(region.epoch, changes))

        start = (self._current_region(ctx, region_id)).start
        while True:
            try:
                reply = self._sender.call(
                    ctx, Kind.CHANGE_PEERS, self._cache.lookup, start, build, _decode_change
                )
            except MembershipError as error:
                if not error.retryable:
                    raise
                ctx.last = error
                tell(f"waiting: {error}")
                self._sender.pause(ctx, MEMBERSHIP_RETRY_S)
            else:
                ctx.maybe_applied = True
                self._cache.learn_changed((reply.region,))
                if not reply.region.joint:
                    return reply.region
                tell("leaving the joint configuration")
                self._sender.pause(ctx, JOINT_S)

    # ---- leaders ----------------------------------------------------------------------------------------------------

    def transfer_leader(self, ctx: CallContext, region_id: int, store_id: int) -> None:
        """Request a transfer until the routes show the new leader. The old leader answers before the election."""
        body = encode_body(TransferLeaderRequest(StoreId(store_id)))
        while True:
            route = self._loaded_route(ctx, region_id)
            if route.leader_store == store_id:
                return
            if route.region.peer_on(StoreId(store_id)) is None:
                raise ctx.failed(UsageError(f"region {region_id} has no replica on store {store_id}"))
            lookup, start = self._cache.lookup, route.region.start
            self._sender.call(ctx, Kind.TRANSFER_LEADER, lookup, start, lambda _region: body, _decode_transfer)
            ctx.maybe_applied = True
            for _ in range(LEADER_POLLS):
                self._sender.pause(ctx, LEADER_POLL_S)
                if (self._loaded_route(ctx, region_id)).leader_store == store_id:
                    return

    def _loaded_route(self, ctx: CallContext, region_id: int) -> RegionRoute:
        for route in (self._routes.load(ctx)).regions:
            if route.region.id == region_id:
                return route
        raise ctx.failed(UsageError(f"there is no region {region_id}"))

    # ---- workers ----------------------------------------------------------------------------------------------------

    def move_worker(self, ctx: CallContext, region_id: int, store_id: int, worker_id: int) -> None:
        """Request a move from the store's manifest process, and ask for its progress until it is done.

        Only the first request starts a move, so a move that failed is reported and not repeated. While the region is
        busy with another change or move, the call waits.
        """
        routes = self._routes.load(ctx)
        store = next((store for store in routes.stores if store.id == store_id), None)
        if store is None:
            raise ctx.failed(UsageError(f"there is no store {store_id}"))
        start, before = True, ctx.maybe_applied
        while True:
            request = MoveWorkerRequest(RegionId(region_id), WorkerId(worker_id), start)
            reply = self._request_move(ctx, store, request)
            if reply is not None and reply.done:
                return
            if reply is not None and not reply.state:
                if not start and reply.failed:
                    ctx.maybe_applied = before  # the move has had no effect
                    raise ctx.failed(TransientError(f"region {region_id} was not moved: {reply.failed}"))
                start = True  # the manifest process has restarted and has forgotten the move
            elif reply is not None:
                start, ctx.maybe_applied = False, True
                ctx.last = TransientError(f"region {region_id} has not moved yet: {reply.state}")
            self._sender.pause(ctx, MOVE_POLL_S)

    def _request_move(
        self, ctx: CallContext, store: StoreInfo, request: MoveWorkerRequest
    ) -> MoveWorkerReply | None:
        """The answer of the manifest process. None if it is busy or does not answer."""
        ctx.attempts += 1
        endpoint = Endpoint(store.client_addr, store.server_key)
        due = ctx.attempt_due(self._net.now())
        sent = endpoint, Kind.MOVE_WORKER, GROUP_ZERO, encode_body(request), due, ctx.trace
        ((code, body),) = self._net.request_many((sent,))
        if code == _OK:
            return ctx.decode(_decode_move, body)
        if code != _ERROR:
            ctx.maybe_applied = ctx.maybe_applied or code in (NO_ANSWER, LOST_ANSWER)
            return None
        detail = ctx.decode(decode_error, body)
        if isinstance(detail, ServerIsBusy):
            ctx.last = error_of(detail)
            return None
        if isinstance(detail, EpochNotMatch):
            raise ctx.failed(UsageError(f"store {store.id} has no replica of region {request.region_id}"))
        raise ctx.failed(error_of(detail))
