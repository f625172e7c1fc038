"""redis-py with its Lock, transactions and asyncio: every acknowledged increment is applied once."""

import asyncio

import journal
import redis
import redis.asyncio

db = redis.Redis.from_url(journal.URL)
async_db = redis.asyncio.Redis.from_url(journal.URL)


async def count(number: int) -> None:
    key = f"count:{number}"
    with db.lock(f"lock:{number}", timeout=60) as lock:
        assert db.pipeline().incr(key).incr(key).execute() == [1, 2]
        assert lock.extend(60)
    assert await async_db.incr(key) == 3


if __name__ == "__main__":
    with asyncio.Runner() as runner:
        numbers = journal.repeat(lambda number: runner.run(count(number)))
    assert set(db.mget(f"count:{number}" for number in numbers)) == {b"3"}
