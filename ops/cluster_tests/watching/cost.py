"""Measures how soon changes reach watchers, and what watchers cost. `--parts` chooses among:

puts     `--writers` writers put 100 bytes. Each round measures them without a watcher, with one of all keys, and with
         `--stalled` more that do not read. Results are medians of the rounds, and so are the ratios within a round.
fan-out  One change reaches `--watchers` watchers of a key: in one client, and in `--clients` clients.
memory   A client keeps changes for `--stalled` watchers that do not read.

The program only measures: no result makes it fail. It ends with an error if the watcher has missed a put, because the
delays would then be wrong.
"""

import multiprocessing
import resource
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, wait
from contextlib import suppress
from statistics import median, quantiles
from typing import Final

from msgspec import Struct, structs

import nokv
from nokv.client._async.twins.watch_feed import BUFFER_BYTES_MAX, TAKEN_BYTES_MAX, WINDOW_BYTES_MAX
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.bench.comparison.cpu_time import CpuTime
from ops.cluster_tests.program import Log, Program
from ops.cluster_tests.watching import cost_clients as clients
from ops.cluster_tests.watching.cost_clients import HOT_KEY, Period, in_loop

PARTS: Final = ("puts", "fan-out", "memory")
WARM_UP_S: Final = 1.0
FAN_OUT_CHANGES: Final = 5


class Options(Struct, frozen=True):
    """Options of a run."""

    parts: str = ",".join(PARTS)
    rounds: int = 12
    seconds: float = 3.0
    writers: int = 64
    processes: int = 1
    regions: int = 1
    workers: int = 1
    stalled: int = 100
    watchers: int = 1000
    clients: int = 1000
    written_mib: int = 128


class Sample(Struct, frozen=True):
    """Puts during one period. CPU times are for one put. Delays count from the acknowledgement of a put."""

    puts_per_s: float
    nodes_us: float
    writers_us: float
    watcher_us: float = 0.0
    delay_p50_ms: float = 0.0
    delay_p99_ms: float = 0.0


class Report(Struct):
    """The result of a run."""

    rounds: int
    puts: dict[str, Sample] = {}
    figures: dict[str, float] = {}


def measure_period(cluster: LocalCluster, pool: Executor, options: Options, stalled: int | None) -> Sample:
    """Measure puts with one watcher and `stalled` more. None: without any.

    Raises:
        ClusterError: there were no puts, or the watcher has missed some.
    """
    with nokv.Client(cluster.url) as db:
        _end_recording(db)
        meter = CpuTime({"nodes": [process.pid for node in cluster.nodes for process in node.processes()]})
        begin_s = time.monotonic() + WARM_UP_S
        period = Period(cluster.url, begin_s, begin_s + options.seconds)
        watching = None if stalled is None else pool.submit(in_loop, clients.watch, period, db.now(), stalled)
        shares = [range(at, options.writers, options.processes) for at in range(options.processes)]
        writing = [pool.submit(in_loop, clients.write, period, share, options.writers) for share in shares]
        meter.watch((), period.begin_s, period.end_s)
        written = [future.result() for future in writing]
        db.put(HOT_KEY, b"")
    puts = {name: at_s for times in written for name, at_s in times.at_s.items()}
    if len(puts) < 2:
        raise ClusterError(f"{len(puts)} puts were acknowledged in {options.seconds:g} s: too few to measure")
    us = 1e6 / len(puts)
    writers_s = sum(times.cpu_s for times in written)
    sample = Sample(len(puts) / options.seconds, meter.seconds["nodes"] * us, writers_s * us)
    if watching is None:
        return sample
    arrived = watching.result()
    if missed := len(puts.keys() - arrived.at_s.keys()):
        raise ClusterError(f"the watcher has missed {missed} of {len(puts)} puts")
    delays_ms = quantiles([(arrived.at_s[name] - at_s) * 1000 for name, at_s in puts.items()], n=100)
    return structs.replace(
        sample, watcher_us=arrived.cpu_s * us, delay_p50_ms=delays_ms[49], delay_p99_ms=delays_ms[98]
    )


