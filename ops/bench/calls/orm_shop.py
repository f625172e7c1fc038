"""The application calls with PostgreSQL and SQLAlchemy's ORM. They use the tables and the driver of `postgres_shop`,
and make as many round trips, so the difference between the two is the cost of the ORM.

The ORM has its best ordinary settings:

- Each call has a new session, on a connection that stays open. So no call pays for a pool.
- Calls without a transaction use AUTOCOMMIT, which saves BEGIN and COMMIT.
- Statements are built once, and a commit does not expire the loaded objects.
- An asyncio task runs the whole call with `AsyncSession.run_sync`, which needs only one greenlet.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from datetime import datetime
from functools import partial
from random import Random
from typing import Final

from psycopg.errors import SerializationFailure
from sqlalchemy import (
    URL,
    BigInteger,
    NullPool,
    bindparam,
    create_engine,
    delete,
    func,
    literal_column,
    make_url,
    select,
    text,
    update,
)
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.exc import OperationalError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from ops.bench.calls import AsyncCall, Call
from ops.bench.calls.postgres_shop import LEASE_END, attempts
from ops.bench.calls.shop import JOB, PAGE_RECORDS, Shop, email_of
from ops.bench.comparison.cases import Case

FAILURES: Final = (SQLAlchemyError, TimeoutError)
ISOLATION: Final = {"update": "READ COMMITTED", "order": "SERIALIZABLE"}
"""The isolation levels of the calls that have a transaction."""

SessionCall = Callable[[Session], bool]


class Row(DeclarativeBase):
    """A row of a table in `postgres_shop.SCHEMA`."""


class UserRow(Row):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    email: Mapped[str]
    city: Mapped[str]
    age: Mapped[int]
    note: Mapped[str]


class OrderRow(Row):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    buyer: Mapped[int] = mapped_column(BigInteger)
    item: Mapped[int]


class StockRow(Row):
    __tablename__ = "stock"
    item: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    amount: Mapped[int]


class JobRow(Row):
    __tablename__ = "jobs"
    id: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    body: Mapped[dict[str, str]] = mapped_column(JSONB)
    due: Mapped[datetime] = mapped_column(server_default=func.now())


class LockRow(Row):
    __tablename__ = "locks"
    name: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    expires: Mapped[datetime] = mapped_column(default=text(LEASE_END))


UNSYNCHRONIZED: Final = {"synchronize_session": False}
"""No call reads an object after a statement has changed its row."""
GET: Final = select(UserRow).where(UserRow.id == bindparam("key"))
GET_FOR_UPDATE: Final = GET.with_for_update()
FIND: Final = select(UserRow).where(UserRow.email == bindparam("key"))
PAGE: Final = (
    select(UserRow)
    .where(UserRow.city == bindparam("key"))
    .order_by(UserRow.age, UserRow.id)
    .limit(literal_column(str(PAGE_RECORDS)))  # with a parameter, PostgreSQL may plan each call again
)
TAKE_STOCK: Final = (
    update(StockRow)
    .where(StockRow.item == bindparam("key"))
    .values(amount=StockRow.amount - 1)
    .execution_options(**UNSYNCHRONIZED)
)
FIRST_FREE_JOB: Final = (
    select(JobRow.id)
    .where(JobRow.due <= func.now())
    .order_by(JobRow.due)
    .limit(literal_column("1"))
    .with_for_update(skip_locked=True)
    .scalar_subquery()
)
TAKE_JOB: Final = (
    update(JobRow)
    .where(JobRow.id == FIRST_FREE_JOB)
    .values(due=text(LEASE_END))
    .returning(JobRow.id, JobRow.body)
    .execution_options(**UNSYNCHRONIZED)
)
FINISH_JOB: Final = delete(JobRow).where(JobRow.id == bindparam("key")).execution_options(**UNSYNCHRONIZED)
RELEASE: Final = (
    delete(LockRow).where(LockRow.name == bindparam("key")).returning(LockRow.name).execution_options(**UNSYNCHRONIZED)
)


class SessionCalls:
    """The calls of a process. Each one gets a new session."""

    def __init__(self, shop: Shop) -> None:
        self._shop = shop

    def get(self, session: Session) -> bool:
        return session.scalar(GET, {"key": self._shop.any_id()}) is not None

    def find(self, session: Session) -> bool:
        return session.scalar(FIND, {"key": email_of(self._shop.any_id())}) is not None

    def page(self, session: Session) -> bool:
        return len(session.scalars(PAGE, {"key": self._shop.any_city()}).all()) == self._shop.page_length

    def insert(self, session: Session) -> bool:
        session.add(UserRow(**vars(self._shop.user(self._shop.new_id()))))
        session.commit()
        return True

    def update(self, session: Session) -> bool:
        with session.begin():
            user = session.scalar(GET_FOR_UPDATE, {"key": self._shop.any_id()})
            if user is not None:
                user.age += 1
        return user is not None

    def order(self, session: Session) -> bool:
        order = self._shop.new_order()
        for _ in attempts():
            try:
                with session.begin():
                    user = session.scalar(GET, {"key": order.buyer})
                    if user is not None:
                        session.execute(TAKE_STOCK, {"key": order.item})
                        session.add(OrderRow(**vars(order)))
                break
            except OperationalError as error:
                if not isinstance(error.orig, SerializationFailure):
                    raise
        return user is not None

    def job(self, session: Session) -> bool:
        session.add(JobRow(body=JOB))
        session.flush()
        for _ in attempts():  # other workers can lock all jobs that the statement sees
            if (job := session.execute(TAKE_JOB).first()) is not None:
                number, body = job
                break
        session.execute(FINISH_JOB, {"key": number})
        session.commit()
        return bool(body == JOB)

    def lock(self, session: Session) -> bool:
        name = self._shop.new_id()
        session.add(LockRow(name=name))
        session.flush()
        released = session.scalar(RELEASE, {"key": name})
        session.commit()
        return released == name


def _with_driver(url: str) -> URL:
    return make_url(url).set(drivername="postgresql+psycopg")


def _isolation(case: Case) -> str:
    return ISOLATION.get(case.workload, "AUTOCOMMIT")


def _call_of(case: Case, random: Random) -> SessionCall:
    call: SessionCall = getattr(SessionCalls(Shop(case.layout, random)), case.workload)
    return call


def _in_session(sessions: sessionmaker[Session], call: SessionCall) -> bool:
    with sessions() as session:
        return call(session)


async def _in_async_session(sessions: async_sessionmaker[AsyncSession], call: SessionCall) -> bool:
    async with sessions() as session:
        return await session.run_sync(call)


@contextmanager
def blocking(url: str, case: Case, random: Random) -> Iterator[Call]:
    """The call of a blocking process."""
    engine = create_engine(_with_driver(url), isolation_level=_isolation(case), poolclass=NullPool)
    with engine.connect() as connection:
        yield partial(_in_session, sessionmaker(connection, expire_on_commit=False), _call_of(case, random))


@asynccontextmanager
async def tasks(url: str, case: Case, random: Random, count: int) -> AsyncIterator[list[AsyncCall]]:
    """The calls of tasks with a connection each."""
    engine = create_async_engine(_with_driver(url), isolation_level=_isolation(case), poolclass=NullPool)
    call = _call_of(case, random)
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(engine.connect()) for _ in range(count)]
        yield [partial(_in_async_session, async_sessionmaker(one, expire_on_commit=False), call) for one in connections]
