"""Decides which thread or task of `work` asks which queue for a job. It sends no requests.

There are `concurrency` slots. A *runner* needs a slot to claim a job, and keeps the slot until the job has ended. So no
claimed job waits for its start, unless it must run alone.

- A runner that finds its queue empty or unreachable releases its slot, and waits for that queue. No other runner asks
  the queue meanwhile, so empty queues do not slow down the others.
- When a job is free, the waiting runner needs a slot again. If no slot is free, the runner leaves the job to other
  processes.
- At most one runner waits for each queue. So with `concurrency + queues - 1` runners, a free slot always has a runner.
- A job whose claim has expired may have killed its last worker, so it runs *alone*. Its runner holds the job until the
  other jobs have ended, and no slot is free until the job has ended too.
- With `until_idle`, no runner waits. An empty queue is asked again when this process has added a job to it, when one
  of its jobs becomes due, and when all queues are empty and no job runs.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Literal

from nokv.recipes.errors import DeclinedError

QueueOrder = Literal["priority", "turns"]


class State(Enum):
    """What a runner does. It has a slot unless it is idle or waiting."""

    IDLE = auto()
    ASKING = auto()
    WAITING = auto()
    WOKEN = auto()
    HOLDING = auto()
    RUNNING = auto()


@dataclass(eq=False)
class Source:
    """What is known about a queue."""

    index: int
    asking: int = 0
    streak: int = 0
    """The number of jobs that were claimed without waiting since the queue was last empty. Up to this many runners may
    ask at the same time, so a single job does not cause a request from every idle runner."""
    has_waiter: bool = False
    empty_after: int | None = None
    """The value of `Slots.ended_jobs` when the queue was found empty, for `until_idle`. A job that has ended since then
    may have added jobs, so the queue must be asked again before the end."""
    may_have_job: Callable[[], bool] = bool
    """Whether the process knows of a reason for a job since that time."""
    has_started: bool = False
    """Whether the worker's credentials are taken to be valid for this queue. While this is False, a denied access ends
    the worker. It becomes True when the queue returns a job or accepts a ticket, or when another queue that has worked
    fails (see `Runner.before_wait`)."""
    is_denied: bool = False
    """Whether access was denied since the last job or ticket."""


class Slots:
    """The state that the runners of one call of `work` share."""

    def __init__(self, queue_count: int, concurrency: int, order: QueueOrder, is_stopping: Callable[[], bool]) -> None:
        # Constant
        self._concurrency = concurrency
        self._order = order
        self.is_stopping = is_stopping
        self.lock = threading.RLock()

        # Volatile
        self.sources = [Source(index) for index in range(queue_count)]
        self.idle: list[Runner] = []
        self.alone: list[Runner] = []
        """The runners whose jobs must run alone, in the order of their turns."""
        self.used = 0
        self.ended_jobs = 0

    @property
    def has_free_slot(self) -> bool:
        """Whether a further job may be claimed."""
        return self.used < self._concurrency and not self.alone and not self.is_stopping()

    @property
    def is_drained(self) -> bool:
        """Whether no job runs, and all queues were found empty after the last job."""
        return not self.used and all(source.empty_after == self.ended_jobs for source in self.sources)

    def assign(self) -> None:
        """Give the free slots to idle runners. The runner that became idle last comes first, because it is usually
        still awake. If all used slots hold jobs that must run alone, start the first of these jobs.
        """
        with self.lock:
            if self.alone and self.used == sum(runner.state is State.HOLDING for runner in self.alone):
                self.alone[0].begin_turn()
            self._doubt_empty_queues()
            while self.idle and self.has_free_slot and (source := self._next_source()):
                self.idle.pop().ask(source)

    def _doubt_empty_queues(self) -> None:
        is_quiet = not self.used
        for source in self.sources:
            if source.empty_after not in (None, self.ended_jobs) and source.may_have_job():
                source.empty_after = None
            is_quiet &= source.empty_after is not None
        if is_quiet:
            for source in self.sources:
                if source.empty_after != self.ended_jobs:
                    source.empty_after = None

    def _next_source(self) -> Source | None:
        for place, source in enumerate(self.sources, 1):
            if source.has_waiter or source.empty_after is not None:
                continue
            may_ask = source.asking < max(1, source.streak)
            if self._order == "priority":
                return source if may_ask else None
            if may_ask:
                self.sources = self.sources[place:] + self.sources[:place]
                return source
        return None


class Runner:
    """The state of one thread or task. It is the `Gate` of its calls for jobs."""

    def __init__(self, slots: Slots, wake: Callable[[], None]) -> None:
        """`wake` is called when the runner must ask its `source` for a job, or may run the job that it holds."""
        # Constant
        self._slots = slots
        self._wake = wake

        # Volatile
        self.state = State.IDLE
        self.source = slots.sources[0]
        self.ticket = b""
        """The key of the runner's ticket in the queue's line of idle workers. Empty if the runner has no ticket."""
        self._asked_after = 0
        slots.idle.append(self)

    @property
    def may_take(self) -> bool:
        """Whether the runner has a slot."""
        return self.state not in (State.IDLE, State.WAITING)

    def ask(self, source: Source) -> None:
        """Take a slot to ask a queue. REQUIRES: the caller has the lock."""
        self.source = source
        self._asked_after = self._slots.ended_jobs
        self._become(State.ASKING)
        self._wake()

    def before_wait(self, ticket: bytes) -> None:
        """See Gate."""
        with self._slots.lock:
            self.ticket = ticket or self.ticket
            self.source.streak = 0
            if ticket:
                self.source.has_started = True
                self.source.is_denied = False
            elif not self.ticket and self.source.has_started:
                # A runner waits without a ticket only after an error, so a queue that has worked now fails. Other
                # queues may never have been asked, because this queue always had jobs. Mark them as started, so that
                # the same outage does not look like wrong credentials and end the worker.
                for source in self._slots.sources:
                    source.has_started = True
            if self._slots.is_stopping() or (self.may_take and self.source.has_waiter):
                raise DeclinedError
            self._become(State.WAITING)
            self._slots.assign()

    def before_take(self) -> None:
        """See Gate."""
        with self._slots.lock:
            if self.may_take:
                return
            if not self._slots.has_free_slot:
                # Stop counting as the queue's waiter, so that `assign` considers this queue for the next free slot.
                self._become(State.IDLE)
                raise DeclinedError
            self._become(State.WOKEN)

    def begin_job(self, *, runs_alone: bool) -> None:
        """Record that the queue has returned a job."""
        with self._slots.lock:
            assert self.may_take
            if self.state is State.ASKING:
                self.source.streak += 1
            self.source.has_started = True
            self.source.is_denied = False
            self.ticket = b""
            if runs_alone:
                self._slots.alone.append(self)
            self._become(State.RUNNING)
            self._slots.assign()

    def hold(self) -> None:
        """Wait for the turn of a job that must run alone. The state is RUNNING again when the turn has come."""
        with self._slots.lock:
            self._become(State.HOLDING)
            self._slots.assign()

    def begin_turn(self) -> None:
        """Let the runner run the job that it holds. REQUIRES: the caller has the lock."""
        self._become(State.RUNNING)
        self._wake()

    def note_empty(self, may_have_job: Callable[[], bool], *, has_added_jobs: bool) -> None:
        """Record that a call that does not wait has found no job. If it has added jobs to another queue, it counts as
        a job that has ended."""
        with self._slots.lock:
            self._slots.ended_jobs += has_added_jobs
            self.source.streak = 0
            self.source.empty_after = self._asked_after
            self.source.may_have_job = may_have_job

    def rest(self) -> None:
        """Make the runner idle, after its job has ended or its call has returned no job."""
        with self._slots.lock:
            if self.state in (State.HOLDING, State.RUNNING):
                self._slots.ended_jobs += 1
                self.source.empty_after = None  # the job may have returned to its queue
            if self in self._slots.alone:
                self._slots.alone.remove(self)
            self.ticket = b""
            self._become(State.IDLE)
            self._slots.idle.append(self)
            self._slots.assign()

    def _become(self, state: State) -> None:
        asks = (State.ASKING, State.WOKEN)
        had_slot = self.may_take
        if State.WAITING in (self.state, state):
            self.source.has_waiter = state is State.WAITING
        self.source.asking += (state in asks) - (self.state in asks)
        self.state = state
        self._slots.used += self.may_take - had_slot