def _end_recording(db: nokv.Client) -> None:
    """A leader records changes for some time after the last watcher has left. In a new term it does not."""
    for route in db.cluster.regions():
        other = next(peer.store_id for peer in route.region.peers if peer.store_id != route.leader_store)
        with suppress(nokv.NokvError):  # a scheduler transfers the same leadership
            db.cluster.transfer_leader(route.region.id, other)
            db.cluster.transfer_leader(route.region.id, route.leader_store)


def measure_puts(cluster: LocalCluster, pool: Executor, options: Options, report: Report, log: Log) -> None:
    """Measure the cases in turn, in another order in each round."""
    cases = [("no watcher", None), ("one watcher", 0), ("stalled watchers", options.stalled)]
    samples: dict[str, list[Sample]] = {name: [] for name, _stalled in cases}
    for number in range(options.rounds):
        first = number % len(cases)
        for name, stalled in cases[first:] + cases[:first]:
            samples[name].append(measure_period(cluster, pool, options, stalled))
            log(f"round {number + 1}  {name:<17}{_medians(samples[name][-1:])}")
    report.puts = {name: _medians(found) for name, found in samples.items()}
    alone, watched, stalling = samples.values()
    pairs = list(zip(watched, alone, strict=True))
    report.figures |= {
        "delay_p50_ms": report.puts["one watcher"].delay_p50_ms,
        "rate_ratio": median(one.puts_per_s / none.puts_per_s for one, none in pairs),
        "nodes_time_ratio": median(one.nodes_us / none.nodes_us for one, none in pairs),
        "stalled_delay_ratio": median(
            many.delay_p50_ms / one.delay_p50_ms for many, one in zip(stalling, watched, strict=True)
        ),
    }


def _medians(samples: Sequence[Sample]) -> Sample:
    return Sample(*(round(median(column), 1) for column in zip(*map(structs.astuple, samples), strict=True)))


def _started_processes(count: int) -> Executor:
    """Processes for clients. All of them have loaded their modules, which takes longer than a warm-up."""
    context = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(count, context, clients.wait_for_others, (context.Barrier(count),))
    wait([pool.submit(time.monotonic) for _ in range(count)])
    return pool


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    parts, report = options.parts.split(","), Report(options.rounds)
    if unknown := set(parts) - set(PARTS):
        raise ClusterError(f"--parts has {', '.join(sorted(unknown))}: choose among {', '.join(PARTS)}")
    _soft, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # each client has its own sockets
    with LocalCluster(nodes=3, workers=options.workers, regions=options.regions) as cluster:
        if "puts" in parts:
            with _started_processes(options.processes + 1) as pool:
                measure_puts(cluster, pool, options, report, log)
        if "fan-out" in parts:
            for name, count in (("one_client", 1), ("many_clients", options.clients)):
                times_s = in_loop(clients.reach_all, cluster.url, options.watchers, count, FAN_OUT_CHANGES)
                report.figures[f"fan_out_{name}_ms"] = max(times_s) * 1000
        if "memory" in parts:
            kept = in_loop(clients.kept_bytes, cluster.url, options.stalled, options.written_mib << 20)
            limit = BUFFER_BYTES_MAX + WINDOW_BYTES_MAX + (options.stalled + 1) * TAKEN_BYTES_MAX
            report.figures |= {"kept_mib": kept / (1 << 20), "kept_share_of_limit": kept / limit}
    report.figures = {name: round(figure, 3) for name, figure in report.figures.items()}
    return report


PROGRAM: Final = Program(
    "nokv.watch-cost.v2",
    Options,
    run,
    __doc__,
    {
        "seconds": {"help": "of each case in a round"},
        "processes": {"help": "among which the writers are divided"},
        "written_mib": {"help": "changes that are written for the part `memory`"},
    },
    only_measures=True,
)
