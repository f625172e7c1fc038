"""Runs a small commit over several regions for its client, in the worker that leads the region of its primary. The
client then sends one request, and the commits of many clients share passes, messages and syncs.

The coordinator drives the same CommitMachine as a client does, and stores nothing. So locks and their recovery are
unchanged. Several drivers may run one commit at once: a client repeats its request, and a deposed leader continues.

1. All drivers use the client's start_ts and primary, so the log of the primary's region decides once.
2. The other keys are rolled back, and a failure is reported, only after that log has recorded the rollback. If it has a
   commit instead, the reply is a success. A conflict may be the commit of another driver.
3. The commit timestamp lies below `commit_before`, in one phase as in two.
4. The coordinator waits for no lock and no reservation, and repeats no request. It *hands the commit back* instead, and
   also if another region stays silent (PATIENCE_MS). So no two workers wait for each other for ever.
5. It hands nothing back while its own request to decide may take effect.
"""

from collections.abc import Sequence
from typing import Final

from nokv.access.shares import LimitedUsers, Shares
from nokv.commits.attempt import CommitAttempt
from nokv.commits.content import ReadSpans
from nokv.commits.machine import LOCK_TTL_MS, CommitMachine, KeyGroup, Phase
from nokv.commits.requests import RegionRequest, is_temporary
from nokv.proto import coordination, errors, kv
from nokv.proto.control import RegionRoute
from nokv.proto.coordination import CoordinatedRequest
from nokv.proto.errors import ErrorDetail
from nokv.proto.fixed_texts import HANDED_BACK, REFRESH_LIMIT
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId, Ts
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.transactions.relay import Relay

PATIENCE_MS: Final = 500
"""How long a step before the decision may take. It is half of a client's first attempt, so that the client does not
take a silent region for a fault of this leader. A busy region also gets twice its last round trip, because a hand-back
would add to its load."""
TIMESTAMPS_MAX: Final = 3
"""The most commit timestamps that one run takes. Readers can push a commit to a later timestamp again and again."""
RUNNING_MAX: Final = 4096
"""The most commits of one worker. Large requests also count towards its memory for writes."""

_HANDED_BACK: Final = errors.ServerIsBusy(HANDED_BACK)
_UNDECIDED: Final = frozenset({Phase.PREWRITE_OTHERS, Phase.PREWRITE, Phase.TIMESTAMP, Phase.REFRESH})
"""The phases in which no request of the commit can decide it."""


class _SharedDecision:
    """See nokv.commits.machine.Decision. Another driver may commit at any time."""

    is_refused: Final = True
    may_be_repeated: Final = True


_SHARED: Final = _SharedDecision()


class Coordinator:
    """The commits that one worker coordinates. Times are monotonic milliseconds."""

    def __init__(self, host: RegionHost, relay: Relay, users: LimitedUsers) -> None:
        self.host: Final = host
        self.relay: Final = relay
        self._users: Final = users
        self._shares: Final = Shares(RUNNING_MAX)
        self.running: Final[dict[Coordination, str]] = {}
        """The commits without a reply, each with its user."""

    def refusal(self, address: bytes, request: CoordinatedRequest) -> ErrorDetail | None:
        """Why a valid write cannot be coordinated, or None."""
        if request.blind or request.secondaries or request.min_commit_ts:
            return errors.InvalidArgument(
                "blind", "a coordinated commit is blind, or has secondaries or a min_commit_ts"
            )
        if len(request.mutations) > coordination.KEYS_MAX:
            return errors.LimitExceeded("secondaries_max", coordination.KEYS_MAX, len(request.mutations))
        if len(request.leased) > kv.SPANS_MAX:
            return errors.LimitExceeded("spans_max", kv.SPANS_MAX, len(request.leased))
        for route in request.routes:
            if not (GROUP_ZERO < route.region.id < 1 << 63 and 0 <= route.leader_store < 1 << 63):
                return errors.InvalidArgument(
                    "routes", f"region {route.region.id} at store {route.leader_store} was given"
                )
        if not self._shares.allows(self._users.at(address)):
            return errors.ServerIsBusy("the leader coordinates too many commits")
        return None

    def begin(
        self, address: bytes, frame: Frame, request: CoordinatedRequest, replica: Replica, arrived_ms: int, now_ms: int
    ) -> None:
        """Begin an admitted commit. It gets exactly one reply."""
        commit = Coordination(self, address, frame, request, replica, arrived_ms, now_ms)
        user = self.running[commit] = self._users.at(address)
        self._shares.add(user, 1)
        commit.advance(now_ms)

    def end(self, commit: Coordination) -> None:
        """Forget a commit that has its reply."""
        self._shares.add(self.running.pop(commit), -1)

    def tick(self, now_ms: int) -> None:
        """End the commits that have waited too long."""
        if not self.running:
            self.relay.round_trips_ms.clear()
        for commit in tuple(self.running):
            commit.check_time(now_ms)


