"""`--processes` processes use the order service of ops/examples for `--seconds`, and a node is killed meanwhile.

The cluster has three nodes. Nodes and clients have the default settings. The processes compete for the same e-mail
addresses, products and rooms. After a third of the time, the node that leads the region of the stock is killed.

The run passes if all rules of the shop hold, the tables have exactly the acknowledged records, no call has failed
because of a conflict, and orders were placed before and after the kill.

With `--rollout`, the processes are replaced one by one by those of the second release, and the orders are then migrated
while they run. Such a run passes only if no call at all has failed.
"""

import multiprocessing
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import astuple
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise
from random import Random
from typing import Any, Final

from msgspec import Struct

import nokv
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.load import SHOWN, WAIT_S
from ops.cluster_tests.program import Log, Program
from ops.examples.order_service import Booking, Customer, Order, Refused, Shop
from ops.examples.order_service_v2 import Shop as SecondShop

START_S: Final = 4.0
"""Time for the processes to load their modules."""
STOCK: Final = {"pen": 10_000_000, "ink": 10_000_000, "lamp": 300}
"""The lamps run out."""
ROOMS: Final = ("studio", "hall")
FIRST_DAY: Final = datetime(2030, 1, 7, tzinfo=UTC)
BOUNDARIES: Final = (b"_table/shop.customers/", b"_table/shop.orders/", b"_table/shop.orders/r/", b"shop.stock:")
"""With these boundaries, an order reads and writes in four regions."""


class Options(Struct, frozen=True):
    """Options of a run."""

    processes: int = 16
    seconds: float = 45.0
    regions: int = 1
    rollout: bool = False
    seed: int = 1


class Outcomes(Struct):
    """What one process has seen."""

    accepted: list[Customer | Order | Booking] = []
    refused: int = 0
    unanswered: int = 0
    unanswered_but_committed: int = 0
    errors: list[str] = []
    conflicts: list[str] = []
    longest_s: float = 0.0


class Report(Struct):
    """The result of a run. `errors`: calls that failed, and have written nothing, by the class of their error."""

    accepted: dict[str, int]
    orders_after_kill: int
    refused: int
    errors: dict[str, int]
    conflicts: int
    longest_call_s: float
    findings: list[str]

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


