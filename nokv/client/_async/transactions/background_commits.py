"""The work of commits that their callers do not wait for: cleanup after the decision, and heartbeats before it.

- Locks of a commit that takes long are kept alive by heartbeats. Heartbeats do not wait for cleanup, which may take
  seconds.
- At most QUEUE_MAX commits wait for cleanup. If the queue is full, the caller does its own cleanup.
- Cleanup that makes no progress within CLEANUP_S is left to the clients that meet the locks, which is always safe.
"""

from collections import deque
from contextlib import suppress
from typing import Final

from nokv.client._async.renewals import Renewals
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client.background.async_task import AsyncBackgroundTask
from nokv.client.base.backoff import BACKOFF_S_MIN
from nokv.client.base.forks import Forkable
from nokv.client.calls.call_context import CLOCK_S, CallContext
from nokv.client.errors import NokvError
from nokv.client.outcome import Event, Progress
from nokv.client.routing.retry import Exchange, txn_log
from nokv.commits.attempt import CommitAttempt
from nokv.commits.content import BATCH_KEYS_MAX
from nokv.commits.machine import HEARTBEAT_MS, CleanupBatch, CommitMachine, shared_request
from nokv.commits.requests import is_temporary
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import TRACE_MASK
from nokv.proto.kv import CommitRequest

QUEUE_MAX: Final = 4096
"""The most commits that wait for cleanup. Each one keeps its writes in memory."""
ROUND_MAX: Final = 256
"""The most commits whose cleanup requests are sent together."""
CLEANUP_S: Final = 5.0
"""How long cleanup is retried. After that the locks have expired, or readers have resolved them."""
HEARTBEAT_S: Final = HEARTBEAT_MS / 1000


