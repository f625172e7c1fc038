"""Asks the nodes of a cluster for a scrub (a check of their stored data), and follows its progress in their status. The
request is repeated if a worker does not report the scrub, for example after a restart."""

import secrets
import time
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest
from nokv.proto.access import is_denial
from nokv.proto.control import StatusReply, StatusRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.replication.scrub import ScrubReply, ScrubRequest
from nokv.proto.stats import SERVING, NodeStatus, WorkerStatus

POLL_S: Final = 0.2
CALL_MS: Final = 2000


class Stage(Enum):
    """How far the check of a worker or of the control plane's files has come."""

    ASKED = "asked"
    RUNNING = "running"
    FINISHED = "finished"
    DAMAGED = "damaged"
    UNCHECKED = "unchecked"
    """The node runs a version that does not check the files of the control plane."""


class WorkerScrub(Struct, frozen=True):
    """The scrub of one worker. `worker_id` is None if the node has never answered, and for the control plane."""

    store_id: int
    worker_id: int | None
    stage: Stage
    note: str = ""
    steps: int = 0

    @property
    def has_begun(self) -> bool:
        """Whether the worker has got the request."""
        return self.stage is not Stage.ASKED

    @property
    def has_ended(self) -> bool:
        """Whether the worker has a result."""
        return self.stage in (Stage.FINISHED, Stage.DAMAGED, Stage.UNCHECKED)


class ClusterScrub:
    """One scrub of the nodes at `addresses`."""

    def __init__(self, admin: AdminClient, addresses: Mapping[int, Address]) -> None:
        self._admin: Final = admin
        self._addresses: Final = addresses
        self._id: Final = secrets.randbits(63)
        self._began_at: Final = time.monotonic()
        self._workers: Final = {store_id: [WorkerScrub(store_id, None, Stage.ASKED)] for store_id in sorted(addresses)}
        self.control: Final = {store_id: WorkerScrub(store_id, None, Stage.ASKED) for store_id in sorted(addresses)}
        """The check of the control plane's files on each node."""
        self.nodes: Final[dict[int, NodeStatus]] = {}
        """The last status of each node."""

    def run(self, until: Callable[[WorkerScrub], bool], *, timeout_s: float) -> list[WorkerScrub]:
        """Return the workers when `until` holds for all checks, or when no check has made progress for `timeout_s`.

        Raises:
            AdminError: the user lacks the permission.
        """
        progress: list[tuple[Stage, int]] = []
        progress_at = time.monotonic()
        while True:
            for store_id in self._addresses:
                self._poll(store_id)
            workers = [worker for node in self._workers.values() for worker in node]
            checks = [*workers, *self.control.values()]
            current = [(one.stage, one.steps) for one in checks]
            if current != progress:
                progress = current
                progress_at = time.monotonic()
            if all(map(until, checks)) or time.monotonic() - progress_at >= timeout_s:
                return workers
            time.sleep(POLL_S)

    def _poll(self, store_id: int) -> None:
        address = self._addresses[store_id]
        ended = {one.worker_id: one for one in self._workers[store_id] if one.has_ended}
        try:
            request = AdminRequest(address, Kind.STATUS, encode_body(StatusRequest()))
            node = self._admin.request(request, StatusReply, timeout_ms=CALL_MS).node
            self.nodes[store_id] = node
            self._workers[store_id] = [ended.get(one.worker_id) or self._state(node, one) for one in node.workers]
            if not self.control[store_id].has_ended:
                self.control[store_id] = self._control_state(node)
            if not all(one.has_begun for one in (*self._workers[store_id], self.control[store_id])):
                request = AdminRequest(address, Kind.SCRUB, encode_body(ScrubRequest(self._id)))
                self._admin.request(request, ScrubReply, timeout_ms=CALL_MS)
        except AdminError as error:
            if is_denial(error.detail):
                raise
            known = self._workers[store_id]
            self._workers[store_id] = [one if one.has_ended else replace(one, note=error.reason) for one in known]

    def _control_state(self, node: NodeStatus) -> WorkerScrub:
        scrub = node.control_scrub
        if scrub is None:
            return WorkerScrub(node.store_id, None, Stage.UNCHECKED)
        if self._id in scrub.finished:
            stage = Stage.DAMAGED if scrub.is_damaged else Stage.FINISHED
        else:
            stage = Stage.RUNNING if self._id in scrub.running else Stage.ASKED
        return WorkerScrub(node.store_id, None, stage, steps=scrub.steps)

    def _was_repaired(self, worker: WorkerStatus) -> bool:
        """Whether damaged files were replaced during this scrub. Such damage may come and go between two polls."""
        age_ms = worker.stats.repair_age_ms
        return age_ms >= 0 and age_ms + worker.age_ms < 1000 * (time.monotonic() - self._began_at)

    def _state(self, node: NodeStatus, worker: WorkerStatus) -> WorkerScrub:
        scrub = worker.scrub
        damage = [one.cause for one in node.problems if one.kind == "damaged-data" and one.store_id == node.store_id]
        keeps_files_closed = bool(damage) and worker.state not in SERVING
        if keeps_files_closed or (scrub is not None and scrub.is_damaged):
            return WorkerScrub(node.store_id, worker.worker_id, Stage.DAMAGED, "; ".join(damage))
        if self._was_repaired(worker):
            return WorkerScrub(node.store_id, worker.worker_id, Stage.DAMAGED, "the damaged files were replaced")
        if scrub is not None and self._id in scrub.finished:
            return WorkerScrub(node.store_id, worker.worker_id, Stage.FINISHED, steps=scrub.steps)
        note = "" if worker.state in SERVING else f"the worker is {worker.state}"
        if scrub is not None and self._id in scrub.running:
            return WorkerScrub(node.store_id, worker.worker_id, Stage.RUNNING, note, scrub.steps)
        return WorkerScrub(node.store_id, worker.worker_id, Stage.ASKED, note)
