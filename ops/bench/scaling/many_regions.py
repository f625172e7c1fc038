"""`python ops/bench/scaling/many_regions.py`: measures what many regions cost a cluster that is in use.

A region is a Raft group, and a cluster can have thousands of them. Regions without requests must not slow down the
others or the recovery after a power failure.

For each number of regions, the program starts `--nodes` nodes on loopback, writes `--keys` keys distributed over all
regions, and measures gets and puts of random keys (closed loop, one client process). Then it kills all processes,
starts the nodes again, and measures the time until a key of every region has been read. It repeats the measurements
and the restart `--rounds` times, and reports the medians. With `--dir` the data stay in that folder, and the next run
with the same numbers uses them.

Prints one JSON object last. Exit code: 0 if the last number of regions keeps `--share-min` of the rates of the first
one and has recovered within `--restart-s`; 1 if a cluster did not start; else 3.
"""

import argparse
import asyncio
import itertools
import sys
import time
from bisect import bisect_left
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import uvloop
from msgspec import Struct, structs

import nokv
from nokv.cli.bench.clients import measure
from nokv.cli.bench.command import summarise
from nokv.cli.bench.load import LoadSpec
from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_UNEXPECTED
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.lost_writes.writers import key_of

READY_TIMEOUT_S: Final = 240.0
CALL_TIMEOUT_S: Final = 120.0
"""Timeout of a call that writes the keys, or that waits for a region after the restart."""
BATCH_KEYS: Final = 500
LOADERS: Final = 8
"""Batches that are written concurrently."""
PROBES: Final = 256
"""Regions that are read concurrently after the restart."""


class Result(Struct):
    """The result with one number of regions. Rates are calls per second, times are seconds."""

    regions: int
    ready_s: float
    load_s: float = 0.0
    get_per_s: float = 0.0
    get_p99_ms: float = 0.0
    put_per_s: float = 0.0
    put_p99_ms: float = 0.0
    errors: int = 0
    restart_s: float = 0.0
    """From the start of the processes until every region has answered a get."""


async def load(url: str, keys: int, value: bytes, boundaries: list[bytes]) -> None:
    """Write all keys in key order, in batches that belong to one region each."""
    ordered = sorted(map(key_of, range(keys)))
    cuts = [0, *(bisect_left(ordered, boundary) for boundary in boundaries), keys]
    batches = (
        ordered[at : min(at + BATCH_KEYS, end)]
        for begin, end in itertools.pairwise(cuts)
        for at in range(begin, end, BATCH_KEYS)
    )
    async with nokv.AsyncClient(url, timeout=CALL_TIMEOUT_S) as db:

        async def write() -> None:
            for batch in batches:
                await db.put_many((key, value) for key in batch)

        await asyncio.gather(*(write() for _ in range(LOADERS)))


async def read_every_region(url: str, boundaries: list[bytes]) -> None:
    """Read a key of each region."""
    starts = iter([b"\0", *boundaries])
    async with nokv.AsyncClient(url, timeout=CALL_TIMEOUT_S, connect_timeout=CALL_TIMEOUT_S) as db:

        async def read() -> None:
            for start in starts:
                await db.get(start)

        await asyncio.gather(*(read() for _ in range(PROBES)))


def medians(rounds: list[Result]) -> Result:
    """The median of each rate and time, and the sum of the errors."""
    middle = Result(*map(median, zip(*map(structs.astuple, rounds), strict=True)))
    return structs.replace(middle, regions=rounds[0].regions, errors=sum(one.errors for one in rounds))


