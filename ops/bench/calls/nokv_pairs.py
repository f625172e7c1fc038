"""Single puts and gets with NoKV."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from random import Random
from typing import Final

from nokv import AsyncClient, Client, NokvError
from ops.bench.calls import TIMEOUT_S, AsyncCall, Call
from ops.bench.calls.pairs import Pairs
from ops.bench.comparison.cases import Case

FAILURES: Final = (NokvError,)


@contextmanager
def blocking(url: str, case: Case, random: Random) -> Iterator[Call]:
    """The call of a blocking process."""

    def put() -> bool:
        db.put(pairs.any_key(), pairs.value)
        return True

    def get() -> bool:
        return pairs.is_value(db.get(pairs.any_key()))

    pairs = Pairs(case.layout, random)
    with Client(url, timeout=TIMEOUT_S) as db:
        yield put if case.workload == "put" else get


@asynccontextmanager
async def tasks(url: str, case: Case, random: Random, count: int) -> AsyncIterator[list[AsyncCall]]:
    """The calls of tasks that share one client."""

    async def put() -> bool:
        await db.put(pairs.any_key(), pairs.value)
        return True

    async def get() -> bool:
        return pairs.is_value(await db.get(pairs.any_key()))

    pairs = Pairs(case.layout, random)
    async with AsyncClient(url, timeout=TIMEOUT_S) as db:
        yield [put if case.workload == "put" else get] * count
