"""Runs the planner (nokv.control.planner) while this replica leads group 0, sends the requests of its operations, and
answers administrators. A pass pauses every SLICE_US, so that the process issues timestamps meanwhile.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from nokv.access.rights import Caller
from nokv.config import NodeConfig
from nokv.control.cluster_view import (
    ClusterView,
    Worker,
)
from nokv.control.execution.added_learners import AddedLearners
from nokv.control.execution.operations import Operation
from nokv.control.execution.steps import (
    AddLearner,
    MoveToWorker,
    StepRequest,
    describe,
)
from nokv.control.leader.voters import control_voters_wanted
from nokv.control.observations.starvation import PAUSE_MS_MIN
from nokv.control.planner import INTERVAL_MS_PER_REGION, Planner
from nokv.control.replicated.state import ControlState
from nokv.control.schedulers import SCHEDULERS, configured_switches
from nokv.control.schedulers.common import voters_wanted
from nokv.control.schedulers.stalled_repairs import stalled_repairs
from nokv.control.stores.heartbeats import Heartbeats
from nokv.control.work import Work, finish
from nokv.events.attempts import without_counts
from nokv.events.cluster import WORKER_STARVED, WORKER_TRIED_AGAIN
from nokv.events.journal import EventType, Journal
from nokv.events.regions import OPERATION_DONE, OPERATION_FAILED, OPERATION_PLANNED, OPERATION_STEP_FAILED
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers, Outcome
from nokv.manifest.group_zero.cluster_reader import ClusterReader
from nokv.manifest.heartbeat_parts import HeartbeatPart
from nokv.manifest.moves.worker_moves import WorkerMoves
from nokv.manifest.stores.labels import StoreLabels
from nokv.proto import errors
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import StoreId, Term, WorkerId
from nokv.proto.placement.moves import MoveWorkerReply, MoveWorkerRequest
from nokv.proto.placement.scheduling import (
    MissingReplicas,
    OperationsReply,
    OperationsRequest,
    OperationState,
    OperationStep,
    PrepareLoadReply,
    PrepareLoadRequest,
    Replication,
    SchedulersReply,
    SchedulersRequest,
    SchedulerStatus,
    decode_outcome,
    decode_step,
)
from nokv.proto.replication.link import TO_OWN_STORE
from nokv.proto.replication.region_changes import ChangeRefusalReason
from nokv.proto.stats import WorkerPause
from nokv.region.spread import Spread
from nokv.workers.base.effects import Effects
from nokv.workers.region_changes.causes import is_redirect, is_usual_wait, refusal_cause, shortened
from nokv.workers.region_changes.scheduler_steps import outcome_frame
from nokv.workers.replica.replica import Replica

TERM_SHIFT: Final = 24
"""The high bits of an operation id are the leader's term, so no two leaders use the same id."""
STEP_SHIFT: Final = 8
"""The number of a step has the operation id in its high bits and the step's index in its low bits."""
LEARNER_LIST_MS_MAX: Final = 60_000
"""Store heartbeats list the learners that schedulers have added (nokv.control.execution.added_learners). A new leader
of group 0 uses these lists only from heartbeats that are at most this old."""
SUCCESSION_MS: Final = 5_000
"""A former leader of group 0 lists the pauses of workers for this long, so that its successor finds them."""
REASONS_MAX: Final = 8
"""Maximum number of reasons for missing replicas in the node's status, which every store heartbeat contains."""
SLICE_US: Final = 2_000
"""Time after which a pass pauses at its next yield."""

_move_request: Final = msgspec.msgpack.Decoder(MoveWorkerRequest)
_move_reply: Final = msgspec.msgpack.Decoder(MoveWorkerReply)


