"""A table goes through releases, migrations and jobs, and is compared with SQLite after each step.

Version 2 stores prices in cents; SQLite has euros. Releases differ in the declaration of that migration, in the name of
the price index, and in the function of a unique index. Releases with different functions claim equal results, and
replace each other. All other releases run side by side. A stored record contradicts wrong `changes`.
"""

import sqlite3
from collections import Counter
from contextlib import closing, suppress
from functools import partial
from random import Random
from typing import NamedTuple

import pytest
from msgspec import Struct, structs

import nokv
from nokv.tables import jobs
from nokv.tables._sync import batches, samples
from nokv.tables.releases.trial import Trial
from nokv.testing import MemoryClient


class Row(Struct):
    shop: str
    id: int
    email: str
    price: int
    day: int
    marks: int = 0


def to_cents(row):
    row["price"] *= 100


def to_euros(row):
    row["price"] //= 100


FUNCTIONS = {"email": lambda row: row.email, "lower(email)": lambda row: row.email.lower()}
CHANGES = {"declared": ("price",), "undeclared": None, "wrong": ("marks",)}
REFUSALS = (nokv.TableError, nokv.RecordError, nokv.UniqueError)


class CrashError(Exception):
    pass


class Release(NamedTuple):
    function: str = "email"
    migration: str = ""
    price_index: str = "price"

    @property
    def scale(self):
        return 100 if self.migration else 1

    def table(self, db):
        indexes = {
            "email": nokv.Index(FUNCTIONS[self.function], unique=True, revision=len(self.function)),
            "day": nokv.Index("day"),
            self.price_index: nokv.Index("shop", "price", local=True),
        }
        steps = {2: nokv.Migration(to_cents, to_euros, changes=CHANGES[self.migration])} if self.migration else {}
        return nokv.Table(db, "t", nokv.Json(Row), key=("shop", "id"), indexes=indexes, migrations=steps)


class Lifecycle:
    def __init__(self, db, sql, random, seen):
        self.db = db
        self.sql = sql
        self.random = random
        self.seen = seen
        sql.execute("CREATE TABLE t (shop, id, email, price, day, marks, PRIMARY KEY (shop, id))")
        self.running = {Release(): Release().table(db)}
        self.running[Release()].create()
        for _ in range(12):
            self.put()

    def any_process(self):
        return self.random.choice(list(self.running.items()))

    def maybe_crash(self, _progress):
        if self.random.random() < 0.2:
            raise CrashError

    def start(self):
        migration = self.random.choice(["", *CHANGES])
        if migration == "wrong" and not self.rows(Release()):
            return
        name = self.random.choice(["price", "cents", "cents"]) if migration else "price"
        release = Release(self.random.choice(list(FUNCTIONS)), migration, name)
        table = release.table(self.db)
        others = {other: one for other, one in self.running.items() if other.function == release.function}
        table.create(on_progress=self.maybe_crash if others else None)
        self.running = others | {release: table}

    def migrate(self):
        release, table = self.any_process()
        table.migrate(on_progress=self.maybe_crash)
        self.seen[f"migrated {release.migration}"] += 1

    def rebuild(self):
        _, table = self.any_process()
        table.drop_index("day")
        table.create(on_progress=self.maybe_crash)

    def put(self):
        release, table = self.any_process()
        random = self.random
        email = f"{random.randrange(20)}{random.choice('aaaaaaaA')}"
        row = Row(random.choice("ab"), random.randrange(8), email, random.randint(1, 3), random.randrange(10))
        with suppress(nokv.UniqueError):
            table.put(structs.replace(row, price=row.price * release.scale))
            self.sql.execute("REPLACE INTO t VALUES (?, ?, ?, ?, ?, ?)", structs.astuple(row))
            same = f"SELECT count(*) FROM t WHERE {release.function} = ?"
            assert self.sql.execute(same, [FUNCTIONS[release.function](row)]).fetchone() == (1,)

    def job(self):
        """Calls of one job with changing ranges. The update moves records within the selecting index."""
        release, table = self.any_process()
        random = self.random
        deletes = random.random() < 0.25
        table.forget_job("job")
        before = {(row.shop, row.id): row for row in self.rows(release)}
        start = random.randrange(5)
        first = range(start, start + (2 if deletes else 6))
        ranges = [first, *(range(start + random.randint(-1, 1), start + random.randint(2, 7)) for _ in range(2)), first]

        def mark(row):
            return structs.replace(row, day=(row.day + 3) % 10, marks=row.marks + 1)

        handled = set()
        for days in ranges:
            selection = table.find("day", start=days.start, end=days.stop)
            options = {"job": "job", "on_progress": self.maybe_crash}
            count = None
            with suppress(CrashError, nokv.UsageError, *REFUSALS):  # a job refuses a wider range
                count = selection.delete(**options) if deletes else selection.update(mark, **options)
            now = {(row.shop, row.id): row for row in table.scan()}
            for key, row in before.items():
                if key in handled or now.get(key) != row:
                    assert now.get(key) == (None if deletes else mark(row))
                    assert key in handled or row.day in days
                    handled.add(key)
                else:
                    assert count is None or row.day not in days
            assert count in (None, len(handled))
            if "job" not in table.jobs():
                break
        change = "DELETE FROM t" if deletes else "UPDATE t SET day = (day + 3) % 10, marks = marks + 1"
        self.sql.executemany(f"{change} WHERE shop = ? AND id = ?", handled)

    def rows(self, release, where="1", order="1"):
        columns = f"shop, id, email, price * {release.scale}, day, marks"
        return [Row(*row) for row in self.sql.execute(f"SELECT {columns} FROM t WHERE {where} ORDER BY {order}, 1, 2")]

    def compare(self):
        for release, table in self.running.items():
            price = self.random.randint(1, 3)
            lookups = [(table.find("day"), "1", "day")]
            by_price = table.find(release.price_index, "a", price * release.scale)
            lookups.append((by_price, f"shop = 'a' AND price = {price}", "1"))
            for row in self.rows(release, "email != lower(email)"):
                value = FUNCTIONS[release.function](row)
                lookups.append((table.find("email", value), f"{release.function} = '{value}'", "1"))
            for selection, where, order in lookups:
                self.seen["lookups"] += 1
                with suppress(nokv.TableError):
                    assert selection.all() == self.rows(release, where, order), (release, where)
                    self.seen["answers"] += 1


