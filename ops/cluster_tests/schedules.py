"""Many schedules fire on three nodes, while worker programs and the leader of the queue are killed.

A watch records the time for which each job was added. Workers record when they began a job, in the transaction that
finishes it. No time may have two jobs, and a time may have no job only if the previous job had not begun by then.
"""

import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from random import Random
from typing import Final

from msgspec import Struct

import nokv
from nokv.proto.ids import Ts, physical_ms
from nokv.recipes import Job, Queue, work
from nokv.recipes.queue_layout import TS_DIGITS, QueueKeys, due_ms
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.program import Log, Program

PREFIX: Final = b"queue:"
BEGUN: Final = b"begun:"
WORKERS: Final = 3
END_S: Final = 120.0
"""How long the workers may take for the last jobs."""


class Options(Struct, frozen=True):
    """The size of a run."""

    seconds: float = 600.0
    schedules: int = 1000
    period_s: int = 30
    seed: int = 0


class Report(Struct):
    """The counts of a run. `merged` times came while the previous job waited, and `skipped` times did not."""

    jobs: int = 0
    killed_workers: int = 0
    killed_leaders: int = 0
    merged: int = 0
    skipped: int = 0
    doubled: int = 0
    lost: int = 0
    labels_left: int = 0

    @property
    def passed(self) -> bool:
        """Whether every time has its one job, or a reason for none."""
        faults = self.skipped + self.doubled + self.lost + self.labels_left
        return self.jobs > 0 and self.killed_leaders > 0 and not faults


def serve(url: str) -> None:
    """A worker program."""

    def record(tx: nokv.Txn, job: Job[int]) -> None:
        job.finish(tx)
        tx.append(BEGUN + job.id.encode(), b"%d " % physical_ms(Ts(tx.start_ts)))

    with nokv.Client(url) as db:
        work(Queue(db, PREFIX, nokv.Json(int)), partial(db.run, record), concurrency=8)


def start_worker(url: str) -> BaseProcess:
    """Start a worker program."""
    process = get_context("spawn").Process(target=serve, args=(url,), daemon=True)
    process.start()
    return process


def timestamp(db: nokv.Client) -> Ts:
    """The cluster's time."""
    with db.snapshot() as snapshot:
        return Ts(snapshot.ts)


def added_jobs(db: nokv.Client, since: int) -> dict[int, dict[bytes, int]]:
    """For each schedule, the times of its jobs by their ids. A write of the bare prefix ends the watch."""
    prefix = QueueKeys(PREFIX).jobs
    times: dict[int, dict[bytes, int]] = defaultdict(dict)
    with db.watch(prefix=prefix, since=since) as changes:
        for change in changes:
            if change.key == prefix:
                break
            if change.value is not None:
                job_id = change.key.removeprefix(prefix)
                times[int(change.value)].setdefault(job_id[TS_DIGITS:], due_ms(job_id))
    return times


def disturb(cluster: LocalCluster, workers: list[BaseProcess], options: Options, report: Report, log: Log) -> None:
    """Kill a worker shortly after each time of the schedules, and after every fourth time also the leader."""
    random = Random(options.seed)
    until = time.monotonic() + options.seconds
    while time.monotonic() < until:
        time.sleep(options.period_s - time.time() % options.period_s + random.uniform(0, options.schedules / 500))
        victim = workers.pop(0)
        victim.kill()
        victim.join()
        workers.append(start_worker(cluster.url))
        report.killed_workers += 1
        if report.killed_workers % 4 == 2:
            route = next(one for one in cluster.routes() if one.region.id and one.region.covers(PREFIX + b"job:"))
            node = cluster.node(route.leader_store)
            node.kill()
            time.sleep(5)
            node.start()
            cluster.wait_ready()
            report.killed_leaders += 1
        log(f"killed {report.killed_workers} workers and {report.killed_leaders} leaders")


def check(times: dict[bytes, int], begun: dict[bytes, bytes], period_ms: int, end_ms: int, report: Report) -> None:
    """Check the jobs of one schedule, which was removed after `end_ms`."""
    jobs = sorted((time_ms // period_ms, job_id) for job_id, time_ms in times.items() if time_ms <= end_ms)
    for (slot, job_id), (next_slot, _) in pairwise([*jobs, (end_ms // period_ms + 1, b"")]):
        starts = [int(word) for word in begun.get(BEGUN + job_id, b"").split()]
        report.jobs += 1
        report.lost += not starts
        report.doubled += len(starts) > 1 or slot == next_slot
        for missing in range(slot + 1, next_slot):
            if missing * period_ms <= max(starts, default=0):
                report.merged += 1
            else:
                report.skipped += 1


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    report = Report()
    with (
        LocalCluster(nodes=3, workers=1) as cluster,
        ThreadPoolExecutor(1) as pool,
        nokv.Client(cluster.url, timeout=60) as db,
    ):
        queue = Queue(db, PREFIX, nokv.Json(int))
        watcher = pool.submit(added_jobs, db, timestamp(db))
        workers = [start_worker(cluster.url) for _ in range(WORKERS)]
        try:
            for number in range(options.schedules):
                queue.schedule(str(number), number, cron=f"*/{options.period_s} * * * * *")
            disturb(cluster, workers, options, report, log)
            end_ms = physical_ms(timestamp(db))
            report.lost += sum(not queue.unschedule(str(number)) for number in range(options.schedules))
            until = time.monotonic() + END_S
            while queue.size() and time.monotonic() < until:
                time.sleep(1)
        finally:
            for worker in workers:
                worker.kill()
                worker.join()
        db.put(QueueKeys(PREFIX).jobs, b"")
        begun = {pair.key: pair.value for pair in db.scan(prefix=BEGUN)}
        for times in watcher.result().values():
            check(times, begun, 1000 * options.period_s, end_ms, report)
        report.labels_left = len(list(db.scan(prefix=PREFIX + b"intake:")))
    return report


PROGRAM: Final = Program("nokv.schedules.v1", Options, run, __doc__, {"period_s": {"choices": (5, 10, 20, 30, 60)}})
