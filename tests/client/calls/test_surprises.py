"""Calls whose result a program may not expect."""

import asyncio
import contextvars
import time

import pytest

import nokv
from nokv.testing import AsyncMemoryClient, MemoryClient


@pytest.mark.parametrize("expire_ms", [0, int(time.time()) + 3600], ids=["never", "seconds"])
def test_put_until_warns_about_a_time_in_1970(expire_ms: int) -> None:
    with MemoryClient() as db, db.begin() as tx, pytest.warns(RuntimeWarning, match="a time in 1970"):
        tx.put_until(b"a", b"v", expire_ms)


async def test_a_task_has_the_deadline_of_a_block_only_until_the_block_ends() -> None:
    async def read(go: asyncio.Event) -> bytes | None:
        await go.wait()
        return await db.get(b"a")

    async with AsyncMemoryClient() as db:
        await db.put(b"a", b"v")
        inside, after = asyncio.Event(), asyncio.Event()
        with nokv.deadline(0):
            with nokv.deadline(60):
                early, late = asyncio.create_task(read(inside)), asyncio.create_task(read(after))
            inside.set()
            with pytest.raises(nokv.TimeoutError):
                await early
        after.set()
        assert await late == b"v"


def test_a_generator_may_leave_a_deadline_in_another_context() -> None:
    def lines():
        with nokv.deadline(60):
            yield 1

    steps = lines()
    assert [contextvars.copy_context().run(next, steps, None) for _ in range(2)] == [1, None]
