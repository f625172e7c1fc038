"""Runs one seed: a cluster with faults and clients, then healing, then the checks.

1. All nodes start, and record the data format of the run.
2. Clients work while faults occur, for the virtual time of the seed.
3. The faults end. Every region must accept a write within a limited time. With the workload `contention`, every
   client must then make progress.
4. The clients end. No lock may be left. When no lock is left, the clients do their final reads.
5. All replicas must become equal, and the checkers judge the history and the reported outcomes (outcomes.py).
6. After a run with faults, a problem begins that lasts, and the health report must notice it (health.py).

A run is void if faults were chosen and none occurred, or if fewer than half of the operations have succeeded although
the cluster was healthy for most of the time. A run without faults, or with too few successful operations, proves
nothing.
"""

import asyncio
import gc
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final
from unittest.mock import patch

from msgspec import Struct, structs

from nokv import NokvError
from nokv.client._async.transactions import coordinated_commit, general_protocol
from nokv.config import NodeConfig, ScheduleSection, StorageSection, election_timeout_ms
from nokv.manifest.processes import MERGED_AFTER_MS
from nokv.runtime import fault_sites
from nokv.testing.checkers.history import History, Outcome, tally
from nokv.testing.workloads.site import Workload
from tests.sim.clients import Clients
from tests.sim.cluster import Cluster
from tests.sim.cluster_time import TimeCheck
from tests.sim.contention import Contention
from tests.sim.environment.loop import US_PER_S, VirtualLoop
from tests.sim.environment.machine import simulated_machine
from tests.sim.faults.clock import has_stepped
from tests.sim.health import HealthCheck
from tests.sim.impairments.kinds import PROBER
from tests.sim.options import MS, Options, draw, make_workload
from tests.sim.outcomes import OutcomeCheck
from tests.sim.trace import Trace, TraceLog
from tests.sim.watch import LOOK_EVERY_US, Broken, Watch

WARM_UP_US: Final = 2 * US_PER_S
"""Time from the start of the clients to the first fault."""
DEFAULT_TIMEOUT_S: Final = 5.0
"""The timeout of a client with default settings."""
ANNOUNCE_US: Final = 20 * MS
"""Time within which routers and workers handle a message of their manifest."""
SERVES_WITHIN_US: Final = 10 * US_PER_S
"""Time within which every region must accept a write after healing, with the usual election timeout."""
SERVES_WITHIN_ELECTIONS: Final = 6
"""Number of election timeouts within which every region must accept a write after healing, if the timeout is longer
than usual: a restarted voter waits for one timeout, and a candidate for up to two."""
PROGRESS_WITHIN_US: Final = 15 * US_PER_S
"""Time within which every client of the workload `contention` completes its next operations in a healed cluster. The
locks and reservations of killed clients expire after 3 s."""
ENDS_WITHIN_US: Final = 20 * US_PER_S
"""Time within which all operations in a healed cluster end. Clients may have repeated some of them for
a few seconds."""
UNLOCKED_WITHIN_US: Final = 15 * US_PER_S
"""Time within which all locks are resolved after the last operation. The locks of a killed client expire after 3 s.
After the expiry, leaders find these locks and ask for the outcomes of their transactions, perhaps repeatedly."""
LOOK_AGAIN_US: Final = 1_000
"""Time between two attempts to read while a checkpoint is running. With some settings, a worker is in a checkpoint
most of the time."""
EQUAL_WITHIN_US: Final = 15 * US_PER_S
"""Time within which all replicas become equal after the last operation."""


