"""Moves replicas between the workers of this running node, one at a time, and decides which of two copies is the
replica.

Schedulers and operators move replicas to spread the load, and a merge needs both regions on the same worker. The source
worker copies the replica to the target worker (`nokv.workers.region_changes.moves`). When the copy is complete and the
source has stopped serving, the catalog assigns the replica to the target. The checkpoint with this entry is the
*decision* that commits the move, so a crash at any time leaves one replica.

- Workers learn the decision only from the durable catalog. While the deciding checkpoint is being written, workers get
  neither a decision nor an assignment for the region.
- After a restart of this process, workers may report a move that it does not know. The catalog then determines the
  outcome of that move. So the catalog must still know the region after a crash, and the move of a new region waits
  until the region's entry is durable.
- After each attempt the region stays where it is for REST_MS. A scheduler waits longer each time that the source has
  given up, because every attempt slows the region's writes.
- If the region is being split, merged or changed, the move is tried again as long as somebody asks for it.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from nokv.config import MIB
from nokv.events.attempts import Attempt, Attempts
from nokv.events.journal import Journal
from nokv.events.regions import MOVE, MOVE_ABANDONED
from nokv.manifest.catalog import Catalog
from nokv.manifest.client_handlers import Handler, Handlers
from nokv.proto import errors
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Incarnation, RegionId, WorkerId
from nokv.proto.placement.moves import (
    MoveDecision,
    MoveProgress,
    MoveStage,
    MoveWorkerReply,
    MoveWorkerRequest,
    StartMove,
)
from nokv.proto.replication.link import worker_address
from nokv.runtime.backoff import Backoff
from nokv.runtime.fault_sites import site
from nokv.workers.base.effects import Effects

QUEUE_MAX: Final = 64
"""Maximum number of moves in the queue."""
REST_MS: Final = 1000
"""Pause after an attempt, before the same region can move again."""
SCHEDULED_REST_MS_MAX: Final = 60_000
"""A scheduler's pause doubles with each attempt that the source gives up, up to this time."""
BUSY_REST_MS: Final = 200
"""Pause before the next attempt to move a region that was busy with another change."""
BUSY_RETRY_MS: Final = 5000
"""How long the move of a busy region is tried again after the last request for it."""
BEGIN_RETRY_MS: Final = 500
"""The request to the source worker is repeated at this interval until that worker reports."""
SILENT_MS: Final = 10_000
"""A move is cancelled if the source does not report for this time."""
STOPPED_MS_MAX: Final = 3000
"""A move is cancelled if the target is not ready this long after the source has stopped serving."""
FAILURES_MAX: Final = 256
"""Maximum number of regions for which the reason of the last failure is kept."""


class Move(msgspec.Struct):
    """The current move. Times are monotonic milliseconds."""

    id: int
    region_id: RegionId
    source: WorkerId
    target: WorkerId
    cause: str
    attempt: Attempt
    reported_ms: int
    sent_ms: int = 0
    confirmed: bool = False
    stopped_ms: int = 0
    ready: bool = False
    deciding: bool = False
    """Whether the open transaction of the catalog assigns the replica to the target."""
    bytes: int = 0


