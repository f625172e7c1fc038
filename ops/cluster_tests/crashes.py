"""Kills processes under load, again and again, and checks all data after each time.

In each round, writers and readers run, and processes are killed with SIGKILL at a random moment. Then every region must
acknowledge a new write, and all processes must be back. The round ends with the load stopped, every key read, and all
replicas compared.

    --kill all       every process of every node, as in a power failure; then the nodes are started again
    --kill children  every router, worker and manifest; their supervisors start them again
    --kill child     one random child. In every second round its supervisor is suspended until all regions are served
                     again, so the other nodes must have done it alone
    --kill pause     one random child is suspended for up to --pause-s seconds

The run passes if no write is lost, no read is stale, all replicas are equal, every round has recovered, and no log
contains a traceback.
"""

import asyncio
import statistics
import time
from pathlib import Path
from random import Random
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import Victim, is_whole, kill_children, kill_everything, pick_child, supervisor_of, suspended
from nokv.testing.local_node import is_alive, kill_processes
from ops.cluster_tests.load import WAIT_S, CheckedLoad
from ops.cluster_tests.program import Log, Program

CALM_S: Final = (0.3, 1.5)
"""Range of the random time between the first write to every region and the kill."""
READERS: Final = 4
ROUTER_PAUSE_S: Final = 4.0
"""Shortest pause after which a supervisor may replace one of several routers: 5 s since its last status."""


class Options(Struct, frozen=True):
    """Options of a run."""

    kill: str = "all"
    rounds: int = 20
    writers: int = 64
    keys_each: int = 4
    nodes: int = 3
    workers: int = 2
    timeout_s: float = 3.0
    """Shorter than some outages, so that there are both retries and unknown outcomes."""
    pause_s: float = 5.0
    seed: int = 1
    data_dir: str = ""


class Round(Struct):
    """The result of one round. Times are seconds since the kill."""

    number: int
    victim: str
    acknowledged: int = 0
    refused: int = 0
    unknown: int = 0
    reads: int = 0
    stale: int = 0
    served_s: float = 0.0
    """When every region had acknowledged a new write."""
    others_gap_s: float = 0.0
    """The longest pause between two acknowledgements in a region that the victim did not serve."""
    ready_s: float = 0.0
    """The time at which all processes were back."""
    lost: int = 0
    differing: int = 0

    def line(self) -> str:
        """The result as a line of text."""
        return (
            f"round {self.number:2}  killed {self.victim:<18}  acked {self.acknowledged:5}  unknown {self.unknown:3}  "
            f"refused {self.refused:3}  reads {self.reads:5}  stale {self.stale}  served {self.served_s:5.2f} s  "
            f"others' gap {self.others_gap_s:4.2f} s  ready {self.ready_s:5.2f} s  lost {self.lost}  "
            f"differing {self.differing}"
        )


class Report(Struct):
    """The result of a run."""

    kill: str
    rounds: int
    writers: int
    nodes: int
    workers: int
    seed: int
    acknowledged: int
    unknown: int
    refused: int
    reads: int
    stale: int
    lost: int
    differing: int
    served_s_p50: float
    served_s_worst: float
    ready_s_p50: float
    ready_s_worst: float
    others_gap_s_worst: float
    void_rounds: int
    """Rounds without an acknowledged write or a read. They prove nothing, so the run fails."""
    complaints: list[str]
    """Tracebacks and failed assertions in the nodes' logs."""
    missed: list[str]
    passed: bool
    each: list[Round]


def run(options: Options, *, log: Log) -> Report:
    """Run all rounds on one cluster.

    Raises:
        ClusterError: the cluster did not start or did not recover.
    """
    data_dir = Path(options.data_dir) if options.data_dir else None
    with LocalCluster(options.nodes, options.workers, data_dir=data_dir) as cluster:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            rounds = runner.run(_Run(cluster, options, log).all_rounds())
        report = summarize(options, rounds, cluster.complaints())
        if not report.passed:
            cluster.keep_data()
        return report


def summarize(options: Options, rounds: list[Round], complaints: list[str]) -> Report:
    """Combine the rounds into one report."""
    served, ready = [one.served_s for one in rounds], [one.ready_s for one in rounds]
    counted = ("acknowledged", "unknown", "refused", "reads", "stale", "lost", "differing")
    sums = {name: sum(getattr(one, name) for one in rounds) for name in counted}
    void = sum(not one.acknowledged or not one.reads for one in rounds)
    faults = {
        "writes were lost": sums["lost"],
        "replicas differ": sums["differing"],
        "reads were stale": sums["stale"],
        "a round had no writes or no reads": void,
        "the logs of the nodes contain errors": complaints,
        f"only {len(rounds)} of {options.rounds} rounds have ended": len(rounds) != options.rounds,
    }
    missed = [fault for fault, is_true in faults.items() if is_true]
    return Report(
        kill=options.kill,
        rounds=len(rounds),
        writers=options.writers,
        nodes=options.nodes,
        workers=options.workers,
        seed=options.seed,
        **sums,
        served_s_p50=round(statistics.median(served), 3),
        served_s_worst=round(max(served), 3),
        ready_s_p50=round(statistics.median(ready), 3),
        ready_s_worst=round(max(ready), 3),
        others_gap_s_worst=round(max(one.others_gap_s for one in rounds), 3),
        void_rounds=void,
        complaints=complaints,
        missed=missed,
        passed=not missed,
        each=rounds,
    )


