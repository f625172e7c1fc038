"""Random releases of a table are rolled out, mixed and rolled back beside a dict.

Each read and lookup is right, or a call has raised an error. A migration declares true `changes`, or a stored record
contradicts them.
"""

from collections import Counter
from contextlib import suppress
from random import Random
from typing import NamedTuple

import msgspec
import pytest

import nokv
from nokv.tables.history import History
from nokv.tables.releases.old_values import OldValues
from nokv.tables.schema import Schema
from nokv.testing import MemoryClient

REFUSALS = (nokv.TableError, nokv.RecordError, nokv.UniqueError)
FUNCTIONS = {"exact": lambda row: row.email, "lower": lambda row: row.email.lower()}
CHANGES = {"declared": ("price",), "undeclared": None, "wrong": ("note",)}
CHOICES = {
    "default": [False, True],
    "omits": [False, True],
    "order": [("lat", "lon"), ("lon", "lat")],
    "has_discount": [False, True],
    "function": [("exact", 0), ("lower", 0), ("lower", 1)],
    "migration": ["", *CHANGES],
    "price_index": ["price", "cents"],
    "lowers_name": [False, True],
}


def to_cents(row):
    row["price"] *= 100


def to_euros(row):
    row["price"] //= 100


def lower_name(row):
    row.name = row.name.lower()


class Release(NamedTuple):
    default: bool = False
    omits: bool = True
    order: tuple[str, str] = ("lat", "lon")
    has_discount: bool = True
    function: tuple[str, int] = ("exact", 0)
    migration: str = ""
    price_index: str = "price"
    lowers_name: bool = False


class Process:
    """A release, which converts between its records and those of the dict."""

    def __init__(self, db, release):
        self.release = release
        self.scale = 100 if release.migration else 1
        self.function = FUNCTIONS[release.function[0]]
        self.point = NamedTuple("Point", [(name, int) for name in release.order])
        self.line = msgspec.defstruct("Line", [("count", int), *[("discount", int, 0)] * release.has_discount])
        fields = [("id", int), ("email", str), ("price", int), ("at", self.point), ("lines", list[self.line])]
        fields += [("name", str), ("public", bool, release.default)]
        methods = {"__post_init__": lower_name} if release.lowers_name else {}
        self.kind = msgspec.defstruct("Row", fields, namespace=methods, omit_defaults=release.omits)
        indexes = {
            "email": nokv.Index(self.function, unique=True, version=release.function[1]),
            release.price_index: nokv.Index("price"),
            "name": nokv.Index("name"),
        }
        steps = {2: nokv.Migration(to_cents, to_euros, changes=CHANGES[release.migration])} if release.migration else {}
        self.table = nokv.Table(db, "t", nokv.Json(self.kind), key="id", indexes=indexes, migrations=steps)

    def record(self, row):
        line = self.line(row["count"], *[row["discount"]] * self.release.has_discount)
        at = self.point(lat=1, lon=2)
        return self.kind(row["id"], row["email"], row["price"] * self.scale, at, [line], row["name"], row["public"])


class Rollout:
    def __init__(self, db, random, seen):
        self.db = db
        self.random = random
        self.seen = seen
        self.rows = {}
        self.accepted = [Release()]
        self.running = [Process(db, Release())]
        self.running[0].table.create()
        self.put()

    def start(self, release):
        process = Process(self.db, release)
        if self.random.random() < 0.3:
            process.table.plan()
        self.seen["starts"] += 1
        process.table.create(restore_dropped=not self.running)
        self.seen["accepted"] += 1
        self.accepted.append(release)
        self.running = [*self.running[-2:], process]

    def roll_out(self):
        edits = {name: self.random.choice(CHOICES[name]) for name in self.random.sample(sorted(CHOICES), 2)}
        release = self.accepted[-1]._replace(**edits)
        if release.function[1] > self.accepted[-1].function[1]:
            self.running[-1].table.drop_index("email")
            self.running.clear()  # they could add duplicates until the new index is stored
        self.start(release)

    def roll_back(self):
        self.start(self.random.choice(self.accepted))

    def migrate(self):
        process = self.random.choice(self.running)
        process.table.migrate()
        self.seen["migrated"] += bool(process.release.migration)

    def put(self):
        random = self.random
        process = random.choice(self.running)
        row = {"id": random.randrange(5), "email": f"{random.randrange(4)}{random.choice('aaaaA')}"}
        row |= {"price": random.randint(1, 2), "public": random.random() < 0.7, "count": random.randrange(2)}
        kept = self.rows.get(row["id"], {"discount": 0})["discount"]
        row["discount"] = random.choice([0, 5]) if process.release.has_discount else kept
        record = process.record(row | {"name": random.choice("bbB")})
        process.table.put(record)
        self.rows[row["id"]] = row | {"name": record.name}
        values = [process.function(process.record(one)) for one in self.rows.values()]
        assert len(set(values)) == len(values)

    def compare(self):
        for process in self.running:
            table = process.table
            records = [process.record(row) for _, row in sorted(self.rows.items())]
            one = self.random.choice(records)
            email = process.function(one)
            lookups = [
                (table.scan(), records),
                (table.find("email", email), [row for row in records if process.function(row) == email]),
                (table.find("name", one.name), [row for row in records if row.name == one.name]),
                (
                    table.find(process.release.price_index, one.price),
                    [row for row in records if row.price == one.price],
                ),
            ]
            for selection, expected in lookups:
                self.seen["lookups"] += 1
                with suppress(*REFUSALS):
                    assert selection.all() == expected, process.release
                    self.seen["answers"] += 1


def run(seeds):
    seen = Counter()
    for seed in seeds:
        with MemoryClient(regions=1) as db:
            rollout = Rollout(db, Random(seed), seen)
            steps = [rollout.roll_out, rollout.roll_back, rollout.migrate, rollout.put]
            for step in rollout.random.choices(steps, [6, 2, 1, 6], k=16):
                print(seed, step.__name__, [one.release for one in rollout.running])
                with suppress(*REFUSALS):
                    step() if rollout.running else rollout.roll_back()
                rollout.compare()
    return seen


@pytest.mark.parametrize("seeds", [8, pytest.param(300, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_each_read_and_lookup_is_right_or_a_call_has_raised_an_error(seeds):
    seen = run(range(seeds))

    assert seen["answers"] > seen["lookups"] / 2 and seen["starts"] > seen["accepted"] > seen["starts"] / 3


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "fault",
    [
        (OldValues, "error", lambda *_, **_options: None),
        (History, "disputed", lambda _: set()),
        (History, "removed_by", lambda *_: {"lines.discount"}),
        (Schema, "check_functions", lambda *_: None),
        (Schema, "validator_digests", {}),
    ],
    ids=lambda fault: fault[1],
)
def test_the_rollouts_find_a_missing_guard(fault, monkeypatch):
    monkeypatch.setattr(*fault)
    with pytest.raises(AssertionError):
        run(range(100))
