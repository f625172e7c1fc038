"""Drives commits: sends the requests of a `CommitMachine`, resolves locks in the way, and cleans up in the background.

The caller waits only until the transaction is committed or rolled back: two round trips, or one if all keys lie in one
region. The remaining keys are processed in the background.

- Requests of one phase are sent together, as one message to each node.
- An error says truthfully whether the transaction may be committed.
- Locks of a commit that takes long are kept alive by heartbeats. Heartbeats do not wait for cleanup, which may take
  seconds.
- At most QUEUE_MAX commits wait for cleanup. If the queue is full, the caller does its own cleanup.
- Cleanup that does not succeed within CLEANUP_S is left to the clients that meet the locks, which is always safe.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from nokv.client._async.data_format import raise_format
from nokv.client._async.locks import LockResolver
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.reservations import Reservations
from nokv.client.batching.async_oracle import AsyncOracle
from nokv.client.call_context import CallContext
from nokv.client.connections.async_background import AsyncBackgroundTask
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.forks import Forkable, restart_after_fork
from nokv.client.connections.link import LOST_ANSWER, NO_ANSWER, Answer
from nokv.client.connections.net import Request
from nokv.client.errors import BusyError, ConflictError, LockedError, NokvError, ProtocolError, error_of
from nokv.client.routing.backoff import BACKOFF_S_MIN, pause_for_lock
from nokv.client.routing.retry import NextStep, classify, learn, txn_log
from nokv.client.transactions.commit_machine import (
    BATCH_KEYS_MAX,
    HEARTBEAT_MS,
    CommitMachine,
    Phase,
    RegionRequest,
    Stamp,
)
from nokv.client.transactions.contention import MANY_KEYS, Reservation
from nokv.proto.control import RegionRoute
from nokv.proto.errors import ErrorDetail, FormatTooLow, ServerIsBusy, UnknownKind, decode_error
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import (
    FORMAT_OF,
    PLAIN_KINDS,
    REPLY_DECODERS,
    STAMPED_KINDS,
    CommitReply,
    Mutation,
    ResolveLockRequest,
    TxnOutcome,
)

QUEUE_MAX: Final = 4096
"""Commits that wait for cleanup. Each one keeps its writes in memory."""
ROUND_MAX: Final = 256
"""Commits whose cleanup requests are sent together."""
SHARED_ATTEMPTS_MAX: Final = 3
"""Attempts of a shared request at a busy node. Then each commit sends its own request, which may find a new leader."""
CLEANUP_S: Final = 5.0
"""How long cleanup is retried. After that the locks have expired, or readers have resolved them."""
HEARTBEAT_S: Final = HEARTBEAT_MS / 1000

_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_DECODE: Final = {
    int(kind): REPLY_DECODERS[PLAIN_KINDS.get(kind, kind)].decode for kind in (*REPLY_DECODERS, *PLAIN_KINDS)
}


class AddressedRequest(NamedTuple):
    """A request of a commit and the store that it is sent to."""

    request: RegionRequest
    store_id: StoreId
    endpoint: Endpoint


class Commits:
    """Commits of one client."""

    def __init__(
        self,
        sender: RequestSender,
        oracle: AsyncOracle,
        resolver: LockResolver,
        reservations: Reservations,
        unknown: Callable[[Ts, bytes], NokvError],
    ) -> None:
        """`unknown` makes the error for a commit with an unknown outcome, from its start_ts and primary."""
        self._net = sender.net
        self._sender = sender
        self._oracle = oracle
        self._resolver = resolver
        self._reservations = reservations
        self._unknown = unknown
        self._background = BackgroundCommits(sender)

    async def write(self, ctx: CallContext, mutations: Sequence[Mutation]) -> CommitMachine:
        """Commit mutations of distinct keys of any regions, whatever the keys held before. Returns the commit.

        Raises:
            CommitUnknownError: the mutations may be committed.
            NokvError: the mutations are not committed.
        """
        reservations, keys = self._reservations, {mutation.key: None for mutation in mutations}
        reservation = reservations.hot_keys.predict_for(keys)
        delay_s, is_committed = 0.0, False
        try:
            while True:
                is_reserved = reservation is not None and await self._reserve(ctx, reservation)
                if delay_s and not is_reserved:
                    await self._sender.pause(ctx, delay_s)
                start_ts = await self._oracle.get_timestamp(ctx)
                begun_s = self._net.now()
                ctx.reservation = reservation
                yields = reservations.can_queue(ctx.deadline - ctx.started)
                machine = CommitMachine(mutations, start_ts, begun_s=begun_s, yields=yields)
                try:
                    await self.commit(ctx, machine)
                except (ConflictError, LockedError) as conflict:
                    # Nothing was read, so the write may be repeated at a new timestamp. The last write wins.
                    reservation = reservation or Reservation()
                    reservation.add_conflict(conflict.key, keys, start_ts, self._net.now() - begun_s)
                    delay_s = ctx.backoff()
                    ctx.retrying(conflict, delay_s)
                else:
                    is_committed = True
                    reservations.hot_keys.record(MANY_KEYS, reservation, keys, self._net.now() - begun_s)
                    return machine
        finally:
            if reservation is not None:
                reservations.release(reservation, keys if is_committed else ())

    async def _reserve(self, ctx: CallContext, reservation: Reservation) -> bool:
        """See Reservations.acquire. A write without reads does not fail with a conflict, so it times out instead."""
        try:
            return await self._reservations.acquire(ctx, reservation)
        except ConflictError as conflict:
            self._reservations.hot_keys.record_timeout(MANY_KEYS)
            ctx.last, ctx.met_leader = conflict, True
            raise ctx.expired() from conflict

    async def commit(self, ctx: CallContext, machine: CommitMachine) -> None:
        """Commit a transaction. `machine.phase` tells the outcome, also if this raises.

        Raises:
            CommitUnknownError: the transaction may be committed.
            NokvError: the transaction is not committed.
        """
        error: NokvError | None = None
        if machine.stamp is Stamp.LEADER and not self._sender.older_nodes.allows(machine.stamped_kind):
            machine.stamp = Stamp.CLIENT
        try:
            await self._decide(ctx, machine)
            if ctx.reservation is not None and ctx.reservation.contended and machine.committed and machine.has_cleanup:
                # Others wait for the locks, and the background thread may have to start and connect first.
                await self._run_round(ctx, machine)
        except NokvError as failure:
            machine.give_up()
            error = failure
        except BaseException:
            machine.give_up()
            if machine.has_cleanup:
                self._background.clean_up(ctx, machine)  # a cancelled caller does not wait, even if the queue is full
            raise
        finally:
            self._background.stop_heartbeats(machine)
        if machine.has_cleanup and not self._background.clean_up(ctx, machine):
            await self._clean_up_now(ctx, machine)
        ctx.maybe_applied = machine.phase is Phase.UNKNOWN
        if not machine.committed:
            raise self._error_of(ctx, machine, error)

    async def _decide(self, ctx: CallContext, machine: CommitMachine) -> None:
        """Send rounds of requests until the outcome is decided."""
        while machine.is_open:
            if machine.phase >= Phase.PREWRITE:
                self._background.start_heartbeats(machine)
            if machine.needs_timestamp(self._net.now()):
                ts = await self._oracle.get_timestamp(ctx)
                machine.set_timestamp(ts, self._net.now())
                continue
            delay_s = await self._run_round(ctx, machine)
            if machine.reservation_met is not None and machine.is_open:
                machine.give_up(machine.reservation_met)
            elif machine.blocked_updates and await self._queue_for_updates(ctx, machine):
                continue
            elif machine.locks_met:
                delay_s = max(delay_s, await self._resolve_locks(ctx, machine))
            if delay_s and machine.is_open:
                await self._sender.pause(ctx, delay_s)

    async def _queue_for_updates(self, ctx: CallContext, machine: CommitMachine) -> bool:
        """Wait for the turn to lock the blocked updates. Returns False if the commit must handle the locks itself.

        Without the queue, all transactions that wait for a hot key would try again after each commit, and each attempt
        would be a command in the log.
        """
        keys, machine.blocked_updates = machine.blocked_updates, ()
        if not machine.is_open or not all(map(machine.may_wait_for, machine.locks_met)):
            return False
        if not await self._reservations.wait_for_updates(ctx, keys, machine.start_ts):
            return False
        machine.locks_met.clear()
        return True

    async def _resolve_locks(self, ctx: CallContext, machine: CommitMachine) -> float:
        """Resolve the locks that block the commit. Returns how long to wait for live ones (seconds)."""
        met, machine.locks_met = machine.locks_met, []
        contended = [lock for lock in met if not self._background.is_cleaning_up(lock.start_ts)]
        refused = [lock for lock in contended if not machine.may_wait_for(lock)]
        if machine.yields and refused and self._resolver.is_new(refused[0], machine.start_ts):
            machine.give_up(refused[0])  # the owner is probably alive, and asking for its status takes a log entry
            return 0.0
        if not refused and await self._resolver.wait_if_new(ctx, met[0], max(machine.start_ts, met[0].start_ts)):
            return 0.0
        live = await self._resolver.resolve(ctx, met)
        if not live:
            return 0.0
        for lock, left_s in live:
            if not machine.may_wait_for(lock):
                txn_log.debug(
                    "%s: gives up for txn %d, whose lock lives for %.3f s",
                    machine.describe(), lock.start_ts, left_s,
                )  # fmt: skip
                machine.give_up(lock)
                return 0.0
        delay_s = ctx.backoff(at_most_s=pause_for_lock(min(left_s for _lock, left_s in live)))
        ctx.retrying(live[0].error(), delay_s)
        return await self._resolver.wait(ctx, live[0].lock, delay_s)

    def _error_of(self, ctx: CallContext, machine: CommitMachine, error: NokvError | None) -> NokvError:
        """The error for a transaction that is not known to be committed."""
        if error is None:
            assert machine.failure is not None, "a failed commit has a reason"
            error = error_of(machine.failure)
        if machine.phase is not Phase.UNKNOWN:
            error.outcome = "not_applied"
            return ctx.failed(error)
        unknown = ctx.failed(self._unknown(machine.start_ts, machine.primary))
        unknown.__cause__ = error
        return unknown

    async def _clean_up_now(self, ctx: CallContext, machine: CommitMachine) -> None:
        """Clean up before returning, so that the caller cannot commit faster than the cluster cleans up."""
        try:
            while machine.has_cleanup and not await self._run_round(ctx, machine):
                pass  # continue at once, unless the last round asks for a delay
        except NokvError as error:
            txn_log.debug("%s: cleanup is left to the clients that meet the locks: %s", machine.describe(), error)

    async def _run_round(self, ctx: CallContext, machine: CommitMachine) -> float:
        """Send the machine's requests and report all answers. Returns how long to wait before the next round (seconds).

        Raises:
            NokvError: a retry cannot help, or the deadline has passed.
        """
        addressed = await _address(self._sender, ctx, machine)
        due = ctx.attempt_due(self._net.now())
        answers = await self._net.request_many([_start(ctx, machine, one, due) for one in addressed])
        delay_s = 0.0
        for one, answer in zip(addressed, answers, strict=True):
            delay_s = max(delay_s, await _take_answer(self._sender, ctx, machine, one, answer))
        return delay_s


async def _address(sender: RequestSender, ctx: CallContext, machine: CommitMachine) -> list[AddressedRequest]:
    """The machine's next requests with the leaders to send them to.

    Raises:
        NokvError: the deadline passed before a leader was found.
    """
    groups = await sender.group_by_region(ctx, machine.keys())
    return [
        AddressedRequest(request, *await sender.leader_for(ctx, request.route))
        for request in machine.requests(groups, sender.net.now())
    ]


def _start(ctx: CallContext, machine: CommitMachine, addressed: AddressedRequest, due: float) -> Request:
    """Build the request for the net, and record in the machine that it is sent."""
    request = addressed.request
    machine.sent(request)
    ctx.attempts += 1
    return addressed.endpoint, request.kind, request.route.region.id, request.body, due, ctx.trace


async def _take_answer(
    sender: RequestSender, ctx: CallContext, machine: CommitMachine, addressed: AddressedRequest, answer: Answer
) -> float:
    """Report an answer to the machine and to the region cache. Returns how long to wait (seconds).

    Raises:
        NokvError: a retry cannot help, or the deadline has passed.
    """
    code, body = answer
    request = addressed.request
    ctx.region = request.route.region.id
    is_final = False
    try:
        if code == _OK:
            machine.accepted(request, _DECODE[request.kind](body))
            is_final = True
        elif code == _ERROR:
            detail = decode_error(body)
            if request.kind in STAMPED_KINDS and sender.older_nodes.learn(request.kind, detail):
                machine.not_sent(request)
                machine.stamp, is_final = Stamp.CLIENT, True
            elif isinstance(detail, FormatTooLow | UnknownKind) and request.kind in FORMAT_OF:
                return await _request_format(sender, ctx, machine, request)
            else:
                is_final = machine.refused(request, detail)
        elif code in (NO_ANSWER, LOST_ANSWER):
            machine.unanswered(request)
        else:
            machine.not_sent(request)
    except msgspec.MsgspecError as error:
        machine.unanswered(request)
        raise ctx.failed(ProtocolError(f"unreadable reply: {error}")) from error
    if is_final:
        ctx.met_leader = True
        return 0.0
    return await sender.handle_failure(ctx, request.kind, request.route, addressed.store_id, answer)


async def _request_format(
    sender: RequestSender, ctx: CallContext, machine: CommitMachine, request: RegionRequest
) -> float:
    """Let the cluster raise its data format for a refused request, or give the commit up. Returns how long to wait
    (seconds): the region's leader may learn the format a moment after the client.

    Raises:
        NokvError: the control plane has not answered before the deadline.
    """
    machine.not_sent(request)
    ctx.met_leader = True
    if machine.failure is not None:
        return 0.0  # another answer of this round has ended the commit
    needed = FORMAT_OF[request.kind]
    outcome = await raise_format(sender, ctx.child("raise_data_format", sender.net.now()), needed)
    if isinstance(outcome, FormatTooLow):
        machine.give_up(outcome)
        return 0.0
    delay_s = ctx.backoff()
    ctx.retrying(BusyError(f"the region's leader has not learned yet that the data format is {needed}"), delay_s)
    return delay_s


class Cleanup:
    """A decided commit with keys left to process, and its deadline."""

    __slots__ = ("ctx", "machine", "sends_alone")

    def __init__(self, ctx: CallContext, machine: CommitMachine) -> None:
        self.ctx: Final = ctx
        self.machine: Final = machine
        self.sends_alone = False
        """Whether this commit sends its own requests, because a request shared with other commits failed."""


class CommitBatch:
    """One request for one or several commits: a single request of any kind, or the secondaries of several commits."""

    __slots__ = ("_due", "_keys", "contents")

    def __init__(self, cleanup: Cleanup, addressed: AddressedRequest, due: float) -> None:
        self._due = due
        self._keys = len(addressed.request.keys)
        self.contents: Final = [(cleanup, addressed)]

    def add(self, cleanup: Cleanup, addressed: AddressedRequest, due: float, keys_max: int) -> bool:
        """Add the secondaries of another commit. Returns False if they do not fit."""
        _, first = self.contents[0]
        self._keys += len(addressed.request.keys)
        if first.request.route is not addressed.request.route or self._keys > keys_max:
            return False
        self._due = max(self._due, due)
        self.contents.append((cleanup, addressed))
        return True

    def start(self) -> Request:
        """The request for the net."""
        cleanup, first = self.contents[0]
        if len(self.contents) == 1:
            return _start(cleanup.ctx, cleanup.machine, first, self._due)
        # All of these transactions are committed, so resolving their locks commits the secondaries.
        region = first.request.route.region
        one, *others = [
            TxnOutcome(cleanup.machine.start_ts, cleanup.machine.commit_ts, addressed.request.keys)
            for cleanup, addressed in self.contents
        ]
        request = ResolveLockRequest(region.epoch, one.start_ts, one.commit_ts, one.keys, others=tuple(others))
        return first.endpoint, Kind.KV_RESOLVE_LOCK, region.id, encode_body(request), self._due, cleanup.ctx.trace


class HeartbeatSchedule:
    """When the next heartbeat of an open commit is due. `ctx` collects failures until the leader has accepted one."""

    __slots__ = ("ctx", "due")

    def __init__(self, ctx: CallContext, due: float) -> None:
        self.ctx = ctx
        self.due = due


class BackgroundCommits(Forkable):
    """The background work of one client's commits: cleanup after the decision, and heartbeats before it."""

    def __init__(self, sender: RequestSender) -> None:
        # Constant
        self._sender = sender
        self._net = sender.net
        self._routes = sender.routes
        self._cache = sender.cache
        self._session = sender.session
        self._random = sender.random
        self._cleanup_task = AsyncBackgroundTask(sender.net, self._run_cleanup)
        self._heartbeat_task = AsyncBackgroundTask(sender.net, self._run_heartbeats)

        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The parent completes the commits that it has begun."""
        self._queue: deque[Cleanup] = deque()
        self._cleaning_up: set[Ts] = set()
        self._heartbeats: dict[CommitMachine, HeartbeatSchedule] = {}

    # ---- cleanup ----------------------------------------------------------------------------------------------------

    def clean_up(self, ctx: CallContext, machine: CommitMachine) -> bool:
        """Process the remaining keys of a decided commit. Returns False if the queue is full."""
        if len(self._queue) >= QUEUE_MAX:
            return False
        now = self._net.now()
        own = CallContext("rest", now=now, deadline=now + CLEANUP_S, random=self._random, trace=ctx.trace)
        self._cleaning_up.add(machine.start_ts)
        self._queue.append(Cleanup(own, machine))
        self._cleanup_task.wake()
        return True

    def is_cleaning_up(self, start_ts: Ts) -> bool:
        """Whether this client is about to remove the locks of a transaction."""
        return start_ts in self._cleaning_up

    async def _run_cleanup(self) -> None:
        while True:
            delay_s = await self._process_queue()
            if not await self._cleanup_task.wait(delay_s if self._queue else None):
                return

    async def _process_queue(self) -> float:
        """Send one round for every commit in the queue. Returns how long to wait before the next one (seconds)."""
        delay_s = 0.0
        for _ in range(-(-len(self._queue) // ROUND_MAX)):
            cleanups = [self._queue.popleft() for _ in range(min(ROUND_MAX, len(self._queue)))]
            delay_s = max(delay_s, await self._send(cleanups))
            for cleanup in cleanups:
                if cleanup.machine.has_cleanup:
                    self._queue.append(cleanup)
                else:
                    self._cleaning_up.discard(cleanup.machine.start_ts)
        return max(delay_s, BACKOFF_S_MIN if self._queue else 0.0)

    async def _send(self, cleanups: list[Cleanup]) -> float:
        """Send one round of requests. Secondaries of several commits in one region share a request."""
        batches: list[CommitBatch] = []
        shared: dict[tuple[RegionId, StoreId], CommitBatch] = {}
        keys_max = min(BATCH_KEYS_MAX, self._session.limits.txn_keys_max)
        for cleanup in cleanups:
            try:
                due = cleanup.ctx.attempt_due(self._net.now())
                for addressed in await _address(self._sender, cleanup.ctx, cleanup.machine):
                    may_share = addressed.request.kind == Kind.KV_COMMIT and not cleanup.sends_alone
                    to = addressed.request.route.region.id, addressed.store_id
                    if not may_share or to not in shared or not shared[to].add(cleanup, addressed, due, keys_max):
                        batches.append(CommitBatch(cleanup, addressed, due))
                        if may_share:
                            shared[to] = batches[-1]
            except NokvError as error:
                _abandon(cleanup, error)
        answers = await self._net.request_many([batch.start() for batch in batches])
        delay_s = 0.0
        for batch, answer in zip(batches, answers, strict=True):
            cleanup, addressed = batch.contents[0]
            if len(batch.contents) > 1:
                delay_s = max(delay_s, self._take_shared_answer(batch, answer))
            elif cleanup.machine.has_cleanup:
                try:
                    wait_s = await _take_answer(self._sender, cleanup.ctx, cleanup.machine, addressed, answer)
                    delay_s = max(delay_s, wait_s)
                except NokvError as error:
                    _abandon(cleanup, error)
        return delay_s

    def _take_shared_answer(self, batch: CommitBatch, answer: Answer) -> float:
        """Report the answer of a shared request. Returns how long to wait before the next round (seconds).

        After a refusal the commits share a request again only if the node is busy. Otherwise each commit sends its own
        request, which finds a new leader and isolates a commit that caused the refusal.
        """
        code, body = answer
        if code == _OK:
            for cleanup, addressed in batch.contents:
                cleanup.machine.accepted(addressed.request, CommitReply(cleanup.machine.commit_ts))
            return 0.0
        oldest, first = batch.contents[0]
        learn(self._cache, route=first.request.route, store_id=first.store_id, answer=answer)
        detail: ErrorDetail | None = None
        if code == _ERROR:
            with suppress(msgspec.MsgspecError):
                detail = decode_error(body)
        busy_ms = detail.retry_after_ms if isinstance(detail, ServerIsBusy) else 0
        for cleanup, _ in batch.contents:
            cleanup.ctx.attempts += 1
            cleanup.sends_alone = not busy_ms or cleanup.ctx.attempts >= SHARED_ATTEMPTS_MAX
        return oldest.ctx.backoff(busy_ms / 1000)

    # ---- heartbeats -------------------------------------------------------------------------------------------------

    def start_heartbeats(self, machine: CommitMachine) -> None:
        """Keep the locks of an open commit alive until `stop_heartbeats`. A second call for the same commit has no
        effect."""
        if machine in self._heartbeats:
            return
        self._heartbeats[machine] = HeartbeatSchedule(self._heartbeat_context(), self._net.now() + HEARTBEAT_S)
        if len(self._heartbeats) == 1:
            self._heartbeat_task.wake()

    def stop_heartbeats(self, machine: CommitMachine) -> None:
        """Stop the heartbeats, because the commit is decided or given up."""
        self._heartbeats.pop(machine, None)

    async def _run_heartbeats(self) -> None:
        while True:
            await self._send_heartbeats()
            next_due = min((schedule.due for schedule in self._heartbeats.copy().values()), default=None)
            delay_s = None if next_due is None else max(0.0, next_due - self._net.now())
            if not await self._heartbeat_task.wait(delay_s):
                return

    async def _send_heartbeats(self) -> None:
        """Send a heartbeat for every commit for which one is due."""
        now = self._net.now()
        sent: list[tuple[HeartbeatSchedule, RegionRoute, StoreId]] = []
        requests: list[Request] = []
        refresh = False
        for machine, schedule in self._heartbeats.copy().items():
            if now < schedule.due:
                continue
            schedule.due = now + HEARTBEAT_S
            route = self._cache.lookup(machine.primary)
            store_id = StoreId(0)
            if route is not None:
                store_id = self._cache.pick(route, schedule.ctx.attempts_in(route.region.id))
            endpoint = self._cache.endpoint(store_id)
            if route is None or endpoint is None:
                schedule.due, schedule.ctx.region_attempts, refresh = now + schedule.ctx.backoff(), None, True
                continue
            body = machine.heartbeat(route.region.epoch, now, self._session.limits.lock_ttl_ms_max)
            if body is not None:
                sent.append((schedule, route, store_id))
                requests.append((endpoint, Kind.KV_TXN_HEARTBEAT, route.region.id, body, now + HEARTBEAT_S, 0))
        if requests:
            answers = await self._net.request_many(requests)
            for (schedule, route, store_id), answer in zip(sent, answers, strict=True):
                refresh |= self._take_heartbeat_answer(schedule, route, store_id, answer)
        if refresh:
            await self._routes.refresh(self._heartbeat_context())

    def _take_heartbeat_answer(
        self, schedule: HeartbeatSchedule, route: RegionRoute, store_id: StoreId, answer: Answer
    ) -> bool:
        """Handle the answer to a heartbeat. Returns whether the routes must be refreshed.

        While the commit waits for locks in other regions, only heartbeats notice that the primary's region was split
        or has a new leader.
        """
        if answer[0] == _OK:
            self._cache.leader_answered(route, store_id)
            schedule.ctx = self._heartbeat_context()
            return False
        kind = Kind.KV_TXN_HEARTBEAT
        try:
            decision = classify(schedule.ctx, self._cache, kind=kind, route=route, store_id=store_id, answer=answer)
        except NokvError:
            return False  # the lock is gone, and the commit will learn that
        schedule.due = self._net.now() + decision.delay_s
        return decision.next_step is NextStep.REFRESH

    def _heartbeat_context(self) -> CallContext:
        now = self._net.now()
        return CallContext("heartbeat", now=now, deadline=now + HEARTBEAT_S, random=self._random)


def _abandon(cleanup: Cleanup, error: NokvError) -> None:
    txn_log.debug("%s: cleanup is left to the clients that meet the locks: %s", cleanup.machine.describe(), error)
    cleanup.machine.abandon_cleanup()
