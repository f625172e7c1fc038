"""Long work on a table beside live traffic: `update` of all `--records`, then one transaction of `--together` records.

Three nodes with access rights have the table in eight regions. An ordinary user does the work with an asyncio client,
beside `--rate` single updates a second, a watch and a continuous backup. A leader is killed in each of the two steps.

The run passes if each record is changed once by each step, no single update is lost, the watch sees the transaction,
and each restored moment has all of the transaction or nothing. The client and the follower have limits for their
memory, and the client for the pauses of its event loop.
"""

import asyncio
import multiprocessing
import time
from collections import Counter
from contextlib import ExitStack, suppress
from multiprocessing.queues import SimpleQueue
from multiprocessing.synchronize import Event
from pathlib import Path
from random import Random
from typing import Any, Final

import msgspec
import psutil
from msgspec import Struct
from msgspec.structs import replace

import nokv
from nokv.backup.files import Directory, state_in
from nokv.backup.index import ALL_KEYS
from nokv.backup.source import open_source
from nokv.proto.ids import Ts
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users
from ops.bench.scaling.workers import equal_parts
from ops.cluster_tests.load import WAIT_S
from ops.cluster_tests.point_in_time import NOKV_NODE
from ops.cluster_tests.program import Log, Program, log_to_stderr

SPAWN: Final = multiprocessing.get_context("spawn")
PREFIX: Final = b"_table/items/"
RECORDS: Final = PREFIX + b"r/", PREFIX + b"r0"
RAISE: Final = 100
"""What the transaction adds to a price. `update` adds 1."""
TIMEOUT_S: Final = 900.0
MB_MAX: Final = 100
"""Memory of the client and of the follower. A transaction may add BYTES_FACTOR times its size."""
BYTES_FACTOR: Final = 5
PAUSE_S_MAX: Final = 0.3


class Options(Struct, frozen=True):
    """Options of a run."""

    records: int = 200_000
    together: int = 50_000
    rate: float = 50.0
    seed: int = 1


class Report(Struct):
    """The result of a run. `failed` single updates had no effect; they wait for the keys of the transaction."""

    update_s: float = 0.0
    update_mb: int = 0
    transaction_s: float = 0.0
    transaction_mb: int = 0
    transaction_bytes: int = 0
    attempts: int = 0
    commit_ts: int = 0
    pause_s: float = 0.0
    follower_mb: int = 0
    single_updates: dict[str, int] = {}
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


class Item(Struct):
    """A record. Long work changes `price`, and single updates change `sold`."""

    id: int
    price: int = 0
    sold: int = 0
    note: str = "a record has about 100 bytes, like the row of a small table"


def items(db: nokv.AsyncClient) -> nokv.AsyncTable[int, Item]:
    """The table."""
    return nokv.AsyncTable(db, "items", nokv.Msgpack(Item), key="id", indexes={"price": nokv.Index("price")})


async def load(url: str, records: int) -> None:
    """Fill the table, and cut it into eight regions."""
    async with nokv.AsyncClient(url, timeout=WAIT_S, txn_timeout=WAIT_S) as db:
        await db.cluster.raise_data_format()
        await items(db).create()
        for first in range(0, records, 2000):
            await items(db).put_many(map(Item, range(first, min(records, first + 2000))))
        await db.cluster.split(*equal_parts({key: len(key) + len(value) async for key, value in db.scan()}, 8))


def work(url: str, options: Options, may_kill: Event, results: "SimpleQueue[Report]") -> None:
    """Do both steps. `may_kill` is set in the middle of the first, and when a repeated transaction commits."""
    report, halfway = Report(), list[Item]()

    async def measure_pauses() -> None:
        while True:
            before_s = time.thread_time()
            await asyncio.sleep(0.005)
            report.pause_s = max(report.pause_s, round(time.thread_time() - before_s, 3))

    def add_one(item: Item) -> Item:
        if item.id == options.records // 2 and not halfway:
            halfway.append(item)
            may_kill.set()
        return replace(item, price=item.price + 1)

    async def raise_prices(tx: nokv.AsyncTxn) -> nokv.AsyncTxn:
        await table.on(tx).scan(end=options.together).update(lambda item: replace(item, price=item.price + RAISE))
        report.attempts, report.transaction_bytes = tx.attempt, tx.size_bytes
        if tx.attempt == 2:
            may_kill.set()
        return tx

    def log_retry(error: nokv.NokvError, attempt: int) -> None:
        log_to_stderr(f"attempt {attempt} has failed: {error}")

    async def main() -> None:
        async with db:
            pauses, began = asyncio.create_task(measure_pauses()), time.monotonic()
            await table.find("price", end=RAISE).update(add_one)
            report.update_s, report.update_mb, began = round(time.monotonic() - began, 1), peak_mb(), time.monotonic()
            log_to_stderr(f"updated in {report.update_s} s")
            report.commit_ts = (
                await db.attempts(timeout=TIMEOUT_S, on_retry=log_retry).run(raise_prices)
            ).commit_ts or 0
            report.transaction_s, report.transaction_mb = round(time.monotonic() - began, 1), peak_mb()
            pauses.cancel()

    table = items(db := nokv.AsyncClient(url))
    asyncio.run(main())
    results.put(report)