class Report(Struct, frozen=True):
    """The result of a seed. `failure` is empty if all checks have passed. `void` says why the run proves nothing, or
    is empty."""

    seed: int
    fingerprint: str
    failure: str
    void: str
    operations: int
    succeeded: int
    unknown: int
    faults: dict[str, int]
    messages: int
    events: int
    virtual_us: int
    healed_in_us: int
    compared: int
    anomalies: tuple[str, ...] = ()
    outage_us: int = 0
    """The longest time without an accepted write to some region during an impairment."""
    results: tuple[str, ...] = ()
    """What a run under load has measured (scaling.py), and the result of the health check (health.py)."""
    deaths: dict[str, int] = {}
    """The steps of commits that clients have reached, and how many clients died at each (dying.py)."""

    def describe(self) -> str:
        """The result in one line."""
        verdict = (
            f"FAILED {self.failure.splitlines()[-1]}" if self.failure else f"void: {self.void}" if self.void else "ok"
        )
        if self.outage_us:
            verdict += f" with {', '.join(self.faults)}, at most {self.outage_us / 1e6:.2f} s without a write"
        if self.results:
            verdict += f" ({'; '.join(self.results)})"
        return (
            f"seed {self.seed:6} {self.fingerprint} {verdict}: {self.succeeded}/{self.operations} operations, "
            f"{self.unknown} unknown, {sum(self.faults.values())} faults, served {self.healed_in_us / 1e6:.2f} s after "
            f"healing, {self.messages} messages, {self.events} events, {self.virtual_us / 1e6:.1f} virtual s"
        )


