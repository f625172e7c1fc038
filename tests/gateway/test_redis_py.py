"""redis-py and Django's cache work unmodified with a gateway to a store in memory."""

import asyncio
from collections.abc import Callable

import pytest
import redis
from django.core.cache.backends.redis import RedisCache
from redis.client import Pipeline
from redis.exceptions import LockNotOwnedError

from tests.gateway.memory_gateway import serving


async def run(program: Callable[[int], None]) -> None:
    """Run a blocking program with the port of a gateway."""
    async with serving() as (port, _metrics):
        await asyncio.to_thread(program, port)


@pytest.mark.parametrize("protocol", [2, 3])
async def test_a_client_may_have_a_name_and_a_database(protocol: int) -> None:
    def program(port: int) -> None:
        options = {"port": port, "protocol": protocol, "client_name": "worker"}
        with redis.Redis(db=1, **options) as one, redis.Redis(**options) as zero:
            assert one.set("a", 1) and one.client_getname() in (b"worker", "worker")
            assert (one.get("a"), zero.get("a")) == (b"1", None)
            assert one.info()["redis_version"] == "7.0.0"
            assert {client["db"] for client in zero.client_list()} == {"0", "1"}

    await run(program)


async def test_pipelines_are_transactions() -> None:
    def program(port: int) -> None:
        with redis.Redis(port=port) as db:
            pipe = db.pipeline()
            pipe.decrby("ada", 10)
            pipe.incrby("bob", 10)
            pipe.mget("ada", "bob")
            assert pipe.execute() == [-10, 10, [b"-10", b"10"]]
            pipe.incr("ada")
            pipe.pfcount("ada")
            with pytest.raises(redis.ResponseError, match="unknown command"):
                pipe.execute()
            assert db.get("ada") == b"-10"

            def double(pipe: Pipeline) -> None:
                value = int(pipe.get("bob"))
                pipe.multi()
                pipe.set("bob", value * 2)

            assert db.transaction(double, "bob") == [True] and db.get("bob") == b"20"

    await run(program)


async def test_a_lock_has_one_owner() -> None:
    def program(port: int) -> None:
        with redis.Redis(port=port) as db:
            lock = db.lock("lock", timeout=100)
            assert lock.acquire(blocking=False) and not db.lock("lock").acquire(blocking=False)
            assert lock.extend(100) and 190 < db.ttl("lock") <= 200
            assert lock.reacquire() and 90 < db.ttl("lock") <= 100
            db.set("lock", "taken")
            with pytest.raises(LockNotOwnedError):
                lock.release()
            db.delete("lock")
            with db.lock("lock", timeout=100):
                assert db.exists("lock")
            assert not db.exists("lock")

    await run(program)


async def test_caches_and_sessions_of_web_frameworks_find_their_commands() -> None:
    """The commands of the Redis back ends of Django, Flask-Caching and Flask-Session."""

    def program(port: int) -> None:
        with redis.Redis(port=port) as db:
            assert db.set("session", b"\x80\x04", ex=300) and db.setex("cached", 300, "value")
            assert db.set("cached", "other", nx=True, ex=300) is None
            assert db.expire("cached", 10) and db.persist("cached") and db.ttl("cached") == -1
            pipe = db.pipeline()
            pipe.mset({"one": 1, "two": 2})
            pipe.expire("one", 300)
            pipe.expire("two", 300)
            assert pipe.execute() == [True, True, True]
            assert db.incr("one", 4) == 5 and 0 < db.ttl("one") <= 300
            assert db.getdel("two") == b"2"
            assert sorted(db.scan_iter("*e*", count=1)) == sorted(db.keys("*e*")) == [b"cached", b"one", b"session"]
            assert db.flushdb() and db.dbsize() == 0

    await run(program)


async def test_the_cache_of_django_works() -> None:
    def program(port: int) -> None:
        cache = RedisCache(f"redis://127.0.0.1:{port}/1", {"TIMEOUT": 60})
        cache.set("user", {"name": "ada"})
        assert cache.get("user") == {"name": "ada"} and not cache.add("user", 1)
        assert (
            cache.get_or_set("visits", lambda: 41) == 41
            and cache.incr("visits") == 42
            and cache.decr("visits", 2) == 40
        )
        with pytest.raises(ValueError, match="not found"):
            cache.incr("missing")
        assert cache.touch("visits", 100) and not cache.touch("missing")
        assert cache.set_many({"a": 1, "b": None}, timeout=100) == []
        assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": None}
        cache.set("user", 1, timeout=0)
        assert cache.delete("a") and not cache.delete("a") and not cache.has_key("user")
        assert cache.clear() and cache.get("visits") is None

    await run(program)
