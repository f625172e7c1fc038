"""The steps. Each one checks its result. Only `join` and `drop` change what later steps find, so they come late."""

import json
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from random import Random
from typing import Final

import nokv
from nokv.proto.ids import StoreId
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from ops.cluster_tests.point_in_time import NOKV_NODE, Follower

RECORDS_MIN: Final = 1000
BATCH_RECORDS: Final = 1000
GETS: Final = 5000
PAGES: Final = 500
PAGE_RECORDS: Final = 100
TIMEOUT_S: Final = 600.0
STEP_S_MAX: Final = 4 * 3600
POLL_S: Final = 0.2


class WrongResultError(Exception):
    """A step has not given the expected result."""


@dataclass
class Reading:
    """A record."""

    id: int
    sensor: str
    value: int


def reading(id_: int) -> Reading:
    """The record with this id."""
    return Reading(id_, f"s{id_ * 7919 % 100_003}", id_ * 31 % 9973)


class Service:
    """A cluster with the table, and a client."""

    def __init__(self, cluster: LocalCluster, db: nokv.Client, records: int) -> None:
        self.cluster: Final = cluster
        self.db: Final = db
        self.records: Final = records
        self.table: Final = nokv.Table[int, Reading](db, "readings", nokv.Json(Reading), key="id")
        self.random: Final = Random(records)

    def command(self, *arguments: str) -> str:
        """Run `nokv-node`, and return its output."""
        command = [*NOKV_NODE, *arguments, "--url", self.cluster.url]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=STEP_S_MAX, check=False)
        expect(f"the exit code of {arguments[0]}", result.returncode, 0)
        return result.stdout


Step = Callable[[Service], None]


def expect(what: str, found: object, expected: object) -> None:
    """Raises WrongResultError if the values differ."""
    if found != expected:
        raise WrongResultError(f"{what} is {found!r:.200} instead of {expected!r:.200}")


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    """Raises WrongResultError after STEP_S_MAX."""
    until_s = time.monotonic() + STEP_S_MAX
    while not condition():
        if time.monotonic() > until_s:
            raise WrongResultError(f"waited {STEP_S_MAX} s for {what}")
        time.sleep(POLL_S)


def load(service: Service) -> None:
    """Put the missing records in ascending order."""
    service.table.create()
    last = service.table.scan(reverse=True).first()
    for first in range(0 if last is None else last.id + 1, service.records, BATCH_RECORDS):
        service.table.put_many(map(reading, range(first, min(first + BATCH_RECORDS, service.records))))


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


def continuous_backup(service: Service) -> None:
    """Begin a continuous backup, and wait until it can restore the present."""
    directory = service.cluster.data_root / "continuous"
    with closing(PortLease(1)) as lease:
        follower = Follower(service.cluster.url, (str(directory),), lease.ports[0])
        try:
            wait_for("the first base", lambda: bool(follower.metric("nokv_backup_restorable")))
            expect("the exit code of the follower", follower.stop(), 0)
        finally:
            follower.kill()
    shutil.rmtree(directory)


def count(service: Service) -> None:
    """Count the records."""
    expect("the count", service.table.count(), service.records)


def restart(service: Service) -> None:
    """Kill the node, and start it again."""
    service.cluster.nodes[0].kill()
    service.cluster.start()
    service.cluster.wait_ready(TIMEOUT_S)
    gets(service, 100)


def join(service: Service) -> None:
    """Add a second node, and give it a replica of each region."""
    cluster = service.db.cluster
    store_id = StoreId(service.cluster.join(timeout_s=TIMEOUT_S).store_id)

    def copy_next() -> bool:
        lacking = [route.region.id for route in cluster.regions() if store_id not in route.region.quorums()[0]]
        if lacking:
            with suppress(nokv.NokvError):  # a scheduler changes the region
                cluster.add_peer(lacking[0], store_id)
        return not lacking

    wait_for("the copies", copy_next)


def scrub(service: Service) -> None:
    """Check all files, and compare the replicas."""
    service.command("scrub", "--wait", "--timeout", str(TIMEOUT_S))


def backup(service: Service) -> None:
    """Make a full backup."""
    directory = service.cluster.data_root / "backup"
    changes = json.loads(service.command("backup", str(directory), "--table", "readings", "--json"))["changes"]
    others = sum(1 for _ in service.db.scan(b"_table/readings/", b"_table/readings/r/", keys_only=True))
    others += sum(1 for _ in service.db.scan(b"_table/readings/r0", b"_table/readings0", keys_only=True))
    expect("the number of saved keys", changes, service.records + others)
    shutil.rmtree(directory)


def drop(service: Service) -> None:
    """Drop the table."""
    expect("the result of the drop", service.table.drop(), True)
    expect("the rest of the table", list(service.db.scan(prefix=b"_table/readings/", limit=1)), [])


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
