"""Recipes report a withdrawn right once, and continue when it has returned."""

import asyncio
import logging

import pytest

import nokv
from nokv.recipes import AsyncCachedSpace, AsyncLock, CachedSpace, LeaseLostError, Queue
from nokv.recipes._sync.queue import SHORT_QUEUE_JOBS
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.client.fakes.memory_stores import DenyingStore
from tests.recipes.support import ClusterLikeClient, in_virtual_time


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_refresh_fails_while_the_right_is_withdrawn_and_succeeds_as_soon_as_it_has_returned() -> None:
    store = DenyingStore()
    with MemoryClient(store=store) as db:
        ages = db.space(b"age:", key=nokv.Utf8(), value=nokv.Json(int))
        with CachedSpace(ages) as cache:
            store.denies = True
            for _ in range(2):
                with pytest.raises(nokv.PermissionDeniedError):
                    cache.refresh()
            store.denies = False
            ages["ada"] = 36
            cache.refresh()
            assert cache == {"ada": 36}


def test_a_cached_space_catches_up_by_itself_when_the_right_has_returned(caplog: pytest.LogCaptureFixture) -> None:
    store = DenyingStore()

    async def main() -> None:
        async with AsyncMemoryClient(store=store) as db:
            ages = db.space(b"age:", key=nokv.Utf8(), value=nokv.Json(int))
            async with AsyncCachedSpace(ages) as cache:
                store.denies = True
                await asyncio.sleep(60)
                store.denies = False
                await ages.put("ada", 36)
                await asyncio.sleep(5)
                assert cache == {"ada": 36}

    in_virtual_time(main())
    assert ["permission denied" in line for line in warnings_of(caplog)] == [True]
    assert store.denied < 100


def test_a_lease_that_may_not_be_renewed_names_the_reason_once(caplog: pytest.LogCaptureFixture) -> None:
    store = DenyingStore()

    async def main() -> None:
        async with ClusterLikeClient(store=store) as db:
            lock = AsyncLock(db, b"lock")
            await lock.acquire()
            store.denies = True
            await asyncio.sleep(120)
            with pytest.raises(LeaseLostError, match="permission denied"):
                _ = lock.token

    in_virtual_time(main())
    assert ["permission denied" in line for line in warnings_of(caplog)] == [True]
    assert store.denied < 60


def test_the_size_of_a_long_queue_needs_more_than_the_keys_of_its_jobs_only_beside_schedules() -> None:
    store = DenyingStore()
    store.denied_text = b"intake:"
    with MemoryClient(store=store) as db:
        queue = Queue(db, b"q/", nokv.Json(int))
        queue.put_many(range(SHORT_QUEUE_JOBS))
        queue.put(0, delay=60)
        store.denies = True
        assert (queue.size(), store.denied) == (SHORT_QUEUE_JOBS + 1, 0)

        store.denies = False
        queue.schedule("nightly", 0, cron="@daily")
        store.denies = True
        with pytest.raises(nokv.PermissionDeniedError):
            queue.size()
