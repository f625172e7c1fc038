"""`python -m ops.bench.storage.movement`: what does it cost to back up, copy, scrub and restore a whole table?

The program loads a table into one node with one worker. It backs the table up, restores it into a new cluster, copies
it to a second node, and scrubs both nodes. `--postgres` does the same with pg_dump, pg_basebackup, pg_amcheck
and pg_restore. The CPU time is that of all servers and commands, without the start of a command.

With `--calls` or `--saturate`, another process gets and puts keys meanwhile, and the CPU time includes these calls.
Each step is repeated until it has met `--calls-min` of them. The program also runs with the package of a release.
"""

import asyncio
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import shake_128
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import asdict

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import children_seconds, cpu_seconds
from ops.bench.storage import data_files
from ops.bench.systems.postgres_cluster import PostgresCluster, find_programs, version
from ops.cluster_tests.program import Log, Program, execute

TIMEOUT_S: Final = 600.0
BATCH_RECORDS: Final = 1000
EMPTY_RECORD_BYTES: Final = 41
"""The size of a record's JSON without its note."""
SETTLE_S: Final = 1.5
"""Time in which a new node finishes its start."""
SATURATING_TASKS: Final = 64
SETTINGS: Final = {"schedule.scrub_interval_s": 0, "gc.compact_free_share": 0}


class Options(Struct, frozen=True):
    """Options of a run."""

    records: Annotated[int, Meta(gt=0)] = 500_000
    value_bytes: Annotated[int, Meta(gt=0)] = 50
    calls: Annotated[int, Meta(ge=0)] = 0
    saturate: bool = False
    calls_min: Annotated[int, Meta(ge=0)] = 0
    postgres: bool = False


class Step(Struct):
    """The measurements of one step. The first two lists have an item for each repetition."""

    seconds: list[float] = []
    cpu_us_per_record: list[float] = []
    get_ms: list[float] = []
    put_ms: list[float] = []


class Report(Struct, frozen=True):
    """The result of a run."""

    system: str
    steps: dict[str, Step]
    disk_bytes_per_record: float
    backup_bytes_per_record: float
    options: Options


class Reading(Struct):
    id: int
    sensor: str
    note: str


