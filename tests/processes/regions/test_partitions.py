"""The schedulers and the partitions of a table, on real processes."""

import subprocess
import sys
from dataclasses import dataclass
from itertools import count
from random import Random

import pytest

import nokv
from nokv.tables.values import encode
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300)]

SHOP = b"_table/orders/r/" + encode(("m",))


@dataclass
class Order:
    shop: str
    id: int
    state: str = "open"


def orders_of(db: nokv.Client) -> nokv.Table[tuple[str, int], Order]:
    indexes = {"state": nokv.Index("shop", "state", local=True)}
    orders = nokv.Table[tuple[str, int], Order](db, "orders", nokv.Json(Order), key=("shop", "id"), indexes=indexes)
    orders.create()
    return orders


def starts(cluster: LocalCluster) -> list[bytes]:
    return [route.region.start for route in cluster.routes()]


def test_a_shop_with_most_of_the_load_gets_its_own_region_and_top_names_it() -> None:
    settings = {"schedule.worker_busy_min": 0.01, "schedule.cooldown_ms": 2000}
    with LocalCluster(1, 2, fixed_layout=False, settings=settings) as cluster, nokv.Client(cluster.url) as db:
        orders, rng, ids = orders_of(db), Random(1), count()

        def is_split() -> bool:
            for _ in range(200):
                orders.insert(Order("m" if rng.random() < 0.6 else rng.choice("abcdwxyz"), next(ids)))
            return len(starts(cluster)) > 1

        wait_until(is_split, "a split", 120)
        assert starts(cluster)[:3] == [b"", SHOP, SHOP + b"\x80"]
        command = [sys.executable, "-m", "nokv.cli.node", "top", "--once", "--view", "regions", "--url", cluster.url]

        def is_named() -> bool:
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as top:
                while top.poll() is None:
                    is_split()
                return "partition 'm' of orders" in top.communicate()[0]

        wait_until(is_named, "top to name the partition", 60)


def test_a_shop_is_cut_only_above_its_limit_and_keeps_working() -> None:
    settings = {"schedule.split_bytes": 200_000, "schedule.structure_bytes": 2_000_000}
    with LocalCluster(1, 1, fixed_layout=False, settings=settings) as cluster, nokv.Client(cluster.url) as db:
        orders = orders_of(db)
        for first in range(0, 16_000, 1000):
            assert first > 6000 or len(starts(cluster)) == 1
            orders.put_many(Order("m", id_) for id_ in range(first, first + 1000))
        wait_until(lambda: any(SHOP < start < SHOP + b"\x80" for start in starts(cluster)), "a cut", 60)
        orders.insert(Order("m", 16_000, "paid"))
        assert [order.id for order in orders.find("state", "m", "paid")] == [16_000]
        assert orders.find("state", "m", "open").count() == 16_000
