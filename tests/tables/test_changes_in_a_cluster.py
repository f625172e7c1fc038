"""A user with rights on one table changes all its records, beside a writer, while a leader is killed."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
from msgspec import Struct

import nokv
from nokv.tables import values
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users

pytestmark = [pytest.mark.processes, pytest.mark.timeout(1800)]

PREFIX = b"_table/products/"


class Product(Struct):
    id: int
    price: int
    sold: int = 0


def raise_price(product: Product) -> None:
    product.price += 1000


def sell(product: Product) -> None:
    product.sold += 1


@pytest.mark.slow
@pytest.mark.parametrize("count", [3000, pytest.param(200_000, marks=pytest.mark.soak)])
def test_an_update_changes_each_record_once_and_loses_no_other_write(count: int) -> None:
    settings = {"gc.lifetime_ms": 10_000, "gc.interval_ms": 1000}
    with LocalCluster(3, regions=1, curve=True, settings=settings) as cluster, Users(cluster) as users:
        boundaries = [PREFIX + b"r/" + values.encode((count * part // 6,)) for part in range(6)]
        users.admin.cluster.split(PREFIX + b"i/", *boundaries)
        with nokv.Client(users.add("shop", read=[PREFIX], write=[PREFIX]), timeout=30) as db:
            indexes = {"price": nokv.Index("price")}
            products = nokv.Table[int, Product](db, "products", nokv.Json(Product), key="id", indexes=indexes)
            products.create()
            for first in range(0, count, 1000):
                products.put_many(Product(key, key) for key in range(first, first + 1000))
            sold, ended, random = Counter[int](), threading.Event(), Random(1)
            leader = next(route.leader_store for route in cluster.routes() if route.region.covers(PREFIX + b"j/"))
            victims = [cluster.node(leader)]

            def keep_selling() -> None:
                while not ended.wait(0.02):
                    products.update(key := random.randrange(count), sell)
                    sold[key] += 1

            def kill_leader(progress: nokv.BuildProgress) -> None:
                if progress.done > count // 3 and victims:
                    pool.submit(victims.pop().kill)

            with ThreadPoolExecutor(2) as pool:
                seller = pool.submit(keep_selling)
                try:
                    changed = products.find("price").update(raise_price, on_progress=kill_leader)
                finally:
                    ended.set()
                seller.result()

            assert changed == count and sold and not victims
            assert products.scan().all() == [Product(key, key + 1000, sold[key]) for key in range(count)]
            assert products.check().ok