def reading(number: int, value_bytes: int) -> Reading:
    """A record whose JSON has about so many bytes."""
    note = shake_128(b"%d" % number).hexdigest(max(value_bytes - EMPTY_RECORD_BYTES, 0) // 2)
    return Reading(number, f"s{number * 7919 % 100_003}", note)


def own_cpu_s() -> float:
    """The CPU time of this process and of the commands that it has run."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


class Stopwatch:
    """Measures the steps of a run."""

    def __init__(self, options: Options, log: Log) -> None:
        self._options: Final = options
        self._log: Final = log
        self.steps: Final[dict[str, Step]] = {}

    def measure(
        self,
        name: str,
        work: Callable[[], object],
        servers_cpu_s: Callable[[], float],
        *,
        start_cpu_s: float = 0.0,
        caller: Connection | None = None,
    ) -> bool:
        """Run a step once. Returns whether it needs another repetition.

        `servers_cpu_s` returns the CPU time of the servers so far. `start_cpu_s` is that of the start of a command.
        """
        step = self.steps.setdefault(name, Step())
        if caller is not None:
            take_durations(caller)
        began_s = time.perf_counter()
        before_s = own_cpu_s() + servers_cpu_s()
        work()
        step.seconds.append(round(time.perf_counter() - began_s, 2))
        used_s = own_cpu_s() + servers_cpu_s() - before_s - start_cpu_s
        step.cpu_us_per_record.append(round(used_s / self._options.records * 1e6, 2))

        if caller is not None:
            get_ms, put_ms = take_durations(caller)
            step.get_ms += get_ms
            step.put_ms += put_ms
        self._log(f"{name}: {median(step.seconds)} s, {median(step.cpu_us_per_record)} µs for each record")
        return caller is not None and len(step.get_ms) + len(step.put_ms) < self._options.calls_min


# ---- small calls ----------------------------------------------------------------------------------------------------


def make_calls(url: str, calls_per_s: int, parent: Connection) -> None:
    """Get and put one key in turns. Each message of the parent is answered with the durations since the last one."""
    durations: tuple[list[float], list[float]] = [], []
    with nokv.Client(url, timeout=TIMEOUT_S) as db:
        for number in count():
            began_s = time.perf_counter()
            if number % 2:
                db.put(b"small", b"%d" % number)
            else:
                db.get(b"small")
            durations[number % 2].append(round((time.perf_counter() - began_s) * 1000, 2))
            if parent.poll(1 / calls_per_s):
                parent.recv()
                parent.send(durations)
                durations = [], []


async def saturate(url: str, parent: Connection) -> None:
    """Like `make_calls`, with many tasks and no pauses."""
    durations: tuple[list[float], list[float]] = [], []

    async def call(key: bytes) -> None:
        for number in count():
            began_s = time.perf_counter()
            await (db.put(key, b"%d" % number) if number % 2 else db.get(key))
            durations[number % 2].append(round((time.perf_counter() - began_s) * 1000, 2))

    def answer() -> None:
        nonlocal durations
        parent.recv()
        parent.send(durations)
        durations = [], []

    async with nokv.AsyncClient(url, timeout=TIMEOUT_S) as db:
        asyncio.get_running_loop().add_reader(parent.fileno(), answer)
        await asyncio.gather(*(call(b"small/%d" % task) for task in range(SATURATING_TASKS)))


def run_caller(url: str, options: Options, parent: Connection) -> None:
    """The main function of the process that makes the small calls."""
    if options.saturate:
        asyncio.run(saturate(url, parent))
    else:
        make_calls(url, options.calls, parent)


def take_durations(caller: Connection) -> tuple[list[float], list[float]]:
    """The durations of the gets and of the puts since the last call."""
    caller.send(None)
    durations: tuple[list[float], list[float]] = caller.recv()
    return durations


@contextmanager
def small_calls(url: str, options: Options) -> Iterator[Connection | None]:
    """Make the small calls in another process, if the options ask for any."""
    if not (options.calls or options.saturate):
        yield None
        return
    own, other = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=run_caller, args=(url, options, other))
    process.start()
    try:
        take_durations(own)
        yield own
    finally:
        process.kill()
        process.join()


# ---- NoKV -----------------------------------------------------------------------------------------------------------


def command(*arguments: object) -> float:
    """Run nokv-node. Returns its CPU time."""
    before_s = own_cpu_s()
    program = Path(sys.executable).with_name("nokv-node")
    subprocess.run([program, *map(str, arguments), "--json"], check=True, stdout=subprocess.DEVNULL)
    return own_cpu_s() - before_s


@contextmanager
def one_node(options: Options) -> Iterator[tuple[LocalCluster, nokv.Client, Connection | None]]:
    """A new cluster with its small calls. A key lies behind the table, as in any real cluster."""
    with (
        LocalCluster(1, 1, regions=1, settings=SETTINGS) as cluster,
        nokv.Client(cluster.url, timeout=TIMEOUT_S) as db,
        small_calls(cluster.url, options) as caller,
    ):
        db.put(b"zz", b"")
        yield cluster, db, caller


def cpu_of(cluster: LocalCluster) -> Callable[[], float]:
    """A function that returns the CPU time of the present processes of a cluster."""
    pids = [process.pid for node in cluster.nodes for process in node.processes()]
    return lambda: sum(map(cpu_seconds, pids))


def table_in(db: nokv.Client) -> nokv.Table[int, Reading]:
    return nokv.Table(db, "readings", nokv.Json(Reading), key="id")


def measure_restored(
    options: Options, backup: Path, watch: Stopwatch, wanted: set[str], start_cpu_s: float
) -> set[str]:
    """Restore into a new cluster, and copy and scrub the table if that is wanted. Returns the steps to repeat."""
    again = set()
    with one_node(options) as (cluster, db, caller):

        def measure(name: str, work: Callable[[], object], start_cpu_s: float = start_cpu_s) -> None:
            if watch.measure(name, work, cpu_of(cluster), start_cpu_s=start_cpu_s, caller=caller):
                again.add(name)

        url = "--url", cluster.url
        measure("restore", lambda: command("restore", backup, "--table", "readings", *url))
        assert table_in(db).get(options.records - 1) == reading(options.records - 1, options.value_bytes)

        if wanted & {"copy", "scrub"}:
            store = cluster.join().store_id
            time.sleep(SETTLE_S)
            measure("copy", lambda: [db.cluster.add_peer(one.region.id, store) for one in db.cluster.regions()], 0)
        if "scrub" in wanted:
            measure("scrub", lambda: command("scrub", "--wait", "--timeout", TIMEOUT_S, *url))
    return again


def measure_nokv(options: Options, directory: Path, watch: Stopwatch) -> Report:
    """Run all steps with NoKV."""
    backups = (directory / f"backup-{number}" for number in count())
    with one_node(options) as (cluster, db, caller):
        url = "--url", cluster.url
        table = table_in(db)
        table.create()
        command("backup", directory / "empty", "--table", "readings", *url)
        start_cpu_s = command("backup", directory / "empty", "--verify")
        for first in range(0, options.records, BATCH_RECORDS):
            numbers = range(first, min(first + BATCH_RECORDS, options.records))
            table.put_many([reading(number, options.value_bytes) for number in numbers])

        def back_up() -> None:
            command("backup", next(backups), "--table", "readings", *url)

        while watch.measure("backup", back_up, cpu_of(cluster), start_cpu_s=start_cpu_s, caller=caller):
            pass

        disk_bytes = data_files.used_bytes(cluster)

    backup = directory / "backup-0"
    wanted = {"restore", "copy", "scrub"}
    while wanted:
        wanted = measure_restored(options, backup, watch, wanted, start_cpu_s)
    backup_bytes = sum(file.stat().st_size for file in backup.iterdir())
    sizes = disk_bytes / options.records, backup_bytes / options.records
    return Report(f"NoKV {nokv.__version__}", watch.steps, *sizes, options)


# ---- PostgreSQL -----------------------------------------------------------------------------------------------------


def measure_postgres(options: Options, directory: Path, watch: Stopwatch) -> Report:
    """Run the corresponding programs of PostgreSQL. Its table has a primary key, and the same JSON."""
    programs = find_programs()
    (directory / "server").mkdir()
    directory.chmod(0o755)
    server = PostgresCluster(programs, directory / "server", 1)

    def tool(name: str, *arguments: object, text: str = "") -> str:
        words = [str(programs / name), *map(str, arguments)]
        return subprocess.run(words, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout

    def sql(statement: str, text: str = "") -> str:
        return tool("psql", "--no-psqlrc", "--tuples-only", f"--command={statement}", server.url, text=text)

    def measure(name: str, program: str, *arguments: object) -> None:
        watch.measure(name, lambda: tool(program, *arguments), lambda: cpu_seconds(pid) + children_seconds(pid))

    try:
        server.start()
        (pid,) = server.pids
        records = (reading(number, options.value_bytes) for number in range(options.records))
        rows = "".join(f"{one.id}\t{json.dumps(asdict(one), separators=(',', ':'))}\n" for one in records)
        sql("CREATE EXTENSION amcheck; CREATE TABLE readings (id bigint PRIMARY KEY, record text)")
        sql("COPY readings FROM STDIN", rows)
        sql("VACUUM ANALYZE")
        disk_bytes = int(sql("SELECT pg_total_relation_size('readings')"))

        dump = directory / "dump"
        measure("backup", "pg_dump", "--format=custom", "--table=readings", f"--file={dump}", server.url)
        measure("copy", "pg_basebackup", f"--pgdata={directory}/copy", "--checkpoint=fast", f"--dbname={server.url}")
        measure("scrub", "pg_amcheck", "--heapallindexed", "--table=readings", server.url)
        sql("DROP TABLE readings")
        measure("restore", "pg_restore", f"--dbname={server.url}", dump)
        assert int(sql("SELECT count(*) FROM readings")) == options.records
    finally:
        server.stop()
    sizes = disk_bytes / options.records, dump.stat().st_size / options.records
    return Report(version(programs), watch.steps, *sizes, options)


def run(options: Options, *, log: Log) -> Report:
    """Measure new servers. Raises ClusterError."""
    measure = measure_postgres if options.postgres else measure_nokv
    with tempfile.TemporaryDirectory(prefix="nokv-movement-") as directory:
        return measure(options, Path(directory), Stopwatch(options, log))


ARGUMENTS: Final = {
    "calls": {"help": "small calls per second beside each step of NoKV"},
    "saturate": {"help": "as many small calls as the node can answer"},
    "calls_min": {"help": "repeat each step until so many small calls have run beside it"},
    "postgres": {"help": "measure PostgreSQL instead"},
}
PROGRAM: Final = Program("nokv.movement.v1", Options, run, __doc__, ARGUMENTS, only_measures=True)

if __name__ == "__main__":
    sys.exit(execute("python -m ops.bench.storage.movement", PROGRAM, sys.argv[1:]))
