"""`python ops/bench/scaling/contention.py`: measures many client processes that write the same four keys in four
regions.

The program starts a cluster with default settings. For `put_many` and for a transaction that reads and increments the
keys, it alternates between one process and each number of `--processes`, and prints the median of `--rounds` rounds.

Exit code 0 if no call fails, the total rate is at least `--rate-ratio` times that of one process, and the slowest
process commits at least `--fairness` times as often as the fastest; else 3.
"""

import argparse
import multiprocessing
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Barrier
from typing import Final, NamedTuple

from msgspec import Struct

import nokv
from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.testing.cluster import LocalCluster

REGIONS: Final = 4
WARM_UP_S: Final = 1.0
"""Calls of this time are not counted for the rate, because the processes do not start at the same moment."""


class Result(NamedTuple):
    """The calls of one process."""

    commits: int
    failures: int
    slowest_s: float


class Round(NamedTuple):
    """The calls of all processes."""

    per_s: float
    fairness: float
    failures: int
    slowest_s: float


class Summary(Struct, frozen=True):
    """All rounds of one call with one number of processes: medians of the rates, and otherwise the worst round."""

    call: str
    processes: int
    per_s: float
    rate_ratio: float
    fairness: float
    failures: int
    slowest_s: float

    def line(self) -> str:
        """The result as a line of text."""
        return (
            f"{self.call:9} {self.processes:3} processes: {self.per_s:5.0f} calls/s, "
            f"{self.rate_ratio:.2f} times one process; slowest / fastest process {self.fairness:.2f}; "
            f"{self.failures} failed; slowest call {self.slowest_s:.2f} s"
        )


def put_many(db: nokv.Client, keys: list[bytes]) -> None:
    """Write the keys without reading them."""
    db.put_many(dict.fromkeys(keys, b"0"))


@nokv.transactional
def increment(tx: nokv.Txn, keys: list[bytes]) -> None:
    """Read each key, and write it with the next number."""
    for key in keys:
        tx.put(key, b"%d" % (int(tx.get(key, b"0")) + 1))


CALLS: Final[dict[str, Callable[[nokv.Client, list[bytes]], None]]] = {"put_many": put_many, "increment": increment}


def work(url: str, call: str, keys: list[bytes], seconds: float, start: Barrier, results: Queue[Result]) -> None:
    """The main function of a client process. Each call has the keys in another order."""
    order = random.Random()
    commits, failures, slowest_s = 0, 0, 0.0
    with nokv.Client(url) as db:
        db.connect()
        start.wait()
        counts_from = time.monotonic() + WARM_UP_S
        while (began := time.monotonic()) < counts_from + seconds:
            try:
                CALLS[call](db, order.sample(keys, len(keys)))
            except nokv.NokvError:
                failures += 1
                continue
            ended = time.monotonic()
            commits += counts_from <= ended < counts_from + seconds
            slowest_s = max(slowest_s, ended - began)
    results.put(Result(commits, failures, slowest_s))


def measure(url: str, call: str, keys: list[bytes], processes: int, seconds: float) -> Round:
    """Run one round."""
    context = multiprocessing.get_context("fork")
    start, queue = context.Barrier(processes), context.Queue()
    clients = [context.Process(target=work, args=(url, call, keys, seconds, start, queue)) for _ in range(processes)]
    for client in clients:
        client.start()
    results: list[Result] = [queue.get(timeout=seconds + 120) for _ in clients]
    for client in clients:
        client.join()
    commits = [result.commits for result in results]
    return Round(
        sum(commits) / seconds,
        min(commits) / max(1, *commits),
        sum(result.failures for result in results),
        max(result.slowest_s for result in results),
    )


def compare(url: str, call: str, keys: list[bytes], options: argparse.Namespace) -> Iterator[Summary]:
    """Measure one kind of call with each number of processes."""
    rounds: dict[int, list[Round]] = {processes: [] for processes in (1, *options.processes)}
    for _ in range(options.rounds):
        for processes, results in rounds.items():
            results.append(measure(url, call, keys, processes, options.seconds))
    for processes, results in rounds.items():
        yield Summary(
            call,
            processes,
            statistics.median(one.per_s for one in results),
            statistics.median(one.per_s / alone.per_s for one, alone in zip(results, rounds[1], strict=True)),
            min(one.fairness for one in results),
            sum(one.failures for one in results),
            max(one.slowest_s for one in results),
        )


def missed_limits(one: Summary, options: argparse.Namespace) -> list[str]:
    """One line for each limit that a result misses."""
    faults = {
        "has failed calls": one.failures > 0,
        f"has less than {options.rate_ratio:g} times the rate of one process": one.rate_ratio < options.rate_ratio,
        f"has a fairness below {options.fairness:g}": one.fairness < options.fairness,
    }
    return [f"{one.call} with {one.processes} processes {fault}" for fault, is_true in faults.items() if is_true]


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--processes", type=int, nargs="+", default=[16, 64])
    parser.add_argument("--calls", nargs="+", choices=list(CALLS), default=list(CALLS))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="length of a round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate-ratio", type=float, default=0.7)
    parser.add_argument("--fairness", type=float, default=0.25)
    parser.add_argument("--json", dest="as_json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with LocalCluster(nodes=options.nodes, workers=1, regions=REGIONS) as cluster:
        with nokv.Client(cluster.url) as db:
            keys = [route.region.start + b"hot" for route in db.cluster.regions()]
        results = [one for call in options.calls for one in compare(cluster.url, call, keys, options)]
    missed = [line for one in results for line in missed_limits(one, options)]
    if options.as_json:
        report = {"rounds": options.rounds, "results": results, "missed": missed, "passed": not missed}
        emit_json("nokv.contention.v1", report)
    else:
        print("\n".join([*(one.line() for one in results), *(f"missed: {line}" for line in missed)]))
    return EXIT_DEGRADED if missed else EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
