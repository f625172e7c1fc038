"""Writes through a table, space or queue must say whether they belong to the caller's open transaction."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import nokv
from nokv.recipes import AsyncQueue, Lock, Queue
from nokv.testing import AsyncMemoryClient, MemoryClient, MemoryStore


@dataclass
class Order:
    id: int


class SoldOutError(Exception):
    pass


@pytest.fixture
def shop():
    with MemoryClient(store := MemoryStore()) as db:
        orders = nokv.Table(db, "orders", nokv.Json(Order), key="id")
        orders.create()
        orders.insert(Order(1))
        paid = db.space(b"paid:", key=nokv.Int(), value=nokv.Counter())
        paid[1] = 5
        mails = Queue(db, b"mails:", value=nokv.Utf8())
        mails.put("reminder", key="k", delay=60)
        yield SimpleNamespace(db=db, store=store, orders=orders, paid=paid, mails=mails)


def set_id(order):
    order.id = 1


WRITES = {
    "table insert": ("orders", lambda table: table.insert(Order(2))),
    "table put_many": ("orders", lambda table: table.put_many([Order(2)])),
    "table update": ("orders", lambda table: table.update(1, set_id)),
    "table delete": ("orders", lambda table: table.delete(1)),
    "selection update": ("orders", lambda table: table.scan().update(set_id)),
    "selection delete": ("orders", lambda table: table.scan().filter(bool).delete()),
    "space put": ("paid", lambda space: space.put(2, 1)),
    "space put with keep_ttl": ("paid", lambda space: space.put(2, 1, keep_ttl=True)),
    "space put_many": ("paid", lambda space: space.put_many({2: 1})),
    "space pop": ("paid", lambda space: space.pop(1)),
    "space delete": ("paid", lambda space: space.delete(1)),
    "space clear": ("paid", lambda space: space.clear()),
    "space cas": ("paid", lambda space: space.cas(1, 5, 6)),
    "space add": ("paid", lambda space: space.add(1)),
    "space touch": ("paid", lambda space: space.touch(1, 60)),
    "queue put": ("mails", lambda queue: queue.put("hello")),
    "queue put with a key": ("mails", lambda queue: queue.put("hello", key="other")),
    "queue cancel": ("mails", lambda queue: queue.cancel("k")),
    "queue schedule": ("mails", lambda queue: queue.schedule("daily", "hello", cron="@daily")),
    "queue retry": ("mails", lambda queue: queue.retry()),
    "queue discard": ("mails", lambda queue: queue.discard("none")),
}


@pytest.mark.parametrize(("name", "write"), WRITES.values(), ids=WRITES)
def test_a_write_without_on_is_refused_and_one_on_the_client_is_allowed(shop, name, write):
    before = dict(shop.db.scan())
    with pytest.raises(nokv.UsageError, match=r"\.on\(tx\), or \w+\.on\(db\)"):
        shop.db.run(lambda _tx: write(getattr(shop, name)))
    assert dict(shop.db.scan()) == before
    with shop.db.begin():
        write(getattr(shop, name).on(shop.db))


def test_only_the_writes_on_the_client_survive_a_rollback(shop):
    with suppress(SoldOutError), shop.db.begin() as tx:
        for number, target in (2, tx), (3, shop.db):
            shop.orders.on(target).insert(Order(number))
            shop.paid.on(target)[number] = 1
            shop.mails.on(target).put(f"order {number}")
        raise SoldOutError
    assert [order.id for order in shop.orders.scan()] == list(shop.paid) == [1, 3]
    assert [job.value for job in shop.mails.jobs("ready")] == ["order 3"]


def test_other_calls_are_not_affected(shop):
    shop.mails.put("now")
    with MemoryClient(shop.store) as other, ThreadPoolExecutor(1) as pool, shop.db.begin() as tx:
        shop.db.add(b"ids")
        shop.paid.on(other)[2] = 1
        pool.submit(shop.paid.put, 3, 1).result()
        shop.paid.loader({4: 1}).run()
        shop.orders.create()
        shop.orders.migrate()
        with Lock(shop.db, b"lock"), shop.mails.get(0) as job:
            assert job.value == "now"
        tx.commit()
        shop.paid[5] = 1
    with shop.db.snapshot():
        shop.paid[6] = 1
    assert list(shop.paid) == [1, 2, 3, 4, 5, 6]
    assert not shop.db.open_blocks


def test_a_block_that_another_context_manager_has_opened_counts(shop):
    @contextmanager
    def unit_of_work():
        with shop.db.begin() as tx:
            yield tx

    with pytest.raises(nokv.UsageError), unit_of_work():
        shop.paid[2] = 1
    with ExitStack() as stack:
        stack.enter_context(unit_of_work())
        with pytest.raises(nokv.UsageError):
            shop.paid[2] = 1
    assert 2 not in shop.paid


def test_a_streamed_response_refuses_only_its_own_writes(shop):
    def stream():
        with shop.db.begin() as tx:
            yield from shop.paid.on(tx)
            shop.paid[3] = 1

    response = stream()
    assert next(response) == 1
    shop.paid[2] = 1  # another request on the same thread
    with pytest.raises(nokv.UsageError):
        next(response)
    assert list(shop.paid) == [1, 2]


def test_with_asyncio_only_the_task_of_the_transaction_is_refused():
    async def main():
        async with AsyncMemoryClient() as db:
            paid, mails = db.space(b"p", key=nokv.Int(), value=nokv.Counter()), AsyncQueue(db, b"m", nokv.Utf8())

            @asynccontextmanager
            async def unit_of_work():
                async with db.begin() as tx:
                    yield tx

            async def stream():
                async with db.begin():
                    yield

            async with unit_of_work():
                for write in paid.put(1, 1), mails.put("hello"):
                    with pytest.raises(nokv.UsageError):
                        await write
                await asyncio.create_task(paid.put(2, 1), eager_start=True)
            async for _ in stream():
                await paid.put(3, 1)
            assert [key async for key in paid] == [2, 3]

    asyncio.run(main())
