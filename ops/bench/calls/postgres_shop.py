"""The application calls with PostgreSQL and psycopg. `compare_postgres` describes each call.

A single statement commits by itself, and psycopg prepares statements that are repeated. Jobs and locks are rows with a
lease, so that they are as durable as those of NoKV. A connection runs one statement at a time, so each asyncio task has
its own.
"""

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from random import Random
from typing import Final

import psycopg
from psycopg import AsyncConnection, Connection, IsolationLevel
from psycopg.errors import SerializationFailure
from psycopg.types.json import Jsonb

from ops.bench.calls import TIMEOUT_S, AsyncCall, Call
from ops.bench.calls.shop import ITEMS, JOB, LEASE_S, PAGE_RECORDS, STOCK, Shop, User, email_of
from ops.bench.comparison.cases import Case, Layout

FAILURES: Final = (psycopg.Error, TimeoutError)
SCHEMA: Final = """
CREATE TABLE users (id bigint PRIMARY KEY, email text UNIQUE, city text, age integer, note text);
CREATE INDEX ON users (city, age, id);
CREATE TABLE orders (id bigint PRIMARY KEY, buyer bigint, item integer);
CREATE INDEX ON orders (buyer);
CREATE TABLE stock (item integer PRIMARY KEY, amount integer);
CREATE TABLE jobs (id bigserial PRIMARY KEY, body jsonb, due timestamptz DEFAULT now());
CREATE INDEX ON jobs (due);
CREATE TABLE locks (name bigint PRIMARY KEY, expires timestamptz);
"""
LEASE_END: Final = f"now() + interval '{LEASE_S:g} seconds'"
GET: Final = "SELECT * FROM users WHERE id = %s"
GET_FOR_UPDATE: Final = f"{GET} FOR UPDATE"
FIND: Final = "SELECT * FROM users WHERE email = %s"
PAGE: Final = f"SELECT * FROM users WHERE city = %s ORDER BY age, id LIMIT {PAGE_RECORDS}"
INSERT: Final = "INSERT INTO users VALUES (%s, %s, %s, %s, %s)"
SET_AGE: Final = "UPDATE users SET age = %s WHERE id = %s"
TAKE_STOCK: Final = "UPDATE stock SET amount = amount - 1 WHERE item = %s"
INSERT_ORDER: Final = "INSERT INTO orders VALUES (%s, %s, %s)"
ADD_JOB: Final = "INSERT INTO jobs (body) VALUES (%s)"
FIRST_FREE_JOB: Final = "SELECT id FROM jobs WHERE due <= now() ORDER BY due LIMIT 1 FOR UPDATE SKIP LOCKED"
TAKE_JOB: Final = f"UPDATE jobs SET due = {LEASE_END} WHERE id = ({FIRST_FREE_JOB}) RETURNING id, body"
FINISH_JOB: Final = "DELETE FROM jobs WHERE id = %s"
ACQUIRE: Final = f"INSERT INTO locks VALUES (%s, {LEASE_END})"
RELEASE: Final = "DELETE FROM locks WHERE name = %s"


def _row_of(user: User) -> tuple[object, ...]:
    return user.id, user.email, user.city, user.age, user.note


