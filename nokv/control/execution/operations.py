"""The operation queue carries out the plans of the schedulers, a few operations at a time.

Schedulers see only the current state of the cluster, so they would plan the same change again and again. And if all
replicas moved at once, the cluster could not serve requests. So the plans of schedulers wait in a queue.

- For each region, at most one operation of a kind is queued or running. A full queue drops further plans.
- A tick starts at most `burst` operations. Two operations of one kind on one region are `cooldown_ms` apart.
- An urgent operation begins before the other queued operations, and cancels the displaceable ones of its region.
  Otherwise splits could multiply the regions that lack a replica faster than these regions are repaired.
- A step is complete when the cluster has the state that the step describes (steps.py), whatever has caused this
  state. Until the step is complete, its request is repeated every STEP_RETRY_MS. A reply does not complete a step; it
  only supplies the text that shows administrators what the step waits for. Only a permanent refusal ends the operation.
- Every operation ends as done, cancelled or timed out.
- The queue is not replicated. A new leader of group 0 starts with an empty queue, and its schedulers make new
  plans.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice, takewhile
from typing import Final

import msgspec
from msgspec import Struct

from nokv.control.cluster_view import ClusterView
from nokv.control.execution.steps import (
    AddLearner,
    MoveToWorker,
    SplitAt,
    Step,
    StepRequest,
    TransferLeader,
    copied_bytes,
    describe,
    is_done,
    replica_age_ms,
    request_for,
    step_fault,
    view_after,
)
from nokv.control.work import Work
from nokv.proto.ids import RegionId
from nokv.proto.placement.scheduling import OperationKind, OperationState, OperationStatus, QueueStatus

STEP_RETRY_MS: Final = 2_000
"""Time between two requests for the same step. It equals two heartbeat intervals, so that a success is known before the
step is repeated."""

RUNNING_MAX: Final = 64
"""Maximum number of operations that run at the same time."""

HISTORY_MAX: Final = 256
"""Number of ended operations that are kept for `nokv-node ctl operations`."""

TIMEOUT_MS: Final[dict[OperationKind, int]] = {
    OperationKind.TRANSFER_LEADER: 10_000,
    OperationKind.SPLIT: 30_000,
    OperationKind.MERGE: 600_000,  # may copy the data of the smaller region
    OperationKind.REPLACE_PEER: 1_800_000,  # copies the data of a region
    OperationKind.REMOVE_PEER: 120_000,
    OperationKind.MOVE_WORKER: 600_000,  # copies the data of a region, after the other moves of its node
    OperationKind.ADD_PEER: 1_800_000,  # copies the data of a region
}
"""Longest duration of an operation, counted from its beginning, or from the last time that it made progress in copying
data. If the change is still needed after this time, a scheduler plans it again."""
assert set(TIMEOUT_MS) == set(OperationKind)

REPORT_TIMEOUT_MS: Final = 300_000
"""Time for which an operation waits until a store reports its new replica. Copying the data may take long, but begins
within seconds if the store can be reached. A restarting node is back within this time."""
CATCH_UP_MS: Final = 120_000
"""Time after the end of a copy for which an operation waits until the new replica can lead."""
STALL_MS: Final = 30_000
"""Time without progress after which the usual waits of a step are logged as failed attempts."""


class OperationPlan(Struct, frozen=True):
    """A change of a region that a scheduler has planned, and its reason."""

    kind: OperationKind
    region_id: RegionId
    steps: tuple[Step, ...]
    scheduler: str
    why: str
    is_urgent: bool = False
    """Whether the operation overtakes queued operations, and begins without waiting for the cooldown."""


class Operation:
    """A plan that was accepted, and its progress. Times are monotonic milliseconds."""

    def __init__(self, id_: int, plan: OperationPlan, now_ms: int) -> None:
        assert plan.steps
        self.id: Final = id_
        self.plan: Final = plan
        self.offered_ms: Final = now_ms

        self.state = OperationState.QUEUED
        self.step_index = 0
        self.waiting = "a free slot"
        self.last_failure = ""
        """The reason of the last failed attempt of a step."""
        self.step_began_ms = 0
        self.ended_ms = 0
        self.retry_ms = 0
        self.copied_bytes = 0
        """The highest number of bytes that a copy has reached in the current step. So a copy that merely restarts does
        not count as progress."""
        self.progress_ms = 0
        """Time at which `copied_bytes` last grew, or at which the operation began."""
        self.reported_ms = 0
        """Time at which a store last reported the replica that the current step waits for, or time at which the
        operation began."""

    @property
    def key(self) -> tuple[RegionId, OperationKind]:
        """At most one operation with this key is queued or running."""
        return self.plan.region_id, self.plan.kind

    @property
    def is_displaceable(self) -> bool:
        """Whether an urgent plan may cancel the operation: it has not begun, and it changes no region's members."""
        keeps_members = all(isinstance(step, SplitAt | TransferLeader | MoveToWorker) for step in self.plan.steps)
        return self.state is OperationState.QUEUED and keeps_members

    def is_stalled(self, now_ms: int) -> bool:
        """Whether the current step has copied nothing for STALL_MS."""
        return now_ms - max(self.step_began_ms, self.progress_ms) >= STALL_MS

    def status(self, now_ms: int) -> OperationStatus:
        """The description of the operation for administrators."""
        plan = self.plan
        ended = self.state > OperationState.RUNNING
        return OperationStatus(
            id=self.id,
            kind=plan.kind,
            region_id=plan.region_id,
            state=self.state,
            scheduler=plan.scheduler,
            why=plan.why,
            plan=tuple(map(describe, plan.steps)),
            at=self.step_index,
            waiting=self.waiting,
            age_ms=now_ms - self.offered_ms,
            ended_ms=max(1, self.ended_ms - self.offered_ms) if ended else 0,
            last_failure=self.last_failure,
        )


