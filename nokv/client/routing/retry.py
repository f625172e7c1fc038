"""Decides whether a request is sent again, where, and after which delay. Every repetition ends at the deadline of its
call. For locked and reserved keys, precedence.py decides whether a transaction gives up instead.

**Every request** (`classify`):

| answer                                  | what follows                                                             |
|-----------------------------------------|--------------------------------------------------------------------------|
| none in time, or the connection is lost | The next replica is asked at once. The outcome of a write is unknown.    |
| the leader has lost its leadership      | The next replica is asked at once. The outcome of a write is unknown.    |
| not the leader, or the region changed   | The route is corrected, and the request follows it at once.              |
| all replicas have failed                | The routes are loaded again, and the request is sent after a backoff.    |
| busy, throttled, or the key is reserved | The same request is sent after a backoff, or the delay in the answer.    |
| the disk is full                        | The next replica is asked, because the leader hands its regions over.    |
| the key is locked                       | The request is sent again when the lock is resolved.                     |
| a conflict, or an invalid request       | The request fails.                                                       |

A repeated write keeps its start timestamp, by which the store recognises it. So it is applied at most once.

**A commit in one request** may instead continue with other timestamps or in two phases (`WriteStep`). outcome.py says
when it may take a new start timestamp.

**A transaction function** runs again only if its attempt has certainly written nothing (`may_run_again`).
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import Final, NamedTuple

import msgspec

from nokv.client.base.backoff import BACKOFF_S_MAX
from nokv.client.calls.call_context import CallContext, Refusal, RegionAttempts, SkipReason
from nokv.client.calls.contention import note_refusal
from nokv.client.connections.link import LOST_ANSWER, NO_ANSWER, NOT_YET, UNSENT, Answer
from nokv.client.errors import ConflictError, ConnectError, NokvError, ProtocolError, TransientError, error_of
from nokv.client.outcome import Event, Outcome, rules_out
from nokv.client.priority import NO_DISK_WAIT_TRACE
from nokv.client.routing.region_cache import RegionCache
from nokv.client.routing.silent_oracle import LeaderTimestamps
from nokv.commits.requests import RegionRequest
from nokv.proto import errors
from nokv.proto.access import is_throttling
from nokv.proto.control import RegionRoute
from nokv.proto.errors import REMEDY, ErrorDetail, InvalidArgument, Remedy, SnapshotTooOld, decode_error
from nokv.proto.fixed_texts import HANDED_BACK, NO_LEASE, OVERTAKEN, REFRESH_LIMIT, START_TS
from nokv.proto.frame import Kind, trace_text
from nokv.proto.ids import StoreId
from nokv.proto.kv import COMMIT_KINDS, READ_KINDS, STAMPED_KINDS, KvReply
from nokv.proto.waiting.reservations import reserved_key

BUSY_ANSWERS_MAX: Final = 3
"""After this many busy answers, ask other stores who leads. A node also answers "busy" for a worker that is dead or
stuck, and the regions of such a worker get new leaders soon."""
ELECTION_PAUSE_S: Final = 0.25
"""Longest pause while replicas answer but none leads. An election takes a few round trips or an election timeout."""
RESERVED_PAUSE_S: Final = 0.02
"""Longest pause of a write that has met a reserved key and does not queue. The pause is short, because the leader
admits the write's first retry unless the reservation is strict (see `contention.Strictness`)."""
READ_ONLY_KINDS: Final = READ_KINDS | {Kind.TSO, Kind.STORE_LIST, Kind.OPERATIONS, Kind.ACCESS}
"""Requests that change nothing. SCHEDULERS is missing because it can switch schedulers, too."""
ONE_REQUEST_KINDS: Final = STAMPED_KINDS.union(COMMIT_KINDS)
"""The kinds of a commit in one request."""

net_log: Final = logging.getLogger("nokv.net")
txn_log: Final = logging.getLogger("nokv.txn")
for _log in (net_log, txn_log):
    _log.addHandler(logging.NullHandler())

OnRefusal = Callable[[ErrorDetail], None]
"""Receives a refusal before it is handled. May raise an exception to end the call."""


class NextStep(Enum):
    """What to do before the next attempt."""

    RETRY = "retry"
    REFRESH = "load the routes"
    RESOLVE = "resolve the lock"


class RetryDecision(NamedTuple):
    """What to do, and how long to wait first (seconds)."""

    next_step: NextStep
    delay_s: float = 0.0
    lock: errors.KeyIsLocked | None = None
    reserved: bytes = b""
    """The key that an older transaction has reserved."""


