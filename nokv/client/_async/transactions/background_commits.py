"""The work of commits that their callers do not wait for: cleanup after the decision, and heartbeats before it.

- Locks of a commit that takes long are kept alive by heartbeats. Heartbeats do not wait for cleanup, which may take
  seconds.
- At most QUEUE_MAX commits wait for cleanup. If the queue is full, the caller does its own cleanup.
- Cleanup that does not succeed within CLEANUP_S is left to the clients that meet the locks, which is always safe.
"""

from collections import deque
from contextlib import suppress
from typing import Final

import msgspec

from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.commit_rounds import AddressedRequest, address, start_request, take_answer
from nokv.client.call_context import CallContext
from nokv.client.connections.async_background import AsyncBackgroundTask
from nokv.client.connections.forks import Forkable, restart_after_fork
from nokv.client.connections.link import Answer
from nokv.client.connections.net import Request
from nokv.client.errors import NokvError
from nokv.client.routing.backoff import BACKOFF_S_MIN
from nokv.client.routing.retry import NextStep, classify, learn, txn_log
from nokv.client.transactions.commit_machine import (
    BATCH_KEYS_MAX,
    HEARTBEAT_MS,
    CommitMachine,
)
from nokv.proto.control import RegionRoute
from nokv.proto.errors import ErrorDetail, ServerIsBusy, decode_error
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import (
    CommitReply,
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
            return start_request(cleanup.ctx, cleanup.machine, first, self._due)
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
                for addressed in await address(self._sender, cleanup.ctx, cleanup.machine):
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
                    wait_s = await take_answer(self._sender, cleanup.ctx, cleanup.machine, addressed, answer)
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
