"""What the clients of all workloads share: their environment, and the code that runs an operation and records its
outcome. Checkers depend on correct outcomes, so only this module decides about outcomes. An operation has failed
only if nothing was or will be written; every other error means that the outcome is unknown.

- An operation is recorded before its request is sent. The end of an operation is always recorded too, even if
  the client is cancelled.
- After an unknown outcome, the client continues under a new process id.
- The client later asks the store for the outcome of each unknown write, at the latest at the end of its
  work.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import takewhile
from random import Random
from typing import ClassVar, Final, NamedTuple, Protocol

import nokv
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, History, Phase, ProcessId
from nokv.testing.checkers.operations import Operation

PAUSE_S: Final = (0.002, 0.05)
"""Range of the pause after a failed operation, so that a client does not send requests to a dead node
in a busy loop."""
ASK_AT_ONCE: Final = 0.5
"""Probability that a client asks for the outcome of unknown transactions before its next operation. In the other cases
other clients get a chance to resolve the locks of these transactions first."""
SETTLE_TRIES: Final = 5
"""How often a client asks for the outcomes of unknown transactions when it ends. Each attempt takes at most the
client's timeout."""
VALUES_PER_CLIENT: Final = 1_000_000
"""Client n writes the values from n * VALUES_PER_CLIENT on, so no value is written twice."""


class Declined(Exception):
    """The transaction has nothing to do and rolls back."""


class Site(NamedTuple):
    """The environment of one client of a workload."""

    db: nokv.AsyncClient
    random: Random
    clock: Callable[[], int]
    """The time for the history: an integer that never decreases."""
    history: History
    client: int = 1
    """The number of this client, unique in a history."""
    stopping: Callable[[], bool] = lambda: False
    """Whether the client must stop early."""
    pace_s: float = 0.0
    """Mean pause between operations. 0 means no pause."""
    step_pause_s: float = 0.0
    """Longest of the short pauses after the begin of a transaction and before its commit. 0 means no such pauses."""
    note: Callable[[Phase], None] = lambda _phase: None
    """Called when a transaction has its snapshot, calls its commit, or retries. The default does nothing. Pass
    `Actor.note` to record these moments in the history."""

    def turns(self, operations: int) -> Iterator[int]:
        """Like `range`, but ends when the client must stop."""
        return takewhile(lambda _turn: not self.stopping(), range(operations))


class Workload(Protocol):
    """A load on the store that can check its own history."""

    name: ClassVar[str]

    async def prepare(self, site: Site) -> None:
        """Write the initial values before the first client starts. The history does not contain these writes."""

    async def work(self, site: Site, operations: int) -> None:
        """Run one client with up to `operations` operations, one after the other."""

    async def conclude(self, site: Site) -> None:
        """Do the final reads, after all clients have ended and the cluster has recovered."""

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return all violations in the history."""


class Actor:
    """One client, which performs operations and records them."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._process = site.history.new_process()
        self._values = site.client * VALUES_PER_CLIENT
        self._unsettled: list[tuple[ProcessId, nokv.NokvError]] = []

    def new_value(self) -> int:
        """A number that no other operation writes."""
        self._values += 1
        assert self._values % VALUES_PER_CLIENT, "the client has used up its values"
        return self._values

    def note(self, phase: Phase) -> None:
        """Record a moment within the operation that is under way."""
        self._site.history.note(self._process, phase, self._site.clock())

    async def perform[Asked: Operation](
        self, operation: Asked, attempt: Callable[[Asked], Awaitable[Asked]]
    ) -> Asked | None:
        """Record an operation and run `attempt`, which returns the operation with its result. Returns None if the
        operation has failed or its outcome is unknown.

        Raises:
            UsageError: the workload has a bug. Exceptions that are not a NokvError are raised, too.
        """
        site = self._site
        history = self._site.history
        if self._unsettled and site.random.random() < ASK_AT_ONCE:
            await self.settle()
        process = self._process
        history.invoke(process, operation, site.clock())
        try:
            answered = await attempt(operation)
        except Declined as declined:
            history.fail(process, site.clock(), str(declined))
            return None
        except nokv.UsageError as error:
            history.fail(process, site.clock(), error.code)
            raise
        except nokv.NokvError as error:
            self._failed(process, error)
            await asyncio.sleep(site.random.uniform(*PAUSE_S))
            return None
        except BaseException:
            history.unknown(process, site.clock(), "gone")
            self._process = history.new_process()
            raise
        history.ok(process, answered, site.clock())
        if site.pace_s:
            await asyncio.sleep(site.random.expovariate(1 / site.pace_s))
        return answered

    def _failed(self, process: ProcessId, error: nokv.NokvError) -> None:
        history = self._site.history
        now = self._site.clock()
        if error.outcome == "not_applied":
            history.fail(process, now, error.code)
            return
        history.unknown(process, now, error.code)
        self._process = history.new_process()
        if error.start_ts:
            self._unsettled.append((process, error))

    async def settle(self) -> None:
        """Ask for the outcomes of unknown writes. Writes without a reply stay unknown, and the client asks
        for them again later."""
        site = self._site
        for _ in range(SETTLE_TRIES):
            asked = self._unsettled
            self._unsettled = []
            for process, error in asked:
                try:
                    committed = await site.db.resolve(error)
                except nokv.SnapshotTooOldError:
                    pass  # garbage collection has removed the evidence, so the outcome stays unknown
                except nokv.NokvError:
                    self._unsettled.append((process, error))
                    await asyncio.sleep(site.random.uniform(*PAUSE_S))
                else:
                    site.history.settle(process, site.clock(), applied=committed is not None)


async def write_first(site: Site, key: bytes, value: bytes) -> None:
    """Write the initial value of a key, and repeat the attempt until it succeeds.

    The function uses compare-and-set, because an attempt without an answer may still arrive after the workload has
    begun. An attempt that arrives late must have no effect.
    """
    await until_done(site, lambda: site.db.cas(key, None, value))


async def until_done(site: Site, step: Callable[[], Awaitable[object]]) -> None:
    """Repeat an idempotent step until it succeeds."""
    while True:
        try:
            await step()
            return
        except nokv.UsageError:
            raise
        except nokv.NokvError:
            await asyncio.sleep(site.random.uniform(*PAUSE_S))


async def until_answered[Asked: Operation](
    actor: Actor, operation: Asked, attempt: Callable[[Asked], Awaitable[Asked]]
) -> Asked:
    """Repeat a read until it succeeds."""
    while True:
        answered = await actor.perform(operation, attempt)
        if answered is not None:
            return answered
