"""Passes a request for a scrub on to the workers, and checks the files of the manifest process: its data file and its
log. Otherwise damage in these files would show only at the next start, when the node can no longer be replaced calmly.

- A finding is reported and ends no process, because the process has its state in memory.
- Nothing is stored. So the files are checked soon after each start, and then once in `schedule.scrub_interval_s`.
"""

from collections import deque
from collections.abc import Generator
from typing import Final

from nokv.events import maintenance
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers
from nokv.proto.frame import Kind
from nokv.proto.replication.link import worker_address
from nokv.proto.replication.scrub import ScrubReply, ScrubRequest, ScrubStatus
from nokv.storage.engine import CorruptionError, Engine, StorageError, without_remedy
from nokv.storage.wal.log import Wal
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.base.pacing import NOTHING_DUE_MS, SCRUB_SHARE, Pace
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.scrub.scrubber import REQUESTS_MAX, START_DELAY_MS


class ControlScrub(Job):
    """The scrub of the control plane's files on this node. Times are monotonic milliseconds."""

    def __init__(self, host: ReplicaHost, engine: Engine, wal: Wal) -> None:
        self._host: Final = host
        self._engine: Final = engine
        self._wal: Final = wal
        self._pace: Final = Pace(host.pacer, lambda: SCRUB_SHARE)  # clients may wait for timestamps at any time

        self._check: Generator[None] | None = None
        self._began_ms = host.pacer.clock_ms()
        """The beginning of the last check, or else the start of the process."""
        self._running: Final[deque[int]] = deque(maxlen=REQUESTS_MAX)
        self._finished: Final[deque[int]] = deque(maxlen=REQUESTS_MAX)
        self._steps = 0
        self._is_checked = False
        self._is_damaged = False

    def status(self, now_ms: int) -> ScrubStatus:
        """The progress, and the result of the last complete check."""
        return ScrubStatus(
            age_ms=now_ms - self._began_ms,
            is_checked=self._is_checked,
            running=tuple(self._running),
            finished=tuple(self._finished),
            steps=self._steps,
            is_damaged=self._is_damaged,
        )

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {Kind.SCRUB: Handler(ScrubRequest, self._request)}

    def _request(self, call: ClientCall, request: ScrubRequest) -> ScrubReply:
        for worker in range(self._host.config.node.workers):
            call.effects.local.append((worker_address(worker), call.frame.whole))
        if request.id not in self._running and request.id not in self._finished:
            self._running.append(request.id)
            self._begin(call.now_ms)
        return ScrubReply()

    def tick(self, now_ms: int) -> None:
        """Begin a check if it is due."""
        interval_ms = self._host.config.schedule.scrub_interval_s * 1000
        pause_ms = interval_ms if self._is_checked else min(START_DELAY_MS, interval_ms)
        if self._running:  # the requested check has failed
            pause_ms = START_DELAY_MS
        if pause_ms and self._check is None and now_ms - self._began_ms >= pause_ms:
            self._begin(now_ms)

    def _begin(self, now_ms: int) -> None:
        if self._check is not None:
            self._check.close()
        self._check = self._check_files()
        self._began_ms = now_ms
        self._host.jobs.add(self)

    def _check_files(self) -> Generator[None]:
        yield from self._engine.check_file()
        yield from self._wal.check()

    def _end(self, *, is_damaged: bool) -> None:
        self._check = None
        self._is_checked = True
        self._is_damaged = is_damaged
        self._finished.extend(self._running)
        self._running.clear()

    @property
    def has_work(self) -> bool:
        """See Job."""
        return self._check is not None

    @property
    def due_ms(self) -> int:
        """See Job."""
        return NOTHING_DUE_MS if self._host.checkpoint.blocks_engine else self._pace.due_ms

    def step(self, effects: Effects, now_ms: int) -> bool:
        """See Job."""
        if self._check is None or now_ms < self._pace.due_ms:
            return False
        self._pace.begin_step()
        try:
            next(self._check)
        except StopIteration:
            self._host.journal.add(maintenance.CONTROL_FILES_INTACT)
            self._end(is_damaged=False)
        except CorruptionError as error:
            self._host.journal.add(maintenance.CONTROL_FILES_DAMAGED, cause=without_remedy(error))
            self._end(is_damaged=True)
        except StorageError as error:  # such as a lack of file handles, which says nothing about the files
            self._host.journal.add(maintenance.CONTROL_FILES_UNCHECKED, cause=str(error))
            self._check = None
            self._is_checked = False
        self._pace.end_step()
        self._steps += 1
        return False
