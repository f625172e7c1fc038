"""Reserves contended keys at the leaders of their regions, so that the oldest call proceeds and the others wait without
polling. nokv.workers.replica.wait_queues has the rules of the leaders.

- A transaction waits between two attempts, so it holds no locks while it waits. Only updates wait during the commit.
- A reservation only avoids conflicts. If a leader does not answer or belongs to an older version, the call continues
  with its next attempt.
- A leader ends a reservation when it has answered the write of the call. Reservations that no write has used are
  released in the background, and expire if the release is lost.
"""

from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, Final

from nokv.client._async.request_sender import DECODERS, RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client.batching.async_oracle import AsyncOracle
from nokv.client.call_context import ATTEMPT_S, CallContext
from nokv.client.connections.async_background import AsyncBackgroundTask
from nokv.client.connections.async_net import RenewTimestamp
from nokv.client.connections.forks import Forkable, restart_after_fork
from nokv.client.connections.net import BuildBody
from nokv.client.errors import ConflictError, NokvError, UnreachableError
from nokv.client.routing.retry import OnRefusal, RegionRequest, learn
from nokv.client.transactions.contention import (
    HOLD_MS_MIN,
    WAIT_MS_MIN,
    HotKeys,
    Reservation,
    Strictness,
    WaitOutcome,
    is_nested,
)
from nokv.proto.errors import REMEDY, KeyIsLocked, Remedy, decode_error
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.region import printable
from nokv.proto.waiting.reservations import HOLD_MS_MAX, ReserveReply, ReserveRequest, decode_reserve_reply

REDIRECTS_MAX: Final = 2
"""Rounds of one wait that may end with a redirect. After that the attempt itself finds the leaders."""
TICK_S: Final = 0.15
"""A leader may answer this much later than asked, because an idle worker checks deadlines once in each tick."""
SINGLE_WRITE_WAIT_S: Final = 1.0
"""Longest wait of a single write for reservations. A queue of slow transactions must not make the write time out."""
UPDATE_WAIT_S: Final = 0.35
"""How long updates wait in one turn. Between the turns, their commit looks for a deadlock."""