def run_one(options: argparse.Namespace, regions: int, folder: Path) -> Result:
    """Start a cluster with this number of regions, measure it, kill it, and wait until it has recovered."""
    settings = dict(setting.split("=", 1) for setting in options.settings)
    loaded = folder / f"loaded-{options.keys}-{options.value}"
    cluster = LocalCluster(options.nodes, options.workers, regions=regions, data_dir=folder, settings=settings)
    boundaries = [region.start for region in cluster.topology.regions if region.start]
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            began = time.monotonic()
            cluster.start()
            cluster.wait_ready(READY_TIMEOUT_S)
            result = Result(regions, time.monotonic() - began)
            tell(f"{regions} regions: ready after {result.ready_s:.1f} s")
            if not loaded.exists():
                began = time.monotonic()
                runner.run(load(cluster.url, options.keys, bytes(options.value), boundaries))
                result.load_s = time.monotonic() - began
                loaded.touch()
                tell(f"{options.keys:,} keys loaded in {result.load_s:.1f} s")
            rounds = [structs.replace(result) for _ in range(options.rounds)]
            for one in rounds:
                for workload in ("get", "put"):
                    measure_one(options, cluster.url, workload, one)
                if options.restart_s:
                    for node in cluster.nodes:
                        node.kill()
                    began = time.monotonic()
                    cluster.start()
                    runner.run(read_every_region(cluster.url, boundaries))
                    one.restart_s = time.monotonic() - began
                    tell(f"killed, started again: every region read after {one.restart_s:.1f} s")
                    cluster.wait_ready(READY_TIMEOUT_S)
            return medians(rounds)
        finally:
            cluster.stop()


def measure_one(options: argparse.Namespace, url: str, workload: str, result: Result) -> None:
    """Measure one workload in a closed loop."""
    spec = LoadSpec(
        url=url,
        workload=workload,
        keys=options.keys,
        value_bytes=options.value,
        clients=options.in_flight,
        rate=0.0,
        start_at_s=0.0,
        warmup_s=options.warmup,
        duration_s=options.seconds,
        seed=1,
    )
    found = summarise(spec, measure(spec, 1), 0.0)
    p99_ms = found.latency.p99_us / 1000
    if workload == "get":
        result.get_per_s, result.get_p99_ms = found.ops_per_s, p99_ms
    else:
        result.put_per_s, result.put_p99_ms = found.ops_per_s, p99_ms
    result.errors += found.errors + found.wrong
    tell(f"{workload}: {found.ops_per_s:,.0f}/s, p50 {found.latency.p50_us / 1000:.1f} ms, p99 {p99_ms:.1f} ms")
    for sample in found.error_samples:
        tell(f"error: {sample}")


def tell(line: str) -> None:
    """Log a line to stderr."""
    print(line, file=sys.stderr, flush=True)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--regions", type=int, nargs="+", default=[8, 2000], help="one cluster each")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--workers", type=int, default=1, help="for each node")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value", type=int, default=100, help="bytes")
    parser.add_argument("--in-flight", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=10.0, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=1, help="on each cluster")
    parser.add_argument("--warmup", type=float, default=3.0)
    parser.add_argument("--share-min", type=float, default=0.5, help="of the first cluster's rates")
    parser.add_argument("--restart-s", type=float, default=15.0, help="bound for the restart; 0: do not kill anything")
    parser.add_argument("--dir", type=Path, help="keep the data here")
    parser.add_argument("--settings", nargs="*", default=[], metavar="PATH=VALUE")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds {options.rounds} is too low: give more than 0")
    return options


def main() -> int:
    """Run the command."""
    options = parse_arguments()
    results = []
    with TemporaryDirectory(prefix="nokv-many-regions-") as temporary:
        for regions in options.regions:
            folder = (options.dir or Path(temporary)) / f"{regions}-regions-{options.nodes}x{options.workers}"
            try:
                results.append(run_one(options, regions, folder))
            except (ClusterError, nokv.NokvError) as error:
                tell(f"{regions} regions: {error}")
                return EXIT_UNEXPECTED
    first, last = results[0], results[-1]
    shares = {"get": last.get_per_s / first.get_per_s, "put": last.put_per_s / first.put_per_s}
    faults = {
        f"keep less than {options.share_min:g} of the {workload}s per second of {first.regions:,} regions": (
            share < options.share_min
        )
        for workload, share in shares.items()
    }
    faults[f"need more than {options.restart_s:g} s to restart"] = last.restart_s > options.restart_s
    missed = [f"{last.regions:,} regions {fault}" for fault, is_true in faults.items() if is_true]
    missed += [f"{result.regions:,} regions have failed calls" for result in results if result.errors]
    clusters = [structs.asdict(result) for result in results]
    report = {"rounds": options.rounds, "clusters": clusters, "shares": shares, "missed": missed, "passed": not missed}
    emit_json("nokv.many_regions/1", report)
    return EXIT_DEGRADED if missed else EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