class Exchange(NamedTuple):
    """A request with its answer."""

    request: RegionRequest
    result: KvReply | ErrorDetail
    """The decoded answer. A missing answer counts as OutcomeUnknown, and a request that has not left as NotLeader."""
    store_id: StoreId
    answer: Answer


class Failure(NamedTuple):
    """An attempt that has brought no reply."""

    kind: int
    route: RegionRoute
    store_id: StoreId
    answer: Answer
    refusal: ErrorDetail | None
    """None if the store has not answered."""

    @property
    def event(self) -> Event:
        """What the failure means for the outcome of the call."""
        is_unanswered_write = self.answer[0] in (NO_ANSWER, LOST_ANSWER) and self.kind not in READ_ONLY_KINDS
        if is_unanswered_write or isinstance(self.refusal, errors.OutcomeUnknown):
            return Event.LOST
        if isinstance(self.refusal, errors.KeyIsLocked | errors.CommitTsTooLow) or is_handed_back(self.refusal):
            return Event.BLOCKED
        if self.refusal is None:
            return Event.UNSENT
        return Event.RULED_OUT if self.kind in ONE_REQUEST_KINDS and rules_out(self.refusal) else Event.REFUSED


def failure_of(ctx: CallContext, kind: int, route: RegionRoute, store_id: StoreId, answer: Answer) -> Failure:
    """Decode an answer that is no reply.

    Raises:
        ProtocolError: the refusal is malformed.
    """
    ctx.region = route.region.id
    refusal = ctx.decode(decode_error, answer[1]) if answer[0] == Kind.ERROR else None
    return Failure(kind, route, store_id, answer, refusal)


class WriteStep(Enum):
    """What follows after a failed attempt of a commit in one request."""

    USUAL = "`classify` decides"
    PLAIN = "send it with a timestamp of the client, because the leader cannot take one or has no lease"
    NEW_STAMP = "send it again, so that it gets a later commit timestamp"
    NEW_START = "send the blind write with a new start timestamp"
    CONTEND = "wait for the lock and send it again, or give up (precedence.py)"
    TWO_PHASES = "use the general protocol, because one log entry cannot refresh the reads, or the coordinator gives up"
    FAIL = "neither this request nor a duplicate can commit"


def after_refused_write(
    outcome: Outcome, timestamps: LeaderTimestamps, kind: int, detail: ErrorDetail, *, is_blind: bool
) -> WriteStep:
    """Decide how a commit in one request continues."""
    # After a lost answer, the write must keep even a stale start timestamp: the region's refusal does not tell whether
    # the earlier request was applied.
    reason = getattr(detail, "reason", "")
    needs_new_start = (is_stale(detail) and outcome is not Outcome.UNKNOWN) or reason == OVERTAKEN
    if kind in STAMPED_KINDS and (timestamps.learn(detail) or (is_blind and needs_new_start) or reason == NO_LEASE):
        return WriteStep.PLAIN
    match detail:
        case errors.KeyIsLocked() if not is_blind:
            return WriteStep.CONTEND
        case errors.CommitTsTooLow():
            return WriteStep.NEW_STAMP
        case errors.LimitExceeded() if detail.what == REFRESH_LIMIT:
            return WriteStep.TWO_PHASES
        case errors.ServerIsBusy() if is_handed_back(detail):
            return WriteStep.TWO_PHASES
        case errors.WriteConflict() | errors.RolledBack() if is_blind:
            return WriteStep.NEW_START
    return WriteStep.FAIL if rules_out(detail) else WriteStep.USUAL


def may_run_again(error: NokvError) -> bool:
    """Whether a new attempt of a transaction is safe and may succeed."""
    return isinstance(error, TransientError) and error.outcome == "not_applied"


def is_handed_back(detail: ErrorDetail | None) -> bool:
    """Whether a coordinator has left the commit to the client. Its keys may have locks."""
    return isinstance(detail, errors.ServerIsBusy) and detail.reason == HANDED_BACK


def is_stale(detail: ErrorDetail) -> bool:
    """Whether a write was refused for its start_ts: the oracle's clock has jumped, or the cluster was founded again."""
    return isinstance(detail, SnapshotTooOld) or (isinstance(detail, InvalidArgument) and detail.field == START_TS)


