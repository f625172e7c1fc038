"""Tables with local indexes beside a global index. test_placements.py compares the results of the two placements."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from itertools import count
from typing import Any

import pytest
from msgspec import Struct, defstruct
from msgspec.structs import replace

import nokv
from nokv.tables._sync import batches, drops
from nokv.testing import MemoryClient

RECORDS = b"_table/orders/r/"


class Order(Struct, frozen=True):
    shop: str
    id: int
    state: str = "open"
    payment: str | None = None


Orders = nokv.Table[tuple[str, int], Order]
STATE = nokv.Index("shop", "state", local=True)
LATE = nokv.Index("shop", where={"state": "late"}, local=True)
PAYMENT = nokv.Index("payment", unique=True)


def orders_with(db: nokv.Client, **indexes: nokv.Index[Order]) -> Orders:
    return nokv.Table(db, "orders", nokv.Json(Order), key=("shop", "id"), indexes=indexes)


def filled(db: nokv.Client, shops: list[str] | str, size: int, **indexes: nokv.Index[Order]) -> Orders:
    (orders := orders_with(db, **indexes)).create()
    records = [Order(shop, number) for shop in shops for number in range(size)]
    for at in range(0, len(records), 1000):
        orders.put_many(records[at : at + 1000])
    return orders


class Stopped(BaseException):
    """Stands for the death of a process."""


class AfterCommits(nokv.Hooks):
    """Calls a function with the number of each commit."""

    def __init__(self, step: Callable[[int], object]) -> None:
        self._step, self._numbers = step, count(1)

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
        self._step(next(self._numbers))


@pytest.fixture
def db() -> Iterator[MemoryClient]:
    with MemoryClient(regions=1) as db:
        yield db


@contextmanager
def counting(db: MemoryClient) -> Iterator[tuple[MemoryClient, list[int]]]:
    """A new client of the same store, and the bytes of each reply that it gets."""
    sizes, receive = [], db.store.receive

    def counted(message: bytes) -> bytes:
        sizes.append(len(reply := receive(message)))
        return reply

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(db.store, "receive", counted)
        with MemoryClient(db.store) as client:
            client.get(RECORDS)  # it connects, and learns the route
            sizes.clear()
            yield client, sizes
    assert sizes


# ---- declaration and keys --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "sources", "options", "correction"),
    [
        ("id", ["shop", "state"], {}, "key=('shop', 'id')"),
        ("shop", ["shop", "state"], {}, "add a second field to the key"),
        (("shop", "id"), ["state"], {}, "Index('shop', 'state', ...)"),
        (("shop", "id"), ["state", "shop"], {}, "Index('shop', 'state', ...)"),
        (("shop", "id"), ["shop"], {}, "add a second field or a where"),
        (("shop", "id"), ["shop", "state"], {"descending": True}, "name only later fields"),
        (("shop", "id"), ["shop", "state"], {"each": "shop"}, "each applies to its first field"),
        (("shop", "id"), [lambda order: order.shop], {}, "store the result in a field"),
    ],
)
def test_a_wrong_declaration_names_its_correction(db, key, sources, options, correction) -> None:
    with pytest.raises(nokv.UsageError, match="cannot be local") as raised:
        nokv.Table(db, "t", nokv.Json(Order), key=key, indexes={"i": nokv.Index(*sources, **options, local=True)})
    assert correction in str(raised.value)


def test_a_text_does_not_make_an_index_local() -> None:
    with pytest.raises(nokv.UsageError, match="local is 'no': pass True or False"):
        nokv.Index("shop", "state", local="no")


def test_the_entries_lie_directly_before_the_records_of_their_partition(db: MemoryClient) -> None:
    filled(db, "a", 1, state=STATE, one=nokv.Index("shop", "state", unique=True, local=True))
    shop, primary, state = b"\x21a\0\1", b"\x21a\0\1\x12", b"\x21open\0\1"
    assert [(key.removeprefix(RECORDS), value[:6]) for key, value in db.scan(prefix=RECORDS)] == [
        (shop + b"\0one/" + state + b"\0", b"\0" + primary),
        (shop + b"\0state/" + state + b"\0" + primary, b"\0" + primary),
        (primary, b'{"shop'),
    ]


def test_equal_numbers_are_one_partition(db: MemoryClient) -> None:
    class Shop(IntEnum):
        FIRST = 1

    table = nokv.Table(db, "orders", nokv.Json(dict), key=("shop", "id"), indexes={"state": STATE})
    table.create()
    table.put_many([{"shop": shop, "id": at, "state": "open"} for at, shop in enumerate((1, 1.0, True, Shop.FIRST))])
    assert len(list(db.scan(prefix=RECORDS + b"\x13\x80\x00\x20"))) == 8
    assert [table.find("state", shop, "open").count() for shop in (1, 1.0, True, Shop.FIRST)] == [4] * 4


def test_the_placement_of_an_index_cannot_change_under_its_name(db: MemoryClient) -> None:
    filled(db, "a", 1, state=nokv.Index("shop", "state"))
    with pytest.raises(nokv.TableError, match=r"is global on shop, state, .* it local on shop, state: give the new"):
        orders_with(db, state=STATE).create()


def test_a_dropped_local_index_is_remembered_in_a_form_that_older_libraries_read(db: MemoryClient) -> None:
    filled(db, "a", 1, state=STATE).drop_index("state")
    assert b'"local"' not in db.get(b"_table/orders/") + db.get(b"_table/orders/a")
    orders_with(db, state=STATE).create()
    assert orders_with(db).check().entries == {}
    orders_with(db, state=nokv.Index("shop", "state")).create()
    assert orders_with(db).check().entries == {"state": 1}


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("shops", [1, 700])
def test_a_build_removes_entries_that_an_import_of_an_older_table_has_left(db, is_local: bool, shops: int) -> None:
    filled(db, [f"a{number}" for number in range(shops)], 1)
    exported, late = dict(db.scan()), nokv.Index("shop", where={"state": "late"}, local=is_local)
    (orders := orders_with(db, late=late)).create()
    orders.put(Order("a99" if shops > 1 else "a0", 0, "late"))
    db.put_many(exported)

    (orders := orders_with(db, late=late)).create()

    assert orders.find("late").all() == []
    assert orders.check().ok


def test_the_first_local_index_is_no_obstacle(db: MemoryClient) -> None:
    filled(db, "a", 1)
    plan = orders_with(db, state=STATE).plan()
    assert plan.ok and plan.older_can_continue


# ---- writes ----------------------------------------------------------------------------------------------------------


def test_of_two_shops_that_take_one_global_value_the_loser_leaves_no_key(db: MemoryClient) -> None:
    orders = filled(db, "", 0, state=STATE, payment=PAYMENT)
    for boundary in (RECORDS, RECORDS + b"\x21b"):
        db.store.split(boundary)

    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        orders.on(tx).insert(Order("b", 1, payment="p"))
        orders.on(db).insert(Order("a", 1, payment="p"))
    with pytest.raises(nokv.UniqueError):
        orders.insert(Order("b", 1, payment="p"))

    assert list(db.scan(prefix=RECORDS + b"\x21b")) == [] and orders.check().entries == {"state": 1, "payment": 1}


def test_a_record_moves_to_another_shop_only_by_a_delete_and_an_insert(db: MemoryClient) -> None:
    orders = filled(db, "", 0, state=STATE, payment=PAYMENT)
    orders.insert(order := Order("a", 1, payment="p"))
    db.store.split(RECORDS + b"\x21b")

    with pytest.raises(nokv.UsageError, match="delete the record and insert a new one"):
        orders.update(("a", 1), lambda old: replace(old, shop="b"))
    with db.begin() as tx:
        orders.on(tx).delete(("a", 1))
        orders.on(tx).insert(moved := replace(order, shop="b"))

    assert orders.find("state").all() == orders.find("payment", "p").all() == [moved]
    assert list(db.scan(prefix=RECORDS + b"\x21a")) == []


def test_a_rename_of_the_first_field_moves_no_key(db: MemoryClient) -> None:
    old = filled(db, "ab", 2, state=STATE)
    keys = list(dict(db.scan(prefix=RECORDS)))
    kind = defstruct("Order", [("store", str), ("id", int), ("state", str), ("payment", str | None, None)])
    indexes, migrations = {"state": nokv.Index("store", "state", local=True)}, {2: nokv.Rename({"shop": "store"})}
    new = nokv.Table(db, "orders", nokv.Json(kind), key=("store", "id"), indexes=indexes, migrations=migrations)

    new.create()
    new.put(new.get(("a", 0)))
    old.put(old.get(("b", 0)))
    new.migrate()

    assert new.find("state", "a", "open").all() == [kind("a", 0, "open"), kind("a", 1, "open")]
    assert list(dict(db.scan(prefix=RECORDS))) == keys and new.check().ok


def test_the_entry_of_an_unreadable_record_is_searched_only_in_its_partition(db: MemoryClient) -> None:
    orders = filled(db, "abc", 200, state=STATE)
    db.put(RECORDS + b"\x21c\0\1\x12", b"damaged")
    with counting(db) as (client, sizes):
        assert orders.on(client).delete(("c", 0))
    assert sum(sizes) < 2 * sum(len(key + value) for key, value in db.scan(prefix=RECORDS + b"\x21c\0\1\0"))
    assert orders.check().ok


# ---- reads -----------------------------------------------------------------------------------------------------------


def test_all_calls_work_in_a_partition_that_is_cut_everywhere(db: MemoryClient) -> None:
    orders = filled(db, "ab", 3, state=STATE, payment=PAYMENT)
    for key in list(dict(db.scan(prefix=RECORDS + b"\x21a"))):
        db.store.split(key)

    orders.insert(Order("a", 3))
    orders.update(("a", 0), lambda order: replace(order, state="paid"))
    db.run(lambda tx: orders.on(tx).put(replace(orders.on(tx).get(("a", 1)), state="new")))
    orders.delete(("a", 2))

    assert [order.id for order in orders.find("state", "a")] == [1, 3, 0]
    assert [order.id for order in orders.scan("a", reverse=True)] == [3, 1, 0] and orders.check().ok


def test_a_program_that_declares_no_index_sees_no_entries(db: MemoryClient) -> None:
    expected = filled(db, "ab", 2, state=STATE).scan().all()
    assert orders_with(db).scan().page(3).records == orders_with(db).find("state").page(3).records == expected[:3]
    assert orders_with(db).find("state", "b").all() == expected[2:] and orders_with(db).count() == 4


def test_a_token_belongs_to_one_local_index(db: MemoryClient) -> None:
    orders = filled(db, "ab", 2, state=STATE, late=LATE)
    token = orders.find("state").page(1).next_token
    for other in (orders.find("late"), orders.scan()):
        with pytest.raises(nokv.PageTokenError):
            other.page(1, after=token)


@pytest.mark.parametrize("shop", ["0", "b", "z"])
def test_a_serializable_lookup_over_all_shops_conflicts_with_a_new_entry(db: MemoryClient, shop: str) -> None:
    orders = filled(db, "abc", 40, state=STATE, late=LATE)
    with pytest.raises(nokv.ConflictError), db.begin(isolation="serializable") as tx:
        assert orders.on(tx).find("late").first() is None
        tx.put(b"none is late", b"")
        orders.on(db).put(Order(shop, 99, "late"))


def test_a_changed_type_is_noticed_in_an_index_with_few_entries(db: MemoryClient) -> None:
    index = nokv.Index("shop", "payment", where={"state": "late"}, local=True)
    filled(db, "abcdefgh", 40, late=index).put(Order("a", 1, "late", "7"))
    kind = defstruct("Order", [("shop", str), ("id", int), ("state", str), ("payment", int | None)])
    changed = nokv.Table(db, "orders", nokv.Json(kind), key=("shop", "id"), indexes={"late": index})
    with pytest.raises(nokv.TableError, match="has the field 'payment' as str"):
        changed.find("late", "a", 7).all()


def first_calls(shops: list[str], size: int) -> dict[str, tuple[int, int]]:
    """The requests and kilobytes of the first call of a process. The index `late` is empty, and gets a sample."""
    calls: dict[str, Callable[[Orders], object]] = {
        "first record": lambda orders: orders.scan().first(),
        "first record of a shop": lambda orders: orders.scan("0").first(),
        "first entry": lambda orders: orders.find("state", reverse=True).first(),
        "empty find": lambda orders: orders.find("late", "0").all(),
        "write": lambda orders: orders.insert(Order("0", -1)),
    }
    indexes = {"state": STATE, "late": nokv.Index("shop", where=lambda order: order.state == "late", local=True)}
    costs = {}
    with MemoryClient(regions=1) as db:
        filled(db, shops, size, **indexes)
        for name, call in calls.items():
            with counting(db) as (client, sizes):
                call(orders_with(client, **indexes))
            costs[name] = len(sizes), sum(sizes) // 1000
    return costs


@pytest.mark.parametrize("records", [1000, pytest.param(200_000, marks=[pytest.mark.soak, pytest.mark.timeout(900)])])
@pytest.mark.parametrize("is_one_shop", [True, False])
def test_the_first_calls_read_little_at_any_size(records: int, is_one_shop: bool) -> None:
    costs = first_calls(["0"], records) if is_one_shop else first_calls(list(map(str, range(records))), 1)
    assert {name: cost for name, cost in costs.items() if cost[0] > 12 or cost[1] > 30} == {}


def test_small_partitions_share_the_requests_of_a_lookup(db: MemoryClient) -> None:
    orders = filled(db, list(map(str, range(500))), 1, state=STATE)
    with counting(db) as (client, sizes):
        orders = orders.on(client)
        assert len(orders.find("state").page(500).records) == len(orders.scan().page(500).records) == 500
    assert len(sizes) < 15


# ---- changes of the table --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("shop", [(), ("a",)])
def test_a_watch_returns_no_entries_and_no_batch_for_a_build(db: MemoryClient, shop: tuple[str, ...]) -> None:
    orders = filled(db, "ab", 2, payment=PAYMENT)
    with orders.watch(*shop, batches=True, previous=True) as changes:
        orders_with(db, state=STATE).create()
        orders.put(paid := Order("a", 0, "paid"))
        orders.drop_index("state")
        orders.delete(("a", 0))
        batches = [[(one.key, one.previous, one.value) for one in next(changes)] for _ in range(2)]
    assert batches == [[(("a", 0), Order("a", 0), paid)], [(("a", 0), paid, None)]]


@pytest.mark.slow
def test_a_drop_that_is_killed_at_each_step_removes_only_its_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drops, "DROP_KEYS", 2)
    others: dict[str, Any] = {"s": STATE, "state.2": STATE, "state0": STATE, "payment": PAYMENT}
    for last in count(1):

        def kill(number: int, last: int = last) -> None:
            if number == last:
                raise Stopped

        with MemoryClient(regions=1) as db, MemoryClient(db.store, hooks=[AfterCommits(kill)]) as dying:
            orders = filled(db, ["", "\0state/", "b"], 3, **others)
            before = dict(db.scan(b"_table/orders/b", b"_table/orders0"))
            orders_with(db, state=STATE).create()
            try:
                orders_with(dying).drop_index("state")
                break
            except Stopped:
                assert before.items() <= dict(db.scan()).items() and orders.check().ok
            orders.drop_index("state")
            assert dict(db.scan(b"_table/orders/b", b"_table/orders0")) == before
    assert last > 6


def test_a_slow_drop_also_removes_the_entries_of_the_next_index_of_that_name(
    db: MemoryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drops, "DROP_KEYS", 2)
    orders = filled(db, "abc", 2, state=STATE)

    def kill(_number: int) -> None:
        raise Stopped

    def overtake(number: int) -> None:
        if number == 3:
            orders.create(restore_dropped=True)
            with MemoryClient(db.store, hooks=[AfterCommits(kill)]) as dying, pytest.raises(Stopped):
                orders_with(dying).drop_index("state")

    with MemoryClient(db.store, hooks=[AfterCommits(overtake)]) as slow:
        orders_with(slow).drop_index("state")

    assert len(list(db.scan(prefix=RECORDS))) == orders.count() == 6 and orders.index_states() == {}


def test_a_local_index_replaces_a_global_one_while_the_table_is_written(
    db: MemoryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "BATCH_RECORDS", 3)
    old, numbers = filled(db, "abc", 5, state=nokv.Index("shop", "state")), count(5)
    db.store.split(RECORDS + b"\x21b")

    def write_and_kill(commit: int) -> None:
        shop = "abc"[(number := next(numbers)) % 3]
        old.put(Order(shop, number % 7, f"state {number}"))
        old.delete((shop, number % 4))
        assert old.find("state").count() == old.count()
        if commit == 3:
            raise Stopped

    with MemoryClient(db.store, hooks=[AfterCommits(write_and_kill)]) as builder:
        with pytest.raises(Stopped):
            orders_with(builder, near=STATE).create()
        assert old.index_states() == {"state": "ready", "near": "building"}
        orders_with(builder, near=STATE).create()
    expected, new = old.find("state").all(), orders_with(db, near=STATE)
    new.drop_index("state")

    assert new.find("near").all() == expected and new.check().ok
    assert list(db.scan(prefix=b"_table/orders/i/")) == []
