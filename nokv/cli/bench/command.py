"""`nokv-node bench` measures a running cluster and prints everything that the results depend on.

Clients run in processes of their own. If their CPU share exceeds CLIENT_CPU_MAX, the clients were the bottleneck and
the run is void. Errors and wrong answers are counted and make the run fail. The keys are spread over all regions,
between the keys that are there already, and are deleted at the end if the run may have created them.
"""

import math
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import pairwise

import click
import msgspec
from msgspec import Struct

import nokv
from nokv.cli.bench.clients import fill_keys, measure
from nokv.cli.bench.histogram import Histogram
from nokv.cli.bench.load import BATCHES, KEYS_CHECKED, SIMPLE, LoadResult, LoadSpec, key_of
from nokv.cli.bench.ycsb import MIXES
from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import NODES, json_option
from nokv.cli.common.output import emit_json, table
from nokv.cli.common.quantities import Duration, Size, timeout_type
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE

PERCENTILES = (50.0, 90.0, 99.0, 99.9)
CHANGE_TIMEOUT_S = 60.0
"""Timeout of a split or a merge. It is long because a replica may have to move first."""
CLIENT_CPU_MAX = 0.95
DELETE_BATCH = 500


class Latencies(Struct, frozen=True):
    """Percentiles of one histogram, microseconds."""

    p50_us: int
    p90_us: int
    p99_us: int
    p999_us: int
    max_us: int
    mean_us: float


class BenchResult(Struct, frozen=True):
    """The result of one run. `latency` is measured from the time when a request was due, and `service` from the time
    when the request was sent."""

    workload: str
    loop: str
    """"closed" or "open"."""
    in_flight: int
    rate: float
    """Wanted requests a second; 0 in a closed loop."""
    keys: int
    value_bytes: int
    procs: int
    duration_s: float
    fill_s: float
    count: int
    ops_per_s: float
    latency: Latencies
    service: Latencies
    errors: int
    wrong: int
    overloaded: int
    client_cpu: tuple[float, ...]
    error_samples: tuple[str, ...]
    keys_per_s: float = 0.0
    """Keys read or written per second; a transaction has two."""

    @property
    def verdict(self) -> str:
        """ "ok", or why these results must not be used."""
        if self.errors or self.wrong:
            return f"FAILED: {self.errors} errors, {self.wrong} wrong answers"
        if self.overloaded:
            return f"VOID: overloaded, {self.overloaded} scheduled requests were never sent"
        if max(self.client_cpu, default=0.0) > CLIENT_CPU_MAX:
            return f"VOID: a client process was {max(self.client_cpu):.0%} busy: raise --procs or lower --clients"
        return "ok"


@click.command("bench")
@click.option("--url", envvar="NOKV_URL", default="nokv://127.0.0.1:6658", show_default=True, help=NODES)
@click.option(
    "--workload",
    type=click.Choice([*SIMPLE, *BATCHES, *MIXES], case_sensitive=False),
    default="put",
    show_default=True,
    metavar="NAME",
    help="put, get, mixed, txn, scan, get-many, put-many, or one of the workloads of YCSB, ycsb-a to ycsb-f.",
)
@click.option(
    "--reads", type=click.IntRange(0, 100), default=50, show_default=True, help="Percentage of gets with mixed."
)
@click.option(
    "--batch",
    type=click.IntRange(min=1),
    default=100,
    show_default=True,
    help="Keys of each request with scan, get-many and put-many.",
)
@click.option("--clients", type=click.IntRange(1, 100_000), default=64, show_default=True, help="Requests in flight.")
@click.option(
    "--rate",
    type=click.FloatRange(min=0),
    default=0.0,
    help="Requests per second, regardless of replies; 0: as fast as --clients allow.",
)
@click.option("--keys", type=click.IntRange(min=1), default=10_000, show_default=True, help="Number of keys.")
@click.option("--value", "value_bytes", type=Size(0, 1 << 20), default=128, show_default=True, help="Size of a value.")
@click.option(
    "--duration", type=Duration(0.1, doubt_s=10_000), default=10.0, show_default=True, help="Time to measure."
)
@click.option("--warmup", type=timeout_type(2, 0), default=2.0, show_default=True, help="Time before measuring begins.")
@click.option("--procs", type=click.IntRange(1, 64), default=1, show_default=True, help="Client processes.")
@click.option("--seed", type=int, default=7, show_default=True)
@click.option(
    "--fill/--no-fill", default=True, show_default=True, help="Write every key first (not for put, put-many and txn)."
)
@click.option(
    "--keep", is_flag=True, help="Keep the keys, for later runs with --no-fill or for several runs at the same time."
)
@json_option
def bench(
    url: str,
    workload: str,
    reads: int,
    batch: int,
    clients: int,
    rate: float,
    keys: int,
    value_bytes: int,
    duration: float,
    warmup: float,
    procs: int,
    seed: int,
    fill: bool,
    keep: bool,
    as_json: bool,
) -> int:
    """Measure a running cluster. Exit code 3 if a request failed or the results are not valid.

    The benchmark writes keys of its own among all others. It deletes them at the end, except with --keep or --no-fill,
    or if it is interrupted. If all keys of the workload txn are in one region, that region is split for the run.
    """
    if workload in ("get-many", "put-many") and batch > keys:
        raise click.UsageError(f"--batch {batch} is larger than --keys {keys}: lower --batch or raise --keys")
    if not math.isfinite(rate):
        raise click.BadParameter(f"{rate} is not a rate: give 0 for no limit", param_hint="--rate")
    if workload != "mixed":
        warn_of_ignored(f"with the workload {workload}: add --workload mixed", "--reads")
    if workload not in BATCHES:
        warn_of_ignored(f"with the workload {workload}", "--batch")
    spec = LoadSpec(
        url, workload, keys, value_bytes, clients, rate, 0.0, warmup, duration, seed, reads=reads / 100, batch=batch
    )
    filled = fill and workload not in ("put", "txn", "put-many")
    fill_s = fill_keys(spec, procs) if filled else 0.0
    with two_regions(url, keys) if workload == "txn" else nullcontext():
        results = measure(spec, procs)
    result = summarise(spec, results, fill_s)
    if as_json:
        emit_json("nokv.bench.v1", {**msgspec.to_builtins(result), "verdict": result.verdict})
    else:
        click.echo(render(result))
    if fill and not keep:
        written = set().union(*(one.written for one in results))
        delete(url, written.union(map(key_of, range(keys))) if filled else written)
    return EXIT_FINE if result.verdict == "ok" else EXIT_DEGRADED


