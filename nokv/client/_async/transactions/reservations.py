"""Reserves contended keys at the leaders of their regions, so that the oldest call proceeds and the others wait without
polling. nokv.workers.waiting.wait_queues has the rules of the leaders.

- A transaction waits between two attempts, so it holds no locks while it waits. Only atomic updates, such as `tx.add`,
  wait for a reservation during the commit.
- A reservation only avoids conflicts. If a leader does not answer, the call continues with its next attempt. Only a
  long or large attempt keeps waiting for a silent leader, because a conflict would waste much work.
- A leader ends a reservation when it has answered the write of the call. Reservations that no write has used are
  released in the background, and expire if the release is lost.
- The reservation of a long or large attempt is renewed in the background until the attempt ends, and is made again if a
  leader has lost it. If the client dies or its renewals are late, the reservation expires within HOLD_MS_MAX.
"""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from enum import Enum
from typing import Final, cast

from nokv.client._async.renewals import Renewals
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.background.async_task import AsyncBackgroundTask
from nokv.client.base.forks import Forkable
from nokv.client.calls.attempt_timeout import ATTEMPT_S
from nokv.client.calls.call_context import CallContext
from nokv.client.calls.contention import (
    HOLD_MS_MIN,
    WAIT_MS_MIN,
    HotKeys,
    Renewal,
    Reservation,
    Strictness,
    WaitOutcome,
    is_nested,
)
from nokv.client.errors import RESERVE_HINT, BusyError, ConflictError, NokvError, UnreachableError
from nokv.client.routing.retry import Failure, learn
from nokv.commits.requests import RegionRequest, is_temporary
from nokv.proto.control import RegionRoute
from nokv.proto.errors import REMEDY, EpochNotMatch, KeyIsLocked, Remedy
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.region import printable
from nokv.proto.waiting.reservations import HOLD_MS_MAX, RESERVED_KEYS_MAX, ReserveReply, ReserveRequest

REDIRECTS_MAX: Final = 2
"""How many redirects the wait for a reservation follows. After more redirects, the attempt begins without the
reservation, and its own requests find the leaders."""
TICK_S: Final = 0.15
"""A leader may answer this much later than asked, because an idle worker checks deadlines once in each tick."""
SINGLE_WRITE_WAIT_S: Final = 1.0
"""Longest wait of a single write for reservations. A queue of slow transactions must not make the write time out."""
UPDATE_WAIT_S: Final = 0.35
"""The longest time for one call of `wait_for_updates`. Between two such waits, the commit checks for a deadlock
(`Precedence.waits_for`)."""
RENEW_S: Final = HOLD_MS_MAX / 4000


class FailedRound(Enum):
    """What to do after a round in which a region has not replied."""

    REPEAT = "the next round may reach the leaders"
    GIVE_UP = "a leader does not answer, or has no queues"


def _waits_behind_others(reply: ReserveReply) -> bool:
    """Whether older reservations, and not a lock, keep a region from granting the keys."""
    return bool(reply.contended) and not reply.granted and reply.lock is None


