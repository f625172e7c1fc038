"""An index is added to a table of `--records` records while `--writers` processes write, and its builder is killed.

The cluster has three nodes with the default settings. The writers do not know the index. They insert, change and delete
records, some of them all the time, and some with a ttl. The first builder gets SIGKILL after 40 % of the records, and a
second builder continues.

The run passes if no write has failed, the second builder has not begun anew, the check finds no difference, and the
median time of a lookup is at most `--lookup-ratio` times that in a table of 10,000 records (0: no limit). The lookups
alternate between the two tables, and each finds 10 records.
"""

import multiprocessing
import os
import signal
import statistics
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing.synchronize import Event
from random import Random
from typing import Final

from msgspec import Struct

import nokv
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.load import SHOWN, WAIT_S
from ops.cluster_tests.program import Log, Program

SMALL_RECORDS: Final = 10_000
PER_OWNER: Final = 10
"""Records with the same value in the index."""
LOAD_BATCH: Final = 1000
HOT_RECORDS: Final = 20
KILLED_AT: Final = 0.4
LOOKUPS: Final = 2000
SPAWN: Final = multiprocessing.get_context("spawn")


class Options(Struct, frozen=True):
    """Options of a run."""

    records: int = 1_000_000
    writers: int = 2
    lookup_ratio: float = 1.5
    seed: int = 1


class Report(Struct):
    """The result of a run. `writes` were acknowledged while the index was built."""

    records: int = 0
    load_s: float = 0.0
    build_s: float = 0.0
    check_s: float = 0.0
    continued_at: int = 0
    writes: int = 0
    lookup_us: dict[str, int] = {}
    lookup_ratio: float = 0.0
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


class Item(Struct):
    """A record."""

    id: int
    owner: str
    note: str = "a record has about 100 bytes, like the row of a small table"


def items(db: nokv.Client, name: str, *, is_indexed: bool) -> nokv.Table[int, Item]:
    """A table as the old or the new program declares it."""
    indexes = {"owner": nokv.Index("owner")} if is_indexed else {}
    return nokv.Table(db, name, nokv.Msgpack(Item), key="id", indexes=indexes)


def owner_of(number: int, records: int) -> str:
    """The records of an owner are far apart, and the order of the index is not that of the records."""
    return f"owner-{number % (records // PER_OWNER) * 2654435761 % (1 << 32):08x}"


def load(url: str, name: str, records: int, starts: range) -> None:
    """Write the batches that begin at `starts`."""
    with nokv.Client(url, txn_timeout=WAIT_S) as db:
        table = items(db, name, is_indexed=False)
        for start in starts:
            numbers = range(start, min(start + LOAD_BATCH, records))
            table.put_many(Item(number, owner_of(number, records)) for number in numbers)