class Coordination:
    """One run of one commit."""

    def __init__(
        self,
        coordinator: Coordinator,
        address: bytes,
        frame: Frame,
        request: CoordinatedRequest,
        replica: Replica,
        arrived_ms: int,
        now_ms: int,
    ) -> None:
        host = coordinator.host
        self._coordinator: Final = coordinator
        self._relay: Final = coordinator.relay
        self._address: Final = address
        self._request_id: Final = frame.request_id
        self._caller: Final = coordinator.relay.caller(address, frame)
        self._replica: Final = replica
        self._is_disposable: Final = request.is_disposable
        self._deadline_ms: Final = now_ms + frame.deadline_ms
        self._patience_ms: Final = min(PATIENCE_MS, frame.deadline_ms // 2)
        self._sent_ms = now_ms
        self._timestamps = 0

        region = replica.region
        own_store = StoreId(host.config.node.store_id)
        self._own_route: Final = RegionRoute(region, own_store)
        self.routes: Final = [self._own_route, *[_with_known_leader(route, host) for route in request.routes]]
        attempt = CommitAttempt(
            mutations=request.mutations,
            conditions=request.conditions,
            reads=ReadSpans(request.reads, True),
            snapshot_ts=request.start_ts,
            begun_s=(arrived_ms - request.age_ms) / 1000,
            leased=request.leased,
            leased_until=request.leased_until,
            commit_before=request.commit_before,
        )
        self.machine: Final = CommitMachine(
            attempt, _SHARED, None if request.has_two_phases else region, host.config.limits
        )
        self._numbers: list[int] = []
        """The requests of the present round."""
        self._unanswered = 0

    def check_time(self, now_ms: int) -> None:
        """Give up if other regions are silent. The own region answers each request unless its replica has gone."""
        due_ms = self._sent_ms + self._patience_ms + 2 * self._relay.round_trip_ms(self._numbers)
        if self.machine.phase in _UNDECIDED and now_ms >= min(due_ms, self._deadline_ms):
            self._hand_back(now_ms)
        elif now_ms >= self._deadline_ms + 2 * LOCK_TTL_MS:
            self._reply(errors.OutcomeUnknown(self._replica.region_id))

    def advance(self, now_ms: int) -> None:
        """Send the requests of the machine's phase, or the reply."""
        machine = self.machine
        phase = machine.phase
        if phase is Phase.TIMESTAMP and self._timestamps == TIMESTAMPS_MAX:
            self._hand_back(now_ms)
        elif phase is Phase.TIMESTAMP:  # a lookup without a timestamp gets one of its own from the oracle
            self._timestamps += 1
            lookup = kv.LookupRequest(self._own_route.region.epoch, (), Ts(0))
            self._send([RegionRequest(Kind.KV_LOOKUP, self._own_route, lookup)], now_ms)
        elif phase is Phase.DONE:
            self._reply(self._outcome())
        elif phase is Phase.UNKNOWN:
            self._reply(errors.OutcomeUnknown(self._replica.region_id))
        elif (groups := self._groups(machine.keys())) is None:
            assert phase in _UNDECIDED, "later phases have only keys that were sent before"
            self._hand_back(now_ms)
        elif phase is Phase.ONE_PHASE:
            self._send([self._last_request(groups)], now_ms)
        elif machine.is_open or phase is Phase.ROLLBACK_PRIMARY:
            self._send(machine.requests(groups, now_ms / 1000), now_ms)
        else:  # nobody waits for the other keys: whoever meets a lock that is left asks the primary
            for request in machine.requests(groups, now_ms / 1000):
                self._relay.send(self._caller, request, LOCK_TTL_MS, now_ms, None)
            self._reply(self._outcome())

    def _groups(self, keys: Sequence[bytes]) -> list[KeyGroup] | None:
        """The keys by region, in the order of their first keys. Returns None if the leader of a key is not known."""
        groups: dict[int, tuple[RegionRoute, list[bytes]]] = {}
        for key in keys:
            for route in self.routes:
                if route.region.covers(key) and route.leader_store:
                    groups.setdefault(route.region.id, (route, []))[1].append(key)
                    break
            else:
                return None
        return list(groups.values())

    def _last_request(self, groups: Sequence[KeyGroup]) -> RegionRequest:
        last = self.machine.last_request(groups)
        kind, _plain_kind = last.request_kinds()
        body = last.request_body(kind, self._own_route.region.epoch, last.snapshot_ts, last.min_commit_ts)
        return RegionRequest(kind, self._own_route, body)

    def _send(self, requests: Sequence[RegionRequest], now_ms: int) -> None:
        """Begin a round. A rollback may outlast the client's deadline, but nothing that commits."""
        self._end_round()
        is_rollback = self.machine.phase is Phase.ROLLBACK_PRIMARY
        timeout_ms = LOCK_TTL_MS if is_rollback else self._deadline_ms - now_ms
        self._unanswered = len(requests)
        self._sent_ms = now_ms
        for request in requests:
            self.machine.sent(request)
            self._numbers.append(self._relay.send(self._caller, request, timeout_ms, now_ms, self._answered))

    def _end_round(self) -> None:
        if self._unanswered:
            for number in self._numbers:
                self._relay.forget(number)
        self._numbers = []

    # ---- answers ----------------------------------------------------------------------------------------------------

    def _answered(self, request: RegionRequest, result: kv.KvReply | ErrorDetail, now_ms: int) -> None:
        machine = self.machine
        phase = machine.phase
        self._unanswered -= 1
        is_decided = isinstance(result, kv.BatchRollbackReply | errors.AlreadyCommitted)
        if (phase is Phase.ROLLBACK_PRIMARY and not is_decided) or (
            phase not in _UNDECIDED and isinstance(result, errors.OutcomeUnknown)
        ):
            self._reply(errors.OutcomeUnknown(self._replica.region_id))
        elif _is_obstacle(result, phase) or not self._take(request, result):
            self._hand_back(now_ms)
        elif not self._unanswered or machine.phase is not phase:
            self.advance(now_ms)

    def _take(self, request: RegionRequest, result: kv.KvReply | ErrorDetail) -> bool:
        """Tell the machine an answer. Returns False if the commit has met a lock."""
        machine = self.machine
        if machine.phase is Phase.ONE_PHASE:
            if isinstance(result, kv.OnePhaseReply):
                body = request.body
                machine.committed(result.commit_ts, body.secondaries if isinstance(body, kv.DecidingRequest) else ())
            elif isinstance(result, ErrorDetail):
                machine.fail(result)
        elif machine.phase is Phase.TIMESTAMP:
            if not isinstance(result, kv.LookupReply):
                return False
            self._set_timestamp(result.ts)
        else:
            return not machine.answered(request, result)
        return True

    def _set_timestamp(self, ts: Ts) -> None:
        machine = self.machine
        if 0 < machine.attempt.commit_before <= max(ts, machine.commit_ts):
            machine.fail(errors.ReadConflict(machine.primary, machine.attempt.snapshot_ts))  # as in one phase
        else:
            machine.set_timestamp(ts)

    # ---- the end ----------------------------------------------------------------------------------------------------

    def _hand_back(self, now_ms: int) -> None:
        """REQUIRES: no request of this run can decide the commit."""
        machine = self.machine
        if self._is_disposable:
            machine.fail(errors.RolledBack(machine.primary, machine.attempt.snapshot_ts))
            self.advance(now_ms)
        else:
            self._reply(_HANDED_BACK)

    def _outcome(self) -> kv.OnePhaseReply | ErrorDetail:
        """REQUIRES: the log of the primary's region has decided."""
        machine = self.machine
        start_ts = machine.attempt.snapshot_ts
        if machine.commit_ts:
            return kv.OnePhaseReply(machine.commit_ts)
        state = self._replica.machine
        assert isinstance(state, RegionStateMachine)
        if start_ts < state.safe_point:  # garbage collection may have removed the commit of an earlier run
            return errors.SnapshotTooOld(start_ts, state.safe_point)
        return machine.failure or errors.RolledBack(machine.primary, start_ts)

    def _reply(self, result: kv.OnePhaseReply | ErrorDetail) -> None:
        self._end_round()
        self._coordinator.end(self)
        kind = Kind.OK if isinstance(result, kv.OnePhaseReply) else Kind.ERROR
        frame = encode(kind, self._request_id, self._replica.region_id, encode_body(result))
        self._coordinator.host.effects.reply(self._address, self._request_id, frame)


def _is_obstacle(result: kv.KvReply | ErrorDetail, phase: Phase) -> bool:
    """Whether the request has had no effect on the decision, and the client may find a way to commit."""
    if not isinstance(result, ErrorDetail):
        return False
    if is_temporary(result) or isinstance(result, errors.DuplicateRequest):
        return True
    is_too_long = isinstance(result, errors.LimitExceeded) and result.what == REFRESH_LIMIT
    return phase is Phase.ONE_PHASE and (is_too_long or isinstance(result, errors.KeyIsLocked | errors.CommitTsTooLow))


def _with_known_leader(route: RegionRoute, host: RegionHost) -> RegionRoute:
    """A replica in this worker knows the leader better than the client does."""
    replica = host.replicas.get(route.region.id)
    leader = None if replica is None else replica.region.peer(replica.leader)
    if leader is None or leader.store_id == route.leader_store:
        return route
    return RegionRoute(route.region, leader.store_id)