def in_process(work: Callable[..., Outcomes], *arguments: object) -> Outcomes:
    """Do the work in a new process."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(work, *arguments).result()


def after(predecessor: Future[Outcomes], work: Callable[[], Outcomes]) -> Outcomes:
    """Do the work when another process has ended."""
    predecessor.result()
    return work()


def as_first(order: Any) -> Order:
    """An order of any release as one of the first."""
    return Order(*astuple(order))


def use_shop(
    url: str, customers: list[Customer], began: float, release: type[Shop], seed: int, seconds: float
) -> Outcomes:
    """Call the shop at random. All processes want the same addresses and hours, which advance with the time."""
    random, seen = Random(seed), Outcomes()
    with nokv.Client(url) as db:
        (shop := release(db)).create()
        while (now := time.monotonic()) < began + seconds:
            customer, choice = random.choice(customers).id, random.random()
            step = int(4 * (now - began)) + random.randrange(4)
            try:
                if choice < 0.15:
                    seen.accepted.append(shop.register(f"{random.choice(('user', 'User'))}{step}@example.com"))
                elif choice < 0.35:
                    start = FIRST_DAY + timedelta(hours=step, minutes=random.randrange(60))
                    end = start + timedelta(minutes=random.randrange(10, 90))
                    seen.accepted.append(shop.book(customer, random.choice(ROOMS), start, end))
                elif choice < 0.45:
                    shop.orders_of(customer)
                else:
                    order = shop.order(customer, random.choice(list(STOCK)), random.randint(1, 3))
                    seen.accepted.append(as_first(order))
            except Refused:
                seen.refused += 1
            except nokv.CommitUnknownError as error:
                seen.unanswered += 1
                seen.unanswered_but_committed += error.resolve(timeout=WAIT_S) is not None
            except nokv.NokvError as error:
                seen.errors.append(type(error).__name__)
                if is_conflict(error):
                    seen.conflicts.append(str(error))
            seen.longest_s = max(seen.longest_s, time.monotonic() - now)
    return seen


def is_conflict(error: BaseException | None) -> bool:
    """Whether another transaction has caused an error."""
    return error is not None and (
        isinstance(error, nokv.ConflictError | nokv.LockedError) or is_conflict(error.__cause__)
    )


def broken_rules(shop: Shop, accepted: list[Customer | Order | Booking], unanswered: int) -> list[str]:
    """Compare the tables with the rules, and with what the processes were told."""
    customers, bookings = shop.customers.scan().all(), shop.bookings.scan().all()
    orders = list(map(as_first, shop.orders.scan()))
    stored = {*customers, *orders, *bookings}
    found = [f"lost: {record}" for record in accepted if record not in stored]
    if len(stored) != len(accepted) + unanswered:
        found.append(f"{len(stored)} records are stored, but {len(accepted) + unanswered} were committed")
    addresses = Counter(customer.email.casefold() for customer in customers)
    found += [f"{count} customers have the address {email}" for email, count in addresses.items() if count > 1]
    for customer in customers:
        if shop.customer(customer.email) != customer:
            found.append(f"{customer} is not found by its address")
        own, paged = {order for order in orders if order.customer == customer.id}, all_pages(shop, customer)
        if set(paged) != own or [one.placed for one in paged] != sorted((one.placed for one in own), reverse=True):
            found.append(f"the pages of {customer} differ from its orders")
    for product, first in STOCK.items():
        left, sold = shop.stock[product], sum(order.count for order in orders if order.product == product)
        if left < 0 or left + sold != first:
            found.append(f"of {first} {product}, {sold} are sold and {left} are left")
    for one, other in pairwise(sorted(bookings, key=lambda booking: (booking.room, booking.start))):
        if one.room == other.room and one.end > other.start:
            found.append(f"{one} overlaps {other}")
    for table in (shop.customers, shop.orders):
        found += map(str, table.check().differences)
    return found


def all_pages(shop: Shop, customer: Customer) -> list[Order]:
    """The orders of a customer, page by page."""
    orders, token = shop.orders_of(customer.id)
    while token is not None:
        more, token = shop.orders_of(customer.id, after=token)
        orders += more
    return list(map(as_first, orders))


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    pool, seconds = ThreadPoolExecutor(2 * options.processes), options.seconds
    with LocalCluster(fixed_layout=False) as cluster, nokv.Client(cluster.url, timeout=WAIT_S) as db, pool:
        for boundary in BOUNDARIES[::-1][: options.regions - 1]:
            db.cluster.split(boundary)
        shop = Shop(db)
        shop.create()
        shop.stock.put_many(STOCK)
        customers = [shop.register(f"first{number}@example.com") for number in range(8)]
        work = partial(in_process, partial(use_shop, cluster.url, customers, time.monotonic() + START_S))
        running, successors = [], []
        for number in range(options.processes):
            seed, share = options.seed * 1000 + number, 0.1 + 0.5 * number / options.processes
            running.append(first := pool.submit(work, Shop, seed, seconds * share if options.rollout else seconds))
            if options.rollout:
                successors.append(pool.submit(after, first, partial(work, SecondShop, -seed, seconds)))
        time.sleep(START_S + seconds / 3)
        route = next(route for route in cluster.routes() if route.region.covers_all([shop.stock.prefix]))
        victim = cluster.node(route.leader_store) if route.leader_store else cluster.nodes[0]
        victim.kill()
        killed = datetime.now(UTC)
        log(f"killed the node at {victim.client_addr}")
        outcomes = [process.result() for process in running]
        if options.rollout:
            (shop := SecondShop(db)).complete_rollout()
            is_late = all(process.done() for process in successors)
            log(f"migrated the orders {'after' if is_late else 'before'} the end of the load")
            outcomes += [process.result() for process in successors]
        accepted = [record for seen in outcomes for record in seen.accepted]
        unanswered = sum(seen.unanswered_but_committed for seen in outcomes)
        findings = broken_rules(shop, [*customers, *accepted], unanswered)[:SHOWN] + cluster.complaints()[:SHOWN]
    conflicts = [text for seen in outcomes for text in seen.conflicts]
    findings += conflicts[:SHOWN]
    if options.rollout and (failed := sum(len(seen.errors) + seen.unanswered for seen in outcomes)):
        findings.append(f"{failed} calls have failed")
    are_later = Counter(record.placed > killed for record in accepted if isinstance(record, Order))
    if len(are_later) < 2:
        findings.append(f"{are_later[False]} orders were placed before the kill, and {are_later[True]} after it")
    return Report(
        accepted=Counter(type(record).__name__ for record in accepted),
        orders_after_kill=are_later[True],
        refused=sum(seen.refused for seen in outcomes),
        errors=Counter(name for seen in outcomes for name in seen.errors),
        conflicts=len(conflicts),
        longest_call_s=round(max(seen.longest_s for seen in outcomes), 2),
        findings=findings,
    )


PROGRAM: Final = Program(
    "nokv.orders.v1",
    Options,
    run,
    __doc__,
    {
        "regions": {
            "choices": range(1, len(BOUNDARIES) + 2),
            "help": "split the tables and the stock into regions first",
        }
    },
)
