"""A CachedSpace equals the store, and says how old it can be."""

import asyncio
import json
import os
import threading
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from random import Random

import pytest

import nokv
from nokv.proto.ids import Ts
from nokv.recipes import AsyncCachedSpace, CachedSpace
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient, MemoryStore
from tests.client.fakes.memory_stores import CollectingStore, RebuiltStore
from tests.recipes.support import until


def ages_in(db: nokv.Client) -> nokv.Space[str, int]:
    return db.space(b"age:", key=nokv.Utf8(), value=nokv.Json(int))


def test_the_copy_has_what_was_written_before_and_after_it_began(db: MemoryClient) -> None:
    ages = ages_in(db)
    ages.update(ada=36, bob=41)
    with CachedSpace(ages) as cache:
        assert cache == {"ada": 36, "bob": 41}
        ages["eve"] = 29
        ages["ada"] = 37
        del ages["bob"]
        db.put(b"other", b"")
        cache.refresh()
        assert cache == {"ada": 37, "eve": 29}
        assert cache["ada"] == 37
        assert cache.get("bob") is None
        assert "eve" in cache
        assert dict(cache.items()) == dict(cache) == cache.copy()


def test_reading_a_key_is_the_operation_of_dict_itself() -> None:
    for kind in (CachedSpace, AsyncCachedSpace):
        for name in ("__getitem__", "get", "__contains__", "__len__"):
            assert getattr(kind, name) is getattr(dict, name)


def test_expired_values_leave_the_copy(db: MemoryClient, clock: ManualClock) -> None:
    ages = ages_in(db)
    ages.put("ada", 1, ttl=10)
    with CachedSpace(ages) as cache:
        ages.put("bob", 2, ttl=20)
        cache.refresh()
        assert cache == {"ada": 1, "bob": 2}
        clock.advance(10)
        cache.refresh()
        assert cache == {"bob": 2}
        clock.advance(10)
        cache.refresh()
        assert cache == {}


def test_the_copy_can_be_limited_to_a_prefix(db: MemoryClient) -> None:
    key = nokv.Tuple(nokv.Utf8(), nokv.Int())
    orders = db.space(b"order:", key=key, value=nokv.Utf8())
    orders["ada", 1] = "tea"
    with CachedSpace(orders, prefix=key.prefix("ada")) as cache:
        orders["ada", 2] = "milk"
        orders["bob", 3] = "salt"
        cache.refresh()
        assert cache == {("ada", 1): "tea", ("ada", 2): "milk"}


