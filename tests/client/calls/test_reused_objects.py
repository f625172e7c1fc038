"""Calls that take many items use each item as it arrives, so a source or a codec may refill one object."""

from collections.abc import Iterator
from typing import Any

import pytest

import nokv
from nokv.recipes import Queue
from nokv.testing import MemoryClient

ITEMS = [b"a", b"b", b"c"]


class Refilled:
    """A source with a length, as a progress bar is. It refills one buffer, and yields it alone or in one pair."""

    def __init__(self, *, pairs: bool) -> None:
        self.buffer = bytearray(1)
        self.item = [self.buffer, memoryview(self.buffer)] if pairs else self.buffer

    def __len__(self) -> int:
        return len(ITEMS)

    def __iter__(self) -> Iterator[Any]:
        for item in ITEMS:
            self.buffer[:] = item
            yield self.item


class Uncopied(nokv.Raw):
    def encode(self, value: bytes) -> bytes:
        return value


@pytest.mark.parametrize("is_space", [False, True])
@pytest.mark.parametrize("way", ["put_many", "loader", "transaction"])
def test_all_pairs_are_written_read_and_deleted(way: str, is_space: bool) -> None:
    def on(target: Any) -> Any:
        return db.space(b"s", key=Uncopied(), value=Uncopied()).on(target) if is_space else target

    with MemoryClient() as db:
        pairs = Refilled(pairs=True)
        if way == "put_many":
            on(db).put_many(pairs)
        elif way == "loader":
            on(db).loader(pairs).run()
        else:
            db.run(lambda tx: on(tx).put_many(pairs))
        assert on(db).get_many(ITEMS) == {item: item for item in ITEMS}

        on(db).delete_many(Refilled(pairs=False))
        assert list(db.scan()) == []


def test_all_jobs_are_added() -> None:
    with MemoryClient() as db:
        queue = Queue(db, b"jobs:", Uncopied())

        queue.put_many(Refilled(pairs=False))

        with queue.get_many(3, timeout=0) as jobs:
            assert [job.value for job in jobs] == ITEMS