def classify(ctx: CallContext, cache: RegionCache, failure: Failure) -> RetryDecision:
    """Update the cache after a failed attempt, and decide the next step.

    Raises:
        NokvError: a retry cannot help.
    """
    _kind, route, store_id, (code, _body), detail = failure
    ctx.nodes_seen[store_id] = None
    tried = ctx.attempts_in(route.region.id)
    tried.asked(store_id, route.region)

    if detail is not None:
        cause = error_of(detail)
        if not isinstance(detail, errors.NotLeader | errors.EpochNotMatch | errors.ShuttingDown):
            ctx.met_leader = True
            is_cause = isinstance(detail, errors.DiskFull | errors.ServerIsBusy)
            tried.refusal = Refusal(store_id, cause) if is_cause else None
        decision = _after_refusal(ctx, cache, route=route, store_id=store_id, tried=tried, detail=detail, cause=cause)
    elif code in (UNSENT, NO_ANSWER, LOST_ANSWER):
        decision, cause = _after_no_answer(ctx, cache, failure, tried)
        if tried.refusal is not None and tried.refusal.store_id == store_id and not _is_timeout(failure.answer):
            tried.refusal = None
    else:
        raise ctx.failed(ProtocolError(f"a reply has the unexpected kind {code}"))

    if decision.delay_s:
        tried.paused()
    ctx.retrying(cause, decision.delay_s)
    if tried.refusal is not None:
        ctx.last = tried.refusal.error
    log = txn_log if decision.lock is not None else net_log
    log.debug(
        "%s: attempt %d, region %d at store %d: %s; next: %s in %.3f s, trace %s",
        ctx.name, ctx.attempts, route.region.id, store_id, type(cause).__name__ + "/" + cause.code,
        decision.next_step.value, decision.delay_s, trace_text(ctx.trace),
    )  # fmt: skip
    return decision


def learn(cache: RegionCache, *, route: RegionRoute, store_id: StoreId, answer: Answer) -> None:
    """Update the routes after a failed attempt, without deciding the next step."""
    code, body = answer
    if _is_timeout(answer):
        cache.timed_out(route, store_id)
    if code in (UNSENT, NO_ANSWER, LOST_ANSWER):
        cache.leader_unreachable(route, store_id)
    elif code == Kind.ERROR:
        with suppress(msgspec.MsgspecError):
            _learn_refusal(cache, route, store_id, decode_error(body))


def _is_timeout(answer: Answer) -> bool:
    """Whether an attempt has waited in vain for the reply or for the handshake."""
    return answer[0] == NO_ANSWER or (answer[0] == UNSENT and answer[1].startswith(NOT_YET))


def _learn_refusal(cache: RegionCache, route: RegionRoute, store_id: StoreId, detail: ErrorDetail) -> None:
    match detail:
        case errors.NotLeader():
            cache.not_leader(route, store_id, detail)
        case errors.EpochNotMatch():
            cache.epoch_not_match(detail, route)
        case errors.ShuttingDown():
            cache.leader_unreachable(route, store_id)


def _after_no_answer(
    ctx: CallContext, cache: RegionCache, failure: Failure, tried: RegionAttempts
) -> tuple[RetryDecision, NokvError]:
    _kind, route, store_id, answer, _refusal = failure
    code, reason = answer
    text = reason.decode(errors="replace")
    # The deadline may cut off the last request of a wait for a reserved key. Keep the conflict in the message, because
    # the conflict is the real cause.
    if isinstance(ctx.last, ConflictError):
        text += f"; before that: {ctx.last}"
    cause = ConnectError(text, outcome="unknown" if failure.event is Event.LOST else "not_applied")

    if code != UNSENT:
        ctx.met_leader = True  # the store received the request, so it may lead
    if code == NO_ANSWER:
        ctx.note_timeout()
    if _is_timeout(answer):
        cache.timed_out(route, store_id)
    cache.leader_unreachable(route, store_id)
    tried.skipped[store_id] = SkipReason.NO_ANSWER
    return _next_store(ctx, cache, route, tried), cause


