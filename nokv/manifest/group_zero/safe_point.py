"""Connects the safe point of group 0 with the workers of this node, and advances it while this replica leads.

The manifest process must mediate: only workers know the locks, but they know neither the state of group 0 nor the
regions of other stores.

- The workers get the safe point every PUSH_MS, so that a worker that restarts learns it.
- Only the leader of group 0 proposes changes, and it uses the oracle's clock.
- Workers ask for the status of old transactions. The question goes to the leader of the region that has the
  transaction's primary key. If that leader is unknown, the question is dropped; the worker asks again.

The rules are in `nokv.control.replicated.safe_point`, and `nokv.workers.gc` does the work in the regions.
"""

from typing import Final

from nokv.config import GcSection
from nokv.control.leader.tso import Oracle
from nokv.control.replicated.safe_point import NAME_BYTES_MAX, SafePoint, SafePointSchedule, hold_refusal
from nokv.control.replicated.state import ControlState
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers, Proposal
from nokv.manifest.group_zero.access import own_hold
from nokv.proto import control, errors
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Incarnation, StoreId, Ts, physical_ms
from nokv.proto.replication.link import TO_OWN_STORE, worker_address
from nokv.proto.stats import HOLDS_SHOWN_MAX, GcStats
from nokv.workers.base.effects import Effects
from nokv.workers.replica.replica import Replica

PUSH_MS: Final = 1000
"""Interval in which the safe point is repeated to the workers."""


class SafePointDriver:
    """The safe point on this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: GcSection,
        store_id: StoreId,
        incarnation: Incarnation,
        state: ControlState,
        oracle: Oracle,
        replica: Replica,
        *,
        workers: int,
    ) -> None:
        """`incarnation` identifies this process. When it changes, each worker reports all of its replicas again."""
        self._config = config
        self._store_id: Final = store_id
        self._state: Final = state
        self._oracle: Final = oracle
        self._replica: Final = replica
        self._workers: Final = workers
        self._incarnation: Final = incarnation

        self.schedule: Final = SafePointSchedule(lifetime_ms=config.lifetime_ms, interval_ms=config.interval_ms)
        self._pushed: SafePoint | None = None
        self._next_push_ms = 0

    def apply_settings(self, config: GcSection) -> None:
        """Use other settings from now on."""
        self._config = config
        self.schedule.set_intervals(lifetime_ms=config.lifetime_ms, interval_ms=config.interval_ms)

    def tick(self, effects: Effects, of_roles: dict[str, Ts], now_ms: int) -> list[control.ControlCommand]:
        """Tell the workers the safe point. Returns the commands to propose, or an empty list unless this store runs the
        oracle."""
        safe_point = self._state.safe_point
        if now_ms >= self._next_push_ms or safe_point != self._pushed:
            self._push(effects, safe_point, of_roles, now_ms)
        if not self._oracle.leading:
            return []
        lifetime_ms = self.schedule.lifetime_ms
        if lifetime_ms and self._oracle.clock_ms - lifetime_ms > physical_ms(self._state.tso_ahead):
            # The safe point cannot pass the end of the oracle's window, and an idle oracle reserves no new window. If
            # the oracle were not woken, an idle cluster would never remove the keys that were deleted last, nor the
            # keys that have expired since.
            self._oracle.wake()
        steps = (
            self.schedule.advance(safe_point, self._oracle.clock_ms, now_ms, tso_ahead=self._state.tso_ahead),
            self.schedule.collect(safe_point, self._state.directory, now_ms),
        )
        return [step for step in steps if step is not None]

    def _push(self, effects: Effects, safe_point: SafePoint, of_roles: dict[str, Ts], now_ms: int) -> None:
        self._pushed = safe_point
        self._next_push_ms = now_ms + PUSH_MS
        body = encode_body(control.SafePoints(safe_point.ts, safe_point.collect_ts, self._incarnation, of_roles))
        for worker in range(self._workers):
            effects.local.append((worker_address(worker), encode(Kind.SAFE_POINTS, 0, 0, body)))

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {Kind.HOLD_SAFE_POINT: Handler(control.HoldSafePointRequest, self._hold_for_client)}

    def _hold_for_client(
        self, call: ClientCall, request: control.HoldSafePointRequest
    ) -> Proposal | errors.ErrorDetail:
        if not self._replica.leads:
            return self._replica.not_leader()
        caller = call.caller
        own = own_hold(self._state, caller, request)
        if not isinstance(own, control.HoldSafePointRequest):
            return own
        command = self.hold(own, caller.user)
        return Proposal(command) if isinstance(command, control.HoldSafePoint) else command

    def hold(self, request: control.HoldSafePointRequest, user: str) -> control.HoldSafePoint | errors.ErrorDetail:
        """Validate a request to hold or release the safe point. Return the command to propose, or an error. REQUIRES:
        this replica leads."""
        refusal = hold_refusal(request.name)
        if refusal is not None:
            return refusal
        if not request.ts:
            return control.HoldSafePoint(request.name, request.ts, 0)
        if request.ttl_ms < 1:
            return errors.InvalidArgument("ttl_ms", f"{request.ttl_ms} is below 1")
        if request.ttl_ms > self._config.hold_ttl_ms_max:
            return errors.LimitExceeded("hold_ttl_ms_max", self._config.hold_ttl_ms_max, request.ttl_ms)
        if not 0 < request.ts <= self._state.tso_ahead:
            return errors.InvalidArgument("ts", f"the oracle has not issued timestamp {request.ts}")
        if not self._oracle.leading:
            return errors.ServerIsBusy("the oracle is starting")
        purpose = request.purpose.encode()[:NAME_BYTES_MAX].decode(errors="ignore")
        return control.HoldSafePoint(request.name, request.ts, self._oracle.clock_ms + request.ttl_ms, user, purpose)

    def forward_txn_status(self, request: control.PeerTxnStatusRequest, effects: Effects) -> None:
        """Send a question about an old transaction to the leader of its primary key's region."""
        directory = self._state.directory
        region = directory.at(request.primary)
        leader = StoreId(0) if region is None else directory.leader_of(region.id)
        if region is None or not leader:
            return
        frame = encode(Kind.PEER_TXN_STATUS, 0, region.id, encode_body(request))
        if leader == self._store_id:
            effects.local.append((TO_OWN_STORE, frame))
        else:
            effects.to_store(leader, frame)

    def stats(self) -> GcStats:
        """Values for the status."""
        safe_point = self._state.safe_point
        behind = self.schedule.uncleared_regions(safe_point, self._state.directory) if self._oracle.leading else 0
        holders = len(safe_point.holders)
        lifetime_ms = self.schedule.lifetime_ms
        oldest = tuple(sorted(safe_point.holders, key=lambda hold: hold.ts)[:HOLDS_SHOWN_MAX])
        return GcStats(safe_point.ts, safe_point.collect_ts, holders, safe_point.held_ts, behind, lifetime_ms, oldest)
