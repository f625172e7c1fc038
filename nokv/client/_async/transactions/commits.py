"""Drives commits: sends the requests of a `CommitMachine`, resolves locks in the way, and cleans up in the background.

The caller waits only until the transaction is committed or rolled back: two round trips, or one if all keys lie in one
region. The remaining keys are processed in the background.

- Requests of one phase are sent together, as one message to each node.
- An error says truthfully whether the transaction may be committed.
"""

from collections.abc import Callable, Sequence

from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.background_commits import BackgroundCommits
from nokv.client._async.transactions.commit_rounds import address, start_request, take_answer
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.transactions.reservations import Reservations
from nokv.client.batching.async_oracle import AsyncOracle
from nokv.client.call_context import CallContext
from nokv.client.errors import ConflictError, LockedError, NokvError, error_of
from nokv.client.routing.backoff import pause_for_lock
from nokv.client.routing.retry import txn_log
from nokv.client.transactions.commit_machine import (
    CommitMachine,
    Phase,
    Stamp,
)
from nokv.client.transactions.contention import MANY_KEYS, Reservation
from nokv.proto.ids import Ts
from nokv.proto.kv import (
    Mutation,
)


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
        addressed = await address(self._sender, ctx, machine)
        due = ctx.attempt_due(self._net.now())
        answers = await self._net.request_many([start_request(ctx, machine, one, due) for one in addressed])
        delay_s = 0.0
        for one, answer in zip(addressed, answers, strict=True):
            delay_s = max(delay_s, await take_answer(self._sender, ctx, machine, one, answer))
        return delay_s
