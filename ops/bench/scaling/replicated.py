"""Measures what more workers and nodes gain with three replicas, and what more regions cost.

    python -m ops.bench.scaling.replicated [--share 0.07] [--rounds 3] [--load LOAD]... NODES:WORKERS:REGIONS...

The method and the loads are those of workers.py. The regions have equal sizes, and their replicas and leaders are
spread evenly. The shapes take turns. The program prints a JSON line for each load and shape, with the median rate and
the median ratio to the first shape.
"""

import argparse
import asyncio
import json
import os
from collections.abc import Sequence
from statistics import mean, median
from typing import Final, NamedTuple

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.scaling.workers import CALLS_PER_WORKER, Period, equal_parts, prepare, saturated

REPLICAS: Final = 3
LOADS: Final = ("put", "owned", "owned-find")


class Shape(NamedTuple):
    """The size of a cluster. `workers` is the number on each node."""

    nodes: int
    workers: int
    regions: int


def shape_of(text: str) -> Shape:
    """Parse NODES:WORKERS:REGIONS."""
    numbers = [int(part) if part.isdecimal() else 0 for part in text.split(":")]
    if len(numbers) != len(Shape._fields) or not all(numbers) or numbers[0] < REPLICAS:
        raise argparse.ArgumentTypeError(f"{text!r} is not NODES:WORKERS:REGIONS with at least {REPLICAS} nodes")
    return Shape(*numbers)


def spread(db: nokv.Client, shape: Shape) -> None:
    """Cut the keys into regions, and deal these out to the nodes and workers in turn."""
    if shape.regions > 1:
        sizes = {key: len(key) + len(value) for key, value in db.scan()}
        db.cluster.split(*equal_parts(sizes, shape.regions))
    for number, route in enumerate(db.cluster.regions()):
        region = route.region
        wanted = [1 + (number + replica) % shape.nodes for replica in range(REPLICAS)]
        surplus = [peer.store_id for peer in region.peers if peer.store_id not in wanted]
        for store in wanted:
            if all(peer.store_id != store for peer in region.peers):
                db.cluster.replace_peer(region.id, surplus.pop(), store)
            if shape.workers > 1:
                db.cluster.move_worker(region.id, store, number // shape.nodes % shape.workers)
        db.cluster.transfer_leader(region.id, wanted[0])


def measure(load: str, shape: Shape, options: argparse.Namespace) -> Period:
    """Measure a load on a new cluster."""
    with LocalCluster(shape.nodes, shape.workers, regions=1, settings={"schedule.spread_leaders": False}) as cluster:
        asyncio.run(prepare(cluster.url, load, 1))
        with nokv.Client(cluster.url, timeout=60) as db:
            spread(db, shape)
        in_flight = CALLS_PER_WORKER * shape.nodes * shape.workers // REPLICAS
        with saturated(cluster, load, options.share, in_flight) as measure_for:
            return measure_for(options.seconds)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("shapes", nargs="+", type=shape_of, metavar="NODES:WORKERS:REGIONS")
    parser.add_argument("--load", action="append", choices=LOADS, help="default: all")
    parser.add_argument("--share", type=float, default=0.07, help="of a core for each worker; 1: no limit")
    parser.add_argument("--seconds", type=float, default=5, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="end with one report of all results")
    options = parser.parse_args(arguments)
    if options.share < 1 and os.geteuid():
        parser.error("a control group needs root; with a core for each worker, use --share 1")
    results = []
    for load in options.load or LOADS:
        rounds = [[measure(load, shape, options) for shape in options.shapes] for _ in range(options.rounds)]
        for at, shape in enumerate(options.shapes):
            result = {
                "per_s": round(median(periods[at].per_s for periods in rounds)),
                "factor": round(median(periods[at].per_s / periods[0].per_s for periods in rounds), 2),
                "busy": round(median(mean(periods[at].busy) for periods in rounds), 2),
            }
            results.append({"load": load, **shape._asdict(), **result})
            print(json.dumps(results[-1]), flush=True)
    if options.json:
        print(json.dumps({"rounds": options.rounds, "results": results}))


if __name__ == "__main__":
    main()
