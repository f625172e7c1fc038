# Generated from _async/transactions/reservations.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Reserves contended keys at the leaders of their regions, so that the oldest call proceeds and the others wait without
polling. nokv.workers.replica.wait_queues has the rules of the leaders.

- A transaction waits between two attempts, so it holds no locks while it waits. Only updates wait during the commit.
- A reservation only avoids conflicts. If a leader does not answer or belongs to an older version, the call continues
  with its next attempt.
- A leader ends a reservation when it has answered the write of the call. Reservations that no write has used are
  released in the background, and expire if the release is lost.
- The reservation of a long or large attempt is renewed in the background until the attempt ends, and is made again if a
  leader has lost it. A dead client frees its keys within HOLD_MS_MAX, and so does a client whose renewals are late.
"""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, Final

from nokv.client._sync.request_sender import DECODERS, RequestSender
from nokv.client._sync.transactions.locks import LockResolver
from nokv.client.batching.blocking_oracle import BlockingOracle
from nokv.client.call_context import ATTEMPT_S, CallContext
from nokv.client.connections.blocking_background import BlockingBackgroundTask
from nokv.client.connections.blocking_net import RenewTimestamp
from nokv.client.connections.forks import Forkable, restart_after_fork
from nokv.client.connections.link import UNSENT, Answer
from nokv.client.connections.net import BuildBody
from nokv.client.errors import ConflictError, NokvError, UnreachableError
from nokv.client.routing.retry import OnRefusal, RegionRequest, learn
from nokv.client.transactions.contention import (
    HOLD_MS_MIN,
    WAIT_MS_MIN,
    HotKeys,
    Renewal,
    Reservation,
    Strictness,
    WaitOutcome,
    is_nested,
)
from nokv.proto.control import RegionRoute
from nokv.proto.errors import REMEDY, KeyIsLocked, Remedy, decode_error
from nokv.proto.formats import LONG_TXN_FORMAT
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.region import printable
from nokv.proto.waiting.reservations import (
    HOLD_MS_MAX,
    RESERVED_KEYS_MAX,
    ReserveReply,
    ReserveRequest,
    decode_reserve_reply,
)

REDIRECTS_MAX: Final = 2
"""Rounds of one wait that may end with a redirect. After that the attempt itself finds the leaders."""
TICK_S: Final = 0.15
"""A leader may answer this much later than asked, because an idle worker checks deadlines once in each tick."""
SINGLE_WRITE_WAIT_S: Final = 1.0
"""Longest wait of a single write for reservations. A queue of slow transactions must not make the write time out."""
UPDATE_WAIT_S: Final = 0.35
"""How long updates wait in one turn. Between the turns, their commit looks for a deadlock."""
RENEW_S: Final = HOLD_MS_MAX / 4000


class Reservations(Forkable):
    """The reservations of one client."""

    def __init__(self, sender: RequestSender, oracle: BlockingOracle, resolver: LockResolver) -> None:
        self._net = sender.net
        self._sender = sender
        self._cache = sender.cache
        self._oracle = oracle
        self._resolver = resolver
        self._release_task = BlockingBackgroundTask(sender.net, self._send_releases)
        self._renewal_task = BlockingBackgroundTask(sender.net, self._renew)
        self.hot_keys = HotKeys()
        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The parent releases its reservations."""
        self._unused: deque[Reservation] = deque()
        self._renewed: dict[Reservation, float] = {}
        """The reservations to renew, with the deadlines of their calls."""

    # ---- transactions -----------------------------------------------------------------------------------------------

    def can_queue(self, allowed_s: float) -> bool:
        """Whether a call that may take `allowed_s` seconds can wait for a reservation, so that its commit can yield."""
        return allowed_s > 2 * TICK_S and self._sender.older_nodes.allows(Kind.KV_RESERVE) and not is_nested()

    def acquire(self, ctx: CallContext, reservation: Reservation) -> bool:
        """Wait until the keys are reserved. Returns False if they are not, at the latest when the remaining time is
        needed for the attempt.

        Raises:
            ConflictError: older transactions have used the keys for all that time.
            NokvError: the oracle did not answer before the deadline, or the client was closed.
        """
        reservation.begin_attempt(left_s := ctx.deadline - self._net.now())
        if reservation.is_renewed:
            self._prepare_renewals(ctx, reservation)
        # A commit that runs out of time leaves locks, which would delay the whole queue until they expire.
        until = ctx.deadline - min(reservation.needed_s, left_s / 2)
        outcome = self._wait(ctx, reservation, reservation.hold_ms, until)
        if outcome is WaitOutcome.STILL_QUEUED:
            key = min(reservation.contended)
            raise ConflictError(f"too many older transactions wait for {printable(key)}", key=key)
        if reservation.is_renewed and reservation.trace:  # a leader that was missing may come in time
            state = Renewal.HELD if outcome is WaitOutcome.GRANTED else Renewal.LOST
            self._begin_renewals(reservation, state, ctx.deadline)
        return outcome is WaitOutcome.GRANTED

    def keep(self, reservation: Reservation) -> None:
        """Renew a reservation until the caller is cancelled or the client is closed."""
        try:
            reservation.strictness, reservation.is_renewed = Strictness.STRICT, True
            self._begin_renewals(reservation, Renewal.LOST, math.inf)
            self._renewal_task.wake()
            while not self._net.is_closing:
                self._net.sleep(RENEW_S)
        finally:
            self.release(reservation)

    def end_renewals(self, reservation: Reservation) -> None:
        """Let a reservation expire unless a further attempt acquires it."""
        self._renewed.pop(reservation, None)

    def release(self, reservation: Reservation, written: Collection[bytes] = ()) -> None:
        """End a reservation. `written` has the keys that the call has committed."""
        self._renewed.pop(reservation, None)
        outlasts_writes = reservation.ranges or reservation.is_renewed
        if reservation.is_queued and (outlasts_writes or not all(key in written for key in reservation.keys)):
            reservation.is_queued = False
            self._unused.append(reservation)
            self._release_task.wake()

    def wait_for_updates(self, ctx: CallContext, keys: Sequence[bytes], start_ts: Ts) -> bool:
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
        return self._wait(ctx, reservation, HOLD_MS_MIN, until) is WaitOutcome.GRANTED

    # ---- single writes ----------------------------------------------------------------------------------------------

    def call_in_turn(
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
            return self._sender.call(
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

    def _wait_for_lock(self, ctx: CallContext, lock: KeyIsLocked) -> float:
        """Handle a lock that a single write has met. Returns how long to wait before the next attempt (seconds).

        After the first lock the write reserves its key. Otherwise a series of transactions could lock the key again
        before each attempt.

        Raises:
            NokvError: see LockResolver.resolve_one.
        """
        if ctx.reservation is None:
            ctx.reservation = Reservation()
        elif self._wait_for_key(ctx, ctx.reservation, lock.key, HOLD_MS_MIN):
            return 0.0
        return self._resolver.resolve_one(ctx, lock)

    def _wait_for_reserved(self, ctx: CallContext, key: bytes, delay_s: float) -> float:
        """Handle a reserved key that a single write has met. Returns `delay_s` if the key has not become free, else 0.

        At first the write only waits for the older reservations, so that waiting writes continue together.

        Raises:
            NokvError: as `acquire`.
        """
        hold_ms = 0 if ctx.reservation is None else HOLD_MS_MIN
        ctx.reservation = ctx.reservation or Reservation()
        return 0.0 if self._wait_for_key(ctx, ctx.reservation, key, hold_ms) else delay_s

    def _wait_for_key(self, ctx: CallContext, reservation: Reservation, key: bytes, hold_ms: int) -> bool:
        reservation.keys = (key,)
        if reservation.strictness is Strictness.NEXT:
            reservation.strictness = Strictness.STRICT
        until = ctx.started + min(SINGLE_WRITE_WAIT_S, (ctx.deadline - ctx.started) / 2)
        return self._wait(ctx, reservation, hold_ms, until) is WaitOutcome.GRANTED

    # ---- requests ---------------------------------------------------------------------------------------------------

    def _wait(self, ctx: CallContext, reservation: Reservation, hold_ms: int, until: float) -> WaitOutcome:
        """Ask the leaders in rounds until all of them have granted the reservation."""
        if is_nested() or until - self._net.now() <= TICK_S:
            return WaitOutcome.NO_QUEUE
        reservation.priority = reservation.priority or self._oracle.get_timestamp(ctx)
        reservation.trace = reservation.trace or ctx.trace
        own = ctx.child(f"{ctx.name}/reserve", self._net.now())
        own.deadline = until
        redirects, outcome, strict = 0, WaitOutcome.NO_QUEUE, reservation.strictness is Strictness.STRICT
        part = 0
        with suppress(UnreachableError):
            while redirects <= REDIRECTS_MAX and until - self._net.now() > TICK_S:
                outcome = WaitOutcome.NO_QUEUE
                replies = self._ask(own, reservation, part, hold_ms, strict=strict)
                if replies is None:
                    return outcome
                if not replies:
                    redirects += 1
                    continue
                reservation.waited_s = self._net.now() - own.started
                for reply in replies:
                    reservation.contended.update(reply.contended)
                if all(reply.granted for reply in replies):
                    if (part := part + 1) >= self._parts_of(reservation):
                        reservation.granted(hold_ms)
                        return WaitOutcome.GRANTED
                    self._begin_renewals(reservation, Renewal.QUEUED, ctx.deadline)
                if any(reply.contended and not reply.granted and reply.lock is None for reply in replies):
                    outcome = WaitOutcome.STILL_QUEUED
                if locks := [reply.lock for reply in replies if reply.lock is not None]:
                    # The owner of a live lock may have to write a reserved key before it can remove the lock.
                    strict &= not self._resolver.resolve(own, locks)
        self.release(reservation)
        return outcome

    def _ask(
        self, ctx: CallContext, reservation: Reservation, part: int, hold_ms: int, *, strict: bool, waits: bool = True
    ) -> list[ReserveReply] | None:
        """Send one round. Returns the replies of all regions; none after a redirect; or None after another failure."""
        first = part * RESERVED_KEYS_MAX
        groups = self._sender.group_by_region(ctx, reservation.keys[first : first + RESERVED_KEYS_MAX])
        now = self._net.now()
        wait_ms = max(0, min(reservation.wait_ms, int((ctx.deadline - now - TICK_S) * 1000))) if waits else 0
        if hold_ms and len(groups) > 1:
            hold_ms = min(HOLD_MS_MAX, hold_ms + WAIT_MS_MIN)  # another region may answer later
        due = min(ctx.deadline, now + wait_ms / 1000 + ATTEMPT_S)
        terms = reservation.priority, wait_ms, hold_ms, strict, reservation.ranges, part, reservation.is_renewed
        trace = reservation.trace
        requests = [
            RegionRequest(Kind.KV_RESERVE, route, ReserveRequest(route.region.epoch, tuple(keys), *terms), trace)
            for route, keys in groups
        ]
        was_queued, reservation.is_queued = reservation.is_queued, True  # the caller may be cancelled while it waits
        answers = self._sender.ask_leaders(ctx, requests, due)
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

    def _parts_of(self, reservation: Reservation) -> int:
        """An older node would replace each part by the next one."""
        return reservation.parts if self._sender.session.limits.data_format >= LONG_TXN_FORMAT else 1

    # ---- renewals and releases --------------------------------------------------------------------------------------

    def _prepare_renewals(self, ctx: CallContext, reservation: Reservation) -> None:
        """Give a reservation a key in each region of its ranges, and remove parts that would delay its other parts."""
        firsts = []
        for start, end in reservation.ranges:
            while not end or start < end:
                firsts.append(start or b"\0")
                if not (start := (self._sender.route_of(ctx, firsts[-1])).region.end):
                    break
        if firsts:
            reservation.add_keys(firsts, reservation.keys)
        if reservation.parts > 1 and reservation.is_queued:
            self._ask_known_leaders(ctx, self._requests_without_keys(reservation, 0))

    def _begin_renewals(self, reservation: Reservation, state: Renewal, deadline: float) -> None:
        reservation.renewal, self._renewed[reservation] = state, deadline
        if not self._renewal_task.is_sleeping:  # a sleep ends before this renewal is due
            self._renewal_task.wake()

    def _renew(self) -> float | None:
        ctx = self._sender.context("reserve", RENEW_S)
        renewed = {one: one.renewal for one, deadline in self._renewed.copy().items() if ctx.started < deadline}
        is_held = dict.fromkeys(renewed, False)
        if self._sender.session.limits.data_format >= LONG_TXN_FORMAT:  # older nodes need the keys each time
            requests = [(one, request) for one in renewed for request in self._requests_without_keys(one, HOLD_MS_MAX)]
            with suppress(NokvError):
                answers = self._ask_known_leaders(ctx, [request for _, request in requests])
                is_held = dict.fromkeys([one for one, _ in requests], True)
                for (one, _), (code, body) in zip(requests, answers, strict=True):
                    is_held[one] &= code == Kind.OK and ctx.decode(decode_reserve_reply, body).granted
        for one, state in renewed.items():
            if state is Renewal.LOST or (state is Renewal.HELD and not is_held.get(one)):
                self._reserve_again(one)
        return max(0.0, ctx.deadline - self._net.now()) if self._renewed and not self._net.is_closing else None

    def _reserve_again(self, reservation: Reservation) -> None:
        """Put all parts into the queues of the present leaders, without waiting for their turn."""
        reservation.renewal, strict = Renewal.LOST, reservation.strictness is Strictness.STRICT
        with suppress(NokvError):
            for part in range(self._parts_of(reservation)):
                ctx, is_wanted = self._sender.context("reserve", ATTEMPT_S), reservation in self._renewed
                if not (is_wanted and self._ask(ctx, reservation, part, HOLD_MS_MAX, strict=strict, waits=False)):
                    return
            reservation.renewal = Renewal.HELD

    def _send_releases(self) -> None:
        requests: list[RegionRequest] = []
        ctx = self._sender.context("release", HOLD_MS_MIN / 1000)
        while self._unused:
            requests += self._requests_without_keys(self._unused.popleft(), 0)
        with suppress(NokvError):  # the client was closed
            self._ask_known_leaders(ctx, requests)

    def _ask_known_leaders(self, ctx: CallContext, requests: Sequence[RegionRequest]) -> list[Answer]:
        """The answers to the requests. A region without a known leader is not asked, so that it delays no other."""
        known = [at for at, request in enumerate(requests) if self._cache.endpoint(request.route.leader_store)]
        due = min(ctx.deadline, self._net.now() + ATTEMPT_S)
        answers = dict(
            zip(known, self._sender.ask_leaders(ctx, [requests[at] for at in known], due), strict=True)
        )
        return [answers[at][2] if at in answers else (UNSENT, b"") for at in range(len(requests))]

    def _requests_without_keys(self, reservation: Reservation, hold_ms: int) -> list[RegionRequest]:
        """A renewal, or with `hold_ms` 0 a release, for each region."""
        keys, at, routes = reservation.keys, 0, list[RegionRoute]()
        while at < len(keys):
            route, at = self._cache.lookup(keys[at]), at + 1
            if route is not None:
                routes.append(route)
                at = bisect_left(keys, route.region.end, at) if route.region.end else len(keys)
        terms = reservation.priority, 0, hold_ms, reservation.strictness is Strictness.STRICT, (), 0, hold_ms > 0
        return [
            RegionRequest(Kind.KV_RESERVE, route, ReserveRequest(route.region.epoch, (), *terms), reservation.trace)
            for route in routes
        ]