class Reservations(Forkable):
    """The reservations of one client."""

    def __init__(self, sender: RequestSender, oracle: AsyncOracle, resolver: LockResolver) -> None:
        self._net = sender.net
        self._sender = sender
        self._cache = sender.cache
        self._oracle = oracle
        self._resolver = resolver
        self._release_task = AsyncBackgroundTask(sender.net, self._send_releases)
        self._renewals: Renewals[Reservation, Renewal] = Renewals(sender.net, self._renew)
        self.hot_keys = HotKeys()
        self.begin_anew()
        sender.net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable. The parent releases its reservations."""
        self._unused: deque[Reservation] = deque()

    # ---- transactions -----------------------------------------------------------------------------------------------

    def can_queue(self, allowed_s: float) -> bool:
        """Whether a call that may take `allowed_s` seconds can wait for a reservation. A call that cannot wait gets no
        turn in the queue, so its commit should not give way to other transactions."""
        return allowed_s > 2 * TICK_S and not is_nested()

    async def acquire(self, ctx: CallContext, reservation: Reservation) -> bool:
        """Wait until the keys are reserved, and return whether they are. The wait ends early enough to leave time for
        the attempt.

        Raises:
            ConflictError: older transactions have used the keys for all that time.
            NokvError: the oracle did not answer before the deadline, or the client was closed.
        """
        left_s = ctx.deadline - self._net.now()
        reservation.begin_attempt(left_s)
        if reservation.is_renewed:
            await self._prepare_renewals(ctx, reservation)
        # A commit that runs out of time leaves locks, which would delay the whole queue until they expire. So stop
        # waiting while there is still time for the attempt.
        until = ctx.deadline - min(reservation.needed_s, left_s / 2)
        outcome = await self._wait(ctx, reservation, reservation.hold_ms, until)
        if outcome is WaitOutcome.STILL_QUEUED:
            key = min(reservation.contended)
            raise ConflictError(f"too many older transactions wait for {printable(key)} ({RESERVE_HINT})", key=key)
        # Start the renewals even without a grant, because they also reserve the keys at a leader that was unreachable.
        if reservation.is_renewed and reservation.trace:
            parts_sent = reservation.parts if outcome is WaitOutcome.GRANTED else 0
            last_s = self._net.now() + (self._sender.config.reserve_timeout or math.inf) - HOLD_MS_MAX / 1000
            self._renewals.add(reservation, Renewal(min(ctx.deadline, last_s), parts_sent))
        return outcome is WaitOutcome.GRANTED

    async def keep(self, reservation: Reservation) -> None:
        """Renew a reservation until the caller is cancelled or the client is closed."""
        try:
            reservation.strictness = Strictness.STRICT
            reservation.is_renewed = True
            self._renewals.add(reservation, Renewal(math.inf, 0))
            self._renewals.wake()
            while not self._net.is_closing:
                await self._net.sleep(RENEW_S)
        finally:
            self.release(reservation)

    def end_renewals(self, reservation: Reservation) -> None:
        """Let a reservation expire unless a further attempt acquires it."""
        self._renewals.remove(reservation)

    def release(self, reservation: Reservation, written: Collection[bytes] = ()) -> None:
        """End a reservation. `written` has the keys that the call has committed."""
        self._renewals.remove(reservation)
        outlasts_writes = reservation.ranges or reservation.is_renewed
        if reservation.is_queued and (outlasts_writes or not all(key in written for key in reservation.keys)):
            reservation.is_queued = False
            self._unused.append(reservation)
            self._release_task.wake()

    async def wait_for_updates(self, ctx: CallContext, keys: Sequence[bytes], start_ts: Ts) -> bool:
        """Wait until the commit of `ctx` is the next one that may lock these keys. Returns False if its turn has not
        come yet.

        Raises:
            NokvError: as `acquire`.
        """
        if ctx.reservation is not None and not set(keys).isdisjoint(ctx.reservation.keys):
            return False  # the new reservation would wait behind the reservation of the same call
        reservation = Reservation(keys)
        # Queue with the call's first timestamp, so that a repeated attempt keeps its rank. The priority also identifies
        # a reservation, so add 1 to distinguish this reservation from the call's own reservation.
        reservation.priority = Ts((start_ts if ctx.reservation is None else ctx.reservation.priority or start_ts) + 1)
        until = min(self._net.now() + UPDATE_WAIT_S, ctx.deadline)
        return await self._wait(ctx, reservation, HOLD_MS_MIN, until) is WaitOutcome.GRANTED

    # ---- single writes ----------------------------------------------------------------------------------------------

    async def wait_for_turn(self, ctx: CallContext, failure: Failure) -> None:
        """Wait until a blind write should be repeated. The write queues for a locked or reserved key, so call
        `end_turn` afterwards.

        Raises:
            NokvError: a retry cannot help, or the deadline has passed.
        """
        decision = await self._sender.handle_failure(ctx, failure)
        delay_s = decision.delay_s
        if decision.lock is not None:
            delay_s = await self._wait_for_lock(ctx, decision.lock)
        elif decision.reserved:
            delay_s = await self._wait_for_reserved(ctx, decision.reserved, delay_s)
        if delay_s:
            await self._sender.pause(ctx, delay_s)

    def end_turn(self, ctx: CallContext) -> None:
        """Release what `wait_for_turn` has reserved."""
        if ctx.reservation is not None:
            self.release(ctx.reservation)

    async def _wait_for_lock(self, ctx: CallContext, lock: KeyIsLocked) -> float:
        """Handle a lock that a single write has met. Returns how long to wait before the next attempt (seconds).

        When the write meets a lock for the second time, it reserves its key. Otherwise a series of transactions could
        lock the key again before each attempt.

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

        In its first wait, the write does not hold the key (`hold_ms` is 0). So all waiting writes continue together
        when the older reservations have ended.

        Raises:
            NokvError: as `acquire`.
        """
        hold_ms = 0 if ctx.reservation is None else HOLD_MS_MIN
        ctx.reservation = ctx.reservation or Reservation()
        return 0.0 if await self._wait_for_key(ctx, ctx.reservation, key, hold_ms) else delay_s

    async def _wait_for_key(self, ctx: CallContext, reservation: Reservation, key: bytes, hold_ms: int) -> bool:
        reservation.keys = (key,)
        if reservation.strictness is Strictness.NEXT:
            reservation.strictness = Strictness.STRICT
        until = ctx.started + min(SINGLE_WRITE_WAIT_S, (ctx.deadline - ctx.started) / 2)
        return await self._wait(ctx, reservation, hold_ms, until) is WaitOutcome.GRANTED

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def _wait(self, ctx: CallContext, reservation: Reservation, hold_ms: int, until: float) -> WaitOutcome:
        """Ask the leaders in rounds until all of them have granted the reservation."""
        if is_nested() or until - self._net.now() <= TICK_S:
            return WaitOutcome.NO_QUEUE
        reservation.priority = reservation.priority or await self._oracle.get_timestamp(ctx)
        reservation.trace = reservation.trace or ctx.trace
        ctx.has_queued_for_keys = True
        own = ctx.child(f"{ctx.name}/reserve", self._net.now())
        own.deadline = until

        redirects = 0
        outcome = WaitOutcome.NO_QUEUE
        strict = reservation.strictness is Strictness.STRICT
        part = 0
        with suppress(UnreachableError, BusyError):
            while redirects <= REDIRECTS_MAX and until - self._net.now() > TICK_S:
                outcome = WaitOutcome.NO_QUEUE
                replies = await self._ask(own, reservation, part, hold_ms, strict=strict)
                if replies is FailedRound.GIVE_UP:
                    return outcome
                if replies is FailedRound.REPEAT:
                    if not reservation.is_renewed:
                        redirects += 1
                    continue

                reservation.waited_s = self._net.now() - own.started
                for reply in replies:
                    reservation.contended.update(reply.contended)
                if all(reply.granted for reply in replies):
                    part += 1
                    if part >= reservation.parts:
                        reservation.granted(hold_ms)
                        return WaitOutcome.GRANTED
                    self._renewals.add(reservation, Renewal(ctx.deadline, None))

                if any(map(_waits_behind_others, replies)):
                    outcome = WaitOutcome.STILL_QUEUED
                if locks := [reply.lock for reply in replies if reply.lock is not None]:
                    # The owner of a live lock may have to write a reserved key before it can remove the lock. A strict
                    # reservation would refuse that write, so stop being strict if a lock is still live.
                    strict &= not await self._resolver.resolve(own, locks)
        self.release(reservation)
        return outcome

    async def _ask(
        self, ctx: CallContext, reservation: Reservation, part: int, hold_ms: int, *, strict: bool, waits: bool = True
    ) -> list[ReserveReply] | FailedRound:
        """Send one round, and return the replies of all regions."""
        first = part * RESERVED_KEYS_MAX
        groups = await self._sender.group_by_region(ctx, reservation.keys[first : first + RESERVED_KEYS_MAX])
        now = self._net.now()
        wait_ms = max(0, min(reservation.wait_ms, int((ctx.deadline - now - TICK_S) * 1000))) if waits else 0
        if hold_ms and len(groups) > 1:
            # Hold the keys longer, because the attempt begins only when the slowest region has granted its keys.
            hold_ms = min(HOLD_MS_MAX, hold_ms + WAIT_MS_MIN)
        due = min(ctx.deadline, now + wait_ms / 1000 + ATTEMPT_S)
        terms = reservation.priority, wait_ms, hold_ms, strict, reservation.ranges, part, reservation.is_renewed
        trace = reservation.trace
        requests = [
            RegionRequest(Kind.KV_RESERVE, route, ReserveRequest(route.region.epoch, tuple(keys), *terms), trace)
            for route, keys in groups
        ]
        was_queued = reservation.is_queued
        reservation.is_queued = True  # set before sending, so that `release` also works after a cancellation
        exchanges = await self._sender.send_all(ctx, requests, due=due)
        reservation.is_queued = was_queued or any(one.answer[0] != Kind.ERROR for one in exchanges)
        if not (failed := [one for one in exchanges if one.answer[0] != Kind.OK]):
            return [cast("ReserveReply", one.result) for one in exchanges] or FailedRound.REPEAT
        if reservation.is_renewed and all(is_temporary(one.result) for one in failed):
            await self._sender.recover(ctx, failed)
            return FailedRound.REPEAT
        for request, result, store_id, answer in failed:
            learn(self._cache, route=request.route, store_id=store_id, answer=answer)
            if answer[0] != Kind.ERROR or REMEDY[type(result)] is not Remedy.REROUTE:
                return FailedRound.GIVE_UP
        return FailedRound.REPEAT

    # ---- renewals and releases --------------------------------------------------------------------------------------

    async def _prepare_renewals(self, ctx: CallContext, reservation: Reservation) -> None:
        """Add one key to the reservation for each region that its ranges cover. Requests go only to the regions of
        reserved keys, so a range would otherwise miss some of its regions.

        If a reservation with several parts is still queued, release it first, because its old parts would delay the new
        parts.
        """
        firsts = []
        for start, end in reservation.ranges:
            while not end or start < end:
                firsts.append(start or b"\0")
                if not (start := (await self._sender.route_of(ctx, firsts[-1])).region.end):
                    break
        if firsts:
            reservation.add_keys(firsts, reservation.keys)
        if reservation.parts > 1 and reservation.is_queued:
            await self._ask_known_leaders(ctx, self._requests_without_keys(reservation, 0))

    async def _renew(self) -> float | None:
        now = self._net.now()
        next_s = now + RENEW_S
        renewals = {one: renewal for one, renewal in self._renewals.states.copy().items() if now < renewal.deadline}
        lost = await self._lost_after_renewal(renewals)
        for one, renewal in renewals.items():
            if one in lost and renewal.parts_sent == one.parts:
                renewal.parts_sent = 0
            with suppress(NokvError):
                await self._reserve_again(one, renewal, next_s)
        return max(0.0, next_s - self._net.now()) if self._renewals.states and not self._net.is_closing else None

    async def _lost_after_renewal(self, reservations: Collection[Reservation]) -> Collection[Reservation]:
        """Renew reservations. Returns those that a leader no longer has. A missing answer does not count as a loss."""
        owners = {request: one for one in reservations for request in self._requests_without_keys(one, HOLD_MS_MAX)}
        ctx = self._sender.context("reserve", ATTEMPT_S)
        requests = list(owners)
        lost = set(reservations).difference(owners.values())
        with suppress(NokvError):
            while requests:
                exchanges = await self._sender.send_all(ctx, requests, due=ctx.deadline)
                requests = []
                for request, result, _store_id, (code, _body) in exchanges:
                    if is_temporary(result) and not isinstance(result, EpochNotMatch):
                        requests.append(request)
                    elif code != Kind.OK or not cast("ReserveReply", result).granted:
                        lost.add(owners[request])
                await self._sender.recover(ctx, [one for one in exchanges if is_temporary(one.result)])
        return lost

    async def _reserve_again(self, reservation: Reservation, renewal: Renewal, until: float) -> None:
        """Send a lost reservation to the current leaders again, one part of its keys at a time, without waiting for a
        grant. Stop at `until`, because the parts that the leaders already have must then be renewed."""
        ctx = self._sender.context("reserve", 2 * RENEW_S)
        strict = reservation.strictness is Strictness.STRICT
        while renewal.parts_sent is not None and renewal.parts_sent < reservation.parts:
            if self._renewals.states.get(reservation) is not renewal:
                return
            replies = await self._ask(ctx, reservation, renewal.parts_sent, HOLD_MS_MAX, strict=strict, waits=False)
            if not isinstance(replies, FailedRound):
                renewal.parts_sent += 1
            if replies is FailedRound.GIVE_UP or self._net.now() >= until:
                return

    async def _send_releases(self) -> None:
        requests: list[RegionRequest] = []
        ctx = self._sender.context("release", HOLD_MS_MIN / 1000)
        while self._unused:
            requests += self._requests_without_keys(self._unused.popleft(), 0)
        with suppress(NokvError):  # the client was closed
            await self._ask_known_leaders(ctx, requests)

    async def _ask_known_leaders(self, ctx: CallContext, requests: Sequence[RegionRequest]) -> None:
        """Send requests once. A region without a known leader is not asked, because the search for its leader would
        delay the other requests."""
        known = [request for request in requests if self._cache.endpoint(request.route.leader_store)]
        await self._sender.ask_leaders(ctx, known, min(ctx.deadline, self._net.now() + ATTEMPT_S))

    def _requests_without_keys(self, reservation: Reservation, hold_ms: int) -> list[RegionRequest]:
        """Build a renewal request for each region of a reservation. If `hold_ms` is 0, the requests release the
        reservation."""
        keys = reservation.keys
        at = 0
        routes = list[RegionRoute]()
        while at < len(keys):
            route = self._cache.lookup(keys[at])
            at = at + 1
            if route is not None:
                routes.append(route)
                at = bisect_left(keys, route.region.end, at) if route.region.end else len(keys)
        terms = reservation.priority, 0, hold_ms, reservation.strictness is Strictness.STRICT, (), 0, hold_ms > 0
        return [
            RegionRequest(Kind.KV_RESERVE, route, ReserveRequest(route.region.epoch, (), *terms), reservation.trace)
            for route in routes
        ]