@contextmanager
def two_regions(url: str, keys: int) -> Iterator[None]:
    """If one region has all keys of the benchmark, split that region, and merge its parts after the block.

    Raises:
        NokvError: the split or the merge has failed.
    """
    sample = sorted(map(key_of, range(min(keys, KEYS_CHECKED))))
    boundary = sample[len(sample) // 2]
    with nokv.Client(url, timeout=CHANGE_TIMEOUT_S) as db:
        if keys < 2 or not any(route.region.covers_all(sample) for route in db.cluster.regions()):
            yield
            return
        db.cluster.split(boundary)
        try:
            wait_until_listed(db, boundary)
            yield
        finally:
            for left, right in pairwise(route.region for route in db.cluster.regions()):
                if right.start == boundary:
                    db.cluster.merge(right.id, left.id)


def wait_until_listed(db: nokv.Client, boundary: bytes) -> None:
    """Wait until the directory, from which the client processes learn the regions, lists a region that starts at
    `boundary`."""
    deadline = time.monotonic() + CHANGE_TIMEOUT_S
    while all(route.region.start != boundary for route in db.cluster.regions()) and time.monotonic() < deadline:
        time.sleep(0.05)


def delete(url: str, keys: Iterable[bytes]) -> None:
    """Delete what a run has written.

    Raises:
        CommandError: the keys could not be deleted.
    """
    ordered = sorted(keys)  # so that each batch touches few regions
    try:
        with nokv.Client(url, timeout=10.0) as db:
            for at in range(0, len(ordered), DELETE_BATCH):
                db.delete_many(ordered[at : at + DELETE_BATCH])
    except nokv.NokvError as error:
        raise CommandError(f"the keys of this run were not deleted: {error}", EXIT_DEGRADED) from error


def summarise(spec: LoadSpec, results: list[LoadResult], fill_s: float) -> BenchResult:
    """Combine the results of all client processes."""
    latency = Histogram()
    service = Histogram()
    for result in results:
        latency.add(result.latency)
        service.add(result.service)
    return BenchResult(
        workload=spec.workload,
        loop="open" if spec.rate else "closed",
        in_flight=spec.clients,
        rate=spec.rate,
        keys=spec.keys,
        value_bytes=spec.value_bytes,
        procs=len(results),
        duration_s=spec.duration_s,
        fill_s=fill_s,
        count=latency.count,
        ops_per_s=latency.count / spec.duration_s,
        latency=latencies(latency),
        service=latencies(service),
        errors=sum(result.errors for result in results),
        wrong=sum(result.wrong for result in results),
        overloaded=sum(result.overloaded for result in results),
        client_cpu=tuple(round(result.cpu_share, 3) for result in results),
        error_samples=tuple(sample for result in results for sample in result.error_samples)[:5],
        keys_per_s=sum(result.keys for result in results) / spec.duration_s,
    )


def latencies(histogram: Histogram) -> Latencies:
    """The percentiles that are reported."""
    p50, p90, p99, p999 = (histogram.percentile(percent) for percent in PERCENTILES)
    return Latencies(p50, p90, p99, p999, histogram.max_us, round(histogram.mean_us(), 1))


def render(result: BenchResult) -> str:
    """Format the result as human-readable text."""
    if result.loop == "open":
        how = f"open loop {result.rate:,.0f}/s   LATENCY FROM WHEN A REQUEST WAS DUE"
    else:
        how = f"closed loop, {result.in_flight} in flight   SERVICE TIME: a stall delays the next request unseen"
    header = (
        f"{result.workload}   {result.keys:,} keys x {result.value_bytes} B   {result.duration_s:g} s   "
        f"{result.procs} client processes   {how}"
    )
    names = ("op", "count", "ops/s", "mean", "p50", "p90", "p99", "p99.9", "max ms", "err", "wrong")
    times = result.latency
    ms = [times.mean_us, times.p50_us, times.p90_us, times.p99_us, times.p999_us, times.max_us]
    row = [result.workload, f"{result.count:,}", f"{result.ops_per_s:,.0f}", *(f"{value / 1000:.2f}" for value in ms)]
    lines = [header, table(names, [[*row, result.errors, result.wrong]])]
    if result.workload == "txn":
        lines.append(f"{result.ops_per_s:,.0f} txn/s, each of two keys in two regions")
    if result.workload in BATCHES:
        lines.append(f"{result.keys_per_s:,.0f} keys/s")
    if result.loop == "open":
        lines.append(f"service time p50 {result.service.p50_us / 1000:.2f}  p99 {result.service.p99_us / 1000:.2f} ms")
    if result.fill_s:
        lines.append(f"filled in {result.fill_s:.1f} s ({result.keys / result.fill_s:,.0f} puts/s)")
    lines.append(f"clients busy {', '.join(f'{share:.0%}' for share in result.client_cpu)}      {result.verdict}")
    lines.extend(f"error: {sample}" for sample in result.error_samples)
    return "\n".join(lines)
