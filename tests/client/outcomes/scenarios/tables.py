"""The calls of tables and their selections."""

from contextlib import suppress

import msgspec

import nokv
from nokv.tables.definition import Layout
from tests.client.outcomes.contracts import atomic, needs_job, read_only, resumable
from tests.client.outcomes.scenario import DAY_S, Subject, scenarios

LAYOUT = Layout("accounts")
CODEC = nokv.Json(dict[str, int])
INDEXES = {"card": nokv.Index("card", unique=True)}


def table_of(db, codec=CODEC, indexes=INDEXES, **options):
    return nokv.AsyncTable(db, LAYOUT.name, codec, key="id", indexes=indexes, **options)


def account(number, credit=0):
    return {"id": number, "card": 100 + number, "credit": credit}


def add_credit(record):
    return {**record, "credit": record["credit"] + 10}


class NoTable(Subject):
    def __init__(self, db, other):
        super().__init__(db, other)
        self.table = table_of(db)
        self.splits = (LAYOUT.jobs, LAYOUT.records, self.table.partition_key(2), b"t")

    async def arrange(self):
        pass

    async def read(self):
        """The stored definition, records and index entries, the program's own keys, and the named job."""
        variable = LAYOUT.jobs, LAYOUT.annex, LAYOUT.history  # these keys have random names, or store times
        stored = {key: value async for key, value in self.other.scan() if not key.startswith(variable)}
        if definition := stored.get(LAYOUT.definition):
            stored[LAYOUT.definition] = msgspec.structs.replace(LAYOUT.decoded(definition), created_ts=0)
        return stored, [key async for key, _ in self.other.scan(prefix=LAYOUT.job_position("named"))]


class Accounts(NoTable):
    """Five records, which take two batches."""

    async def arrange(self):
        await self.table.create()
        await self.table.put_many([account(number) for number in range(5)])


class NewVersion(Accounts):
    async def arrange(self):
        await super().arrange()
        self.table = table_of(self.db, migrations={2: nokv.Migration(add_credit, changes=["credit"])})


class CompleteJob(Accounts):
    async def arrange(self):
        await super().arrange()
        await self.table.scan(1).update(add_credit, job="named")


class SkippedRecords(Accounts):
    """A job that was stopped and then completed with a narrower range. So it has stored the records that it skipped."""

    async def arrange(self):
        def stop(progress):
            raise InterruptedError

        await super().arrange()
        with suppress(InterruptedError):
            await self.table.find("card", end=105).update(add_credit, job="named", on_progress=stop)
        await self.table.find("card", end=104).update(add_credit, job="named")


class Account(msgspec.Struct):
    id: int
    card: int


class AccountWithCredit(Account):
    credit: int = 0


class TwoReleases(NoTable):
    async def arrange(self):
        for record_type in (AccountWithCredit, Account):
            self.table = table_of(self.db, nokv.Json(record_type))
            await self.table.create()

    async def read(self):
        return await self.other.get(LAYOUT.history)


async def add_credit_and_count(record, tx):
    await tx.add(b"total", 10)
    return add_credit(record)


def in_transaction(call):
    """The call `call(table)` in a transaction that also has a write of its own. The table object is new."""

    async def function(tx, s):
        await tx.add(b"total", 1)
        return await call(table_of(s.db).on(tx))

    return lambda s: s.db.run(function, s)


READS = {
    "Table.get": lambda s: s.table.get(1),
    "Table.get_many": lambda s: s.table.get_many([1, 4]),
    "Table.ttl": lambda s: s.table.ttl(1),
    "Table.count": lambda s: s.table.count(),
    "Table.check": lambda s: s.table.check(),
    "Table.plan": lambda s: s.table.plan(),
    "Table.index_states": lambda s: s.table.index_states(),
    "Table.jobs": lambda s: s.table.jobs(),
    "Table.scan Selection.all": lambda s: s.table.scan().all(),
    "Table.find Selection.first": lambda s: s.table.find("card", 104).first(),
    "Selection.filter Selection.count": lambda s: s.table.scan().filter(lambda record: record["id"]).count(),
    "Selection.page": lambda s: s.table.find("card").page(2),
}
WRITES = {
    "Table.insert": lambda s: s.table.insert(account(9)),
    "Table.insert: first call of an object": lambda s: table_of(s.db).insert(account(9), ttl=DAY_S),
    "Table.put": lambda s: s.table.put(account(1, 7)),
    "Table.put_many": lambda s: s.table.put_many([account(1, 7), account(9)]),
    "Table.update": lambda s: s.table.update(1, add_credit),
    "Table.delete": lambda s: s.table.delete(1),
    "Table.delete_many": lambda s: s.table.delete_many([1, 4]),
    "Table.on Table.insert: in a transaction": in_transaction(lambda table: table.insert(account(9))),
    "Table.update: in a transaction": in_transaction(lambda table: table.update(1, add_credit)),
    "Table.delete: in a transaction": in_transaction(lambda table: table.delete(1)),
    "Selection.update: in a transaction": in_transaction(lambda table: table.scan().update(add_credit)),
    "Selection.delete: in a transaction": in_transaction(lambda table: table.find("card").delete()),
}
SELECTIONS = {
    "Selection.update: one batch": lambda s: s.table.scan(start=1, end=3).update(add_credit),
    "Selection.update: two batches": lambda s: s.table.scan().update(add_credit_and_count, with_tx=True),
    "Selection.delete: one batch": lambda s: s.table.scan(start=1, end=3).delete(),
    "Selection.delete: two batches": lambda s: s.table.find("card").delete(),
}
RESUMABLE = {
    "Selection.update: with a job": lambda s: s.table.scan().update(add_credit, job="named"),
    "Selection.delete: with a job": lambda s: s.table.scan().delete(job="named"),
    "Table.create: a new index": lambda s: table_of(s.db, indexes=INDEXES | {"credit": nokv.Index("credit")}).create(),
    "Table.drop_index": lambda s: s.table.drop_index("card"),
    "Table.drop": lambda s: s.table.drop(),
}

SCENARIOS = [
    *scenarios(Accounts, read_only, READS),
    *scenarios(Accounts, atomic, WRITES),
    *scenarios(Accounts, needs_job, SELECTIONS),
    *scenarios(Accounts, resumable, RESUMABLE),
    *scenarios(NoTable, resumable, {"Table.create": lambda s: s.table.create()}),
    *scenarios(NewVersion, resumable, {"Table.migrate": lambda s: s.table.migrate()}),
    *scenarios(CompleteJob, resumable, {"Table.forget_job": lambda s: s.table.forget_job("named")}),
    *scenarios(SkippedRecords, resumable, {"Table.forget_job: two batches": lambda s: s.table.forget_job("named")}),
    *scenarios(TwoReleases, atomic, {"Table.retire_other_releases": lambda s: s.table.retire_other_releases()}),
]
