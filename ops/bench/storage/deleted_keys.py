"""`python ops/bench/storage/deleted_keys.py`: measures how much deleted keys slow down scans until they are removed.

The program starts two separate nodes with default settings, and writes ranges of `--keys` keys plus one more key at the
end. On one node it deletes all keys but the last one of each range, in several ways. It measures how long a scan needs
to find its first row there, and again after a `kill -9` of that node. Scans of the other node, where nothing is
deleted, alternate with these, because the speed of a machine changes. With `--jobs` it also completes as many jobs of a
`nokv.recipes.Queue`, and measures how long a claim takes before and after.

Each line shows the fastest, the median and the first of `--rounds` calls. The fastest ones are compared, because other
work of the machine only makes calls slower. Exit code 0 if the first row takes at most `--rows-ratio` times as long as
on the other node, and a claim at most `--claims-ratio` times as long as before; else 3.
"""

import argparse
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import nokv
from nokv.recipes import Job, Queue
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.testing.cluster import LocalCluster

BATCH: Final = 5000
TTL_S: Final = 1.0
INTACT: Final = "intact"
"""The name of the range on the node where nothing is deleted."""


def prefix_of(name: str) -> bytes:
    """What the keys of a range begin with."""
    return name.encode() + b":"


def key_of(name: str, number: int) -> bytes:
    """A key of a range."""
    return prefix_of(name) + b"%09d" % number


def batches(keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """The keys in batches, one for each call."""
    for at in range(0, len(keys), BATCH):
        yield keys[at : at + BATCH]


def delete_in_order(db: nokv.Client, keys: list[bytes]) -> None:
    """Delete from the first key to the last."""
    for some in batches(keys):
        db.delete_many(some)


def delete_backwards(db: nokv.Client, keys: list[bytes]) -> None:
    """Delete from the last key to the first."""
    delete_in_order(db, keys[::-1])


def delete_at_random(db: nokv.Client, keys: list[bytes]) -> None:
    """Delete in random order."""
    delete_in_order(db, random.Random(1).sample(keys, len(keys)))


def delete_range(db: nokv.Client, keys: list[bytes]) -> None:
    """Delete with one call."""
    db.delete_range(keys[0], keys[-1] + b"\0")


def let_expire(db: nokv.Client, keys: list[bytes]) -> None:
    """Write the keys again with a time to live, and wait until they have expired."""
    for some in batches(random.Random(1).sample(keys, len(keys))):
        db.put_many(dict.fromkeys(some, b"x" * 20), ttl=TTL_S)
    time.sleep(TTL_S + 0.5)


WAYS: Final[dict[str, Callable[[nokv.Client, list[bytes]], None]]] = {
    "in-order": delete_in_order,
    "backwards": delete_backwards,
    "at-random": delete_at_random,
    "delete-range": delete_range,
    "expired": let_expire,
}


def timed_ms(what: Callable[[], object]) -> float:
    """The duration of a call."""
    began = time.perf_counter()
    what()
    return (time.perf_counter() - began) * 1000


def first_row(db: nokv.Client, name: str, number: int) -> Callable[[], None]:
    """A function that scans a range until its first row, which must have this number."""
    prefix, expected = prefix_of(name), key_of(name, number)

    def scan() -> None:
        found = next(iter(db.scan(prefix=prefix, limit=1)))
        assert found[0] == expected, found

    return scan


def show(name: str, times_ms: Sequence[float]) -> float:
    """Print a line and return the fastest time."""
    fastest_ms, median_ms = min(times_ms), statistics.median(times_ms)
    print(f"{name:40} {fastest_ms:8.2f} ms fastest {median_ms:8.2f} median {times_ms[0]:8.2f} first", flush=True)
    return fastest_ms


def fill(db: nokv.Client, name: str, keys: int) -> None:
    """Write a range of `keys` keys and one more."""
    for some in batches([key_of(name, number) for number in range(keys + 1)]):
        db.put_many(dict.fromkeys(some, b"x" * 20))


def measure_row(db: nokv.Client, intact: nokv.Client, way: str, keys: int, rounds: int) -> float:
    """How much longer it takes to find the only row of a range than the first row of the intact one, as a ratio."""
    scan, usual_scan = first_row(db, way, keys), first_row(intact, INTACT, 0)
    times_ms, usual_ms = zip(*((timed_ms(scan), timed_ms(usual_scan)) for _ in range(rounds)), strict=True)
    return show(f"{keys} keys deleted {way}", times_ms) / show("  nothing deleted", usual_ms)


def measure_rows(cluster: LocalCluster, db: nokv.Client, ways: Sequence[str], keys: int, rounds: int) -> float:
    """Delete keys in each way, and return the worst ratio of `measure_row` before and after a crash of the node."""
    ratios = []
    with LocalCluster(nodes=1, workers=1, regions=1) as other, nokv.Client(other.url, timeout=60.0) as intact:
        fill(intact, INTACT, keys)
        for way in ways:
            fill(db, way, keys)
        for way in ways:
            WAYS[way](db, [key_of(way, number) for number in range(keys)])
            ratios.append(measure_row(db, intact, way, keys, rounds))
        cluster.nodes[0].kill()
        cluster.start()
        cluster.wait_ready()
        print("after kill -9:")
        ratios += [measure_row(db, intact, way, keys, rounds) for way in ways]
    return max(ratios)


def measure_queue(db: nokv.Client, jobs: int, rounds: int) -> float:
    """Complete jobs, and return how much longer a claim takes afterwards, as a ratio."""
    queue = Queue(db, b"queue:bench:", nokv.Utf8())

    def work() -> list[float]:
        for _ in range(rounds):
            queue.put("job")
        times_ms = []
        for _ in range(rounds):
            claimed: list[Job[str]] = []
            times_ms.append(timed_ms(lambda found=claimed: found.append(queue.get())))  # type: ignore[misc]
            claimed[0].finish()
        return times_ms

    before_ms = show("claim of a job", work())
    for at in range(0, jobs, BATCH):
        with db.begin(timeout=60) as tx:
            for _ in range(min(BATCH, jobs - at)):
                queue.put("job", tx=tx)
    finished = [pair.key for pair in db.scan(prefix=b"queue:bench:job:", keys_only=True)]
    for some in batches(finished):
        db.delete_many(some)
    return show(f"the same after {jobs} finished jobs", work()) / before_ms


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=100_000, help="deleted in each range")
    parser.add_argument("--ways", nargs="+", choices=list(WAYS), default=list(WAYS), help="of deleting them")
    parser.add_argument("--jobs", type=int, default=0, help="finished jobs of the work queue; 0: leave it out")
    parser.add_argument("--rounds", type=int, default=25, help="calls measured for each result")
    parser.add_argument("--rows-ratio", type=float, default=2.0)
    parser.add_argument("--claims-ratio", type=float, default=1.5)
    arguments = parser.parse_args()
    worst = claims = 0.0
    with LocalCluster(nodes=1, workers=1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60.0) as db:
        if arguments.jobs:
            claims = measure_queue(db, arguments.jobs, arguments.rounds)
        if arguments.keys:
            worst = measure_rows(cluster, db, arguments.ways, arguments.keys, arguments.rounds)
    return EXIT_FINE if worst <= arguments.rows_ratio and claims <= arguments.claims_ratio else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
