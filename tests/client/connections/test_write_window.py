"""Large writes of an asynchronous client take turns."""

import asyncio

from nokv.client.connections.async_write_window import NODE_IS_SILENT, WINDOW_BYTES, LargeWrite, WriteWindow
from nokv.client.connections.link import NO_ANSWER
from nokv.testing import AsyncMemoryClient

WRITE = LargeWrite(frozenset({1}), WINDOW_BYTES)


async def test_a_write_that_is_cancelled_with_its_turn_passes_the_turn_on():
    window = WriteWindow(lambda turn, _due: turn)
    assert await window.enter(WRITE, 0) is None
    first, second, third = (asyncio.create_task(window.enter(WRITE, 0)) for _ in range(3))
    await asyncio.sleep(0)

    first.cancel()
    window.leave(WRITE)
    second.cancel()

    assert await third is None
    assert not window.is_open(WRITE)
    window.leave(WRITE)
    assert window.is_open(WRITE)


async def test_all_waiting_writes_leave_a_node_that_does_not_answer():
    window = WriteWindow(lambda turn, _due: turn)
    await window.enter(WRITE, 0)
    waiting = asyncio.gather(*(window.enter(WRITE, 0) for _ in range(3)))
    await asyncio.sleep(0)

    window.note_answer(1, (NO_ANSWER, b""))
    window.leave(WRITE)

    assert await waiting == [NODE_IS_SILENT] * 3
    assert window.is_open(WRITE)


async def test_a_stalled_region_blocks_no_other_region():
    window = WriteWindow(lambda turn, _due: turn)
    other = LargeWrite(frozenset({2}), 20_000)
    await window.enter(WRITE, 0)
    assert await window.enter(other, 0) is None
    second = asyncio.create_task(window.enter(other, 0))
    await asyncio.sleep(0)

    window.note_answer(1, (NO_ANSWER, b""))
    window.leave(other)

    assert await second is None


async def test_a_small_write_passes_large_writes_that_wait():
    async def put(key, size):
        await db.put(key, bytes(size))
        order.append(key)

    order = []
    async with AsyncMemoryClient(timeout=60) as db:
        await put(b"first", 1)
        await asyncio.gather(*(put(b"%d" % number, 1 << 20) for number in range(48)), put(b"small", 1))

    assert len(order) == 50
    assert order.index(b"small") < 40
