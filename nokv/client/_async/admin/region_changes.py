"""Administrative changes of regions: split, merge, replicas, leaders and workers.

Most changes take several steps at several nodes, and regions may change meanwhile. So each change reads the current
state, asks for the next step, and repeats until the change is complete.

- Each request names the region epochs that it was made for, or the wanted state. A repeated request has no second
  effect, and a change that was interrupted continues when it is requested again.
- If a call fails after a step has taken effect, its error has the outcome "unknown".
"""

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.msgpack import Decoder

from nokv.client._async.request_sender import RequestSender
from nokv.client.calls.attempt_timeout import AttemptTimeout
from nokv.client.calls.call_context import CallContext
from nokv.client.connections.link import LOST_ANSWER, NO_ANSWER
from nokv.client.errors import MembershipError, TimeoutError, TransientError, UsageError, error_of
from nokv.client.limits import as_bytes
from nokv.client.outcome import Event, Outcome
from nokv.client.routing.region_cache import route_among
from nokv.proto.control import StatusReply, StatusRequest, StoreInfo, TransferLeaderReply, TransferLeaderRequest
from nokv.proto.errors import EpochNotMatch, ErrorDetail, InvalidArgument, ServerIsBusy, decode_error
from nokv.proto.fixed_texts import DIFFERENT_WORKERS
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.moves import MoveWorkerReply, MoveWorkerRequest
from nokv.proto.region import PeerRole, Region
from nokv.proto.replication.region_changes import (
    SPLIT_KEYS_MAX,
    ChangePeersReply,
    ChangePeersRequest,
    MergeReply,
    MergeRequest,
    PeerChange,
    PeerChangeKind,
    SplitReply,
    SplitRequest,
)
from nokv.proto.stores import StoresReply, StoresRequest

Tell = Callable[[str], None]
"""Receives a line of text for each step."""

MEMBERSHIP_RETRY_S: Final = 0.2
"""Pause before a refused replica change is requested again. The leader already waits briefly before it refuses."""
JOINT_S: Final = 0.02
"""Pause while a region leaves a joint configuration, which takes a few round trips."""
LEADER_POLL_S: Final = 0.1
"""Pause between two checks for the new leader. Other nodes learn of it within a heartbeat."""
LEADER_POLLS: Final = 20
"""How often `transfer_leader` checks for the new leader before it repeats its request. A repetition is needed because
Raft gives up a transfer to a slow target after an election timeout."""
MOVE_POLL_S: Final = 0.05
"""Interval for polling the progress of a move."""

_ADD = PeerChangeKind.ADD_LEARNER
_PROMOTE = PeerChangeKind.PROMOTE
_REMOVE = PeerChangeKind.REMOVE
_STEPS: Final[dict[tuple[PeerChangeKind, ...], str]] = {
    (_ADD,): "adding a learner on store {}",
    (_PROMOTE,): "promoting the replica on store {}",
    (_REMOVE,): "removing the replica on store {}",
    (_PROMOTE, _REMOVE): "store {} gets the vote of store {}",
}
_decode_change: Final = msgspec.msgpack.Decoder(ChangePeersReply).decode
_decode_merge: Final = msgspec.msgpack.Decoder(MergeReply).decode
_decode_move: Final = msgspec.msgpack.Decoder(MoveWorkerReply).decode
_decode_split: Final = msgspec.msgpack.Decoder(SplitReply).decode
_decode_status: Final = msgspec.msgpack.Decoder(StatusReply).decode
_decode_transfer: Final = msgspec.msgpack.Decoder(TransferLeaderReply).decode


class _DifferentWorkersError(Exception):
    """The regions cannot merge yet, because one store has their replicas on different workers."""


class _AlreadyMergedError(Exception):
    """The target has the keys of the source already."""

    def __init__(self, region: Region) -> None:
        super().__init__()
        self.region = region


