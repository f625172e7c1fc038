"""The methods of a dict that read and write are atomic in a space, and keys without order refuse ordered scans."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import nokv
from nokv.testing import MemoryClient


class Interfering(nokv.Json):
    """Lets a rival run once, between a call's read and its write."""

    rival = None

    def _interfere(self):
        rival, self.rival = self.rival, None
        if rival is not None:
            with ThreadPoolExecutor(1) as pool:
                self.rivals_result = pool.submit(rival).result()

    def encode(self, value):
        self._interfere()
        return super().encode(value)

    def decode(self, data):
        self._interfere()
        return super().decode(data)


@pytest.fixture
def codec():
    return Interfering(int | None)


@pytest.fixture
def space(codec):
    with MemoryClient() as db:
        yield db.space(b"s", key=nokv.Int(), value=codec)


def test_only_one_pop_gets_the_value(space, codec):
    space[1] = None
    codec.rival = lambda: space.pop(1, "gone")
    assert (space.pop(1, "gone"), codec.rivals_result) == ("gone", None)
    for call in space.pop, space.__delitem__:
        with pytest.raises(KeyError):
            call(1)


def test_each_popitem_gets_another_pair(space, codec):
    space.update({1: 10, 2: 20})
    codec.rival = space.popitem
    assert (space.popitem(), codec.rivals_result) == ((2, 20), (1, 10))
    with pytest.raises(KeyError):
        space.popitem()


def test_setdefault_keeps_the_value_of_a_rival(space, codec):
    codec.rival = lambda: space.setdefault(1, 7)
    assert space.setdefault(1, 8) == codec.rivals_result == space[1] == 7


def test_the_methods_of_a_subclass_take_part():
    deleted = []

    class Cache(nokv.Space):
        def put(self, key, value):
            super().put(key, value, ttl=60)

        def delete(self, key):
            deleted.append(key)
            super().delete(key)

    with MemoryClient() as db:
        cache = Cache(db, b"c", nokv.Int(), nokv.Counter())
        assert all(cache.setdefault(key, 5) and cache.ttl(key) for key in (1, 2, 3))
        del cache[3]
        assert (cache.pop(2), cache.popitem(), deleted) == (5, (1, 5), [3, 2, 1])


def test_keys_without_order_can_only_be_paged_in_any_order():
    with MemoryClient() as db:
        space = db.space(b"s", key=nokv.Json(int), value=nokv.Counter())
        space.put_many(dict.fromkeys(range(1, 13), 0))
        for scan in space.scan, space.scan_keys:
            for options in {"reverse": True}, {"after": 9}:
                with pytest.raises(nokv.UsageError, match="any_order=True"):
                    scan(**options)
        keys = list(space.scan_keys(limit=5))
        while page := list(space.scan_keys(after=keys[-1], limit=5, any_order=True)):
            keys += page
        assert sorted(keys) == list(range(1, 13))
