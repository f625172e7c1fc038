"""Every way to run a transaction has the results, the side effects and the number of runs that a dict predicts."""

import asyncio
from contextlib import suppress

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

import nokv
from nokv.testing import AsyncMemoryClient, MemoryClient

NUMBERS = st.integers(0, 3)
CALLS = ("insert", "insert", "put", "get", "delete", "update", "add", "raise")
STEPS = st.lists(st.tuples(st.sampled_from(CALLS), NUMBERS, NUMBERS, st.booleans()), max_size=6)
"""A call, a primary key, a unique value, and whether the function catches the errors of the call."""
ERRORS = (nokv.UniqueError, KeyError)
INDEXES = {"name": nokv.Index("name", unique=True)}


class DictStore:
    """The reference for a table and a counter."""

    def __init__(self, names: dict[int, int], total: int) -> None:
        self.names, self.total = dict(names), total

    def get(self, key):
        return {"id": key, "name": self.names[key]} if key in self.names else None

    def put(self, record):
        if any(name == record["name"] and key != record["id"] for key, name in self.names.items()):
            raise KeyError
        self.names[record["id"]] = record["name"]

    def insert(self, record):
        if record["id"] in self.names:
            raise KeyError
        self.put(record)

    def delete(self, key):
        return self.names.pop(key, None) is not None

    def update(self, key, function):
        if key in self.names:
            self.put(function(self.get(key)))
        return self.get(key)

    def add(self, _key, n):
        self.total += n


async def play(table, counter, steps, effects: list) -> None:
    """The body of a function, for blocking and async objects. It records all that it can observe."""
    effects.append("run")
    for call, key, name, catches in steps:
        record = {"id": key, "name": name}
        try:
            match call:
                case "raise":
                    raise KeyError
                case "add":
                    await done(counter.add(b"total", name))
                case "update":
                    effects.append(await done(table.update(key, lambda old, new=record: effects.append(old) or new)))
                case _:
                    effects.append(await done(getattr(table, call)(record if call in ("insert", "put") else key)))
        except ERRORS:
            effects.append("error")
            if not catches:
                raise


async def done(result):
    return await result if hasattr(result, "__await__") else result


def blocking(coroutine) -> None:
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("a blocking call has waited for an event loop")


def loop(db, function) -> None:
    for attempt in db.attempts():
        with attempt as tx:
            function(tx)
            tx.commit()


async def async_loop(db, function) -> None:
    async for attempt in db.attempts():
        async with attempt as tx:
            await function(tx)
            await tx.commit()


WAYS = {
    "run": (lambda db, body: db.run(body), lambda db, body: db.run(body)),
    "decorator": (lambda db, body: nokv.transactional(body)(db), lambda db, body: nokv.transactional_async(body)(db)),
    "attempts": (loop, async_loop),
}


class Functions(RuleBasedStateMachine):
    @initialize(splits=st.sampled_from([(), (b"_table/t/\0", b"_table/t/r", b"total")]))
    def create(self, splits) -> None:
        self.db, self.reference = MemoryClient(splits=splits), DictStore({}, 0)
        self.table = nokv.Table(self.db, "t", nokv.Json(dict), key="id", indexes=INDEXES)
        self.table.create()

    def teardown(self) -> None:
        if hasattr(self, "db"):
            self.db.close()

    @rule(
        steps=STEPS,
        way=st.sampled_from(list(WAYS)),
        is_async=st.booleans(),
        is_iterator=st.booleans(),
        conflicts=st.integers(0, 1),
    )
    def transact(self, steps, way: str, is_async: bool, is_iterator: bool, conflicts: int) -> None:
        expected, effects = [], []
        self.source = iter(steps) if is_iterator else steps
        with suppress(KeyError):
            for _ in range(1 + conflicts):
                changed = DictStore(self.reference.names, self.reference.total)
                blocking(play(changed, changed, self.source, expected))
            self.reference = changed
        self.source = iter(steps) if is_iterator else steps

        async def body(tx, table) -> None:
            if tx.attempt <= conflicts:
                self.db.put(b"contended", b"theirs")  # before the first call of the transaction
            await play(table.on(tx), tx, self.source, effects)
            await done(tx.put(b"contended", b"ours"))

        async def with_async_client() -> None:
            async def function(tx) -> None:
                await body(tx, nokv.AsyncTable(db, "t", nokv.Json(dict), key="id", indexes=INDEXES))

            async with AsyncMemoryClient(self.db.store) as db:
                await WAYS[way][1](db, function)

        with suppress(*ERRORS):
            if is_async:
                asyncio.run(with_async_client())
            else:
                WAYS[way][0](self.db, lambda tx: blocking(body(tx, self.table)))
        assert effects == expected

    @rule(steps=STEPS)
    def call_without_a_transaction(self, steps) -> None:
        expected, effects = [], []
        with suppress(KeyError):
            blocking(play(self.reference, self.reference, steps, expected))
        with suppress(*ERRORS):
            blocking(play(self.table, self.db, steps, effects))
        assert effects == expected

    @rule()
    def change_the_definition(self) -> None:
        other = nokv.Table(self.db, "t", nokv.Json(dict), key="id", indexes={"more": nokv.Index("name", "id")})
        if not other.drop_index("more"):
            other.create()

    @invariant()
    def the_store_equals_the_dict(self) -> None:
        reader = nokv.Table(self.db, "t", nokv.Json(dict), key="id")
        assert {record["id"]: record["name"] for record in reader.find("name")} == self.reference.names
        assert int(self.db.get(b"total", b"0")) == self.reference.total


TestFunctions = Functions.TestCase
TestFunctions.settings = settings(max_examples=40, stateful_step_count=12, deadline=None)
