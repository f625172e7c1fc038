"""The recipes for threads and for asyncio have the same methods."""

import pytest

import nokv
from nokv import recipes
from nokv.testing import AsyncMemoryClient, MemoryClient


@pytest.mark.parametrize("name", [name for name in dir(recipes) if name.startswith("Async")])
def test_each_recipe_has_a_twin_with_the_same_methods(name: str) -> None:
    def surface(kind: type) -> set[str]:
        return {name for name in dir(kind) if not name.startswith("_")}

    assert surface(getattr(recipes, name)) == surface(getattr(recipes, name.removeprefix("Async")))


def test_unknown_names_are_refused() -> None:
    with pytest.raises(AttributeError, match="no_such_thing"):
        recipes.no_such_thing  # noqa: B018


def test_a_star_import_has_all_names() -> None:
    names: dict[str, object] = {}
    exec("from nokv.recipes import *", names)
    assert names.keys() - {"__builtins__"} == set(dir(recipes)) >= {"Lock", "AsyncQueue", "DeadJob"}


async def test_the_wrong_kind_of_client_or_transaction_is_refused(db: MemoryClient) -> None:
    async with AsyncMemoryClient() as other, other.begin() as async_tx:
        queue, lock = recipes.Queue(db, b"queue:", nokv.Int()), recipes.Lock(db, b"lock")
        queue.put(1)
        with queue.get() as job, lock:
            mistakes = [
                lambda: recipes.Lock(other, b"lock"),
                lambda: recipes.Election(other, b"lock"),
                lambda: recipes.Queue(other, b"queue:", nokv.Int()),
                lambda: recipes.AsyncLock(db, b"lock"),
                lambda: recipes.AsyncQueue(db, b"queue:", nokv.Int()),
                lambda: recipes.Lock("nokv://127.0.0.1", b"lock"),
                lambda: queue.put(2, tx=async_tx),
                lambda: queue.put(2, tx=db),
                lambda: job.finish(async_tx),
                lambda: lock.guard(db),
            ]
            for mistake in mistakes:
                with pytest.raises(TypeError, match=r"must be a nokv\."):
                    mistake()