class Counts(Struct):
    """Counters of the queue (see QueueStatus)."""

    offered: int = 0
    begun: int = 0
    done: int = 0
    cancelled: int = 0
    timed_out: int = 0
    dropped: int = 0
    doubled: int = 0


class OperationQueue:
    """The operations of one leader of group 0."""

    def __init__(self, *, queue_max: int, burst: int, cooldown_ms: int, first_id: int = 1) -> None:
        """Create an empty queue. `set_limits` explains the limits."""
        self.set_limits(queue_max=queue_max, burst=burst, cooldown_ms=cooldown_ms)
        self.observers: Final[list[Callable[[Operation], None]]] = []
        """Called with each operation when it ends."""

        self._queue: deque[Operation] = deque()
        self._running: dict[int, Operation] = {}
        self._last_ms: dict[tuple[RegionId, OperationKind], int] = {}
        self._history: deque[Operation] = deque(maxlen=HISTORY_MAX)
        self._next_id = first_id
        self._counts: Final = Counts()

    # ---- questions --------------------------------------------------------------------------------------------------

    def pending(self) -> tuple[Operation, ...]:
        """Queued and running operations, by id."""
        return tuple(sorted((*self._running.values(), *self._queue), key=lambda one: one.id))

    def running(self, operation_id: int) -> Operation | None:
        """A running operation."""
        return self._running.get(operation_id)

    def expected_view(self, view: ClusterView, *, for_urgent: bool = False) -> Work[ClusterView]:
        """The cluster as it will be when all pending operations are done. The regions of pending operations are marked
        as busy. With `for_urgent`, displaceable operations are left out."""
        pending = [one for one in self.pending() if not (for_urgent and one.is_displaceable)]
        if not pending:
            return view
        for operation in pending:
            for step in operation.plan.steps[operation.step_index :]:
                yield
                view = view_after(step, operation.plan.region_id, view)
        return view.with_busy_regions(operation.plan.region_id for operation in pending)

    def statuses(self, now_ms: int, *, history: int) -> tuple[OperationStatus, ...]:
        """The pending operations by id, then up to `history` ended ones, the newest first."""
        ended = islice(reversed(self._history), max(0, min(history, HISTORY_MAX)))
        return tuple(one.status(now_ms) for one in (*self.pending(), *ended))

    def queue_status(self, now_ms: int) -> QueueStatus:
        """Counters since the queue was created, and the current length of the queue."""
        return QueueStatus(
            queued=len(self._queue),
            running=len(self._running),
            cooling=sum(self._cooldown_left_ms(one, now_ms) > 0 for one in self._queue),
            **msgspec.structs.asdict(self._counts),
        )

    # ---- changes ----------------------------------------------------------------------------------------------------

    def set_limits(self, *, queue_max: int, burst: int, cooldown_ms: int) -> None:
        """Change the limits. With `queue_max` 0, a plan starts at once or is dropped."""
        assert queue_max >= 0
        assert burst > 0
        self._queue_max = queue_max
        self._burst = burst
        self._cooldown_ms = cooldown_ms

    def offer(self, plan: OperationPlan, now_ms: int) -> Operation | None:
        """Add a plan. Returns None if the region has a pending operation of the same kind, or if the queue is full."""
        self._counts.offered += 1
        operation = Operation(self._next_id, plan, now_ms)
        if any(other.key == operation.key for other in self.pending()):
            self._counts.doubled += 1
            return None
        if plan.is_urgent:
            displaced = [one.id for one in self._queue if one.plan.region_id == plan.region_id and one.is_displaceable]
            self.cancel(displaced, "the region must be repaired first", now_ms)
        inline = not self._queue_max
        if inline and (self._cooldown_left_ms(operation, now_ms) > 0 or len(self._running) >= RUNNING_MAX):
            self._counts.dropped += 1
            return None
        if not inline and len(self._queue) >= self._queue_max:
            self._counts.dropped += 1
            return None
        self._next_id += 1
        if inline:
            self._begin(operation, now_ms)
        elif plan.is_urgent and not self._has_failed_before(operation):
            ahead = list(takewhile(lambda one: one.plan.is_urgent, self._queue))
            self._queue.insert(len(ahead), operation)
        else:
            self._queue.append(operation)
        return operation

    def tick(self, view: ClusterView, now_ms: int) -> list[tuple[Operation, StepRequest]]:
        """Start queued operations and check the running ones. Returns the requests to send now."""
        self._begin_queued(now_ms)
        requests = []
        for operation in tuple(self._running.values()):
            request = self._advance(operation, view, now_ms)
            if request is not None:
                requests.append((operation, request))
        self._last_ms = {key: last_ms for key, last_ms in self._last_ms.items() if now_ms - last_ms < self._cooldown_ms}
        return requests

    def step_refused(self, operation_id: int, why: str, now_ms: int, *, final: bool) -> None:
        """Handle the refusal of a step's request. A refused request is repeated unless the refusal is `final`."""
        operation = self._running.get(operation_id)
        if operation is None:
            return
        operation.waiting = why
        if final:
            self._end(operation, OperationState.CANCELLED, why, now_ms)

    def step_accepted(self, operation_id: int, what: str) -> None:
        """Handle the reply that a step's request was accepted. `what` tells administrators why the step is not complete
        yet."""
        operation = self._running.get(operation_id)
        if operation is not None:
            operation.waiting = what

    def cancel(self, operation_ids: Iterable[int], why: str, now_ms: int) -> None:
        """Cancel operations. Steps that are complete are not undone."""
        cancelled = frozenset(operation_ids)
        for operation in self.pending():
            if operation.id in cancelled:
                self._end(operation, OperationState.CANCELLED, why, now_ms)

    # ---- one operation ----------------------------------------------------------------------------------------------

    def _has_failed_before(self, operation: Operation) -> bool:
        """Whether the last operation with the same key has failed. A retry overtakes nothing, because a plan that
        always fails would otherwise block the queue."""
        last = next((one for one in reversed(self._history) if one.key == operation.key), None)
        return last is not None and last.state is not OperationState.DONE

    def _begin_queued(self, now_ms: int) -> None:
        """Start queued operations in the order of the queue. Operations that are still in their cooldown wait."""
        begun = 0
        left = deque[Operation]()
        while self._queue:
            operation = self._queue.popleft()
            room = begun < self._burst and len(self._running) < RUNNING_MAX
            if room and self._cooldown_left_ms(operation, now_ms) <= 0:
                self._begin(operation, now_ms)
                begun += 1
            else:
                operation.waiting = "a free slot" if self._cooldown_left_ms(operation, now_ms) <= 0 else "the cooldown"
                left.append(operation)
        self._queue = left

    def _begin(self, operation: Operation, now_ms: int) -> None:
        operation.state = OperationState.RUNNING
        operation.progress_ms = operation.step_began_ms = operation.retry_ms = operation.reported_ms = now_ms
        operation.waiting = ""
        self._last_ms[operation.key] = now_ms
        self._running[operation.id] = operation
        self._counts.begun += 1

    def _advance(self, operation: Operation, view: ClusterView, now_ms: int) -> StepRequest | None:
        """Skip steps that are complete. Returns the request of the next step if it is due."""
        plan = operation.plan
        region_id = plan.region_id
        steps = plan.steps
        while operation.step_index < len(steps) and is_done(steps[operation.step_index], region_id, view):
            operation.step_index += 1
            operation.copied_bytes = 0
            operation.retry_ms = operation.step_began_ms = now_ms
        if operation.step_index == len(steps):
            self._end(operation, OperationState.DONE, "", now_ms)
            return None
        step = steps[operation.step_index]
        why = step_fault(step, region_id, view)
        if why:
            self._end(operation, OperationState.CANCELLED, why, now_ms)
            return None
        copied = copied_bytes(step, view.regions[region_id], view)
        if copied > operation.copied_bytes:
            operation.copied_bytes = copied
            operation.progress_ms = now_ms
        due_ms = operation.progress_ms + TIMEOUT_MS[plan.kind]
        if isinstance(step, TransferLeader):
            if _awaits_new_replica(operation, step, view, now_ms):
                operation.waiting = f"the new replica on store {step.to_store} applies its log"
                operation.step_began_ms = now_ms
                return None
            # Each attempt of a transfer may pause the writes, so a transfer keeps its short timeout even as a step of
            # an operation with a long timeout.
            due_ms = min(due_ms, operation.step_began_ms + TIMEOUT_MS[OperationKind.TRANSFER_LEADER])
        if now_ms >= due_ms:
            self._end(operation, OperationState.TIMED_OUT, operation.waiting, now_ms)
            return None
        operation.reported_ms = max(operation.reported_ms, now_ms - replica_age_ms(step, region_id, view))
        if now_ms - operation.reported_ms >= REPORT_TIMEOUT_MS:
            self._end(operation, OperationState.TIMED_OUT, "the store does not report the new replica", now_ms)
            return None
        if now_ms < operation.retry_ms:
            return None
        request = request_for(step, view.regions[region_id], view)
        if isinstance(request, str):
            operation.waiting = request
            return None
        operation.retry_ms = now_ms + STEP_RETRY_MS
        operation.waiting = operation.waiting or "a reply"
        return request

    def _end(self, operation: Operation, state: OperationState, why: str, now_ms: int) -> None:
        if operation.state is OperationState.QUEUED:
            self._queue.remove(operation)
        else:
            del self._running[operation.id]
            self._last_ms[operation.key] = now_ms
        operation.state = state
        operation.waiting = why
        operation.ended_ms = now_ms
        counts = self._counts
        counts.done += state is OperationState.DONE
        counts.cancelled += state is OperationState.CANCELLED
        counts.timed_out += state is OperationState.TIMED_OUT
        self._history.append(operation)
        for observer in self.observers:
            observer(operation)

    def _cooldown_left_ms(self, operation: Operation, now_ms: int) -> int:
        """The remaining time until the next operation of this kind may begin on the region."""
        last_ms = self._last_ms.get(operation.key)
        return 0 if last_ms is None or operation.plan.is_urgent else last_ms + self._cooldown_ms - now_ms


def _awaits_new_replica(operation: Operation, step: TransferLeader, view: ClusterView, now_ms: int) -> bool:
    """Whether the operation has added the successor, which has not applied the writes during its copy yet."""
    plan = operation.plan
    if AddLearner(step.to_store) not in plan.steps[: operation.step_index]:
        return False
    worker_id = view.worker_id_of(plan.region_id, step.to_store)
    is_behind = worker_id is not None and worker_id in view.stores[step.to_store].behind
    return is_behind and now_ms < operation.progress_ms + CATCH_UP_MS
