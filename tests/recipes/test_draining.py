"""Workers and locks continue with a full quota, and producers do not."""

import asyncio

import pytest

import nokv
from nokv.client.priority import DRAINS_TRACE, priority_bits
from nokv.recipes import Lock, Queue
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.client.fakes.full_store import FULL_QUOTA, FullStore


@pytest.mark.parametrize("boundary", [b"z", b"q:d"], ids=["one region", "two regions"])
def test_a_worker_empties_a_queue_that_accepts_no_jobs(boundary):
    store = FullStore(regions=1)
    store.split(boundary)
    with MemoryClient(store) as db:
        queue = Queue(db, b"q:", nokv.Raw(), backoff=0)
        queue.put_many([b"1", b"2"])
        store.refusal = FULL_QUOTA
        for delay in (0, 1):
            with pytest.raises(nokv.QuotaExceededError):
                queue.put_many([b"3", b"4"], delay=delay)
        with pytest.raises(nokv.QuotaExceededError), queue.get(5):
            db.put(b"result", b"1")
        for _ in range(2):
            with queue.get(5) as job, nokv.draining(), db.begin() as tx:
                tx.put(b"result", job.value)
                job.finish(tx)
        with pytest.raises(nokv.TimeoutError):
            queue.get(0.05)
        assert (queue.size(), db.get(b"result")) == (0, b"1")


def test_a_lock_is_taken_renewed_and_released():
    store = FullStore()
    store.refusal = FULL_QUOTA
    with MemoryClient(store) as db:
        with Lock(db, b"lock") as lock:
            lock.renew()
            assert lock.holder()
        assert lock.holder() is None


async def test_concurrent_puts_use_the_reserve_only_inside_their_own_block():
    store = FullStore(regions=1)

    async def drain():
        with nokv.draining(), nokv.low_priority():
            await db.put(b"b", b"1")

    async with AsyncMemoryClient(store) as db:
        store.refusal = FULL_QUOTA
        await asyncio.gather(db.put(b"a", b"1"), drain(), return_exceptions=True)
        assert await db.get_many([b"a", b"b"]) == {b"b": b"1"}


def test_draining_decorates_a_function() -> None:
    flags = nokv.draining()(priority_bits)
    assert [flags(), flags(), priority_bits()] == [DRAINS_TRACE, DRAINS_TRACE, 0]
