"""Measures CPU time and memory of a cluster that nobody uses.

A cluster often has many regions before all of them are used. Each is a Raft group, and its idle cost is paid all the
time. The program writes one key into each region, waits until all regions have hibernated for --settle seconds, and
then measures every process for --seconds. A new cluster needs a while: each region wakes up once to remove old
versions. With `--set raft.hibernate_ticks=0` regions never hibernate, and the measurement starts after
HIBERNATE_TIMEOUT_S.

Processes share pages, so memory is shown in three ways: RSS counts a shared page in each process, PSS divides it among
them, and USS leaves it out.

The run passes if every node is within --cpu-share and --rss-mib.
"""

import time
from collections.abc import Sequence
from typing import Annotated, Final

import psutil
from msgspec import Meta, Struct, field

import nokv
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import KINDS, LocalNode
from ops.cluster_tests.program import SETTINGS, Log, Program, settings_of

MIB: Final = 1 << 20
READY_TIMEOUT_S: Final = 240.0
"""Time in which 1,000 groups elect their leaders on a busy machine."""
PUT_TIMEOUT_S: Final = 60.0
"""Until the regions hibernate, their ticks keep a slow machine busy."""
HIBERNATE_TIMEOUT_S: Final = 240.0
"""Longest time to wait until all regions hibernate."""
POLL_S: Final = 2.0


class Options(Struct, frozen=True):
    """Options of a run."""

    nodes: int = 3
    workers: int = 2
    regions: int = 1000
    settle: float = 20.0
    seconds: float = 30.0
    rounds: Annotated[int, Meta(ge=1)] = 1
    cpu_share: float = 0.05
    rss_mib: float = 250.0
    settings: tuple[str, ...] = ()


class ProcessCost(Struct):
    """One process: its share of a core, and its memory in MiB at the end."""

    name: str
    cpu_share: float
    rss_mib: float
    pss_mib: float
    uss_mib: float


class NodeCost(Struct):
    """The sums of a node's processes."""

    store_id: int
    cpu_share: float = 0.0
    rss_mib: float = 0.0
    pss_mib: float = 0.0
    uss_mib: float = 0.0
    processes: list[ProcessCost] = field(default_factory=list)


class Report(Struct):
    """The result of a run, with its limits."""

    regions: int
    seconds: float
    rounds: int
    cpu_share_max: float
    rss_mib_max: float
    nodes: list[NodeCost] = field(default_factory=list)
    """For each node, the round with the median CPU time."""

    @property
    def missed(self) -> list[str]:
        """One line for each limit that a node exceeds."""
        cpu_share, rss_mib = max(node.cpu_share for node in self.nodes), max(node.rss_mib for node in self.nodes)
        faults = {
            f"an idle node uses {cpu_share:.1%} of a core, more than {self.cpu_share_max:.1%}": (
                cpu_share > self.cpu_share_max
            ),
            f"an idle node has {rss_mib:.0f} MiB, more than {self.rss_mib_max:g} MiB": rss_mib > self.rss_mib_max,
        }
        return [fault for fault, is_true in faults.items() if is_true]

    @property
    def passed(self) -> bool:
        """Whether every node is within the limits."""
        return not self.missed


def processes_of(node: LocalNode) -> list[tuple[str, psutil.Process]]:
    """A node's processes by name, the supervisor first."""
    found = [("supervisor", psutil.Process(node.pid))]
    for kind in KINDS:
        children = node.children(kind)
        found += [(f"{kind} {at}" if kind == "worker" else kind, child) for at, child in enumerate(children)]
    return found


def cpu_s(process: psutil.Process) -> float:
    """The CPU time of a process in seconds."""
    times = process.cpu_times()
    return times.user + times.system


def measure(nodes: Sequence[LocalNode], seconds: float) -> list[NodeCost]:
    """Measure every process for `seconds`."""
    by_node = [(node, processes_of(node)) for node in nodes]
    began = time.monotonic()
    before = {process.pid: cpu_s(process) for _node, processes in by_node for _name, process in processes}
    time.sleep(seconds)
    took_s = time.monotonic() - began
    after = {process.pid: cpu_s(process) for _node, processes in by_node for _name, process in processes}
    costs = []
    for node, processes in by_node:
        cost = NodeCost(node.store_id)
        for name, process in processes:
            memory = process.memory_full_info()
            share = (after[process.pid] - before[process.pid]) / took_s
            one = ProcessCost(name, share, memory.rss / MIB, memory.pss / MIB, memory.uss / MIB)
            cost.processes.append(one)
            cost.cpu_share += one.cpu_share
            cost.rss_mib += one.rss_mib
            cost.pss_mib += one.pss_mib
            cost.uss_mib += one.uss_mib
        costs.append(cost)
    return costs


def wait_for_hibernation(cluster: LocalCluster, options: Options, log: Log) -> None:
    """Wait until all replicas have hibernated for `settle` seconds, or until HIBERNATE_TIMEOUT_S has passed."""
    began = awake = time.monotonic()
    while time.monotonic() - awake < options.settle and time.monotonic() - began < HIBERNATE_TIMEOUT_S:
        time.sleep(POLL_S)
        asleep = [sum(worker.stats.asleep for worker in cluster.status(node).node.workers) for node in cluster.nodes]
        if min(asleep) < options.regions:
            awake = time.monotonic()
    now = time.monotonic()
    log(f"all regions have hibernated for {now - awake:.0f} s, {now - began:.0f} s after the last write")


def log_cost(cost: NodeCost, log: Log) -> None:
    """Log a table of one node."""
    log(f"node {cost.store_id}: {cost.cpu_share:.1%} of a core, {cost.rss_mib:.0f} MiB RSS")
    total = ProcessCost("sum", cost.cpu_share, cost.rss_mib, cost.pss_mib, cost.uss_mib)
    for one in (*cost.processes, total):
        memory = f"rss {one.rss_mib:6.1f}  pss {one.pss_mib:6.1f}  uss {one.uss_mib:6.1f} MiB"
        log(f"  {one.name:<11} {one.cpu_share:6.2%}  {memory}")


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    report = Report(options.regions, options.seconds, options.rounds, options.cpu_share, options.rss_mib)
    settings = settings_of(options.settings)
    cluster = LocalCluster(options.nodes, options.workers, regions=options.regions, settings=settings)
    try:
        cluster.start()
        began = time.monotonic()
        cluster.wait_ready(READY_TIMEOUT_S)
        log(f"{options.regions} regions on {options.nodes} nodes ready after {time.monotonic() - began:.1f} s")
        with nokv.Client(cluster.url, timeout=PUT_TIMEOUT_S) as db:
            for region in cluster.topology.regions:
                db.put(region.start or b"\0", b"idle")
        wait_for_hibernation(cluster, options, log)
        rounds = [measure(cluster.nodes, options.seconds) for _ in range(options.rounds)]
        for costs in zip(*rounds, strict=True):
            report.nodes.append(sorted(costs, key=lambda cost: cost.cpu_share)[len(costs) // 2])
    finally:
        cluster.stop()
    for cost in report.nodes:
        log_cost(cost, log)
    return report


PROGRAM: Final = Program(
    "nokv.idle_cost/1",
    Options,
    run,
    __doc__,
    {
        "settle": {"help": "seconds for which all regions hibernate before the measurement"},
        "seconds": {"help": "length of a round"},
        "rounds": {"help": "the round with the median CPU time counts"},
        "cpu_share": {"help": "limit for each node, as a share of a core"},
        "rss_mib": {"help": "limit for all processes of a node together"},
        "settings": SETTINGS,
    },
)
