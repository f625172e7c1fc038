"""`nokv get` and `nokv del` of the names that the Redis gateway stores as several keys."""

import asyncio
from collections.abc import Iterator

import pytest

import nokv
from nokv.cli import redis_keys
from nokv.gateway.resp import Reply
from nokv.testing import MemoryClient
from tests.gateway.memory_gateway import MemoryGateway, answers

LARGE = bytes(range(256)) * 8000


@pytest.fixture
def db() -> Iterator[MemoryClient]:
    """A store with a hash, a large string and a plain string."""
    gateway = MemoryGateway()

    async def fill() -> list[Reply]:
        async with gateway.db:
            requests = [[b"HSET", b"hash", b"f", b"1"], [b"SET", b"large", LARGE], [b"SET", b"plain", b"1"]]
            return await answers(gateway.session, requests)

    assert asyncio.run(fill()) == [1, "OK", "OK"]
    with MemoryClient(gateway.store) as client:
        yield client


def test_get_returns_a_large_string_and_names_the_type_of_a_collection(db: MemoryClient) -> None:
    assert [redis_keys.get(db, key, "lease") for key in (b"large", b"plain", b"missing")] == [LARGE, b"1", None]
    with pytest.raises(nokv.WrongTypeError, match="is a Redis hash"):
        redis_keys.get(db, b"hash", "lease")


def test_del_removes_all_keys_of_a_collection_or_large_string(db: MemoryClient) -> None:
    for key in (b"hash", b"large", b"missing"):
        redis_keys.delete(db, key)

    assert [pair.key for pair in db.scan()] == [b"plain"]
