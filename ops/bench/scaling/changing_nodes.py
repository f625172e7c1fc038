"""Measures the throughput over time while one of three nodes starves, and while three more nodes join.

    python -m ops.bench.scaling.changing_nodes [--load put] [--share 0.07] [starving] [joining]

The method is that of ops.bench.scaling.workers, and needs root. Each node has one worker. The cluster begins with six
regions, and has the default schedulers, except that it neither splits nor merges them.

    starving   node 3 gets a quarter of its share for a minute. The control has all leaders on the other two nodes.
    joining    three nodes join. The control has six nodes from the start.

The schedulers are off in the controls. The program prints one JSON object, and exits with 1 if a limit is missed.
"""

import argparse
import asyncio
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from statistics import mean
from typing import Final, NamedTuple

import nokv
from nokv.config import ScheduleSection
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import LocalNode
from ops.bench.scaling.replicated import Shape, spread
from ops.bench.scaling.workers import WINDOW_S, limited, prepare, saturated

REGIONS: Final = 6
IN_FLIGHT: Final = 256
STARVED_SHARE: Final = 0.25
OF_CONTROL_MIN: Final = 0.7
"""With a starved node, the cluster must reach this share of the control's rate."""


class Timeline(NamedTuple):
    """The rate in each window. `changed_s` has the times between which the node starves, or the new nodes run."""

    after_s: list[float]
    per_s: list[float]
    changed_s: tuple[float, float]
    before_per_s: float
    after_per_s: float
    control_per_s: float


class Nodes:
    """A saturated cluster whose workers have quotas."""

    def __init__(self, cluster: LocalCluster, share: float, measure: Callable[[], float], stack: ExitStack) -> None:
        self.cluster = cluster
        self._share = share
        self._measure = measure
        self._stack = stack
        self._limits: dict[int, ExitStack] = {}

    def limit(self, node: LocalNode, of_share: float = 1.0) -> None:
        """Replace the quota of a node's worker."""
        limit = self._limits.setdefault(node.store_id, self._stack.enter_context(ExitStack()))
        limit.close()
        (worker,) = node.children("worker")
        limit.enter_context(limited(worker.pid, self._share * of_share))

    def rates(self, windows: int) -> list[float]:
        """Wait for some windows, and return their rates."""
        return [self._measure() for _ in range(windows)]


@contextmanager
def running(count: int, options: argparse.Namespace, *, is_manual: bool = False) -> Iterator[Nodes]:
    """Start nodes, spread the regions over them, and saturate them."""
    settings: dict[str, object] = {"schedule.spread_leaders": False}
    if not is_manual:
        busy_min = ScheduleSection().worker_busy_min * options.share
        settings = {"schedule.worker_busy_min": busy_min, "schedule.split_by_load": False}
        settings["schedule.merge_small"] = False

    with LocalCluster(count, 1, regions=1, settings=settings, fixed_layout=is_manual) as cluster:
        asyncio.run(prepare(cluster.url, options.load, 1))
        with nokv.Client(cluster.url, timeout=60) as db:
            spread(db, Shape(count, 1, REGIONS))
        with ExitStack() as stack, saturated(cluster, options.load, 1, IN_FLIGHT) as measure:
            nodes = Nodes(cluster, options.share, lambda: measure(WINDOW_S).per_s, stack)
            for node in cluster.nodes:
                nodes.limit(node)
            yield nodes


def timeline(before: list[float], changed: list[float], rest: list[float], control_per_s: float) -> Timeline:
    """Join the windows before, during and after a change."""
    per_s = [*before, *changed, *rest]
    after_s = [WINDOW_S * (window + 1) for window in range(len(per_s))]
    changed_s = WINDOW_S * len(before), WINDOW_S * (len(before) + len(changed))
    return Timeline(after_s, per_s, changed_s, mean(before), mean(changed[-2:]), control_per_s)


def starving(options: argparse.Namespace) -> Timeline:
    """Node 3 gets a quarter of its CPU time for a minute."""
    with running(3, options) as nodes:
        before = nodes.rates(2)
        nodes.limit(nodes.cluster.node(3), STARVED_SHARE)
        starved = nodes.rates(6)
        nodes.limit(nodes.cluster.node(3))
        rest = nodes.rates(4)

    with running(3, options, is_manual=True) as nodes:
        with nokv.Client(nodes.cluster.url, timeout=60) as db:
            for number, route in enumerate(db.cluster.regions()):
                db.cluster.transfer_leader(route.region.id, 1 + number % 2)
        nodes.limit(nodes.cluster.node(3), STARVED_SHARE)
        return timeline(before, starved, rest, mean(nodes.rates(2)))


def joining(options: argparse.Namespace) -> Timeline:
    """Three nodes join, one after the other."""
    with running(3, options) as nodes, ThreadPoolExecutor(1) as thread:
        before = nodes.rates(2)
        joins = [thread.submit(lambda: nodes.limit(nodes.cluster.join())) for _ in range(3)]
        joined = nodes.rates(round(options.join_seconds / WINDOW_S))
        for join in joins:
            join.result()

    with running(6, options, is_manual=True) as nodes:
        return timeline(before, joined, [], mean(nodes.rates(2)))


SCENARIOS: Final = {"starving": starving, "joining": joining}


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="default: both")
    parser.add_argument("--load", choices=("put", "get"), default="put")
    parser.add_argument("--share", type=float, default=0.07, help="of a core for each worker")
    parser.add_argument("--join-seconds", type=float, default=150, help="that the schedulers get after the joins")
    options = parser.parse_args(arguments)
    if unknown := set(options.scenarios) - SCENARIOS.keys():
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}; choose from {', '.join(SCENARIOS)}")
    if os.geteuid():
        parser.error("a control group needs root")

    results = {name: SCENARIOS[name](options) for name in options.scenarios or SCENARIOS}
    missed = []
    if (starved := results.get("starving")) and starved.after_per_s < OF_CONTROL_MIN * starved.control_per_s:
        missed.append(f"a starved node leaves {starved.after_per_s / starved.control_per_s:.2f} of the control's rate")
    if (joined := results.get("joining")) and joined.after_per_s < joined.before_per_s:
        missed.append(f"six nodes serve {joined.after_per_s / joined.before_per_s:.2f} of the calls of three")

    timelines = {name: result._asdict() for name, result in results.items()}
    print(json.dumps({"share": options.share, **timelines, "passed": not missed, "missed": missed}))
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