def attempts() -> Iterator[None]:
    """Yields until the timeout of a call has passed, and then raises TimeoutError."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        yield
    raise TimeoutError(f"no attempt has succeeded in {TIMEOUT_S:g} s")


def _isolation(case: Case) -> IsolationLevel | None:
    return IsolationLevel.SERIALIZABLE if case.workload == "order" else None


class Blocking:
    """The calls of a blocking process."""

    def __init__(self, db: Connection, shop: Shop) -> None:
        self._db = db
        self._shop = shop

    def get(self) -> bool:
        return len(self._users(GET, self._shop.any_id())) == 1

    def find(self) -> bool:
        return len(self._users(FIND, email_of(self._shop.any_id()))) == 1

    def page(self) -> bool:
        return len(self._users(PAGE, self._shop.any_city())) == self._shop.page_length

    def insert(self) -> bool:
        self._db.execute(INSERT, _row_of(self._shop.user(self._shop.new_id())))
        return True

    def update(self) -> bool:
        with self._db.transaction():
            if users := self._users(GET_FOR_UPDATE, self._shop.any_id()):
                self._db.execute(SET_AGE, (users[0].age + 1, users[0].id))
        return bool(users)

    def order(self) -> bool:
        order = self._shop.new_order()
        for _ in attempts():
            with suppress(SerializationFailure):
                with self._db.transaction():
                    if users := self._users(GET, order.buyer):
                        self._db.execute(TAKE_STOCK, (order.item,))
                        self._db.execute(INSERT_ORDER, (order.id, order.buyer, order.item))
                break
        return bool(users)

    def job(self) -> bool:
        self._db.execute(ADD_JOB, (Jsonb(JOB),))
        for _ in attempts():  # other workers can lock all jobs that the statement sees
            if (job := self._db.execute(TAKE_JOB).fetchone()) is not None:
                number, body = job
                break
        self._db.execute(FINISH_JOB, (number,))
        return bool(body == JOB)

    def lock(self) -> bool:
        name = self._shop.new_id()
        self._db.execute(ACQUIRE, (name,))
        return self._db.execute(RELEASE, (name,)).rowcount == 1

    def _users(self, query: str, argument: object) -> list[User]:
        return [User(*row) for row in self._db.execute(query, (argument,)).fetchall()]


class Task:
    """The same calls for one asyncio task."""

    def __init__(self, db: AsyncConnection, shop: Shop) -> None:
        self._db = db
        self._shop = shop

    async def get(self) -> bool:
        return len(await self._users(GET, self._shop.any_id())) == 1

    async def find(self) -> bool:
        return len(await self._users(FIND, email_of(self._shop.any_id()))) == 1

    async def page(self) -> bool:
        return len(await self._users(PAGE, self._shop.any_city())) == self._shop.page_length

    async def insert(self) -> bool:
        await self._db.execute(INSERT, _row_of(self._shop.user(self._shop.new_id())))
        return True

    async def update(self) -> bool:
        async with self._db.transaction():
            if users := await self._users(GET_FOR_UPDATE, self._shop.any_id()):
                await self._db.execute(SET_AGE, (users[0].age + 1, users[0].id))
        return bool(users)

    async def order(self) -> bool:
        order = self._shop.new_order()
        for _ in attempts():
            with suppress(SerializationFailure):
                async with self._db.transaction():
                    if users := await self._users(GET, order.buyer):
                        await self._db.execute(TAKE_STOCK, (order.item,))
                        await self._db.execute(INSERT_ORDER, (order.id, order.buyer, order.item))
                break
        return bool(users)

    async def job(self) -> bool:
        await self._db.execute(ADD_JOB, (Jsonb(JOB),))
        for _ in attempts():
            if (job := await (await self._db.execute(TAKE_JOB)).fetchone()) is not None:
                number, body = job
                break
        await self._db.execute(FINISH_JOB, (number,))
        return bool(body == JOB)

    async def lock(self) -> bool:
        name = self._shop.new_id()
        await self._db.execute(ACQUIRE, (name,))
        return (await self._db.execute(RELEASE, (name,))).rowcount == 1

    async def _users(self, query: str, argument: object) -> list[User]:
        return [User(*row) for row in await (await self._db.execute(query, (argument,))).fetchall()]


@contextmanager
def blocking(url: str, case: Case, random: Random) -> Iterator[Call]:
    """The call of a blocking process."""
    with Connection.connect(url, autocommit=True) as db:
        db.set_isolation_level(_isolation(case))
        yield getattr(Blocking(db, Shop(case.layout, random)), case.workload)


@asynccontextmanager
async def tasks(url: str, case: Case, random: Random, count: int) -> AsyncIterator[list[AsyncCall]]:
    """The calls of tasks with a connection each."""
    shop, calls = Shop(case.layout, random), []
    async with AsyncExitStack() as connections:
        for _ in range(count):
            db = await connections.enter_async_context(await AsyncConnection.connect(url, autocommit=True))
            await db.set_isolation_level(_isolation(case))
            calls.append(getattr(Task(db, shop), case.workload))
        yield calls


def fill(url: str, layout: Layout) -> None:
    """Create the tables, and write the initial users and the stock."""
    with Connection.connect(url, autocommit=True) as db:
        db.execute(SCHEMA)
        with db.cursor().copy("COPY users FROM STDIN") as copy:
            for user in Shop(layout, Random(0)).initial_users():
                copy.write_row(_row_of(user))
        db.execute(f"INSERT INTO stock SELECT item, {STOCK} FROM generate_series(0, {ITEMS - 1}) AS item")
        db.execute("ANALYZE users, stock")  # not the empty tables: the planner would then avoid their indexes
