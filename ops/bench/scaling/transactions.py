"""`python ops/bench/scaling/transactions.py`: measures the cost of serializable isolation and of a hot key for
`tx.add`.

The program starts a cluster with eight regions. Each comparison alternates between its two variants, with blocking
client processes, and reports the median of the ratios of `--rounds` rounds.

- Isolation: a transaction reads four keys and writes two others, and no two processes share a key. The keys lie in one
  region, or each in a region of its own.
- Hot key: a transaction adds to a key. All processes use one key, or each has its own key in the same region.

Exit code 0 if no call fails, the counters are exact, and each ratio reaches its floor; else 3.
"""

import argparse
import multiprocessing
import random
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Barrier
from typing import Final, NamedTuple

from msgspec import Struct

import nokv
from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.testing.cluster import LocalCluster

REGIONS: Final = 8
KEYS: Final = 100
"""Keys of each process in each region."""
WARM_UP_S: Final = 0.5
"""Calls of this time are not counted for the rate, because the processes do not start at the same moment."""

Call = Callable[[nokv.Client, int], None]
"""Runs one transaction, given the number of the process."""


class Comparison(NamedTuple):
    """A variant, what it is compared with, and the lowest acceptable ratio of their rates."""

    name: str
    variant: Call
    base: Call
    floor: float


class Result(NamedTuple):
    """The calls of one process, or of all."""

    counted: int
    committed: int
    failures: int


class Summary(Struct, frozen=True):
    """The medians of all rounds of one comparison."""

    name: str
    per_s: float
    base_per_s: float
    ratio: float
    floor: float
    failures: int

    def line(self) -> str:
        """The result as a line of text."""
        rates = f"{self.per_s:.0f} against {self.base_per_s:.0f} transactions/s"
        return f"{self.name}: {rates}, ratio {self.ratio:.2f} (floor {self.floor}); {self.failures} failed"


def key_of(prefix: bytes, process: int, number: int) -> bytes:
    """A key of a process in the region that begins with `prefix`."""
    return b"%skey:%d:%d" % (prefix, process, number)


def read_and_write(isolation: nokv.Isolation, prefixes: Sequence[bytes]) -> Call:
    """A transaction with a key for each of six prefixes."""

    def call(db: nokv.Client, process: int) -> None:
        places = zip(random.sample(prefixes, 6), random.sample(range(KEYS), 6), strict=True)
        keys = [key_of(prefix, process, number) for prefix, number in places]
        with db.begin(isolation=isolation) as tx:
            values = [tx.get(key, b"") for key in keys[:4]]
            tx.put_many(zip(keys[4:], values, strict=False))

    return call


def add_to(key: Callable[[int], bytes]) -> Call:
    """A transaction that adds 1 to the key of its process. It has one attempt, so a conflict counts as a failure."""

    def call(db: nokv.Client, process: int) -> None:
        with db.begin() as tx:
            tx.add(key(process))

    return call


def comparisons(prefixes: Sequence[bytes]) -> list[Comparison]:
    """All comparisons, given the start keys of the regions."""
    layouts = ("one region", [prefixes[0]] * 6, 0.9), ("six regions", prefixes, 0.6)
    return [
        *(
            Comparison(
                f"serializable, {name}", read_and_write("serializable", of), read_and_write("snapshot", of), floor
            )
            for name, of, floor in layouts
        ),
        Comparison("add to one key", add_to(lambda _: b"sum:"), add_to(lambda process: b"sum:%d" % process), 0.5),
    ]


def work(url: str, call: Call, process: int, seconds: float, start: Barrier, results: Queue[Result]) -> None:
    """The main function of a client process."""
    counted = committed = failures = 0
    with nokv.Client(url) as db:
        db.connect()
        start.wait()
        counts_from = time.monotonic() + WARM_UP_S
        while time.monotonic() < counts_from + seconds:
            try:
                call(db, process)
            except nokv.NokvError:
                failures += 1
                continue
            committed += 1
            counted += counts_from <= time.monotonic() < counts_from + seconds
    results.put(Result(counted, committed, failures))


def measure(url: str, call: Call, options: argparse.Namespace) -> Result:
    """Run one variant for one round."""
    context = multiprocessing.get_context("fork")
    start, queue = context.Barrier(options.processes), context.Queue()
    clients = [
        context.Process(target=work, args=(url, call, process, options.seconds, start, queue))
        for process in range(options.processes)
    ]
    for client in clients:
        client.start()
    results: list[Result] = [queue.get(timeout=options.seconds + 120) for _ in clients]
    for client in clients:
        client.join()
    return Result(*map(sum, zip(*results, strict=True)))


def compare(url: str, comparison: Comparison, options: argparse.Namespace) -> tuple[Summary, int]:
    """Run all rounds of a comparison. Also returns the number of committed transactions."""
    pairs: list[tuple[Result, Result]] = []
    for number in range(options.rounds):
        order = -1 if number % 2 else 1
        variant, base = [measure(url, call, options) for call in (comparison.variant, comparison.base)[::order]][
            ::order
        ]
        pairs.append((variant, base))
    summary = Summary(
        comparison.name,
        statistics.median(variant.counted for variant, _ in pairs) / options.seconds,
        statistics.median(base.counted for _, base in pairs) / options.seconds,
        statistics.median(variant.counted / max(1, base.counted) for variant, base in pairs),
        comparison.floor,
        sum(result.failures for pair in pairs for result in pair),
    )
    return summary, sum(result.committed for pair in pairs for result in pair)


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--processes", type=int, default=16)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="length of a round")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--json", dest="as_json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with LocalCluster(nodes=options.nodes, workers=1, regions=REGIONS) as cluster:
        with nokv.Client(cluster.url) as db:
            prefixes = [route.region.start + b"\0" for route in db.cluster.regions()]
            places = ((prefix, process) for prefix in prefixes for process in range(options.processes))
            db.loader((key_of(*place, number), b"v" * 100) for place in places for number in range(KEYS)).run()
        results = [compare(cluster.url, comparison, options) for comparison in comparisons(prefixes)]
        with nokv.Client(cluster.url) as db:
            lost_adds = results[-1][1] - sum(int(value) for _, value in db.scan(prefix=b"sum:"))
    summaries = [summary for summary, _ in results]
    holds = not lost_adds and all(not one.failures and one.ratio >= one.floor for one in summaries)
    if options.as_json:
        report = {"processes": options.processes, "results": summaries, "lost_adds": lost_adds, "passed": holds}
        emit_json("nokv.transactions.v1", report)
    else:
        print("\n".join([*(one.line() for one in summaries), f"{lost_adds} adds are missing in the counters"]))
    return EXIT_FINE if holds else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