class World:
    """A cluster, its clients and their history."""

    compare_every_us = LOOK_EVERY_US
    """Time between two comparisons of all replicas."""
    keeps_all_commits = True
    """False if the run may lose committed data, so that a true outcome may become false."""
    checks_time = True
    """Whether a run with faults checks the cluster's time and the expiry of values."""
    ends_with_problem = False
    """Whether the run ends with a lasting problem, which checks the health report."""

    def __init__(
        self, options: Options, out: Callable[[str], None] | None = None, workload: Workload | None = None
    ) -> None:
        self.options: Final = options
        self.loop: Final = VirtualLoop()
        self.trace: Final = Trace(self.loop, out)
        self.trace.event(options.describe())
        self.cluster: Final = Cluster(options, self.loop, self.trace)
        self.watch: Final = Watch(self.cluster, self.compare_every_us)
        self.health: Final = HealthCheck(self.cluster, self.watch)
        self.time: Final = TimeCheck(self.cluster, self.watch)
        self.history: Final = History()
        self.outcomes: Final = OutcomeCheck()
        self.workload: Final = workload or make_workload(options)
        self.clients: Final = Clients(self.cluster, self.workload, self.history)
        self.cluster.kill_client = self.clients.kill
        self.healed_in_us = 0
        self.outage_us = 0
        """The longest time without an accepted write to some region. Only runs with an impairment measure it
        (impairments/availability.py)."""
        self.results: Final[list[str]] = []
        self.deaths: Final[dict[str, int]] = {}
        self._waits_for = "nothing"
        self._was_mostly_healthy = True
        self._clients_began_us = 0

    def run(self) -> Report:
        """Run all phases."""
        failure, anomalies = "", tuple[str, ...]()
        fault_sites.arm(self.cluster.sites.passed)
        try:
            with simulated_machine(self.loop, self.options.seed), self.outcomes.recording(), self._client_pauses():
                self._run()
            found = self.workload.check(self.history.calls())
            if self.keeps_all_commits:
                found += self.outcomes.check()
            anomalies = tuple(anomaly.describe() for anomaly in found)
            failure = anomalies[0] if anomalies else ""
            if self.ends_with_problem and not failure:
                self._check_health()
        except Exception:  # noqa: BLE001 - whatever it is, it is this seed's result
            failure = traceback.format_exc()
            for line in self.watch.describe():
                self.trace.note(line)
        finally:
            fault_sites.arm(None)
            self.loop.end()
        return self._report(failure, anomalies)

    @contextmanager
    def _client_pauses(self) -> Iterator[None]:
        """See Options.is_eager."""
        with ExitStack() as stack:
            if self.options.is_eager:
                stack.enter_context(patch.object(coordinated_commit, "PAUSE_S", 0.0))
                stack.enter_context(patch.object(general_protocol, "FRESH_S", 0.0))
            yield

    def _run(self) -> None:
        loop, options = self.loop, self.options
        self.cluster.start()
        self._wait_for_format()
        self._clients_began_us = loop.now_us
        self.clients.start()
        if options.rates and self.checks_time:
            self.time.start(self.clients.operator)
        self._warm_up()
        self._run_faults()
        self.cluster.heal()
        began_us = loop.now_us
        election_us = election_timeout_ms(options.config.raft) * MS
        within_us = max(SERVES_WITHIN_US, SERVES_WITHIN_ELECTIONS * election_us)
        try:
            loop.run_until_complete(self._wait_until_served(), within_us=within_us)
        except TimeoutError:
            raise Broken(f"{within_us / US_PER_S} s after healing {self._waits_for}") from None
        self.healed_in_us = loop.now_us - began_us
        if isinstance(self.workload, Contention):
            self._wait_for_progress(self.workload)
        loop.run_until_complete(self.clients.end_operations(), within_us=ENDS_WITHIN_US)
        self.time.finish()
        self._wait_until_unlocked()
        loop.run_until_complete(self.clients.finish(), within_us=ENDS_WITHIN_US)
        self._wait_until_equal()

    def _check_health(self) -> None:
        self._was_mostly_healthy = self._is_mostly_healthy()
        with simulated_machine(self.loop, self.options.seed):
            self.results.append(self.health.check_lasting_problem(self.clients.connect(PROBER, DEFAULT_TIMEOUT_S)))

    def _is_mostly_healthy(self) -> bool:
        """Whether the cluster had no fault for most of the time in which the workload ran."""
        return self._was_mostly_healthy and 2 * self.cluster.healthy_us > self.loop.now_us

    def _wait_for_format(self) -> None:
        """Clients learn the data format when they connect, so all nodes must have it before."""
        wanted, nodes = self.options.data_format, self.cluster.nodes.values()
        while (formats := {node.announced_format for node in nodes}) != {wanted}:
            if self.loop.now_us > 2 * SERVES_WITHIN_US:
                raise Broken(f"the nodes have the data formats {formats} instead of {wanted}")
            self.loop.run_for(ANNOUNCE_US)
        self.loop.run_for(ANNOUNCE_US)

    def _warm_up(self) -> None:
        """Let the cluster start without faults."""
        self.loop.run_until(lambda: False, until_us=self._clients_began_us + WARM_UP_US)

    def _run_faults(self) -> None:
        """Let faults occur until the time of the seed is over."""
        self.cluster.begin_faults()
        self.loop.run_until(lambda: False, until_us=self._clients_began_us + self.options.seconds * US_PER_S)

    # ---- after the faults ------------------------------------------------------------------------------------------

    async def _wait_until_served(self) -> None:
        """Wait until every region has accepted a write."""
        client = self.clients.operator
        for region in self.cluster.regions:
            while True:
                try:
                    await client.put(region.start + b"\0served", b"%d" % self.loop.now_us)
                    break
                except NokvError as error:
                    self._waits_for = f"r{region.id} accepts no write: {error}"
                    await asyncio.sleep(0.05)

    def _wait_for_progress(self, workload: Contention) -> None:
        """Check that every client of a healed cluster commits, although all clients write the same keys."""
        workload.restart_counts()
        self.loop.run_until(lambda: not workload.lack_of_progress(), until_us=self.loop.now_us + PROGRESS_WITHIN_US)
        if lack := workload.lack_of_progress():
            raise Broken(f"no progress for {PROGRESS_WITHIN_US // US_PER_S} s in a healed cluster: {lack}")

    def _wait_until_unlocked(self) -> None:
        """Wait until leaders have resolved the locks of killed clients, which no other client will find."""
        slow = 2 if has_stepped(self.cluster) else 1  # the oracle runs at half speed if most clocks were set back
        until_us = self.loop.now_us + slow * UNLOCKED_WITHIN_US
        while (locks := self.watch.locks()) != []:
            if self.loop.now_us >= until_us:
                seen = "; ".join(locks or ("a checkpoint prevents reading them",))
                raise Broken(
                    f"{slow * UNLOCKED_WITHIN_US // US_PER_S} s after the last operation there are locks: {seen}"
                )
            self.loop.run_for(LOOK_EVERY_US if locks else LOOK_AGAIN_US)

    def _wait_until_equal(self) -> None:
        watch, until_us = self.watch, self.loop.now_us + EQUAL_WITHIN_US
        goals = watch.committed()
        lags = watch.lagging_replicas(goals)
        # A store keeps the replica of a merged region for some time, because it may still have to apply the merge.
        while lags and self.loop.now_us < until_us + (MERGED_AFTER_MS * MS if watch.has_merged_leftovers() else 0):
            self.loop.run_for(100_000)
            lags = watch.lagging_replicas(goals)
        if lags:
            raise Broken(f"{EQUAL_WITHIN_US // US_PER_S} s after the last operation replicas lag: {'; '.join(lags)}")
        watch.compare_replicas()
        while self.loop.now_us < until_us:  # no worker has the only replica of a region at one moment of its move
            with suppress(Broken):
                return watch.check_ranges()
            self.loop.run_for(100_000)
        return watch.check_ranges()

    # ---- judgement -------------------------------------------------------------------------------------------------

    def _report(self, failure: str, anomalies: tuple[str, ...]) -> Report:
        counts = tally(self.history.calls())
        operations, succeeded = sum(counts.values()), counts[Outcome.OK]
        return Report(
            seed=self.options.seed,
            fingerprint=self.trace.fingerprint,
            failure=failure,
            void=self._void(operations, succeeded),
            operations=operations,
            succeeded=succeeded,
            unknown=counts[Outcome.UNKNOWN],
            faults=dict(self.cluster.faults),
            messages=self.trace.messages,
            events=self.loop.events,
            virtual_us=self.loop.now_us,
            healed_in_us=self.healed_in_us,
            compared=self.watch.compared,
            anomalies=anomalies,
            outage_us=self.outage_us,
            results=tuple(self.results),
            deaths=self.deaths,
        )

    def _void(self, operations: int, succeeded: int) -> str:
        if self.options.rates and not self.cluster.faults:
            return "no fault has occurred"
        if not operations:
            return "no operations"
        if self._is_mostly_healthy() and 2 * succeeded < operations:
            return f"only {succeeded} of {operations} operations succeeded"
        return ""


def calm(
    *, stores: int = 1, workers: int = 1, regions: int = 1, seconds: int = 6, schedule: ScheduleSection | None = None
) -> World:
    """Run a cluster without any fault, with clients that write and read. Each region has replicas on at most three
    nodes."""
    options = draw(1, kinds=(), workload="registers", seconds=seconds)
    return World(
        structs.replace(
            options,
            stores=stores,
            workers=(workers,) * stores,
            regions=regions,
            replicas=min(stores, 3),
            clients=2,
            think_us=60 * MS,
            base_us=200,
            turn_us=(200,) * stores,
            sync_us=(1 * MS,) * stores,
            drift_ppm=(0,) * stores,
            call_us=0,
            config=NodeConfig(storage=StorageSection(checkpoint_ms=300), schedule=schedule or ScheduleSection()),
        )
    )


def run(make: Callable[[], World], log: TraceLog | None = None) -> Report:
    """Create a world and run it. `log` gets the log lines of the product."""
    gc.disable()  # there are few cycles, and collecting them during the run would take a tenth of the time
    try:
        world = make()
        if log is not None:
            log.trace = world.trace
        return world.run()
    finally:
        gc.enable()
        gc.collect()