class RegionChanges:
    """The methods of `client.cluster` that change regions."""

    def __init__(self, begin: Callable[[str], CallContext], sender: RequestSender) -> None:
        self._begin = begin
        self._net = sender.net
        self._sender = sender
        self._routes = sender.routes
        self._cache = sender.cache
        self._changed: tuple[Region, ...] = ()
        """The regions that the last split or merge has produced. The next call of `AsyncCluster.regions` clears this
        field, and waits until a node lists these regions."""

    async def _control[T](self, name: str, kind: Kind, request: msgspec.Struct, reply: type[T]) -> T:
        """A call that consists of one request to the leader of group 0."""
        with self._begin(name) as ctx:
            return await self._sender.call_control(ctx, kind, encode_body(request), Decoder(reply).decode)

    async def _need_store(self, store_id: int) -> None:
        """Refuse a store that does not exist. Otherwise the region would get a member that can never be created."""
        reply = await self._control("stores", Kind.STORE_LIST, StoresRequest(), StoresReply)
        if all(view.info.id != store_id for view in reply.stores):
            raise UsageError(f"there is no store {store_id}")

    async def _current_region(self, ctx: CallContext, region_id: int) -> Region:
        # Load the routes, then use the cache, not the reply: the cache may have newer routes from other answers.
        await self._routes.load(ctx)
        return route_among(self._cache.routes(), region_id).region

    # ---- split and merge --------------------------------------------------------------------------------------------

    async def split(self, *keys: bytes) -> tuple[Region, ...]:
        """Split regions so that one begins at each of `keys`. Returns the resulting regions in key order.

        The boundaries are fixed: they stay until `merge` removes them. If a region begins at a key already, it is
        returned too, and its boundary becomes fixed. After an error, some splits may have been made; calling it again
        makes the others.

        Raises:
            LimitError: a key is too long.
            UsageError: a key is empty, or there are no keys.
            NokvError: as for a write.
        """
        with self._begin("split") as ctx:
            if not keys:
                raise UsageError("split was given no key: pass at least one key")
            left = sorted({as_bytes("key", key) for key in keys})
            parts: dict[RegionId, Region] = {}
            while left:
                sent: list[bytes] = []

                def build(region: Region, sent: list[bytes] = sent, left: list[bytes] = left) -> bytes:
                    sent[:] = [key for key in left if region.covers(key)][:SPLIT_KEYS_MAX]
                    return encode_body(SplitRequest(region.epoch, tuple(sent), automatic_start=region.automatic_start))

                lookup = self._cache.lookup
                reply = await self._sender.call(ctx, Kind.SPLIT_REGION, lookup, left[0], build, _decode_split)
                ctx.progress.note(Event.PART_APPLIED)
                self._cache.learn_changed(reply.regions)
                parts.update((part.id, part) for part in reply.regions)
                left = [key for key in left if key not in sent]
            self._changed = tuple(sorted(parts.values(), key=lambda part: part.start))
            return self._changed

    async def merge(self, source: int, target: int) -> Region:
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
                merged = await self._merge(ctx, source, target)
            except TimeoutError as error:
                error.args = (f"{error}; a merge waits until all nodes with its replicas are up", *error.args[1:])
                raise
            self._changed = (merged,)
            return merged

    async def _merge(self, ctx: CallContext, source_id: int, target_id: int) -> Region:
        """Merge a region into its neighbour.

        Every worker has its own data. So if a store serves the two regions by different workers, the source is moved to
        the target's worker first.
        """
        await self._routes.load(ctx)
        source, target = (route_among(self._cache.routes(), one).region for one in (source_id, target_id))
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
                reply = await self._sender.call(
                    ctx, Kind.MERGE_REGION, lookup, source.start, build, _decode_merge, on_refusal
                )
            except _AlreadyMergedError as merged:
                return merged.region
            except _DifferentWorkersError:
                if not await self._move_to_same_workers(ctx, source.id, target.id):
                    await self._sender.pause(ctx, ctx.backoff())
                continue
            self._cache.learn_changed((reply.region,))
            return reply.region

    async def _move_to_same_workers(self, ctx: CallContext, source_id: RegionId, target_id: RegionId) -> bool:
        """On every store, move the source to the target's worker. Returns False if no store reports a difference."""
        stores = (await self._routes.load(ctx)).stores
        request = StatusRequest(regions=True)
        due = AttemptTimeout().due(ctx, self._net.now())
        moved = False
        for store, (code, answer) in await self._sender.poll_stores(ctx, stores, Kind.STATUS, request, due):
            if code != Kind.OK:
                continue  # if this store needs a move too, the next merge request is refused again
            workers = {one.region.id: one.worker_id for one in ctx.decode(_decode_status, answer).regions}
            worker_id = workers.get(target_id)
            if worker_id is not None and workers.get(source_id, worker_id) != worker_id:
                await self._move_worker(ctx, source_id, store.id, worker_id)
                moved = True
        return moved

    # ---- replicas ---------------------------------------------------------------------------------------------------

    async def add_peer(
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
        await self._need_store(store)
        with self._begin("add_peer") as ctx:
            current = await self._change_peers(ctx, region, [(_ADD, store)], tell)
            if not learner:
                current = await self._change_peers(ctx, region, [(_PROMOTE, store)], tell)
            return current

    async def remove_peer(self, region: int, store: int, *, tell: Tell = lambda _text: None) -> Region:
        """Remove the replica of a region on `store`, which may be dead. See `add_peer`.

        If the region then has fewer replicas than the setting `schedule.replicas`, the scheduler adds another one after
        half a minute.

        Raises:
            NokvError: as for `add_peer`.
        """
        with self._begin("remove_peer") as ctx:
            return await self._change_peers(ctx, region, [(_REMOVE, store)], tell)

    async def replace_peer(
        self, region: int, from_store: int, to_store: int, *, tell: Tell = lambda _text: None
    ) -> Region:
        """Move a replica of a region from one store to another, in one step once the new replica has the data.

        Raises:
            NokvError: as for `add_peer`.
        """
        await self._need_store(to_store)
        with self._begin("replace_peer") as ctx:
            if from_store == to_store:
                raise ctx.failed(UsageError(f"store {to_store} is both source and target: choose another target"))
            current = await self._current_region(ctx, region)
            if current.peer_on(StoreId(from_store)) is None and current.peer_on(StoreId(to_store)) is None:
                raise ctx.failed(UsageError(f"region {region} has no replica on store {from_store}"))
            current = await self._change_peers(ctx, region, [(_ADD, to_store)], tell)
            voters = [peer for peer in current.peers if peer.role is PeerRole.VOTER]
            if all(peer.store_id == from_store for peer in voters):
                # The old replica is the only voter, so it leads. It can transfer its leadership only to another voter,
                # so promote the new replica in a separate step.
                await self._change_peers(ctx, region, [(_PROMOTE, to_store)], tell)
                return await self._change_peers(ctx, region, [(_REMOVE, from_store)], tell)
            return await self._change_peers(ctx, region, [(_PROMOTE, to_store), (_REMOVE, from_store)], tell)

    async def _change_peers(
        self, ctx: CallContext, region_id: int, wanted: list[tuple[PeerChangeKind, int]], tell: Tell
    ) -> Region:
        """Request one change until it is applied and the region has left the joint configuration."""
        tell(_STEPS[tuple(kind for kind, _ in wanted)].format(*(store_id for _, store_id in wanted)))
        changes = tuple(PeerChange(kind, StoreId(store_id)) for kind, store_id in wanted)

        def build(region: Region) -> bytes:
            if region.id != region_id:
                raise ctx.failed(UsageError(f"the start key of region {region_id} has changed"))
            return encode_body(ChangePeersRequest(region.epoch, changes))

        start = (await self._current_region(ctx, region_id)).start
        while True:
            try:
                reply = await self._sender.call(
                    ctx, Kind.CHANGE_PEERS, self._cache.lookup, start, build, _decode_change
                )
            except MembershipError as error:
                if not error.retryable:
                    raise
                ctx.last = error
                tell(f"waiting: {error}")
                await self._sender.pause(ctx, MEMBERSHIP_RETRY_S)
            else:
                ctx.progress.note(Event.PART_APPLIED)
                self._cache.learn_changed((reply.region,))
                if not reply.region.joint:
                    return reply.region
                tell("leaving the joint configuration")
                await self._sender.pause(ctx, JOINT_S)

    # ---- leaders ----------------------------------------------------------------------------------------------------

    async def transfer_leader(self, region: int, store: int) -> None:
        """Transfer the leadership of a region to the replica on `store`. Returns when that replica is the leader.

        Raises:
            UsageError: there is no such region, or it has no replica on this store.
            NokvError: as for a write.
        """
        with self._begin("transfer_leader") as ctx:
            # The old leader answers before the election, so its answer does not prove success. Poll the routes until
            # they show the new leader. The polled node may be cut off from the new leader, so it is also enough that
            # `store` answers a repeated request.
            body = encode_body(TransferLeaderRequest(StoreId(store)))
            while True:
                route = route_among((await self._routes.load(ctx)).regions, region)
                if route.leader_store == store:
                    return
                if route.region.peer_on(StoreId(store)) is None:
                    raise ctx.failed(UsageError(f"region {region} has no replica on store {store}"))
                lookup = self._cache.lookup
                start = route.region.start
                await self._sender.call(
                    ctx, Kind.TRANSFER_LEADER, lookup, start, lambda _region: body, _decode_transfer
                )
                ctx.progress.note(Event.PART_APPLIED)
                answered = lookup(start)
                if answered is not None and answered.region.id == region and answered.leader_store == store:
                    return
                for _ in range(LEADER_POLLS):
                    await self._sender.pause(ctx, LEADER_POLL_S)
                    if route_among((await self._routes.load(ctx)).regions, region).leader_store == store:
                        return

    # ---- workers ----------------------------------------------------------------------------------------------------

    async def move_worker(self, region: int, store: int, worker: int) -> None:
        """Move the replica of a region on `store` to another worker of that node. Returns when it is done.

        The replica is copied in the background. A leader remains the leader, and its region pauses for a few round
        trips and syncs. After an error, the move may still happen; calling it again returns when it is done.

        Raises:
            UsageError: there is no such store, replica or worker.
            TransientError: the move was cancelled; the text says why.
            NokvError: as for a write.
        """
        with self._begin("move_worker") as ctx:
            await self._move_worker(ctx, region, store, worker)

    async def _move_worker(self, ctx: CallContext, region_id: int, store_id: int, worker_id: int) -> None:
        """Request a move from the store's manifest process, and ask for its progress until it is done.

        Only the first request starts a move, so a move that failed is reported and not repeated. While the region is
        busy with another change or move, the call waits.
        """
        routes = await self._routes.load(ctx)
        store = next((store for store in routes.stores if store.id == store_id), None)
        if store is None:
            raise ctx.failed(UsageError(f"there is no store {store_id}"))
        start = True
        is_first_change = ctx.progress.outcome is Outcome.NOT_APPLIED
        while True:
            request = MoveWorkerRequest(RegionId(region_id), WorkerId(worker_id), start)
            reply = await self._request_move(ctx, store, request)
            if reply is not None and reply.done:
                return
            if reply is not None and not reply.state:
                if not start and reply.failed:
                    if is_first_change:
                        ctx.progress.note(Event.RULED_OUT)
                    raise ctx.failed(TransientError(f"region {region_id} was not moved: {reply.failed}"))
                start = True  # the manifest process has restarted and has forgotten the move
            elif reply is not None:
                start = False
                ctx.progress.note(Event.HANDED_OVER)
                ctx.last = TransientError(f"region {region_id} has not moved yet: {reply.state}")
            await self._sender.pause(ctx, MOVE_POLL_S)

    async def _request_move(
        self, ctx: CallContext, store: StoreInfo, request: MoveWorkerRequest
    ) -> MoveWorkerReply | None:
        """The answer of the manifest process. None if it is busy or does not answer."""
        ctx.attempts += 1
        due = AttemptTimeout().due(ctx, self._net.now())
        ((_, (code, body)),) = await self._sender.ask_stores(ctx, [store], Kind.MOVE_WORKER, request, due)
        if code == Kind.OK:
            return ctx.decode(_decode_move, body)
        if code != Kind.ERROR:
            if code in (NO_ANSWER, LOST_ANSWER):
                ctx.progress.note(Event.LOST)
            return None
        detail = ctx.decode(decode_error, body)
        if isinstance(detail, ServerIsBusy):
            ctx.last = error_of(detail)
            return None
        if isinstance(detail, EpochNotMatch):
            raise ctx.failed(UsageError(f"store {store.id} has no replica of region {request.region_id}"))
        raise ctx.failed(error_of(detail))