class _Run:
    """The rounds of one run on a cluster that is ready."""

    def __init__(self, cluster: LocalCluster, options: Options, log: Log) -> None:
        self._cluster = cluster
        self._options = options
        self._log = log
        self._random = Random(options.seed)
        self._load = CheckedLoad(cluster, log, writers=options.writers, keys_each=options.keys_each, readers=READERS)

    async def all_rounds(self) -> list[Round]:
        rounds = []
        async with nokv.AsyncClient(self._cluster.url, timeout=self._options.timeout_s) as db:
            for number in range(1, self._options.rounds + 1):
                rounds.append(await self._round(number, db))
                self._log(rounds[-1].line())
        return rounds

    async def _round(self, number: int, db: nokv.AsyncClient) -> Round:
        async with self._load.running(db) as counts:
            await self._load.until_served("before the kill")
            await asyncio.sleep(self._random.uniform(*CALM_S))
            result = await self._kill(number)
        result.acknowledged, result.refused, result.unknown = counts.acknowledged, counts.refused, counts.unknown
        result.reads, result.stale = counts.reads, counts.stale
        result.lost, result.differing = await self._load.check_data(db)
        return result

    async def _kill(self, number: int) -> Round:
        """Kill something, and wait until all regions are served and all processes are back."""
        kill, random, nodes = self._options.kill, self._random, self._cluster.nodes
        if kill in ("all", "children"):
            result = Round(number, "everything" if kill == "all" else "all children")
            await asyncio.to_thread(kill_everything if kill == "all" else kill_children, nodes)
            began = self._load.mark()
            self._cluster.start()
            result.served_s = await self._load.until_served("again")
        else:
            victim = pick_child(random.choice(nodes), random)
            result = Round(number, victim.name)
            others = await asyncio.to_thread(self._not_served_by, victim)
            began = await (self._pause_child(victim, result) if kill == "pause" else self._kill_child(victim, result))
            result.others_gap_s = self._load.progress.longest_gap(others)
        await self._load.until(lambda: all(is_whole(self._cluster, node) for node in nodes), "all processes to run")
        await asyncio.to_thread(self._cluster.wait_ready, WAIT_S)
        result.ready_s = time.monotonic() - began
        return result

    async def _kill_child(self, victim: Victim, result: Round) -> float:
        """Kill one child. Returns the time. In even rounds its supervisor is suspended until all regions are served."""
        supervisor = supervisor_of(victim.node)
        if result.number % 2 == 0 and self._options.nodes > 2:
            result.victim += " (held)"
            supervisor.suspend()
        try:
            await asyncio.to_thread(kill_processes, [victim.process])
            began = self._load.mark()
            result.served_s = await self._load.until_served(f"without {victim.name}")
        finally:
            supervisor.resume()
        await self._load.until(victim.is_replaced, f"{victim.name} to be started again")
        return began

    async def _pause_child(self, victim: Victim, result: Round) -> float:
        """Suspend one child for a random time. Returns when that began."""
        seconds = self._random.uniform(0.1, self._options.pause_s)
        result.victim += f" {seconds:.1f} s"
        shares_ports = victim.kind == "router" and len(victim.node.children("router")) > 1
        may_be_replaced = shares_ports and seconds >= ROUTER_PAUSE_S
        with suspended(victim.process):
            began = self._load.mark()
            await asyncio.sleep(seconds)
        result.served_s = await self._load.until_served("again")
        assert may_be_replaced or is_alive(victim.process), f"{victim.name} ended because of a pause"
        return began

    def _not_served_by(self, victim: Victim) -> list[int]:
        """The regions that do not depend on this child: those of the other workers of its node."""
        if victim.kind != "worker":
            return []
        regions = self._cluster.status(victim.node).regions
        return [one.region.id for one in regions if one.worker_id != victim.number]


PROGRAM: Final = Program(
    "nokv.recovery.v1",
    Options,
    run,
    __doc__,
    {
        "kill": {"choices": ("all", "children", "child", "pause")},
        "keys_each": {"help": "keys of each writer"},
        "timeout_s": {"help": "of each request"},
        "pause_s": {"help": "longest pause"},
        "seed": {"help": "selects moments and victims"},
        "data_dir": {"help": "keep data and logs here"},
    },
)