class WorkerMoves:
    """The moves of this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        catalog: Catalog,
        incarnation: Incarnation,
        workers: int,
        journal: Journal,
        *,
        moved: Callable[[Effects], None],
    ) -> None:
        """`moved` is called after a region has moved to another worker, so that the router can be updated."""
        self._catalog: Final = catalog
        self._workers: Final = workers
        self._moved: Final = moved
        self._journal: Final = journal
        self._attempts: Final = Attempts(journal, MOVE)

        self._next_id = int(incarnation)
        self._first_id: Final = self._next_id + 1
        self._abandoned_id = -1
        """The last move of an earlier process whose cancellation was logged."""
        self._current: Move | None = None
        self._queue: dict[RegionId, tuple[WorkerId, str]] = {}
        """The target and the cause of each move that waits."""
        self._for_merge: set[RegionId] = set()
        self._busy: dict[RegionId, tuple[str, int]] = {}
        """The queued regions whose last move failed because the region was busy with another change. Each value has the
        reason, and the time until which the move is tried again."""
        self._failures: dict[RegionId, str] = {}
        self._rest_until_ms: dict[RegionId, int] = {}
        self._given_up: dict[RegionId, tuple[Backoff[int], int]] = {}
        """For regions in `_failures`: the pauses of the schedulers, and the end of the last pause."""
        self._waits_for_entry = False
        self.draining = False

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a checkpoint is needed to commit the current move, or to make the catalog entry of a new region
        durable before that region moves."""
        return self._waits_for_entry or (self._current is not None and self._current.deciding)

    # ---- requests --------------------------------------------------------------------------------------------------

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {Kind.MOVE_WORKER: Handler(MoveWorkerRequest, lambda call, request: self.request(request, call.now_ms))}

    def request(
        self, request: MoveWorkerRequest, now_ms: int, *, by_worker: bool = False, cause: str = "a client has asked"
    ) -> MoveWorkerReply | errors.ErrorDetail:
        """Move a region to another worker, or report the progress. A repeated request starts no second move.

        `by_worker` is True if a worker of this node requests the move to prepare a merge.
        """
        entry = self._catalog.get(request.region_id)
        if entry is None or not entry.exists:
            return errors.EpochNotMatch(request.region_id)
        if not 0 <= request.worker_id < self._workers:
            reason = f"there is no worker {request.worker_id}: this node has workers 0 to {self._workers - 1}"
            return errors.InvalidArgument("worker_id", reason)
        move = self._current
        region_id = request.region_id
        if region_id in self._busy:
            self._busy[region_id] = self._busy[region_id][0], now_ms + BUSY_RETRY_MS
        failed = self._failures.get(region_id, "")
        last_failure = self._busy[region_id][0] if region_id in self._busy else failed
        if move is not None and move.region_id == region_id:
            copying = f"copying, {move.bytes // MIB} MiB so far" if move.bytes >= MIB else "copying"
            state = "deciding" if move.deciding else "handing over" if move.stopped_ms else copying
            return MoveWorkerReply(done=False, worker_id=move.source, state=state, last_failure=last_failure)
        if entry.worker_id == request.worker_id:
            self._queue.pop(region_id, None)
            return MoveWorkerReply(done=True, worker_id=entry.worker_id)
        if request.for_merge and by_worker:
            self._for_merge.add(region_id)
        if request.start:
            refusal = self.enqueue(region_id, request.worker_id, cause)
            if refusal is not None:
                return refusal
        if region_id in self._queue:
            state = self._queue_state(region_id, now_ms)
            return MoveWorkerReply(
                done=False, worker_id=entry.worker_id, state=state, failed=failed, last_failure=last_failure
            )
        return MoveWorkerReply(done=False, worker_id=entry.worker_id, failed=failed, last_failure=last_failure)

    def request_of_scheduler(
        self, request: MoveWorkerRequest, store_id: int, now_ms: int
    ) -> MoveWorkerReply | errors.ErrorDetail:
        """Like `request`, but a move that the source has given up is started again only after a pause."""
        _backoff, until_ms = self._given_up.get(request.region_id, (None, 0))
        if now_ms < until_ms:
            request = msgspec.structs.replace(request, start=False)
        return self.request(request, now_ms, cause=f"a scheduler on node {store_id} has asked")

    def _queue_state(self, region_id: RegionId, now_ms: int) -> str:
        """The state of a queued move as a text."""
        if region_id in self._busy:
            return f"waiting: {self._busy[region_id][0]}"
        if self._current is not None:
            return f"waiting: region {self._current.region_id} moves first"
        return "pausing after the last attempt" if self._rest_until_ms.get(region_id, 0) > now_ms else "waiting"

    def enqueue(self, region_id: RegionId, worker_id: WorkerId, cause: str) -> errors.ErrorDetail | None:
        """Add a move to the queue, where it replaces an earlier move of the same region. Returns an error if the queue
        is full or the node is stopping.

        REQUIRES: the region has a replica here, and the worker exists.
        """
        if self.draining:
            return errors.ServerIsBusy("the node is stopping")
        if region_id not in self._queue and len(self._queue) >= QUEUE_MAX:
            return errors.ServerIsBusy(f"{QUEUE_MAX} regions are already waiting to be moved")
        self._queue[region_id] = worker_id, cause
        return None

    # ---- time ------------------------------------------------------------------------------------------------------

    def tick(self, effects: Effects, now_ms: int, *, writable: bool) -> None:
        """Start the next move, repeat requests, and cancel a move that does not end."""
        move = self._current
        if move is None:
            self._begin_next(effects, now_ms)
            return
        if move.deciding:
            return
        if move.ready:
            self._decide(move, writable=writable)
        elif now_ms - move.reported_ms >= SILENT_MS:
            self._cancel(move, "the source worker does not report", effects, now_ms)
        elif move.stopped_ms and now_ms - move.stopped_ms >= STOPPED_MS_MAX:
            self._cancel(move, "the target worker was not ready in time", effects, now_ms)
        elif self.draining and not move.stopped_ms:
            self._cancel(move, "the node is stopping", effects, now_ms)
        elif not move.confirmed and now_ms - move.sent_ms >= BEGIN_RETRY_MS:
            self._send_begin(move, effects, now_ms)

    def _begin_next(self, effects: Effects, now_ms: int) -> None:
        if self.draining:
            self._queue.clear()
        self._rest_until_ms = {region: until for region, until in self._rest_until_ms.items() if until > now_ms}
        for region_id, (reason, until_ms) in tuple(self._busy.items()):
            if region_id not in self._queue:
                del self._busy[region_id]
            elif now_ms >= until_ms:
                del self._busy[region_id], self._queue[region_id]
                self._note_failure(region_id, reason)
        for region_id, (target, cause) in tuple(self._queue.items()):
            entry = self._catalog.get(region_id)
            if entry is None or not entry.exists or entry.worker_id == target:
                del self._queue[region_id]
            elif region_id in self._rest_until_ms:
                continue
            elif not self._catalog.is_durable(region_id):
                self._waits_for_entry = True
            else:
                del self._queue[region_id]
                self._next_id = (self._next_id + 1) & ((1 << 63) - 1)
                source = entry.worker_id
                attempt = self._attempts.begin(cause, now_ms, region=region_id, from_worker=source, to_worker=target)
                self._current = Move(self._next_id, region_id, source, target, cause, attempt, reported_ms=now_ms)
                self._send_begin(self._current, effects, now_ms)
                return

    def _send_begin(self, move: Move, effects: Effects, now_ms: int) -> None:
        move.sent_ms = now_ms
        joins = move.region_id in self._for_merge
        self._send(move.source, StartMove(move.id, move.region_id, move.target, joins), effects)

    # ---- reports of workers ----------------------------------------------------------------------------------------

    def report(self, report: MoveProgress, effects: Effects, now_ms: int, *, writable: bool) -> None:
        """Handle a report of the source or the target about the current move."""
        move = self._current
        if move is None or move.id != report.id:
            self._answer_by_catalog(report, effects)
            return
        if move.deciding:
            return
        if report.worker_id == move.source and not report.is_target:
            move.confirmed = True
            move.reported_ms = now_ms
            move.bytes = max(move.bytes, report.bytes)
            if report.stage is MoveStage.FAILED:
                if not report.temporary:
                    self._lengthen_pause(move.region_id, now_ms)
                self._cancel(move, report.reason, effects, now_ms, temporary=report.temporary)
            elif report.stage is MoveStage.STOPPED and not move.stopped_ms:
                move.stopped_ms = now_ms
        elif report.worker_id == move.target and report.is_target and report.stage is MoveStage.READY:
            move.ready = True
            self._decide(move, writable=writable)

    def _answer_by_catalog(self, report: MoveProgress, effects: Effects) -> None:
        """Answer a report about a move that is not the current one. The catalog contains the decision about that
        move."""
        if self._current is not None and self._current.deciding and self._current.region_id == report.region_id:
            return  # the catalog is not durable yet
        if report.stage is MoveStage.FAILED:
            return
        entry = self._catalog.get(report.region_id)
        moved = entry is not None and (entry.worker_id == report.worker_id) == report.is_target
        is_own = self._first_id <= report.id <= self._next_id
        if not moved and not is_own and report.id != self._abandoned_id:
            self._abandoned_id = report.id
            self._journal.add(MOVE_ABANDONED, region=report.region_id)
        self._send(report.worker_id, MoveDecision(report.id, report.region_id, moved), effects)

    def registered(self, worker_id: WorkerId, effects: Effects, now_ms: int, *, is_damaged: bool = False) -> bool:
        """Handle the restart of a worker. Returns False if the worker must not get its list of replicas yet, because
        the checkpoint that commits its move is not durable."""
        move = self._current
        if move is None or worker_id not in (move.source, move.target):
            return True
        if move.deciding:
            return False
        fault = "has damaged files" if is_damaged else "has restarted"
        self._cancel(move, f"worker {worker_id} {fault}", effects, now_ms)
        return True

    def _cancel(self, move: Move, reason: str, effects: Effects, now_ms: int, *, temporary: bool = False) -> None:
        """Cancel the move. The source keeps the replica. After a `temporary` reason, the move is tried again."""
        assert not move.deciding
        self._attempts.failed(move.attempt, reason)
        joins = move.region_id in self._for_merge
        self._end(move, now_ms)
        if temporary and not joins and not self.draining:
            self._queue.setdefault(move.region_id, (move.target, move.cause))
            _reason, until_ms = self._busy.get(move.region_id, ("", now_ms + BUSY_RETRY_MS))
            self._busy[move.region_id] = reason, until_ms
            self._rest_until_ms[move.region_id] = now_ms + BUSY_REST_MS
        else:
            self._note_failure(move.region_id, reason)
            self._busy.pop(move.region_id, None)
        self._send_decision(move, effects, moved=False)

    def _note_failure(self, region_id: RegionId, reason: str) -> None:
        self._failures[region_id] = reason
        while len(self._failures) > FAILURES_MAX:
            self._forget_failure(next(iter(self._failures)))

    def _forget_failure(self, region_id: RegionId) -> None:
        self._failures.pop(region_id, None)
        self._given_up.pop(region_id, None)

    def _lengthen_pause(self, region_id: RegionId, now_ms: int) -> None:
        backoff, _until_ms = self._given_up.get(region_id, (Backoff(2 * REST_MS, SCHEDULED_REST_MS_MAX), 0))
        self._given_up[region_id] = backoff, now_ms + backoff.next()

    # ---- the decision ----------------------------------------------------------------------------------------------

    def _decide(self, move: Move, *, writable: bool) -> None:
        """Assign the replica to the target worker in the catalog. The next checkpoint commits the move."""
        if not writable:
            return  # a checkpoint is running, and `checkpointed` calls this method again
        self._catalog.move(move.region_id, move.target)
        self._catalog.confirm(move.region_id)
        move.deciding = True
        site("move.decide")

    def checkpointed(self, effects: Effects, now_ms: int) -> None:
        """Tell both workers the decision, after the checkpoint that contains it has become durable."""
        self._catalog.checkpointed()
        self._waits_for_entry = False
        move = self._current
        if move is None or not move.ready:
            return
        if not move.deciding:
            # The source has stopped serving the replica, so decide now instead of in the next tick.
            self._decide(move, writable=True)
            return
        site("move.decided")
        self._attempts.done(move.attempt, now_ms, bytes=move.bytes)
        self._forget_failure(move.region_id)
        self._end(move, now_ms)
        self._send_decision(move, effects, moved=True)
        self._moved(effects)

    def _end(self, move: Move, now_ms: int) -> None:
        self._current = None
        self._for_merge.discard(move.region_id)
        self._rest_until_ms[move.region_id] = now_ms + REST_MS

    def _send_decision(self, move: Move, effects: Effects, *, moved: bool) -> None:
        """Tell both workers whether the replica has moved. The target is told first, because clients wait until it
        serves the replica. A worker that misses the decision asks for it."""
        for worker_id in (move.target, move.source):
            self._send(worker_id, MoveDecision(move.id, move.region_id, moved), effects)

    def _send(self, worker_id: WorkerId, message: StartMove | MoveDecision, effects: Effects) -> None:
        effects.local.append((worker_address(worker_id), encode(Kind.MOVE, 0, message.region_id, encode_body(message))))