def _after_refusal(
    ctx: CallContext,
    cache: RegionCache,
    *,
    route: RegionRoute,
    store_id: StoreId,
    tried: RegionAttempts,
    detail: ErrorDetail,
    cause: NokvError,
) -> RetryDecision:
    match REMEDY[type(detail)]:
        case Remedy.REROUTE:
            return _reroute(ctx, cache, route=route, store_id=store_id, tried=tried, detail=detail)
        case Remedy.BACK_OFF:
            if isinstance(detail, errors.DiskFull):
                if ctx.trace & NO_DISK_WAIT_TRACE:
                    raise ctx.failed(NokvError(str(cause), code=cause.code))
                tried.skipped[store_id] = SkipReason.DISK_FULL
                return _next_store(ctx, cache, route, tried)
            if isinstance(detail, errors.FormatTooLow) and (detail.outdated or detail.silent):
                raise ctx.failed(cause)  # without such stores, the node may only have to learn the format
            if key := reserved_key(detail):
                note_refusal()
                tried.reserved_answers += 1
                delay_s = ctx.backoff(at_most_s=RESERVED_PAUSE_S) if tried.reserved_answers > 1 else 0.0
                return RetryDecision(NextStep.RETRY, delay_s, reserved=key)
            if is_throttling(detail):
                return RetryDecision(NextStep.RETRY, (detail.retry_after_ms + 1) / 1000)
            if isinstance(detail, errors.ServerIsBusy):
                _count_busy_answer(cache, route, store_id, tried)
            return RetryDecision(NextStep.RETRY, ctx.backoff(getattr(cause, "retry_after", 0.0)))
        case Remedy.RESOLVE:
            assert isinstance(detail, errors.KeyIsLocked)
            return RetryDecision(NextStep.RESOLVE, lock=detail)
        case Remedy.RETRY_SAME:  # the store has lost its leadership, or the quorum
            cache.leader_unreachable(route, store_id)
            tried.skipped[store_id] = SkipReason.NOT_LEADER
            return _next_store(ctx, cache, route, tried)
        case Remedy.RETRY_TXN | Remedy.FAIL:
            if isinstance(detail, errors.DeadlineExceeded):
                return RetryDecision(NextStep.RETRY, ctx.backoff())
            raise ctx.failed(cause)


def _count_busy_answer(cache: RegionCache, route: RegionRoute, store_id: StoreId, tried: RegionAttempts) -> None:
    """After several busy answers, ask a follower who leads. If the leader is alive, the follower redirects to it."""
    tried.busy_answers += 1
    if tried.busy_answers % BUSY_ANSWERS_MAX == 0:
        cache.leader_unreachable(route, store_id)
        tried.skipped[store_id] = SkipReason.BUSY


def _reroute(
    ctx: CallContext,
    cache: RegionCache,
    *,
    route: RegionRoute,
    store_id: StoreId,
    tried: RegionAttempts,
    detail: ErrorDetail,
) -> RetryDecision:
    _learn_refusal(cache, route, store_id, detail)
    match detail:
        case errors.NotLeader(leader_store=leader):
            tried.skipped[store_id] = SkipReason.NOT_LEADER
            if leader and tried.skipped.get(leader) in (SkipReason.NOT_LEADER, SkipReason.BUSY):
                del tried.skipped[leader]  # it may have been elected since it refused
                if not tried.may_follow(leader):
                    return RetryDecision(NextStep.RETRY, ctx.backoff())
        case errors.EpochNotMatch():
            latest = cache.current(route)
            if detail.regions and (latest is None or latest.region.epoch != route.region.epoch):
                # A replica on an unknown store means that our list of stores is old. Load a new one now, while a store
                # of the old list can still be reached.
                unknown = latest is not None and any(not cache.endpoint(peer.store_id) for peer in latest.region.peers)
                return _follow(ctx, tried, NextStep.REFRESH if unknown else NextStep.RETRY)
            # The node does not have the region, or only an older version of it.
            tried.skipped[store_id] = SkipReason.NO_REGION
        case errors.ShuttingDown():
            tried.skipped[store_id] = SkipReason.NOT_LEADER
        case _:  # StaleCommand: the leader will answer the next attempt with the new epoch
            return _follow(ctx, tried, NextStep.RETRY)
    return _next_store(ctx, cache, route, tried)


def _next_store(ctx: CallContext, cache: RegionCache, route: RegionRoute, tried: RegionAttempts) -> RetryDecision:
    """Ask the next store at once. If all stores have failed, load the routes and start again."""
    latest = cache.current(route)
    if latest is not None and cache.pick(latest, tried):
        return RetryDecision(NextStep.RETRY)
    if SkipReason.NO_REGION in tried.skipped.values():
        cache.forget(route)
    may_elect = SkipReason.NOT_LEADER in tried.skipped.values()
    tried.skipped.clear()
    return RetryDecision(NextStep.REFRESH, ctx.backoff(at_most_s=ELECTION_PAUSE_S if may_elect else BACKOFF_S_MAX))


def _follow(ctx: CallContext, tried: RegionAttempts, next_step: NextStep) -> RetryDecision:
    """Retry at once with the updated routes. Wait only after many redirects in a row."""
    return RetryDecision(next_step, 0.0 if tried.may_follow() else ctx.backoff())