def peak_mb() -> int:
    """The most memory that this process has used. `ru_maxrss` would include that of its parent."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 // 10**6


class Traffic:
    """Single updates and a watch."""

    def __init__(self, db: nokv.AsyncClient, options: Options) -> None:
        self._db, self._options = db, options
        self.sold = {outcome: Counter[int]() for outcome in ("done", "failed", "unknown")}
        self.watched = Counter[int]()
        """The changes of records by their commit timestamps."""
        self.is_running = True

    async def sell(self) -> None:
        """Begin single updates at a fixed rate, however long each takes."""
        random, table = Random(self._options.seed), items(self._db)

        async def sell_one(id_: int) -> None:
            try:
                await table.update(id_, lambda item: replace(item, sold=item.sold + 1))
                self.sold["done"][id_] += 1
            except nokv.NokvError as error:
                self.sold["unknown" if error.outcome == "unknown" else "failed"][id_] += 1

        async with asyncio.TaskGroup() as group:
            while self.is_running:
                group.create_task(sell_one(random.randrange(self._options.records)))
                await asyncio.sleep(1 / self._options.rate)

    async def watch(self) -> None:
        """Count changes until cancelled."""
        async with self._db.watch(*RECORDS) as changes:
            async for change in changes:
                self.watched[change.commit_ts] += 1


async def beside_traffic(
    cluster: LocalCluster, url: str, options: Options, follower: psutil.Process, log: Log
) -> Report:
    """Run the work in another process, and check the table."""
    may_kill, results, follower_bytes = SPAWN.Event(), SPAWN.SimpleQueue(), 0
    worker = SPAWN.Process(target=work, args=(url, options, may_kill, results), daemon=True)
    async with nokv.AsyncClient(url) as db:
        traffic = Traffic(db, options)
        selling, watching = asyncio.create_task(traffic.sell()), asyncio.create_task(traffic.watch())
        worker.start()
        while worker.is_alive():
            follower_bytes = max(follower_bytes, follower.memory_info().rss)
            await asyncio.sleep(0.1)
            if may_kill.is_set():
                may_kill.clear()
                await asyncio.to_thread(kill_leader, cluster, log)
        traffic.is_running = False
        await selling
        if worker.exitcode:
            return Report(findings=[f"the work has ended with {worker.exitcode}"])
        report: Report = results.get()
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while traffic.watched[report.commit_ts] < options.together:
                    await asyncio.sleep(0.1)
        if watching.done() or traffic.watched[report.commit_ts] < options.together:
            report.findings.append(f"the watch has not seen the whole transaction: {watching}")
        watching.cancel()
        found = [item async for item in items(db).scan()]
        report.findings += map(str, (await items(db).check()).differences[:3])
    report.follower_mb = max(follower_bytes, follower.memory_info().rss) // 10**6
    report.single_updates = {outcome: sold.total() for outcome, sold in traffic.sold.items()}
    done, unknown = traffic.sold["done"], traffic.sold["unknown"]
    wrong = [
        item
        for item in found
        if item.price != 1 + RAISE * (item.id < options.together)
        or not 0 <= item.sold - done[item.id] <= unknown[item.id]
    ]
    if wrong or len(found) != options.records:
        report.findings.append(f"{len(wrong)} of {len(found)} records are wrong: {wrong[:3]}")
    return report


def kill_leader(cluster: LocalCluster, log: Log) -> None:
    """Kill the node that leads the first records a moment later, and start it again."""
    time.sleep(1)
    route = next(route for route in cluster.routes() if route.region.covers(RECORDS[0]))
    log(f"kill node {route.leader_store}")
    (node := cluster.node(route.leader_store)).kill()
    time.sleep(5)
    node.start()


def raised_at(path: Path, ts: int) -> int:
    """The number of records that have the transaction's price in the backup of a moment."""
    decode = msgspec.msgpack.Decoder(Item).decode
    with ExitStack() as files:
        source = open_source(files, Directory(path), Ts(ts), ALL_KEYS)
        return sum(decode(value).price > RAISE for _key, value, _expire_ms in state_in(source.chain, *RECORDS))


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    with LocalCluster(curve=True, regions=1) as cluster, Users(cluster) as users:
        asyncio.run(load(cluster.url, options.records))
        log("loaded")
        url, path = users.add("shop", write=[PREFIX]), cluster.data_root / "backup"
        follower: Any = psutil.Popen([*NOKV_NODE, "backup", str(path), "--follow", "--url", cluster.url], stdout=2)
        try:
            report = asyncio.run(beside_traffic(cluster, url, options, follower, log))
            for ts, expected in ((report.commit_ts, options.together), (report.commit_ts - 1, 0)):
                if report.commit_ts and (raised := raised_at(path, ts)) != expected:
                    report.findings.append(f"the backup has {raised} records of the transaction at {ts}")
        finally:
            follower.kill()
            follower.wait()
    limits = {
        "update_mb": MB_MAX,
        "transaction_mb": MB_MAX + BYTES_FACTOR * report.transaction_bytes // 10**6,
        "follower_mb": 2 * MB_MAX,
        "pause_s": PAUSE_S_MAX,
    }
    report.findings += [f"{name} is above {limit}" for name, limit in limits.items() if getattr(report, name) > limit]
    return report


PROGRAM: Final = Program("nokv.long-work.v1", Options, run, __doc__)
