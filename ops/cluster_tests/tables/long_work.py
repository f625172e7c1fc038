"""Long work on a table beside live traffic: `update` of all `--records`, then one transaction of `--together` records.

Three nodes with access control have the table in eight regions. An ordinary user does the work with an asyncio client,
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
from pathlib import Path
from random import Random
from typing import Any, Final

import msgspec
import psutil
from msgspec.structs import replace

import nokv
from nokv.backup.files import Directory, state_in
from nokv.backup.index import ALL_KEYS
from nokv.backup.source import open_source
from nokv.proto.ids import TS_LOGICAL_BITS, Ts
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users
from ops.bench.scaling.workers import equal_parts
from ops.cluster_tests.load import WAIT_S
from ops.cluster_tests.point_in_time import NOKV_NODE
from ops.cluster_tests.program import Log, Program
from ops.cluster_tests.tables.long_work_client import RAISE, Item, Options, Report, items, work

SPAWN: Final = multiprocessing.get_context("spawn")
PREFIX: Final = b"_table/items/"
RECORDS: Final = PREFIX + b"r/", PREFIX + b"r0"
MB_MAX: Final = 100
"""Memory of the client and of the follower. A transaction may add BYTES_FACTOR times its size."""
BYTES_FACTOR: Final = 5
PAUSE_S_MAX: Final = 0.3


async def load(url: str, records: int) -> None:
    """Fill the table, and cut it into eight regions."""
    async with nokv.AsyncClient(url, timeout=WAIT_S, txn_timeout=WAIT_S) as db:
        await db.cluster.raise_data_format()
        await items(db).create()
        for first in range(0, records, 2000):
            await items(db).put_many(map(Item, range(first, min(records, first + 2000))))
        await db.cluster.split(*equal_parts({key: len(key) + len(value) async for key, value in db.scan()}, 8))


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


def moments_of(report: Report, random: Random) -> list[int]:
    """The moments to restore: at the commit and just before it, during the attempts, and while locks are removed."""
    if not report.commit_ts:
        return []
    during = [random.randrange(report.first_start_ts, report.commit_ts) for _ in range(3)]
    return [report.commit_ts, report.commit_ts - 1, *during, report.commit_ts + (1000 << TS_LOGICAL_BITS)]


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
            for ts in moments_of(report, Random(options.seed)):
                if (raised := raised_at(path, ts)) != options.together * (ts >= report.commit_ts):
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
