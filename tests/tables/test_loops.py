"""A loop over a selection that writes to its own table."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from msgspec import Struct
from msgspec.structs import replace

import nokv
from nokv.testing import MemoryClient

COUNT = 110
"""More than the first two chunks of an iteration."""


class Item(Struct):
    shop: int
    id: int
    price: int
    sizes: list[int]
    is_active: bool = True


INDEXES: dict[str, nokv.Index[Item]] = {
    "global": nokv.Index("price"),
    "unique": nokv.Index("price", unique=True),
    "local": nokv.Index("shop", "price", local=True),
    "descending": nokv.Index("price", descending="price"),
    "each": nokv.Index("sizes", each="sizes"),
    "function": nokv.Index(lambda item: item.price * 2),
    "partial": nokv.Index("price", where={"is_active": True}),
}
Items = nokv.Table[tuple[int, int], Item]


def items_with(db: nokv.Client, index: str) -> Items:
    table = Items(db, "users", nokv.Json(Item), key=("shop", "id"), indexes={"price": INDEXES[index]})
    table.create()
    table.put_many(Item(n // 60, n, n, [n, n + 40]) for n in range(COUNT))
    return table


def in_pages(selection: Callable[[], Any]) -> Iterator[Item]:
    yield from (page := selection().page(7)).records
    while page.next_token:
        yield from (page := selection().page(7, after=page.next_token)).records


@pytest.mark.slow
@pytest.mark.parametrize("index", INDEXES)
@pytest.mark.parametrize("way", ["iteration", "pages", "delete and insert"])
def test_a_loop_that_moves_records_changes_each_once(db: MemoryClient, index: str, way: str) -> None:
    items = items_with(db, index)

    for step, reverse in ((1000, False), (1000, True), (-1000, False), (-1000, True)):
        before = items.scan().all()
        with db.begin() as tx:
            found = (table := items.on(tx)).find("price", reverse=reverse)
            for turn, item in enumerate(in_pages(lambda found=found: found) if way == "pages" else found):
                assert turn < COUNT * (1 + (index == "each"))  # a chunk or page may have both elements
                if way == "delete and insert":
                    table.delete((item.shop, item.id))
                table.put(replace(item, price=item.price + step, sizes=[size + step for size in item.sizes]))

        assert [item.price for item in items.scan()] == [item.price + step for item in before]
    assert items.check().ok


def test_a_further_page_has_the_records_that_the_transaction_has_inserted(db: MemoryClient) -> None:
    items = items_with(db, "global")
    with db.begin() as tx:
        first = items.on(tx).find("price").page(COUNT - 1)
        items.on(tx).insert(Item(9, 1000, 1000, []))

        assert [item.id for item in items.on(tx).find("price").page(9, after=first.next_token).records] == [109, 1000]


@pytest.mark.slow
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("by_index", [False, True])
def test_a_loop_does_not_meet_the_records_that_it_inserts(
    db: MemoryClient, by_index: bool, in_transaction: bool
) -> None:
    items = items_with(db, "local")

    with db.begin() as tx:
        table = items.on(tx if in_transaction else db)
        for turn, item in enumerate(table.find("price") if by_index else table.scan()):
            assert turn < COUNT
            table.delete((item.shop, item.id))
            table.insert(replace(item, id=item.id + 1000, price=item.price + 1000))

    assert [item.id for item in items.scan()] == list(range(1000, 1000 + COUNT))


def test_a_loop_that_shifts_a_few_records_gets_them_as_they_were_fetched(db: MemoryClient) -> None:
    items = items_with(db, "global")

    with db.begin() as tx:
        for item in items.on(tx).find("price", end=4):
            items.on(tx).put(replace(item, id=item.id + 1))

    assert [items.get((0, number)).price for number in range(6)] == [0, 0, 1, 2, 3, 5]


def test_a_loop_sees_earlier_writes_and_the_current_values_of_later_chunks(db: MemoryClient) -> None:
    items, met, at = items_with(db, "global"), {}, 100

    with db.begin() as tx:
        table, shop = items.on(tx), at // 60
        table.insert(Item(1, 500, 500, []))
        for item in table.find("price", start=0):
            if item.id == 0:
                table.delete((shop, at))
                table.update((shop, at + 1), lambda one: replace(one, sizes=[]))
                table.update((shop, at + 2), lambda one: replace(one, price=0))
                table.update((shop, at + 3), lambda one: replace(one, price=-1))
            met[item.id] = item

    assert list(met) == [n for n in (*range(COUNT), 500) if n not in (at, at + 3)]
    assert (met[at + 1].sizes, met[at + 2].price) == ([], 0)


def test_a_loop_that_only_reads_meets_a_record_for_each_element(db: MemoryClient) -> None:
    items = items_with(db, "each")

    with db.begin() as tx:
        items.on(tx).put(Item(0, 0, 7, [0, 140]))
        assert len(items.on(tx).find("price").all()) == 2 * COUNT