class BackgroundCommits(Forkable):
    """The background work of one client's commits."""

    def __init__(self, sender: RequestSender, resolver: LockResolver) -> None:
        self._sender = sender
        self._now = sender.net.now
        self._finishing = resolver.finishing
        self._cleanup_task = AsyncBackgroundTask(sender.net, self._run_cleanup)
        self._heartbeats: Renewals[CommitMachine, float] = Renewals(sender.net, self._run_heartbeats)
        """When the next heartbeat of each open commit is due."""
        self.begin_anew()
        sender.net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable. The parent completes the commits that it has begun."""
        self._queue: deque[tuple[CallContext, CommitMachine]] = deque()
        self._finishing.clear()

    # ---- cleanup ----------------------------------------------------------------------------------------------------

    def roll_back(self, attempt: CommitAttempt, progress: Progress, trace: int, *, has_locks: bool) -> None:
        """Roll back an attempt and its locks in the background. REQUIRES: no request of the attempt is unanswered."""
        machine = CommitMachine(attempt, progress, None, self._sender.session.limits)
        if has_locks:
            machine.inherit_locks()
        machine.give_up()
        self.clean_up(machine, trace)
        progress.note(Event.WITHDRAWN)

    def clean_up(self, machine: CommitMachine, trace: int) -> bool:
        """End the heartbeats of a decided commit, and queue its cleanup. Returns False if the queue is full."""
        self._heartbeats.remove(machine)
        has_space = len(self._queue) < QUEUE_MAX
        if has_space and machine.has_cleanup:
            self._finishing.add(machine.attempt.snapshot_ts)
            self._queue.append((self._sender.context("rest", CLEANUP_S, trace), machine))
            self._cleanup_task.wake()
        return has_space

    async def clean_up_now(self, ctx: CallContext, machine: CommitMachine) -> None:
        """Clean up a decided commit in the caller's task, and stop when a request would have to be repeated.

        A large commit handles its keys in parts, called windows. While other windows than the current one still have
        locks, the cleanup continues after single failures, and stops only if all requests of a round fail.
        """
        with suppress(NokvError):
            while machine.has_cleanup:
                batches = await self._batches_of(ctx, [machine])
                failed = await self._send(ctx, batches)
                if len(failed) >= (len(batches) if machine.locked_windows else 1):
                    return

    async def _run_cleanup(self) -> None:
        while self._queue:
            taken = [self._queue.popleft() for _ in range(min(ROUND_MAX, len(self._queue)))]
            windows = {machine: len(machine.locked_windows) for _, machine in taken}
            if due := [(ctx, machine) for ctx, machine in taken if self._now() < ctx.deadline]:
                # The whole round uses the context of its first commit, which records the stores that have failed.
                ctx = due[0][0]
                for other, _ in due:  # keep a flag, such as low priority, only if all commits of the round have it
                    ctx.trace &= other.trace | TRACE_MASK
                try:
                    batches = await self._batches_of(ctx, [machine for _, machine in due])
                    await self._sender.recover(ctx, await self._send(ctx, batches))
                except NokvError as error:
                    txn_log.debug("a cleanup is left to the clients that meet its locks: %s", error)
                    ctx.deadline = 0.0
            for ctx, machine in taken:
                if len(machine.locked_windows) < windows[machine]:
                    self._queue.append((self._sender.context("rest", CLEANUP_S, ctx.trace), machine))
                elif machine.has_cleanup and self._now() < ctx.deadline:
                    self._queue.append((ctx, machine))
                else:
                    self._finishing.discard(machine.attempt.snapshot_ts)

    async def _batches_of(self, ctx: CallContext, machines: list[CommitMachine]) -> list[CleanupBatch]:
        """The next cleanup requests of these commits, grouped into batches that can each be sent as one request."""
        batches: list[CleanupBatch] = []
        shared: dict[object, tuple[CleanupBatch, int]] = {}
        keys_max = min(BATCH_KEYS_MAX, self._sender.session.limits.txn_keys_max)
        for machine in machines:
            for request in machine.requests(await self._sender.group_by_region(ctx, machine.keys()), self._now()):
                size = len(request.body.keys) if isinstance(request.body, CommitRequest) else keys_max
                target = request.kind, request.route.region.id, request.route.region.epoch
                batch, space = shared.get(target, ([], 0))
                if size > space:
                    batch = []
                    space = keys_max
                    batches.append(batch)
                batch.append((machine, request))
                shared[target] = batch, space - size
        return batches

    async def _send(self, ctx: CallContext, batches: list[CleanupBatch]) -> list[Exchange]:
        """Send one round, and pass the answers to the commit machines. Returns the exchanges that must be repeated."""
        exchanges = await self._sender.send_all(ctx, list(map(shared_request, batches)))
        separate = list[CleanupBatch]()
        for batch, (_request, result, _store_id, _answer) in zip(batches, exchanges, strict=True):
            if len(batch) > 1 and isinstance(result, ErrorDetail) and not is_temporary(result):
                separate += ([one] for one in batch)  # the refusal may concern only one of the commits
                continue
            for machine, request in batch:
                machine.answered(request, result)
        failed = [one for one in exchanges if is_temporary(one.result)]
        return failed + await self._send(ctx, separate) if separate else failed

    # ---- heartbeats -------------------------------------------------------------------------------------------------

    def keep_alive(self, machine: CommitMachine) -> None:
        """Send heartbeats for the primary of an open commit, until `clean_up`."""
        if machine not in self._heartbeats.states:
            self._heartbeats.add(machine, self._now() + HEARTBEAT_S)

    async def _run_heartbeats(self) -> float | None:
        with suppress(NokvError):
            await self._send_heartbeats(self._sender.context("heartbeat", 2 * HEARTBEAT_S))
        due_s = min(self._heartbeats.states.copy().values(), default=None)
        return None if due_s is None else max(BACKOFF_S_MIN, due_s - self._now())

    async def _send_heartbeats(self, ctx: CallContext) -> None:
        """Send heartbeats until none is due. While a commit waits for locks in other regions, only its heartbeats
        notice that the primary's region was split or has a new leader. So this method itself corrects the route and
        repeats a refused heartbeat."""
        sender = self._sender
        due_times = self._heartbeats.states
        while due := [machine for machine, due_s in due_times.copy().items() if due_s <= self._now() + CLOCK_S]:
            now = self._now()
            requests = [machine.heartbeat(await sender.route_of(ctx, machine.primary), now) for machine in due]
            exchanges = await sender.send_all(ctx, requests)
            for machine, exchange in zip(due, exchanges, strict=True):
                machine.heartbeat_answered(exchange.result)
                # A final refusal needs no retry: if the lock is gone, the commit of the primary will be refused too.
                if not is_temporary(exchange.result):
                    due_times[machine] = now + HEARTBEAT_S
                if not machine.is_open:
                    self._heartbeats.remove(machine)
            await sender.recover(ctx, [one for one in exchanges if is_temporary(one.result)])
