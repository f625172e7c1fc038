"""Runs small Raft groups with random faults and checks the rules of Raft after every step: `python -m
tests.server.raft.explorer --seeds 0:2000 [--jobs 2]`. Random runs find combinations of events that no hand-written test
has.

The same seed gives the same run. For each failing seed, the program prints the command that repeats the run and, with
`--trace`, shows each step.
"""

import argparse
import sys
import time
import traceback
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor

from tests.server.raft.explorer.world import World

BATCH_SEEDS = 20


def failure_of(seed: int) -> str:
    """Run a seed. Returns a description of the failure, or an empty text."""
    try:
        World(seed).run()
    except Exception:  # noqa: BLE001 - whatever a bug raises is the finding
        return traceback.format_exc()
    return ""


def failures_in(seeds: range) -> list[tuple[int, str]]:
    """The seeds of a range that fail, with a description of each failure."""
    return [(seed, failure) for seed in seeds if (failure := failure_of(seed))]


def batches(seeds: range) -> list[range]:
    """Split a range of seeds into batches that are worth starting a process for."""
    return [seeds[start : start + BATCH_SEEDS] for start in range(0, len(seeds), BATCH_SEEDS)]


def explore(seeds: range, jobs: int) -> Iterator[list[tuple[int, str]]]:
    """Run the batches, with up to `jobs` processes. Yields the failures of each batch."""
    if jobs == 1:
        yield from map(failures_in, batches(seeds))
        return
    with ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(failures_in, batches(seeds))


def report(found: Iterable[list[tuple[int, str]]]) -> int:
    """Print failures as they arrive. Returns the number of failures."""
    count = 0
    for batch in found:
        for seed, failure in batch:
            count += 1
            print(f"seed {seed} failed:\n{failure}", end="")
            print(f"replay: python -m tests.server.raft.explorer --seeds {seed}:{seed + 1} --trace")
    return count


def seed_range(text: str) -> range:
    """Parse `FROM:TO`. TO is not included."""
    first, _, end = text.partition(":")
    return range(int(first), int(end or int(first) + 1))


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="tests.server.raft.explorer", description=__doc__)
    parser.add_argument("--seeds", type=seed_range, default=range(200), metavar="FROM:TO")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--trace", action="store_true", help="print every step")
    options = parser.parse_args()
    if options.trace:
        for seed in options.seeds:
            print(World(seed, trace=print).run())
        return 0
    started = time.monotonic()
    failed = report(explore(options.seeds, options.jobs))
    elapsed = time.monotonic() - started
    print(f"{len(options.seeds) - failed} passed, {failed} failed, {elapsed:.0f} s")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
