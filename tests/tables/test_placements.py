"""`local` changes no result: two tables that differ only in this option give the same answers to the same calls."""

import math
from collections.abc import Callable
from datetime import date
from functools import partial
from random import Random
from typing import Any
from uuid import UUID

import pytest
from msgspec import defstruct

import nokv
from nokv.tables._sync import walks
from nokv.testing import ManualClock, MemoryClient

SHOPS: list[tuple[Any, list[Any]]] = [
    (str, ["", "\0", "\0state/", "a", "a\0", "a\0\1", "ab"]),
    (int, [-100, -11, -1, 0, 1, 10, 11, 255]),
    (bytes, [b"", b"\0", b"\0\xff", b"\xff", b"\xff\xff"]),
    (UUID, [UUID(int=0), UUID(int=1), UUID(int=255), UUID(int=256), UUID(bytes=b"\0state/".ljust(16, b"\xff"))]),
    (date, [date(2030, 1, 1), date(2030, 1, 2), date(2030, 1, 3)]),
    (tuple[int, ...], [(), (0,), (1,), (1, 2), (2,)]),
]
VALUES: dict[str, list[Any]] = {
    "id": list(range(8)),
    "state": [None, "", "new", "paid"],
    "total": [-math.inf, -1.5, 0, 2, 20],
    "tags": ["x", "y", "z"],
}
INDEXES: dict[str, tuple[tuple[str, ...], dict[str, Any]]] = {
    "state": (("shop", "state", "total"), {}),
    "state.2": (("shop", "total"), {"descending": "total"}),
    "one": (("shop", "state", "total"), {"unique": True}),
    "tags": (("shop", "tags"), {"each": "tags"}),
    "paid": (("shop",), {"where": {"state": "paid"}}),
    "large": (("shop", "state"), {"where": lambda order: order.total > 1}),
}
Call = Callable[[nokv.Table[Any, Any]], object]


class Calls:
    """Random calls of a table."""

    def __init__(self, random: Random) -> None:
        self.random = random
        shop, shops = random.choice(SHOPS)
        self.values = {"shop": shops, **VALUES}
        fields = [("shop", shop), ("id", int), ("state", str | None), ("total", float), ("tags", list[str])]
        self.kind = defstruct("Order", fields)

    def table(self, db: nokv.Client, *, local: bool) -> nokv.Table[Any, Any]:
        indexes = {name: nokv.Index(*fields, **options, local=local) for name, (fields, options) in INDEXES.items()}
        return nokv.Table(db, "t", nokv.Msgpack(self.kind), key=("shop", "id"), indexes=indexes)

    def pick(self, *fields: str) -> tuple[Any, ...]:
        return tuple(self.random.choice(self.values[field]) for field in fields)

    def write(self) -> Call:
        random = self.random
        record = self.kind(*self.pick("shop", "id", "state", "total"), list(self.pick(*["tags"] * random.randrange(3))))
        key, ttl = (record.shop, record.id), random.choice([None, None, 15])
        calls: list[Call] = [
            lambda table: table.put(record, ttl=ttl),
            lambda table: table.insert(record, ttl=ttl),
            lambda table: table.update(key, lambda _old: record),
            lambda table: table.delete(key),
        ]
        return random.choices(calls, [4, 3, 1, 1])[0]

    def read(self) -> Call:
        random, name = self.random, self.random.choice([None, *INDEXES])
        fields = ("shop", "id") if name is None else INDEXES[name][0]
        used = random.choice([0, 0, 1, random.randint(0, len(fields))])
        equal, options, size = self.pick(*fields[:used]), {"reverse": random.random() < 0.5}, random.randint(1, 9)
        for bound in ("start", "end", "prefix") if used < len(fields) else ():
            if random.random() < (0.1 if bound == "prefix" else 0.4):
                row = self.pick(*fields[used : used + random.randint(1, 2)])
                options[bound] = row[0] if len(row) == 1 or bound == "prefix" else row

        def call(table: nokv.Table[Any, Any]) -> object:
            found = (table.scan if name is None else partial(table.find, name))(*equal, **options)
            pages = [found.page(size)]
            while pages[-1].next_token:
                pages.append(found.page(size, after=pages[-1].next_token))
            return found.all(), found.first(), found.count(), [page.records for page in pages]

        return call

    def transaction(self) -> Call:
        calls = [self.random.choice([self.write, self.write, self.read])() for _ in range(5)]
        isolation = self.random.choice(["snapshot", "serializable"])

        def call(table: Any) -> object:
            with table.target.begin(isolation=isolation) as tx:
                return [outcome(one, table.on(tx)) for one in calls]

        return call

    def rebuild(self) -> Call:
        name = self.random.choice(list(INDEXES))
        return lambda table: (table.drop_index(name), table.scan().all(), table.create())


def outcome(call: Call, table: nokv.Table[Any, Any]) -> object:
    try:
        return call(table)
    except (nokv.UniqueError, nokv.UsageError, TypeError) as error:
        return type(error), str(error)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 100), marks=pytest.mark.soak)])
def test_local_and_global_indexes_give_the_same_results(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in seeds:
        calls, clock = Calls(random := Random(seed)), ManualClock()
        monkeypatch.setattr(walks, "PAGE_MIN", random.choice([1, 3, 32]))
        with MemoryClient(regions=1, clock=clock) as one, MemoryClient(regions=1, clock=clock) as other:
            tables = calls.table(one, local=False), calls.table(other, local=True)
            for table in tables:
                table.create()
            for step in range(120):
                call = random.choices([calls.write, calls.read, calls.transaction, calls.rebuild], [24, 12, 3, 1])[0]()
                assert outcome(call, tables[1]) == outcome(call, tables[0]), (seed, step)
                if step % 40 == 39:
                    clock.advance(10)
                    other.store.split(random.choice([key for key, _ in other.scan()]) + b"\0" * (1 + step // 40))
            reports = [table.check() for table in tables]
            assert reports[1].ok
            assert (reports[1].records, reports[1].entries) == (
                reports[0].records,
                reports[0].entries,
            )
