"""Checks the health report of a simulated cluster against what the cluster does.

Each second, every running manifest assesses the cluster with the functions of its status thread.

- A cluster without faults is never reported as unhealthy, once it has started.
- A run with faults ends with a problem that lasts: an impairment, or a hang of any number of nodes. If a node reports
  HEALTHY after NOTICED_US, a write to each region must succeed. If a node still promises that the cluster survives the
  loss of any node, a node is killed, and a write to each region must succeed.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from nokv import AsyncClient, NokvError
from nokv.manifest.core import ManifestCore
from nokv.status.health import ClusterHealth, HealthState
from nokv.status.node_monitor import NodeMonitor
from nokv.status.problems import ProblemDetector
from nokv.status.process_status import ProcessStatus
from nokv.status.survival import NODE
from nokv.status.view import view_of
from tests.sim.cluster import Cluster
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.node import MANIFEST, Node
from tests.sim.environment.process import LoopProcess
from tests.sim.impairments.kinds import IMPAIRMENTS
from tests.sim.options import MS
from tests.sim.watch import Broken, Watch

NOTICED_US: Final = 30 * US_PER_S
"""Time within which the report notices a problem."""
WRITTEN_US: Final = 15 * US_PER_S
"""Time within which every region accepts a write, including elections."""
STARTED_US: Final = 5 * US_PER_S
"""Time after which a new cluster is healthy, unless it has a long election timeout."""
FOR_EVER_US: Final = 3600 * US_PER_S
WRITE_EVERY_S: Final = 1.0


def _slow_syncs(extra_us: int, _node: Node, process: LoopProcess) -> None:
    process.syncer.extra_us = extra_us


def _hang_checkpoints(node: Node, process: LoopProcess) -> None:
    node.parts[process.name].engine.extra_us = FOR_EVER_US


HANGS: Final[dict[str, Callable[[Node, LoopProcess], None]]] = {
    "hung-syncs": partial(_slow_syncs, FOR_EVER_US),
    "slow-syncs": partial(_slow_syncs, 1200 * MS),
    "very-slow-syncs": partial(_slow_syncs, 4000 * MS),
    "hung-checkpoints": _hang_checkpoints,
    "stopped": lambda _node, process: process.stop(),
}
"""What happens to a process whose machine hangs."""


class StatusThread:
    """What the status thread of one manifest process does, without files and HTTP."""

    def __init__(self, node: Node, core: ManifestCore) -> None:
        self._node: Final = node
        self._core: Final = core
        self._monitor: Final = NodeMonitor(node.config.node.workers)
        self._problems: Final = ProblemDetector()
        self._pids: Final[dict[LoopProcess, int]] = {}

    def refresh(self) -> ClusterHealth:
        """See StatusService.refresh."""
        core, monitor, clock = self._core, self._monitor, self._node.clock
        running = [one for one in self._node.processes() if not one.stopped and getattr(one.core, "assigned", True)]
        monitor.update({one.name: self._status_of(one) for one in running}, clock.boot_ms(), clock.wall_ms(), {})
        state = core._reporter.cluster_state(monitor.now_ms)
        core._exchange.problems = self._problems.detect(monitor, state)
        return view_of(state, monitor.summary(()), monitor.now_ms).health

    def _status_of(self, process: LoopProcess) -> ProcessStatus:
        core, meter, clock = process.core, process.core.host.meter, self._node.clock
        metrics = core.report() if process.name == MANIFEST else core.metrics.report()
        times = clock.boot_ms(), clock.wall_ms()
        pid = self._pids.setdefault(process, len(self._pids) + 1)
        return ProcessStatus(pid, *times, 0, 0, 0, metrics, meter.dials, meter.other_values())


class HealthCheck:
    """The reports of all nodes, and the checks of these reports."""

    def __init__(self, cluster: Cluster, watch: Watch) -> None:
        self._cluster: Final = cluster
        self._loop: Final = cluster.loop
        self._watch: Final = watch
        self._rng: Final = Random(f"health {cluster.options.seed}")
        self._threads: Final[dict[LoopProcess, StatusThread]] = {}
        self._written_us: Final[dict[bytes, int]] = {}
        """For the key of each region: when the last successful write began."""

    def reports(self) -> list[ClusterHealth]:
        """The report of each node whose manifest runs. Call this once a second."""
        found = []
        for node in self._cluster.nodes.values():
            for process in node.processes():
                if process.name == MANIFEST and not process.stopped:
                    if process not in self._threads:
                        self._threads[process] = StatusThread(node, process.core)
                    found.append(self._threads[process].refresh())
        return found

    def expect_healthy(self) -> None:
        """From now on, check each second that all nodes report HEALTHY."""
        raft = self._cluster.options.config.raft
        first_election_us = 2 * raft.election_ticks * raft.tick_ms * 1000  # the longest random timeout
        started_us = max(STARTED_US, first_election_us + 2 * US_PER_S)
        for report in self.reports():
            if report.state is not HealthState.HEALTHY and self._loop.now_us >= started_us:
                raise Broken(f"a cluster without faults is reported as {report.state.value}: {report.sentence}")
        self._loop.after(US_PER_S, self.expect_healthy)

    def check_lasting_problem(self, client: AsyncClient) -> str:
        """Begin a problem that lasts, and check what the reports claim. Returns a description of the result."""
        for region in self._watch.regions():
            self._written_us[region.start + b"\0"] = 0
            self._loop.create_task(self._write(client, region.start + b"\0")).add_done_callback(self._loop.note_end)
        for _ in range(STARTED_US // US_PER_S):  # a cluster that has lost a node for good stays DEGRADED
            if all(report.state is HealthState.HEALTHY for report in self.reports()):
                break
            self._loop.run_for(US_PER_S)
        problem = self._begin_problem()
        self._cluster.trace.event(f"lasting problem: {problem}")
        began_us, is_healthy, promises = self._loop.now_us, True, True
        while (is_healthy or promises) and self._loop.now_us < began_us + NOTICED_US:
            self._loop.run_for(US_PER_S)
            reports = self.reports()
            is_healthy = any(report.state is HealthState.HEALTHY for report in reports)
            promises = any(report.survives and report.survives.losses[NODE] for report in reports)
        if is_healthy:
            self._expect_writes(f"the cluster is reported as HEALTHY with {problem}")
        if promises:
            node = self._rng.choice([node for node in self._cluster.nodes.values() if node.on])
            node.kill()
            self._expect_writes(f"the cluster should survive the loss of n{node.store_id} with {problem}")
        claims = ["HEALTHY"] * is_healthy + ["survived"] * promises
        return f"{problem}: {', '.join(claims) or f'noticed in {(self._loop.now_us - began_us) // US_PER_S} s'}"

    def _begin_problem(self) -> str:
        rng, nodes = self._rng, [node for node in self._cluster.nodes.values() if node.on]
        if len(nodes) == len(self._cluster.nodes) > 1 and rng.random() < 0.25:
            name = rng.choice(list(IMPAIRMENTS))
            IMPAIRMENTS[name](self._cluster, rng)
            return name
        name, prefix = rng.choice(list(HANGS)), rng.choice(("", MANIFEST, "worker"))
        chosen = rng.sample(nodes, rng.choice((1, len(nodes) // 2 + 1, len(nodes))))
        for node in chosen:
            for process in node.processes():
                if process.name.startswith(prefix):
                    HANGS[name](node, process)
        return f"{name} of each {prefix or 'process'} on {len(chosen)} of {len(nodes)} nodes"

    async def _write(self, client: AsyncClient, key: bytes) -> None:
        while True:
            began_us = self._loop.now_us
            try:
                await client.put(key, b"%d" % began_us)
                self._written_us[key] = began_us
            except NokvError as error:
                self._cluster.trace.event(f"no write to {key!r}: {error}")
            await asyncio.sleep(WRITE_EVERY_S)

    def _expect_writes(self, claim: str) -> None:
        since_us, written_us = self._loop.now_us, self._written_us
        self._loop.run_until(lambda: min(written_us.values()) > since_us, until_us=since_us + WRITTEN_US)
        if failed := [key for key, at_us in written_us.items() if at_us <= since_us]:
            raise Broken(f"{claim}, but no write to {failed[0]!r} succeeds")