def test_the_copy_equals_the_store_after_random_writes_splits_and_failures(db: MemoryClient) -> None:
    ages, random = ages_in(db), Random(5)
    with CachedSpace(ages) as cache:
        for step in range(300):
            name = f"{random.randrange(40):02}"
            if random.random() < 0.3:
                ages.delete(name)
            else:
                ages[name] = step
            if step % 60 == 30:
                db.store.split(b"age:%02d" % (step // 10))
            if step % 100 == 50:
                with db.store.unreachable(), nokv.deadline(0.02), pytest.raises(nokv.NokvError):
                    cache.refresh()
        cache.refresh()
        assert cache == dict(ages.items())


def test_a_transaction_is_visible_as_a_whole_in_every_iteration(db: MemoryClient) -> None:
    ages = ages_in(db)
    ages.update({str(number): 0 for number in range(20)})
    with CachedSpace(ages) as cache:

        def write() -> None:
            for step in range(1, 60):
                ages.put_many({str(number): step for number in range(20)})

        writer = threading.Thread(target=write)
        writer.start()
        while writer.is_alive():
            assert len(set(cache.values())) == 1
        writer.join()
        cache.refresh()
        assert set(cache.values()) == {59}


def test_the_age_grows_while_the_store_cannot_be_reached(db: MemoryClient) -> None:
    with CachedSpace(ages_in(db)) as cache:
        cache.refresh()
        assert cache.age < 1
        with db.store.unreachable():
            before = cache.age
            with nokv.deadline(0.05), pytest.raises(nokv.NokvError):
                cache.refresh()
            assert cache.age > before + 0.04
            cache.refresh(max_age=60)  # needs no request
        cache.refresh()
        assert cache.age < 1


def test_a_copy_cannot_be_changed_by_the_program(db: MemoryClient) -> None:
    with CachedSpace(ages_in(db)) as cache:
        with pytest.raises(TypeError, match="write to the underlying space"):
            cache["ada"] = 5
        for change in (lambda: cache.update(ada=5), cache.clear, lambda: cache.pop("ada", None)):
            with pytest.raises(TypeError, match="write to the underlying space"):
                change()


@pytest.mark.parametrize(
    "read",
    [
        *(dict, json.dumps, CachedSpace.copy, CachedSpace.items, CachedSpace.values),
        *(lambda cache: cache["eve"], lambda cache: cache.get("eve"), lambda cache: cache == {}),
        *(lambda cache: {} | cache, lambda cache: cache | {}, lambda cache: {**cache}),
    ],
)
def test_a_read_of_an_undecodable_value_raises_an_error_until_the_value_is_replaced(db: MemoryClient, read) -> None:
    ages = ages_in(db)
    ages["ada"] = 1
    db.put(b"age:old", b"{")
    with CachedSpace(ages) as cache:
        db.put(b"age:eve", b"?")
        cache.refresh()
        assert ("eve" in cache, len(cache), cache["ada"], cache.get("bob")) == (True, 3, 1, None)
        assert set(cache) == cache.keys() == {"ada", "old", "eve"}
        with pytest.raises(nokv.CodecError, match=r'age:(eve|old).*repair this pair, or .* errors="ignore"'):
            read(cache)

        ages["eve"] = 2
        ages.delete("old")
        cache.refresh()
        read(cache)
        assert (type(cache), cache) == (CachedSpace, {"ada": 1, "eve": 2})


def test_a_read_of_all_keys_raises_an_error_while_a_key_is_undecodable(db: MemoryClient) -> None:
    db.put_many({b"age:ada": b"1", b"age:\xff": b"2"})
    with CachedSpace(ages_in(db)) as cache:
        assert (cache["ada"], len(cache)) == (1, 2)
        for read in (list, dict, CachedSpace.keys, CachedSpace.items):
            with pytest.raises(nokv.CodecError):
                read(cache)

        db.delete(b"age:\xff")
        cache.refresh()
        assert cache == {"ada": 1}


def test_undecodable_pairs_can_be_left_out(db: MemoryClient) -> None:
    db.put_many({b"age:ada": b"1", b"age:bob": b"2", b"age:\xff": b"3"})
    with CachedSpace(ages_in(db), errors="ignore") as cache:
        db.put(b"age:ada", b"?")
        cache.refresh()
        assert cache == {"bob": 2}


@dataclass
class Weight:
    unit: str

    def __post_init__(self) -> None:
        self.grams = {"kg": 1000}[self.unit]


def test_the_copy_continues_after_any_error_of_a_validator(db: MemoryClient) -> None:
    weights = db.space(b"weight:", key=nokv.Utf8(), value=nokv.Json(Weight))
    weights["tea"] = Weight("kg")
    with CachedSpace(weights) as cache:
        db.put(b"weight:tea", b'{"unit": "lb"}')
        weights["rice"] = Weight("kg")
        cache.refresh()
        assert cache["rice"] == Weight("kg")
        with pytest.raises(nokv.CodecError, match="KeyError: 'lb'"):
            cache["tea"]


def test_a_closed_copy_keeps_its_content(db: MemoryClient) -> None:
    ages = ages_in(db)
    ages["ada"] = 1
    with CachedSpace(ages) as cache:
        pass
    cache.close()
    ages["ada"] = 2
    assert cache == {"ada": 1}
    with pytest.raises(nokv.UsageError, match="not open"):
        cache.refresh()
    with pytest.raises(nokv.UsageError, match="started before"):
        cache.start()


def test_closing_the_client_ends_the_copy() -> None:
    with MemoryClient() as db:
        cache = CachedSpace(ages_in(db))
        cache.start()
    with pytest.raises(nokv.ClientClosedError):
        cache.refresh()
    cache.close()


def test_a_copy_of_a_transaction_or_snapshot_is_refused(db: MemoryClient) -> None:
    with db.snapshot() as snapshot, pytest.raises(nokv.UsageError, match="use the client's space"):
        CachedSpace(ages_in(db).on(snapshot))


def test_the_copy_is_read_again_if_the_next_changes_were_removed() -> None:
    store = CollectingStore()
    with MemoryClient(store) as db:
        ages = ages_in(db)
        ages.update(ada=1, bob=2)
        with CachedSpace(ages) as cache:
            store.safe_point = Ts(db.now())
            ages["ada"] = 3
            del ages["bob"]
            cache.refresh()
            assert cache == {"ada": 3}
            ages["eve"] = 4
            cache.refresh()
            assert cache == {"ada": 3, "eve": 4}


@pytest.mark.parametrize(("later_s", "regions"), [(-3600, 1), (-0.5, 3), (60, 1)])
def test_the_copy_is_read_again_after_the_cluster_was_founded_again(later_s: float, regions: int) -> None:
    clock = ManualClock()
    store, successor = RebuiltStore(clock=clock), MemoryStore(regions=regions, clock=ManualClock(clock() + later_s))
    store.split(b"age:b")  # the client knows newer epochs than the successor has
    with MemoryClient(store) as db, MemoryClient(successor) as other:
        ages_in(db).update(ada=1, bob=2)
        ages_in(other).update(ada=1, eve=3)
        with CachedSpace(ages_in(db)) as cache:
            cache.refresh()
            store.successor = successor
            cache.refresh()
            assert cache == {"ada": 1, "eve": 3}


READS: list[Callable[[CachedSpace[str, int]], object]] = [
    *(len, bool, list, dict, json.dumps, CachedSpace.copy, CachedSpace.items),
    *(lambda cache: cache["ada"], lambda cache: cache.get("ada"), lambda cache: "ada" in cache),
    *(lambda cache: cache == {}, lambda cache: {} | cache, lambda cache: {**cache}),
]


@pytest.mark.parametrize("read", READS)
def test_a_copy_cannot_be_read_before_it_is_started(
    db: MemoryClient, read: Callable[[CachedSpace[str, int]], object]
) -> None:
    ages_in(db)["ada"] = 1
    cache = CachedSpace(ages_in(db))
    assert "unstarted" in repr(cache)
    with pytest.raises(nokv.UsageError, match="not started"):
        read(cache)
    with cache:
        read(cache)
        assert type(cache) is CachedSpace
        assert cache == {"ada": 1}


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_the_child_of_a_fork_must_start_the_copy_again(db: MemoryClient) -> None:
    ages = ages_in(db)
    with CachedSpace(ages) as cache:
        with db.store._lock:  # the helper must not hold the lock of the store at the fork
            pid = os.fork()
        if not pid:
            code = 1
            try:
                with pytest.raises(nokv.UsageError, match="before a fork"):
                    cache.get("ada")
                cache.start()
                ages["ada"] = 2
                cache.refresh()
                code = cache != {"ada": 2}
            finally:
                os._exit(code)
        assert os.waitpid(pid, 0)[1] == 0
        assert cache == {}


async def test_the_copy_of_an_asynchronous_client_follows_the_store() -> None:
    async with AsyncMemoryClient(regions=3) as db:
        ages = db.space(b"age:", key=nokv.Utf8(), value=nokv.Json(int))
        await ages.put("ada", 1)
        with nokv.deadline(0.2):  # ends before the copy does
            cache = await AsyncCachedSpace(ages).__aenter__()
        await asyncio.gather(*(ages.put(str(number), number) for number in range(50)))
        await cache.refresh()
        assert cache == {"ada": 1, **{str(number): number for number in range(50)}}
        assert cache.age < 1
        await cache.close()


def test_a_copy_refuses_reads_after_its_event_loop_until_a_refresh(db: MemoryClient) -> None:
    cache = AsyncCachedSpace(AsyncMemoryClient(db.store).space(b"age:", key=nokv.Utf8(), value=nokv.Json(int)))
    asyncio.run(cache.start())

    async def refreshed() -> dict[str, int]:
        await cache.refresh(max_age=60)
        return cache.copy()

    for age in (1, 2):
        ages_in(db)["ada"] = age
        with pytest.raises(nokv.UsageError, match="event loop has ended"):
            cache.get("ada")
        assert asyncio.run(refreshed()) == {"ada": age}
    asyncio.run(cache.close())


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore:coroutine .* never awaited")
def test_a_copy_refuses_reads_after_a_loop_that_has_not_cancelled_its_tasks() -> None:
    cache = AsyncCachedSpace(AsyncMemoryClient().space(b"age:", key=nokv.Utf8(), value=nokv.Json(int)))
    with closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(cache.start())
        loop.run_until_complete(cache.refresh())

    with pytest.raises(nokv.UsageError, match="event loop has ended"):
        cache.get("ada")
    asyncio.run(cache.close())


async def test_a_copy_refuses_reads_after_a_permanent_error_of_its_watch() -> None:
    async with AsyncMemoryClient() as db:
        cache = AsyncCachedSpace(db.space(b"age:", key=nokv.Utf8(), value=nokv.Json(int)))
        await cache.start()

    async def is_stopped() -> bool:
        return "stopped" in repr(cache)

    await until(is_stopped)
    with pytest.raises(nokv.UsageError, match=r"not updated any more.*ClientClosedError"):
        cache.get("ada")
