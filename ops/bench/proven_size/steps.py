"""The steps. Each one checks its result. Only `join` and `drop` change what later steps find, so they come late."""

import multiprocessing
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import islice, pairwise
from pathlib import Path
from typing import Final

import nokv
from nokv.backup.blocks import Scan
from nokv.backup.files import Directory
from nokv.backup.locations.location import mapped
from nokv.control.schedulers.common import COPIES_MAX
from nokv.proto.ids import StoreId
from nokv.testing.ports import PortLease
from ops.bench.proven_size.service import Service, expect, reading, readings_of, wait_for
from ops.cluster_tests.point_in_time import Follower

RECORDS_MIN: Final = 1000
LOADERS: Final = 2
BATCH_RECORDS: Final = 1000
GETS: Final = 5000
PAGES: Final = 500
PAGE_RECORDS: Final = 100
PROBED_BLOCKS: Final = 20
PROBED_RECORDS: Final = 20_000
READY_S: Final = 600.0

Step = Callable[[Service], float | None]
"""A step that can be sampled returns the share of its work that it has done."""


def load(service: Service) -> float:
    """Put the missing records. Each of LOADERS processes writes its part of the ids in ascending order."""
    service.table.create()
    bounds = [service.records * number // LOADERS for number in range(LOADERS + 1)]
    missing = []
    for first, end in pairwise(bounds):
        last = service.table.scan(start=first, end=end, reverse=True).first()
        missing.append(range(first if last is None else last.id + 1, end))

    with multiprocessing.get_context("spawn").Pool(LOADERS) as pool:
        pool.map(partial(_put_records, service.cluster.url), missing, chunksize=1)
    return sum(map(len, missing)) / service.records


def _put_records(url: str, ids: range) -> None:
    with nokv.Client(url) as db:
        table = readings_of(db)
        for at in range(0, len(ids), BATCH_RECORDS):
            table.put_many(map(reading, ids[at : at + BATCH_RECORDS]))


def pair_bytes(service: Service) -> float:
    """The mean size of a record's key and value, in a sample. It is 0 if the table has been dropped."""
    ids = range(0, service.records, service.records // RECORDS_MIN)
    pairs = service.db.get_many([service.table.partition_key(id_) for id_ in ids])
    return round(sum(len(key) + len(value) for key, value in pairs.items()) / len(ids), 1)


def gets(service: Service, count: int = GETS) -> None:
    """Read random records one by one."""
    for id_ in service.random.choices(range(service.records), k=count):
        expect("a record", service.table.get(id_), reading(id_))


def pages(service: Service) -> None:
    """Read pages that begin at random records."""
    for first in service.random.choices(range(service.records - PAGE_RECORDS), k=PAGES):
        page = service.table.scan(start=first).page(PAGE_RECORDS)
        expect("a page", page.records, [reading(id_) for id_ in range(first, first + PAGE_RECORDS)])


def watch(service: Service) -> None:
    """Watch the table until a change arrives, and resume after a change that the watch has missed."""
    first, second = map(reading, service.random.sample(range(service.records), 2))
    with service.table.watch() as changes:
        service.table.put(first)
        expect("the first change", next(changes).value, first)
        position = changes.position
    service.table.put(second)
    with service.table.watch(since=position) as changes:
        expect("the missed change", next(changes).value, second)


def continuous_backup(service: Service) -> float:
    """Begin a continuous backup, and wait until it can restore the present."""
    directory = service.cluster.data_root / "continuous"
    with closing(PortLease(1)) as lease:
        follower = Follower(service.cluster.url, (str(directory),), lease.ports[0])
        try:
            share = service.finish_or_sample(
                "the first base",
                lambda: bool(follower.metric("nokv_backup_restorable")),
                lambda: _estimate_saved_keys(directory) / service.records,
            )
            expect("the gaps of the backup", follower.metric("nokv_backup_gaps_total"), 0)
            expect("the exit code of the follower", follower.stop(), 0)
        finally:
            follower.kill()
    shutil.rmtree(directory)
    return share


def _estimate_saved_keys(directory: Path) -> float:
    """Estimate the keys in a growing backup from the sizes of its parts, and from their first blocks."""
    keys = 0.0
    for path in directory.rglob("part-*.nkb"):
        with path.open("rb") as file:
            content = mapped(file)
        scan = Scan(str(path), content)
        if list(islice(scan, PROBED_BLOCKS)):
            keys += scan.changes * len(content) / scan.good_bytes
    return keys


def count(service: Service) -> None:
    """Count the records."""
    expect("the count", service.table.count(), service.records)


def restart(service: Service) -> None:
    """Kill the node, and start it again."""
    service.cluster.nodes[0].kill()
    service.cluster.start()
    service.cluster.wait_ready(READY_S)
    gets(service, 100)


def join(service: Service) -> None:
    """Add a second node, and give it a replica of each region, with as many copies at once as the schedulers make."""
    cluster = service.db.cluster
    store_id = StoreId(service.cluster.join(timeout_s=READY_S).store_id)

    def copy(region_id: int) -> None:
        # After a timeout, or while a scheduler changes the region, the next round repeats the call.
        with suppress(nokv.NokvError):
            cluster.add_peer(region_id, store_id)

    def copy_some() -> bool:
        lacking = [route.region for route in cluster.regions() if store_id not in route.region.quorums()[0]]
        lacking.sort(key=lambda region: region.peer_on(store_id) is None)
        list(threads.map(copy, [region.id for region in lacking[:COPIES_MAX]]))
        return not lacking

    with ThreadPoolExecutor(COPIES_MAX) as threads:
        wait_for("the copies", copy_some)


def scrub(service: Service) -> None:
    """Check all files, and compare the replicas. A scrub reports no share of its work, so it must finish. The small
    calls end after a sample, which makes the rest six times as fast."""
    with service.command("nokv.cli.node", "scrub", "--wait", "--timeout", f"{READY_S}s") as has_succeeded:
        if not service.ends_within_sample("the scrub", has_succeeded):
            service.observer.end_calls()
            wait_for("the scrub", has_succeeded)


def backup(service: Service) -> float:
    """Make a full backup."""
    directory = service.cluster.data_root / "backup"
    with service.command("nokv.cli.node", "backup", str(directory), "--table", "readings") as has_succeeded:
        share = service.finish_or_sample(
            "the backup", has_succeeded, lambda: _estimate_saved_keys(directory) / service.records
        )

    if share == 1:
        index = Directory(directory).read_index()
        others = sum(1 for _ in service.db.scan(b"_table/readings/", b"_table/readings/r/", keys_only=True))
        others += sum(1 for _ in service.db.scan(b"_table/readings/r0", b"_table/readings0", keys_only=True))
        saved = index and sum(part.changes for part in index.parts)
        expect("the number of saved keys", saved, service.records + others)
    shutil.rmtree(directory)
    return share


def drop(service: Service) -> float:
    """Drop the table."""
    ids = range(0, service.records, max(1, service.records // PROBED_RECORDS))
    keys = [service.table.partition_key(id_) for id_ in ids]

    def deleted_share() -> float:
        return 1 - len(service.db.get_many(keys)) / len(keys)

    with service.command("nokv.cli.data", "table", "drop", "readings", "--yes") as has_succeeded:
        share = service.finish_or_sample("the drop", has_succeeded, deleted_share)
    if share == 1:
        expect("the rest of the table", list(service.db.scan(prefix=b"_table/readings/", limit=1)), [])
    return share


STEPS: Final[dict[str, Step]] = {
    "gets": gets,
    "pages": pages,
    "watch": watch,
    "continuous": continuous_backup,
    "count": count,
    "restart": restart,
    "join": join,
    "scrub": scrub,
    "backup": backup,
    "drop": drop,
}