class SchedulerDriver:
    """The schedulers and their queue on this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        state: ControlState,
        replica: Replica,
        heartbeats: Heartbeats,
        moves: WorkerMoves,
        journal: Journal,
        stopwatch_us: Callable[[], int],
    ) -> None:
        self.settings = config.schedule
        """Can be replaced while the node runs."""
        self._store_id: Final = StoreId(config.node.store_id)
        self._voters_max: Final = config.manifest.voters_max
        self._state: Final = state
        self._replica: Final = replica
        self._heartbeats: Final = heartbeats
        self._labels: Final = StoreLabels(state, heartbeats)
        self._moves: Final = moves
        self._journal: Final = journal
        self._stopwatch_us: Final = stopwatch_us
        self.learners: Final = AddedLearners()
        self._reader: Final = ClusterReader(config, state, replica, heartbeats, self.learners, self._pending)
        self._planner: Final = Planner(self._reader, self, self.settings)

        self._term: Term | None = None
        """The term in which the planner runs. None unless this replica leads."""
        self._pass: Work[None] | None = None
        self._requests: Final[list[tuple[StoreId, bytes]]] = []
        """The requests that the pass has made since its last pause, as (receiving store, frame). `resume` sends
        them."""
        self._led_ms = 0
        """The last time at which this store led group 0."""
        self._next_judgement_ms = 0
        self._own_stalled: tuple[StoreId, ...] = ()

    def _pending(self) -> tuple[Operation, ...]:
        return self._planner.queue.pending()

    @property
    def missing(self) -> tuple[MissingReplicas, ...]:
        """Why regions lacked replicas in the last pass. Empty unless this replica leads."""
        return () if self._term is None else self._planner.missing

    @property
    def stalled(self) -> tuple[StoreId, ...]:
        """See NodeStatus.stalled_repairs."""
        return self._own_stalled if self._term is None else self._planner.stalled

    @property
    def may_hand_over(self) -> bool:
        """See Planner."""
        return self._term is not None and self._planner.may_hand_over

    @property
    def starved(self) -> tuple[tuple[StoreId, WorkerId, float], ...]:
        """See NodeStatus.starved."""
        return tuple((worker.store, worker.id, share) for worker, share in self._planner.starvation.starved.items())

    def pauses(self, now_ms: int) -> tuple[WorkerPause, ...]:
        """See NodeStatus.pauses."""
        return self._planner.starvation.pauses(now_ms)

    def replication(self) -> Replication:
        """See NodeStatus.replication."""
        stores = self._state.stores()
        staying = tuple(info.id for info in stores if self._reader.is_up(info))
        spread = Spread(self._labels.all(), self.settings.leader_zone)
        return Replication(
            staying=staying,
            leaving=tuple(info.id for info in stores if info.id not in staying),
            replicas=self.settings.replicas,
            region_voters=voters_wanted(len(staying), self.settings.replicas),
            control_voters=control_voters_wanted(staying, spread, self._voters_max),
            missing=self.missing[:REASONS_MAX],
            copies=None if self._term is None else self._planner.copies.progress,
        )

    def note_timestamp_request(self, store_id: StoreId, now_ms: int) -> None:
        """Count a request that the oracle serves for a region leader on a store."""
        self._planner.placement.oracle.note_request(store_id, now_ms)

    def better_leader(self, now_ms: int) -> StoreId | None:
        """The store that should lead group 0 instead of this store, if any."""
        leader = self._replica.not_leader().leader_store
        return self._planner.choose_leader(leader, now_ms, is_leading=self._term is not None)

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        return HeartbeatPart(added_learners=self.learners.all())

    # ---- time -------------------------------------------------------------------------------------------------------

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Run the schedulers if it is time, and send the requests that are due."""
        self.learners.forget_ended(self._state.directory.get, now_ms)
        planner = self._planner
        if self._term is not None and (not self._replica.serves_reads or self._term != self._replica.term):
            self._end(now_ms)
        if not self._replica.serves_reads:
            if now_ms - self._led_ms > SUCCESSION_MS:
                planner.starvation.begin()
            self._judge_own_repair(now_ms)
            return

        self._led_ms = now_ms
        if self._term is None:
            self._begin(now_ms)
        if planner.settings is not self.settings:
            self._pass = None
            planner.apply_settings(self.settings, now_ms)
        if self._pass is None:
            self._pass = planner.run_pass(now_ms)
            self.resume(effects)

    def _begin(self, now_ms: int) -> None:
        self._term = self._replica.term
        self._reader.begin(now_ms)
        self._planner.begin(self.settings, now_ms, first_id=(self._term << TERM_SHIFT) + 1)
        for info in self._state.stores():
            seen = self._heartbeats.store(info.id)
            if seen is not None and now_ms - seen.seen_ms <= LEARNER_LIST_MS_MAX:
                self.learners.add(seen.heartbeat.added_learners, now_ms)
            if seen is not None and now_ms - seen.seen_ms <= PAUSE_MS_MIN:
                self._planner.starvation.inherit(seen.heartbeat.node.pauses, seen.seen_ms)

    def _end(self, now_ms: int) -> None:
        for operation in self._pending():
            self._log_end(OPERATION_FAILED, operation, now_ms, cause="this node no longer leads the control plane")
        self._term = None
        self._pass = None
        self._own_stalled = self._planner.stalled
        self._reader.end()

    def _judge_own_repair(self, now_ms: int) -> None:
        """Set `stalled` on a node that does not lead. The leader knows more obstacles."""
        seen = self._heartbeats.store(self._store_id)
        wanted = () if seen is None else seen.heartbeat.repairs.wanted
        if not wanted:
            self._own_stalled = ()
        elif now_ms >= self._next_judgement_ms:
            self._next_judgement_ms = now_ms + max(self.settings.interval_ms, INTERVAL_MS_PER_REGION * len(wanted))
            stores = {info.id: self._reader.store_view(info, now_ms) for info in self._state.stores()}
            listed = filter(None, map(self._state.directory.get, wanted))
            view = ClusterView(stores, {one.id: self._reader.region_view(one, stores, now_ms) for one in listed})
            enabled = configured_switches(self.settings)
            stalled = finish(stalled_repairs(view, self.settings, enabled))
            self._own_stalled = tuple(store_id for store_id in stalled if store_id == self._store_id)

    @property
    def is_in_pass(self) -> bool:
        """Whether a pass has paused, and `resume` should be called without delay."""
        return self._pass is not None and self._replica.serves_reads and self._term == self._replica.term

    def resume(self, effects: Effects) -> None:
        """Run the next slice of the pass. REQUIRES: `is_in_pass`."""
        assert self._pass is not None
        until_us = self._stopwatch_us() + SLICE_US
        if all(self._stopwatch_us() < until_us for _ in self._pass):
            self._pass = None
        while self._requests:
            self._send(*self._requests.pop(0), effects)

    # ---- the planner's decisions (see Executor) ---------------------------------------------------------------------

    def planned(self, operation: Operation) -> None:
        """Log a new operation."""
        plan = operation.plan
        steps = shortened("; ".join(map(describe, plan.steps)))
        self._log(OPERATION_PLANNED, operation, scheduler=plan.scheduler, plan=steps, why=plan.why)

    def request(self, operation: Operation, request: StepRequest, now_ms: int) -> None:
        """Prepare the frame of a step. `resume` sends it."""
        if isinstance(current := operation.plan.steps[operation.step_index], AddLearner):
            self.learners.add([(operation.plan.region_id, current.store)], now_ms)
        number = operation.id << STEP_SHIFT | operation.step_index
        step = OperationStep(self._store_id, number, request.kind, request.body, operation.plan.region_id)
        self._requests.append((request.store_id, encode(Kind.OPERATION_STEP, 0, request.region_id, encode_body(step))))

    def ended(self, operation: Operation) -> None:
        """Record and log the outcome of an operation."""
        self._reader.note_end(operation)
        self._log_outcome(operation)

    def starvation_changed(self, worker: Worker, share: float | None) -> None:
        """Log the change."""
        if share is None:
            self._journal.add(WORKER_TRIED_AGAIN, node=worker.store, worker=worker.id)
        else:
            self._journal.add(WORKER_STARVED, node=worker.store, worker=worker.id, percent=round(100 * share))

    # ---- the log -----------------------------------------------------------------------------------------------------

    def _note_failure(self, operation: Operation, cause: str) -> None:
        """Remember why an attempt of the current step has failed, and log a new reason."""
        if without_counts(cause) != without_counts(operation.last_failure):
            step = shortened(describe(operation.plan.steps[operation.step_index]))
            self._log(OPERATION_STEP_FAILED, operation, step=step, cause=cause)
        operation.last_failure = cause

    def _log_outcome(self, operation: Operation) -> None:
        if operation.state is OperationState.DONE:
            self._log_end(OPERATION_DONE, operation, operation.ended_ms)
            return
        cause = operation.waiting
        if operation.state is OperationState.TIMED_OUT:
            cause = f"it has timed out (waits for: {cause})"
        self._log_end(OPERATION_FAILED, operation, operation.ended_ms, cause=cause)

    def _log_end(self, event: EventType, operation: Operation, now_ms: int, **fields: object) -> None:
        duration_ms = now_ms - operation.offered_ms
        self._log(event, operation, scheduler=operation.plan.scheduler, duration_ms=duration_ms, **fields)

    def _log(self, event: EventType, operation: Operation, **fields: object) -> None:
        number = operation.id % (1 << TERM_SHIFT)  # as in the table of `nokv-node ctl operations`
        self._journal.add(event, region=operation.plan.region_id, operation=number, **fields)

    # ---- steps ------------------------------------------------------------------------------------------------------

    def _send(self, store_id: StoreId, frame: bytes, effects: Effects) -> None:
        if store_id == self._store_id:
            effects.local.append((TO_OWN_STORE, frame))
        else:
            effects.to_store(store_id, frame)

    def frame(self, frame: Frame, effects: Effects, now_ms: int) -> bool:
        """Handle a step for the manifest of this node, or the outcome of a step. Returns False if this node cannot do
        the step.

        Raises:
            one of DECODE_ERRORS: the body does not fit the kind of the frame.
        """
        if frame.kind == Kind.OPERATION_STEP:
            return self._serve_step(decode_step(frame.body), effects, now_ms)
        outcome = decode_outcome(frame.body)
        queue = self._planner.queue
        id_ = outcome.number >> STEP_SHIFT
        at = outcome.number & ((1 << STEP_SHIFT) - 1)
        operation = None if self._term is None else queue.running(id_)
        if operation is None or operation.step_index != at:
            return True  # the outcome belongs to an earlier step or an earlier leader
        if outcome.kind == Kind.ERROR:
            detail = errors.decode_error(outcome.body)
            is_stalled = operation.is_stalled(now_ms) and not self._planner.copies.are_advancing(now_ms)
            is_waiting = is_usual_wait(detail) and not is_stalled
            if not (is_waiting or is_final(detail) or is_redirect(detail)):
                self._note_failure(operation, refusal_cause(detail))
            why = _awaited(detail) if is_waiting else describe_refusal(detail)
            queue.step_refused(id_, why, now_ms, final=is_final(detail))
        elif isinstance(operation.plan.steps[at], MoveToWorker):
            reply = _move_reply.decode(outcome.body)
            if failure := reply.last_failure or reply.failed:
                self._note_failure(operation, failure)
            queue.step_accepted(id_, reply.failed or reply.state or "its effect")
        else:
            queue.step_accepted(id_, "its effect")
        return True

    def _serve_step(self, step: OperationStep, effects: Effects, now_ms: int) -> bool:
        """Do a step that concerns the workers of this node. Returns False for other steps."""
        if step.kind != Kind.MOVE_WORKER:
            return False
        reply = self._moves.request_of_scheduler(_move_request.decode(step.body), step.store_id, now_ms)
        kind = Kind.ERROR if type(reply) in errors.REMEDY else Kind.OK
        self._send(step.store_id, outcome_frame(step.number, kind, encode_body(reply)), effects)
        return True

    # ---- administrators ---------------------------------------------------------------------------------------------

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.OPERATIONS: Handler(OperationsRequest, self._answer_client),
            Kind.SCHEDULERS: Handler(SchedulersRequest, self._answer_client),
            Kind.PREPARE_LOAD: Handler(PrepareLoadRequest, self._answer_client),
        }

    def _answer_client(
        self, call: ClientCall, request: OperationsRequest | SchedulersRequest | PrepareLoadRequest
    ) -> Outcome:
        caller = call.caller
        return self.answer(request, call.now_ms, user=None if caller.rights.admin else caller)

    def answer(
        self,
        request: OperationsRequest | SchedulersRequest | PrepareLoadRequest,
        now_ms: int,
        user: Caller | None = None,
    ) -> OperationsReply | SchedulersReply | PrepareLoadReply | errors.ErrorDetail:
        """Answer a client: list the operations, list and switch the schedulers, or prepare a bulk load. `user` is None
        for an administrator."""
        queue = self._planner.queue
        if not self._replica.leads:
            return self._replica.not_leader()
        if self._term is None:
            return errors.ServerIsBusy("the leader of the control plane has just been elected", 200)
        if isinstance(request, OperationsRequest):
            operations = queue.statuses(now_ms, history=request.history)
            return OperationsReply(operations, queue.queue_status(now_ms), self.missing)
        if isinstance(request, PrepareLoadRequest):
            if not self._planner.enabled["split-by-size"]:
                return PrepareLoadReply()
            return self._planner.bulk_loads.announce(request, self._planner.settings, now_ms, user)
        if request.name and request.name not in SCHEDULERS:
            return errors.InvalidArgument("name", f"{request.name!r:.80} is none of {', '.join(SCHEDULERS)}")
        if request.name:
            self._pass = None
            self._planner.switch(request.name, now_ms, on=request.on)
        settings = self._planner.settings
        return SchedulersReply(
            tuple(
                SchedulerStatus(
                    name,
                    self._planner.enabled[name],
                    SCHEDULERS[name].is_on(settings),
                    self._planner.plan_counts[name],
                    SCHEDULERS[name].description,
                )
                for name in sorted(SCHEDULERS)
            )
        )


def is_final(detail: errors.ErrorDetail) -> bool:
    """Whether a refusal is permanent, so that a retry cannot succeed."""
    if isinstance(detail, errors.ChangeRefused):
        return detail.code == ChangeRefusalReason.IMPOSSIBLE
    return isinstance(
        detail, errors.InvalidArgument | errors.LimitExceeded | errors.MalformedFrame | errors.UnknownKind
    )


def describe_refusal(detail: errors.ErrorDetail) -> str:
    """A refusal as a text for administrators."""
    reason = getattr(detail, "reason", "") or ""
    name = type(detail).__name__
    return f"{name}: {reason}" if reason else name


def _awaited(usual_wait: errors.ErrorDetail) -> str:
    """What a step waits for after a refusal for which `is_usual_wait` holds."""
    if isinstance(usual_wait, errors.ChangeRefused) and usual_wait.code == ChangeRefusalReason.NOT_CAUGHT_UP:
        return f"the copy of the data ({usual_wait.reason})"
    return "the transfer of the leadership"