class Reservations(Forkable):
    """The reservations of one client."""

    def __init__(self, sender: RequestSender, oracle: AsyncOracle, resolver: LockResolver) -> None:
        self._net = sender.net
        self._sender = sender
        self._cache = sender.cache
        self._oracle = oracle
        self._resolver = resolver
        self._release_task = AsyncBackgroundTask(sender.net, self._send_releases)
        self.hot_keys = HotKeys()
        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The parent releases its reservations."""
        self._unused: deque[Reservation] = deque()

    # ---- transactions -----------------------------------------------------------------------------------------------

    def can_queue(self, allowed_s: float) -> bool:
        """Whether a call that may take `allowed_s` seconds can wait for a reservation, so that its commit can yield."""
        return allowed_s > 2 * TICK_S and self._sender.older_nodes.allows(Kind.KV_RESERVE) and not is_nested()

    async def acquire(self, ctx: CallContext, reservation: Reservation) -> bool:
        """Wait until the keys are reserved. Returns False if they are not, at the latest when the remaining time is
        needed for the attempt.

        Raises:
            ConflictError: older transactions have used the keys for all that time.
            NokvError: the oracle did not answer before the deadline, or the client was closed.
        """
        # A commit that runs out of time leaves locks, which would delay the whole queue until they expire.
        needed_s = min(reservation.hold_ms / 1000, (ctx.deadline - self._net.now()) / 2)
        outcome = await self._wait(ctx, reservation, reservation.hold_ms, ctx.deadline - needed_s)
        if outcome is WaitOutcome.STILL_QUEUED:
            key = min(reservation.contended)
            raise ConflictError(f"too many older transactions wait for {printable(key)}", key=key)
        return outcome is WaitOutcome.GRANTED

    async def keep(self, reservation: Reservation) -> None:
        """Renew a reservation until the caller is cancelled or the client is closed."""
        try:
            while not self._net.is_closing:
                with suppress(NokvError):
                    await self._ask(self._sender.context("reserve", ATTEMPT_S), reservation, HOLD_MS_MAX, strict=True)
                await self._net.sleep(HOLD_MS_MAX / 4000)
        finally:
            self.release(reservation)

    def release(self, reservation: Reservation, written: Collection[bytes] = ()) -> None:
        """End a reservation. `written` has the keys that the call has committed."""
        if reservation.is_queued and (reservation.ranges or not all(key in written for key in reservation.keys)):
            reservation.is_queued = False
            self._unused.append(reservation)
            self._release_task.wake()

    async def wait_for_updates(self, ctx: CallContext, keys: Sequence[bytes], start_ts: Ts) -> bool:
        """Wait until the commit of `ctx` is the next one that may lock these keys. Returns False if it is not, yet.

        Raises:
            NokvError: as `acquire`.
        """
        if ctx.reservation is not None and not set(keys).isdisjoint(ctx.reservation.keys):
            return False  # it would wait for the reservation of its own call
        reservation = Reservation(keys)
        # A repeated attempt keeps the age of its call. The priority also identifies a reservation, so it must differ.
        reservation.priority = Ts((start_ts if ctx.reservation is None else ctx.reservation.priority or start_ts) + 1)
        until = min(self._net.now() + UPDATE_WAIT_S, ctx.deadline)
        return await self._wait(ctx, reservation, HOLD_MS_MIN, until) is WaitOutcome.GRANTED

    # ---- single writes ----------------------------------------------------------------------------------------------

    async def call_in_turn(
        self,
        ctx: CallContext,
        kind: int,
        key: bytes,
        build: BuildBody,
        on_refusal: OnRefusal | None = None,
        renew_timestamp: RenewTimestamp | None = None,
    ) -> Any:
        """Like `RequestSender.call`, for a blind write, which queues for locked and reserved keys."""
        try:
            return await self._sender.call(
                ctx,
                kind,
                self._cache.lookup,
                key,
                build,
                DECODERS[kind],
                on_refusal,
                resolve_lock=self._wait_for_lock,
                wait_for_reserved=self._wait_for_reserved,
                renew_timestamp=renew_timestamp,
            )
        finally:
            if ctx.reservation is not None:
                self.release(ctx.reservation)

    async def _wait_for_lock(self, ctx: CallContext, lock: KeyIsLocked) -> float:
        """Handle a lock that a single write has met. Returns how long to wait before the next attempt (seconds).

        After the first lock the write reserves its key. Otherwise a series of transactions could lock the key again
        before each attempt.

        Raises:
            NokvError: see LockResolver.resolve_one.
        """
        if ctx.reservation is None:
            ctx.reservation = Reservation()
        elif await self._wait_for_key(ctx, ctx.reservation, lock.key, HOLD_MS_MIN):
            return 0.0
        return await self._resolver.resolve_one(ctx, lock)

    async def _wait_for_reserved(self, ctx: CallContext, key: bytes, delay_s: float) -> float:
        """Handle a reserved key that a single write has met. Returns `delay_s` if the key has not become free, else 0.

        At first the write only waits for the older reservations, so that waiting writes continue together.

        Raises:
            NokvError: as `acquire`.
        """
        hold_ms = 0 if ctx.reservation is None else HOLD_MS_MIN
        ctx.reservation = ctx.reservation or Reservation()
        return 0.0 if await self._wait_for_key(ctx, ctx.reservation, key, hold_ms) else delay_s

    async def _wait_for_key(self, ctx: CallContext, reservation: Reservation, key: bytes, hold_ms: int) -> bool:
        reservation.keys = (key,)
        until = ctx.started + min(SINGLE_WRITE_WAIT_S, (ctx.deadline - ctx.started) / 2)
        return await self._wait(ctx, reservation, hold_ms, until) is WaitOutcome.GRANTED

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def _wait(self, ctx: CallContext, reservation: Reservation, hold_ms: int, until: float) -> WaitOutcome:
        """Ask the leaders in rounds until all of them have granted the reservation."""
        if is_nested() or until - self._net.now() <= TICK_S:
            return WaitOutcome.NO_QUEUE
        reservation.priority = reservation.priority or await self._oracle.get_timestamp(ctx)
        reservation.trace = reservation.trace or ctx.trace
        own = ctx.child(f"{ctx.name}/reserve", self._net.now())
        own.deadline = until
        redirects, outcome, strict = 0, WaitOutcome.NO_QUEUE, reservation.strictness is Strictness.STRICT
        with suppress(UnreachableError):
            while redirects <= REDIRECTS_MAX and until - self._net.now() > TICK_S:
                outcome = WaitOutcome.NO_QUEUE
                replies = await self._ask(own, reservation, hold_ms, strict=strict)
                if replies is None:
                    return outcome
                if not replies:
                    redirects += 1
                    continue
                reservation.waited_s = self._net.now() - own.started
                for reply in replies:
                    reservation.contended.update(reply.contended)
                if all(reply.granted for reply in replies):
                    reservation.granted(hold_ms)
                    return WaitOutcome.GRANTED
                if any(reply.contended and not reply.granted and reply.lock is None for reply in replies):
                    outcome = WaitOutcome.STILL_QUEUED
                if locks := [reply.lock for reply in replies if reply.lock is not None]:
                    # The owner of a live lock may have to write a reserved key before it can remove the lock.
                    strict &= not await self._resolver.resolve(own, locks)
        self.release(reservation)
        return outcome

    async def _ask(
        self, ctx: CallContext, reservation: Reservation, hold_ms: int, *, strict: bool
    ) -> list[ReserveReply] | None:
        """Send one round. Returns the replies of all regions; none after a redirect; or None after another failure."""
        groups = await self._sender.group_by_region(ctx, reservation.keys)
        now = self._net.now()
        wait_ms = max(0, min(reservation.wait_ms, int((ctx.deadline - now - TICK_S) * 1000)))
        if hold_ms and len(groups) > 1:
            hold_ms = min(HOLD_MS_MAX, hold_ms + WAIT_MS_MIN)  # another region may answer later
        due = min(ctx.deadline, now + wait_ms / 1000 + ATTEMPT_S)
        terms, trace = (reservation.priority, wait_ms, hold_ms, strict, reservation.ranges), reservation.trace
        requests = [
            RegionRequest(Kind.KV_RESERVE, route, ReserveRequest(route.region.epoch, tuple(keys), *terms), trace)
            for route, keys in groups
        ]
        was_queued, reservation.is_queued = reservation.is_queued, True  # the caller may be cancelled while it waits
        answers = await self._sender.ask_leaders(ctx, requests, due)
        reservation.is_queued = was_queued or any(code != Kind.ERROR for _, _, (code, _) in answers)
        replies: list[ReserveReply] = []
        for request, store_id, answer in answers:
            if answer[0] == Kind.OK:
                replies.append(ctx.decode(decode_reserve_reply, answer[1]))
                continue
            learn(self._cache, route=request.route, store_id=store_id, answer=answer)
            detail = ctx.decode(decode_error, answer[1]) if answer[0] == Kind.ERROR else None
            if detail is not None:
                self._sender.older_nodes.learn(Kind.KV_RESERVE, detail)
            if detail is None or REMEDY[type(detail)] is not Remedy.REROUTE:
                return None
        return replies if len(replies) == len(answers) else []

    async def _send_releases(self) -> None:
        requests: list[RegionRequest] = []
        ctx = self._sender.context("release", HOLD_MS_MIN / 1000)
        while self._unused:
            requests += self._releases_of(self._unused.popleft())
        with suppress(NokvError):  # the client was closed
            await self._sender.ask_leaders(ctx, requests, ctx.deadline)

    def _releases_of(self, reservation: Reservation) -> list[RegionRequest]:
        """One request for each region whose leader is known."""
        routes = {route.region.id: route for key in reservation.keys if (route := self._cache.lookup(key)) is not None}
        return [
            RegionRequest(
                Kind.KV_RESERVE,
                route,
                ReserveRequest(route.region.epoch, (), reservation.priority, 0, 0),
                reservation.trace,
            )
            for route in routes.values()
            if self._cache.endpoint(route.leader_store)
        ]