def run(seeds):
    seen = Counter()
    for seed in seeds:
        with MemoryClient(regions=1) as db, closing(sqlite3.connect(":memory:")) as sql:
            life = Lifecycle(db, sql, Random(seed), seen)
            steps = [life.start, life.migrate, life.rebuild, life.put, life.job]
            for step in life.random.choices(steps, [8, 3, 1, 6, 2], k=30):
                print(seed, step.__name__, list(life.running))
                with suppress(CrashError, *REFUSALS):
                    step()
                life.compare()
    return seen


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    """Samples cover only a small part of the table, as they do in a large table."""
    monkeypatch.setattr(batches, "BATCH_RECORDS", 3)
    monkeypatch.setattr(jobs, "WINDOW_BYTES_MAX", 300)
    monkeypatch.setattr(samples, "SAMPLE_ENTRIES", 1)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [8, pytest.param(400, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_every_lookup_is_right_or_raises_an_error(seeds):
    seen = run(range(seeds))
    assert seen["answers"] > seen["lookups"] / 2 and seen["migrated declared"] and seen["migrated undeclared"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [120, 219], ids=["migrate", "create"])
def test_a_call_that_has_found_a_wrong_index_leaves_it_unusable(seed):
    assert run([seed])["answers"]


@pytest.mark.parametrize("is_local", [False, True])
def test_migrate_leaves_no_stale_entries_of_a_build_with_wrong_changes(is_local):
    def crash(_progress):
        raise CrashError

    with MemoryClient() as db:
        table = partial(nokv.Table, db, "t", nokv.Json(Row), key=("shop", "id"))
        indexes = {"price": nokv.Index("shop", "price", local=is_local)}
        table().create()
        table().put_many([Row("a", number, "", 0, 0) for number in range(1, 10)])
        wrong = nokv.Migration(to_cents, to_euros, changes=["marks"])
        assert table(indexes=indexes, migrations={2: wrong}).plan().ok
        table().put_many([Row("a", number, "", number, 0) for number in range(1, 10)])
        with pytest.raises(CrashError):
            table(indexes=indexes, migrations={2: wrong}).create(on_progress=crash)
        table().put(Row("a", 1, "", 0, 0))
        table().delete(("a", 2))
        newer = table(indexes=indexes, migrations={2: nokv.Migration(to_cents, to_euros, changes=["price"])})

        newer.migrate()

        assert [row.price for row in newer.find("price", "a")] == [0, *range(300, 1000, 100)]
        assert newer.check().ok


def test_migrate_keeps_the_only_entry_of_a_record_that_it_reads_differently():
    class Lowercase(Row):
        def __post_init__(self):
            self.email = self.email.lower()

    with MemoryClient() as db:
        table = partial(nokv.Table, db, "t", key=("shop", "id"))
        indexes = {"email": nokv.Index("email", unique=True)}
        steps = {2: nokv.Migration(lambda row: row | {"email": row["email"].strip()}, changes=["email"])}
        table(nokv.Json(Row), indexes=indexes).create()
        owner = table(nokv.Json(Row), indexes=indexes, migrations=steps)
        row = Row("a", 1, "Upper", 0, 0)
        owner.put(row)

        table(nokv.Json(Lowercase), migrations=steps).migrate()

        assert owner.find("email", "Upper").all() == [row]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "fault",
    [
        (Trial, "wrong_indexes", lambda _trial: []),
        (Trial, "_refusals", lambda _trial: []),
        (jobs.JobCall, "covers", bool),
    ],
)
def test_the_lifecycle_finds_a_planted_fault(fault, monkeypatch):
    monkeypatch.setattr(*fault)
    with pytest.raises(AssertionError):
        run(range(100))
