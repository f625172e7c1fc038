"""The application calls with NoKV's tables, transactions, queues and locks. `compare_postgres` describes each call."""

from bisect import bisect
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from itertools import accumulate
from random import Random
from typing import Final

from nokv import AsyncClient, AsyncTable, AsyncTxn, Client, Index, Json, NokvError, Table, Txn
from nokv.recipes import AsyncLock, AsyncQueue, Lock, Queue
from ops.bench.calls import TIMEOUT_S, AsyncCall, Call
from ops.bench.calls.shop import ITEMS, JOB, LEASE_S, PAGE_RECORDS, STOCK, Order, Shop, User, email_of
from ops.bench.comparison.cases import Case, Layout

FAILURES: Final = (NokvError,)
USER_INDEXES: Final[dict[str, Index[User]]] = {"email": Index("email", unique=True), "place": Index("city", "age")}
ORDER_INDEXES: Final[dict[str, Index[Order]]] = {"buyer": Index("buyer")}
JOBS: Final = b"jobs:"
LOCK_KEY: Final = b"lock:%d"
STOCK_KEY: Final = b"stock:%d"
FILL_RECORDS: Final = 1000


class Blocking:
    """The calls of a blocking process."""

    def __init__(self, db: Client, shop: Shop) -> None:
        self._db = db
        self._shop = shop
        self.users: Table[int, User] = Table(db, "users", Json(User), key="id", indexes=USER_INDEXES)
        self.orders: Table[int, Order] = Table(db, "orders", Json(Order), key="id", indexes=ORDER_INDEXES)
        self._jobs = Queue(db, JOBS, value=Json(dict[str, str]), ttl=LEASE_S)

    def get(self) -> bool:
        return self.users.get(self._shop.any_id()) is not None

    def find(self) -> bool:
        return self.users.find("email", email_of(self._shop.any_id())).first() is not None

    def page(self) -> bool:
        page = self.users.find("place", self._shop.any_city()).page(PAGE_RECORDS)
        return len(page.records) == self._shop.page_length

    def insert(self) -> bool:
        self.users.insert(self._shop.user(self._shop.new_id()))
        return True

    def update(self) -> bool:
        return self._db.run(self._raise_age, self._shop.any_id())

    def order(self) -> bool:
        return self._db.run(self._place, self._shop.new_order(), isolation="serializable")

    def job(self) -> bool:
        self._jobs.put(JOB)
        with self._jobs.get(timeout=TIMEOUT_S) as job:
            return job.value == JOB

    def lock(self) -> bool:
        with Lock(self._db, LOCK_KEY % self._shop.new_id(), ttl=LEASE_S):
            return True

    def _raise_age(self, tx: Txn, number: int) -> bool:
        users = self.users.on(tx)
        if (user := users.get(number)) is None:
            return False
        user.age += 1
        users.put(user)
        return True

    def _place(self, tx: Txn, order: Order) -> bool:
        if self.users.on(tx).get(order.buyer) is None:
            return False
        tx.add(STOCK_KEY % order.item, -1)
        self.orders.on(tx).insert(order)
        return True


class Tasks:
    """The same calls for the asyncio tasks of a process."""

    def __init__(self, db: AsyncClient, shop: Shop) -> None:
        self._db = db
        self._shop = shop
        self.users: AsyncTable[int, User] = AsyncTable(db, "users", Json(User), key="id", indexes=USER_INDEXES)
        self.orders: AsyncTable[int, Order] = AsyncTable(db, "orders", Json(Order), key="id", indexes=ORDER_INDEXES)
        self._jobs = AsyncQueue(db, JOBS, value=Json(dict[str, str]), ttl=LEASE_S)

    async def get(self) -> bool:
        return await self.users.get(self._shop.any_id()) is not None

    async def find(self) -> bool:
        return await self.users.find("email", email_of(self._shop.any_id())).first() is not None

    async def page(self) -> bool:
        page = await self.users.find("place", self._shop.any_city()).page(PAGE_RECORDS)
        return len(page.records) == self._shop.page_length

    async def insert(self) -> bool:
        await self.users.insert(self._shop.user(self._shop.new_id()))
        return True

    async def update(self) -> bool:
        return await self._db.run(self._raise_age, self._shop.any_id())

    async def order(self) -> bool:
        return await self._db.run(self._place, self._shop.new_order(), isolation="serializable")

    async def job(self) -> bool:
        await self._jobs.put(JOB)
        async with await self._jobs.get(timeout=TIMEOUT_S) as job:
            return job.value == JOB

    async def lock(self) -> bool:
        async with AsyncLock(self._db, LOCK_KEY % self._shop.new_id(), ttl=LEASE_S):
            return True

    async def _raise_age(self, tx: AsyncTxn, number: int) -> bool:
        users = self.users.on(tx)
        if (user := await users.get(number)) is None:
            return False
        user.age += 1
        await users.put(user)
        return True

    async def _place(self, tx: AsyncTxn, order: Order) -> bool:
        if await self.users.on(tx).get(order.buyer) is None:
            return False
        await tx.add(STOCK_KEY % order.item, -1)
        await self.orders.on(tx).insert(order)
        return True


@contextmanager
def blocking(url: str, case: Case, random: Random) -> Iterator[Call]:
    """The call of a blocking process."""
    with Client(url, timeout=TIMEOUT_S) as db:
        yield getattr(Blocking(db, Shop(case.layout, random)), case.workload)


@asynccontextmanager
async def tasks(url: str, case: Case, random: Random, count: int) -> AsyncIterator[list[AsyncCall]]:
    """The calls of tasks that share one client."""
    async with AsyncClient(url, timeout=TIMEOUT_S) as db:
        yield [getattr(Tasks(db, Shop(case.layout, random)), case.workload)] * count


def fill(db: Client, layout: Layout) -> None:
    """Create the tables, write the initial users and the stock, and cut them into the regions of the layout."""
    shop = Shop(layout, Random(0))
    calls, users = Blocking(db, shop), shop.initial_users()
    calls.users.create()
    calls.orders.create()
    for begin in range(0, len(users), FILL_RECORDS):
        calls.users.put_many(users[begin : begin + FILL_RECORDS])
    db.put_many({STOCK_KEY % item: b"%d" % STOCK for item in range(ITEMS)})
    if layout.regions > 1:
        db.cluster.split(*equal_boundaries(db, layout.regions))
        for at, route in enumerate(db.cluster.regions()):
            for store in db.cluster.stores():
                db.cluster.move_worker(route.region.id, store.info.id, at % layout.workers)


def equal_boundaries(db: Client, regions: int) -> list[bytes]:
    """The keys that cut the data into regions of equal size, as splits do when a table grows."""
    pairs = list(db.scan())
    ends = list(accumulate(len(key) + len(value) for key, value in pairs))
    return [pairs[bisect(ends, ends[-1] * at // regions)][0] for at in range(1, regions)]


def damage(db: Client, layout: Layout) -> list[str]:
    """One line for each rule of the shop that the data violate."""
    calls = Blocking(db, Shop(layout, Random(0)))
    found = []
    if (users := calls.users.count()) < layout.keys:
        found.append(f"there are {users} users, although {layout.keys} were written")
    with db.snapshot() as snapshot:
        stock = snapshot.get_many([STOCK_KEY % item for item in range(ITEMS)])
        orders = calls.orders.on(snapshot).count()
    if (taken := ITEMS * STOCK - sum(map(int, stock.values()))) != orders:
        found.append(f"there are {orders} orders, but {taken} items were taken from the stock")
    return found