def write(url: str, records: int, seed: int, stop: Event, writes: multiprocessing.Queue[int]) -> None:
    """Write as the old program until `stop` is set. An error ends the process."""
    random, count = Random(seed), 0
    hot = Random(0).sample(range(records), HOT_RECORDS)
    with nokv.Client(url) as db:
        table = items(db, "large", is_indexed=False)
        while not stop.is_set():
            number = random.choice(hot) if random.random() < 0.3 else random.randrange(records + records // 10)
            item, choice = Item(number, owner_of(random.randrange(records), records)), random.random()
            if choice < 0.1:
                table.delete(number)
            else:
                table.put(item, ttl=random.uniform(1, 600) if choice < 0.2 else None)
            count += 1
    writes.put(count)


def build(url: str, reached: Event) -> None:
    """Build the index, and set `reached` when it is time for the kill."""

    def on_progress(progress: nokv.BuildProgress) -> None:
        if progress.done >= KILLED_AT * progress.total:
            reached.set()

    with nokv.Client(url) as db:
        items(db, "large", is_indexed=True).create(on_progress=on_progress)


def build_under_writes(db: nokv.Client, url: str, options: Options, report: Report, log: Log) -> None:
    """Build the index with two builders, one after the other."""
    stop, reached, writes = SPAWN.Event(), SPAWN.Event(), SPAWN.Queue()
    writers = [
        SPAWN.Process(target=write, args=(url, options.records, options.seed * 1000 + number, stop, writes))
        for number in range(options.writers)
    ]
    builder = SPAWN.Process(target=build, args=(url, reached))
    began = time.monotonic()
    try:
        for process in (*writers, builder):
            process.start()
        while builder.is_alive() and not reached.wait(1):
            pass
        time.sleep(Random(options.seed).uniform(0, 0.1))  # into some step of the next batch
        builder.kill()
        builder.join()
        log(f"killed the builder after {time.monotonic() - began:.0f} s")
        steps: list[nokv.BuildProgress] = []
        items(db, "large", is_indexed=True).create(on_progress=steps.append)
    finally:
        stop.set()
        builder.kill()
        for process in writers:
            process.join()
    report.build_s, report.continued_at = round(time.monotonic() - began, 1), steps[0].done if steps else 0
    report.writes = sum(writes.get() for process in writers if process.exitcode == 0)
    if builder.exitcode != -signal.SIGKILL or report.continued_at < KILLED_AT * options.records / 2:
        report.findings.append(f"the builder ended with {builder.exitcode}, the next began at {report.continued_at}")
    if any(process.exitcode for process in writers) or (writers and not report.writes):
        report.findings.append(f"the writers ended with {[process.exitcode for process in writers]}")


def lookup_times_us(db: nokv.Client, sizes: dict[str, int], random: Random) -> dict[str, int]:
    """The median time of a lookup in each table."""
    tables = {name: items(db, name, is_indexed=True) for name in sizes}
    times: dict[str, list[float]] = {name: [] for name in sizes}
    for _ in range(LOOKUPS):
        for name, records in sizes.items():
            owner, began = owner_of(random.randrange(records), records), time.perf_counter()
            found = tables[name].find("owner", owner).all()
            times[name].append(time.perf_counter() - began)
            assert all(item.owner == owner for item in found), f"{owner} has {found}"
    return {name: round(1e6 * statistics.median(times[name])) for name in sizes}


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    report, sizes = Report(), {"small": SMALL_RECORDS, "large": options.records}
    with LocalCluster(fixed_layout=False) as cluster, nokv.Client(cluster.url, timeout=WAIT_S) as db:
        items(db, "small", is_indexed=True).create()
        items(db, "large", is_indexed=False).create()
        began, loaders = time.monotonic(), min(4, os.cpu_count() or 1)
        with ProcessPoolExecutor(loaders, SPAWN) as pool:
            for name, records in sizes.items():
                shares = [range(first * LOAD_BATCH, records, loaders * LOAD_BATCH) for first in range(loaders)]
                list(pool.map(partial(load, cluster.url, name, records), shares))
        report.load_s = round(time.monotonic() - began, 1)
        log(f"loaded in {report.load_s} s")
        build_under_writes(db, cluster.url, options, report, log)
        log(f"built in {report.build_s} s")
        began = time.monotonic()
        checked = items(db, "large", is_indexed=True).check()
        report.records, report.check_s = checked.records, round(time.monotonic() - began, 1)
        report.findings += [*map(str, checked.differences[:SHOWN]), *checked.unchecked.values()]
        report.lookup_us = lookup_times_us(db, sizes, Random(options.seed))
        report.findings += cluster.complaints()[:SHOWN]
    report.lookup_ratio = round(report.lookup_us["large"] / report.lookup_us["small"], 2)
    if 0 < options.lookup_ratio < report.lookup_ratio:
        report.findings.append(f"a lookup takes {report.lookup_ratio} times as long in the large table")
    return report


PROGRAM: Final = Program("nokv.index-build.v1", Options, run, __doc__)
