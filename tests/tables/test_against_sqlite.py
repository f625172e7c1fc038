"""Two versions of a program share a table, which is compared with SQLite.

The second version renames a field and adds one. SQLite has the records with the names of the second version. It
evaluates each index as a query, which also decides which writes and builds fail. The primary key may begin with a
shop, and the indexes that begin with it may then be local.
"""

import json
import sqlite3
from contextlib import closing, suppress
from dataclasses import make_dataclass
from datetime import date, time
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

import nokv
from nokv.tables import bounds
from nokv.tables._sync import batches, catalog, merges, samples, selection, writes
from nokv.tables._sync.check import check
from nokv.tables.definition import Annex, Layout
from nokv.tables.indexers import Indexers
from nokv.tables.records.codec import RecordCodec
from nokv.tables.releases import declaration
from nokv.tables.releases.trial import Trial
from nokv.testing import ManualClock, MemoryClient

VALUES: dict[Any, list[Any]] = {
    int: [-1, 0, 2, 10],
    float: [-0.5, 0.0, 2.5, 1e20],
    str: ["", "a", "ab", "b"],
    date: [date(2029, 12, 31), date(2030, 1, 1)],
    time: [time(0), time(9, 30), time(23, 59, 59)],
    UUID: [UUID(int=1), UUID(int=2), UUID(int=1 << 127)],
    tuple[int, ...]: [(), (1,), (1, 2), (2,)],
}
TAGS = ["x", "y", "z"]
SHOPS = ["", "s", "s", "s", "s\1", "s\1"]
"""By the id of the record."""
OLD_NAMES = {"id": "id", "b": "a", "c": "c", "tags": "tags", "shop": "shop"}
"""The fields that the first version has, by their names in the second one."""


class Spec(NamedTuple):
    """An index on the fields of the second version."""

    fields: tuple[str, ...]
    unique: bool
    descending: tuple[str, ...]
    only_state: int | None
    local: bool = False

    def declared(self, names: dict[str, str]) -> nokv.Index[Any]:
        return nokv.Index(
            *(names.get(field, field) for field in self.fields),
            unique=self.unique,
            descending=[names.get(field, field) for field in self.descending],
            each="tags" if "tags" in self.fields else None,
            where=None if self.only_state is None else {"state": self.only_state},
            local=self.local,
        )

    @property
    def entries(self) -> str:
        """The query for the primary key and the columns of all entries."""
        columns = ", ".join(f"{'tag.value' if one == 'tags' else one} AS {one}" for one in self.fields)
        where = "" if self.only_state is None else f"WHERE state = {self.only_state}"
        tags = ", json_each(tags) AS tag" if "tags" in self.fields else ""
        return f"SELECT DISTINCT records.id AS id, {columns} FROM records{tags} {where}"


@st.composite
def specs(draw: st.DrawFn) -> Spec:
    fields = tuple(draw(st.lists(st.sampled_from(["b", "c", "tags", "state"]), min_size=1, max_size=2, unique=True)))
    descending = tuple(field for field in fields if draw(st.booleans()))
    unique, only_state = draw(st.sampled_from([False, False, True])), draw(st.sampled_from([None, None, 1]))
    local = draw(st.booleans())
    return Spec(("shop", *fields) if local else fields, unique, descending, only_state, local)


def in_sql(value: Any) -> Any:
    """A value with the same order."""
    if isinstance(value, list):
        return json.dumps(value)
    if isinstance(value, tuple):
        return bytes(value)
    return value if isinstance(value, int | float | str | None) else str(value)


class TableAsSqlite(RuleBasedStateMachine):
    @initialize(
        types=st.tuples(*[st.sampled_from(list(VALUES))] * 2),
        codec=st.sampled_from([nokv.Json, nokv.Msgpack]),
        make=st.sampled_from([msgspec.defstruct, make_dataclass]),
        splits=st.sampled_from([(), (b"_table/t/i/", b"_table/t/r/"), (b"_table/t/r/\x21s\0\1\1",)]),
        key=st.sampled_from([("shop", "id"), ("shop", "id"), ("id",)]),
        first=specs(),
        data=st.data(),
    )
    def begin(self, types: Any, codec: Any, make: Any, splits: Any, key: Any, first: Spec, data: st.DataObject) -> None:
        self.clock, self.sql = ManualClock(), sqlite3.connect(":memory:", isolation_level=None)
        self.db = MemoryClient(splits=splits, clock=self.clock)
        self.sql.execute("CREATE TABLE records (id PRIMARY KEY, b, c, tags, shop, state, expires)")
        self.types = {"id": int, "b": types[0] | None, "c": types[1], "tags": list[str], "shop": str}
        self.values = {"b": [None, *VALUES[types[0]]], "c": VALUES[types[1]], "tags": TAGS, "state": [0, 1]}
        self.values["shop"] = sorted(set(SHOPS))
        self.make, self.codec, self.key = make, codec, key
        self.kinds = {
            1: make("Old", [(OLD_NAMES[name], kind) for name, kind in self.types.items()]),
            2: make("New", [*self.types.items(), ("state", int, 0)]),
        }
        self.indexes: dict[str, Spec] = {}
        self.dropped: dict[str, Spec] = {}
        self.versions, self.now = [1, 2], 0
        self.programs = {version: self.started(version, {}) for version in self.versions}
        self.add_index(first)
        for _ in range(4):
            self.write(data, "put", None)

    def started(self, version: int, indexes: dict[str, Spec]) -> nokv.Table[int, Any]:
        declared = {name: spec.declared(OLD_NAMES if version == 1 else {}) for name, spec in indexes.items()}
        migrations = {} if version == 1 else {2: nokv.Rename({"a": "b"})}
        table = nokv.Table(
            self.db, "t", self.codec(self.kinds[version]), key=self.key, indexes=declared, migrations=migrations
        )
        table.create(require_unique=False)  # dropped indexes stay dropped
        return table

    def primary(self, key: int) -> Any:
        return (SHOPS[key], key) if "shop" in self.key else key

    def row_of(self, record: Any) -> tuple[Any, ...]:
        names = OLD_NAMES.values() if isinstance(record, self.kinds[1]) else (*OLD_NAMES, "state")
        return tuple(in_sql(getattr(record, name)) for name in names)

    def duplicates(self, spec: Spec) -> int:
        known = " AND ".join(f"{field} IS NOT NULL" for field in spec.fields)
        query = f"SELECT 1 FROM ({spec.entries}) WHERE {known} GROUP BY {', '.join(spec.fields)} HAVING count(*) > 1"
        return len(self.sql.execute(query).fetchall()) if spec.unique else 0

    # ---- records

    @rule(data=st.data(), call=st.sampled_from(["put", "insert", "update"]), ttl=st.sampled_from([None, None, 15]))
    def write(self, data: st.DataObject, call: str, ttl: int | None) -> None:
        version, key = data.draw(st.sampled_from(self.versions)), data.draw(st.integers(0, 5))
        b, c, state = (data.draw(st.sampled_from(self.values[name])) for name in ("b", "c", "state"))
        record = self.kinds[version](
            key, b, c, data.draw(st.lists(st.sampled_from(TAGS), max_size=3)), SHOPS[key], *[state][: version - 1]
        )
        old = self.sql.execute("SELECT state, expires FROM records WHERE id = ?", (key,)).fetchone()
        self.sql.execute("BEGIN")
        if old or call != "update":
            expires = old[1] if call == "update" else ttl and self.now + ttl
            row = (*self.row_of(record), old[0] if old else 0)[:6]
            self.sql.execute("REPLACE INTO records VALUES (?, ?, ?, ?, ?, ?, ?)", (*row, expires))
        is_refused = bool(old and call == "insert") or any(map(self.duplicates, self.indexes.values()))
        self.sql.execute("ROLLBACK" if is_refused else "COMMIT")
        table = self.programs[version]

        def send(target: Any) -> None:
            if call == "update":
                table.on(target).update(self.primary(key), lambda _old: record)
            else:
                getattr(table.on(target), call)(record, ttl=ttl)

        try:
            self.db.run(send) if data.draw(st.booleans()) else send(self.db)
        except nokv.UniqueError:
            assert is_refused
        else:
            assert not is_refused

    @rule(data=st.data(), key=st.integers(0, 5))
    def delete(self, data: st.DataObject, key: int) -> None:
        existed = self.sql.execute("DELETE FROM records WHERE id = ?", (key,)).rowcount
        assert self.programs[data.draw(st.sampled_from(self.versions))].delete(self.primary(key)) == bool(existed)

    @rule()
    def wait(self) -> None:
        self.clock.advance(10)
        self.now += 10
        self.sql.execute("DELETE FROM records WHERE expires <= ?", (self.now,))

    def selection(self, data: st.DataObject) -> tuple[Any, list[Any]]:
        """A function that makes a lookup on a client or transaction, and the rows of its entries."""
        name = data.draw(st.sampled_from(sorted(self.indexes)))
        spec, reverse = self.indexes[name], data.draw(st.booleans())
        table = self.programs[data.draw(st.sampled_from(self.versions))]
        used = spec.fields[: data.draw(st.integers(0, len(spec.fields)))]
        equal, conditions, arguments, options = [], [], [], {}
        for field in used:
            value = st.sampled_from(self.values[field])
            given = data.draw(value | st.lists(value, max_size=4))
            choices = given if isinstance(given, list) else [given]
            equal.append(nokv.AnyOf(*given) if isinstance(given, list) else given)
            conditions.append(f"({' OR '.join([f'entry.{field} IS ?'] * len(choices)) or 0})")
            arguments += map(in_sql, choices)
        rejected = data.draw(st.sampled_from([None, None, *self.values["c"]]))
        conditions.append("records.c IS NOT ?")
        arguments.append(in_sql(rejected))
        for field in spec.fields[len(used) : len(used) + 1]:
            for option, operator in (("start", ">="), ("end", "<")):
                if (bound := data.draw(st.sampled_from([None, None, *self.values[field]]))) is not None:
                    options[option] = bound
                    conditions.append(f"entry.{field} {operator} ?")
                    arguments.append(in_sql(bound))
        remaining = (*spec.fields[len(used) :], "id")
        order = [f"entry.{one} {'DESC' if (one in spec.descending) != reverse else ''}" for one in remaining]
        if spec.declared({}).definition.is_flat and not used:  # its stored format has the empty tuple before None
            order.insert(0, f"entry.{spec.fields[0]} IS x'' {'' if reverse else 'DESC'}")
        expected = self.sql.execute(
            f"SELECT records.* FROM ({spec.entries}) AS entry JOIN records USING (id) "
            f"WHERE {' AND '.join(conditions)} GROUP BY {', '.join(f'entry.{one}' for one in remaining)} "
            f"ORDER BY {', '.join(order)}",
            arguments,
        ).fetchall()

        def find(target: Any) -> Any:
            found = table.on(target).find(name, *equal, **options, reverse=reverse)
            return found if rejected is None else found.filter(lambda record: record.c != rejected)

        return find, expected

    @precondition(lambda self: self.indexes)
    @rule(data=st.data(), call=st.sampled_from(["update", "update", "loop", "delete"]), in_transaction=st.booleans())
    def change_selection(self, data: st.DataObject, call: str, in_transaction: bool) -> None:
        """Each value of `c` becomes the next one, so a second change of a record would show."""
        find, rows = self.selection(data)
        following = dict(zip(self.values["c"], self.values["c"][1:] + self.values["c"][:1], strict=True))
        in_rows = {in_sql(old): in_sql(new) for old, new in following.items()}
        keys = [row[0] for row in rows]
        if call != "loop":  # a loop fetches these few entries at once, so it meets a record for each of its tags
            keys = list(dict.fromkeys(keys))
        has_unique = any(spec.unique and "c" in spec.fields for spec in self.indexes.values())
        if call == "loop" and has_unique:  # each of its writes checks the unique values
            return
        self.sql.execute("BEGIN")
        for key in keys:
            (c,) = self.sql.execute("SELECT c FROM records WHERE id = ?", (key,)).fetchone()
            query = "DELETE FROM records" if call == "delete" else "UPDATE records SET c = :c"
            self.sql.execute(f"{query} WHERE id = :id", {"id": key, "c": in_rows[c]})
        is_refused = any(map(self.duplicates, self.indexes.values()))
        self.sql.execute("ROLLBACK" if is_refused else "COMMIT")

        def change(record: Any) -> None:
            record.c = following[record.c]

        def send(target: Any) -> int:
            if call == "loop":
                table = self.programs[2].on(target)
                return sum(table.update(self.primary(one.id), change) is not None for one in find(target))
            return int(find(target).delete() if call == "delete" else find(target).update(change))

        try:
            count = self.db.run(send) if in_transaction or has_unique or call == "loop" else send(self.db)
        except nokv.UniqueError:
            assert is_refused
        else:
            assert not is_refused and count == len(keys)

    @precondition(lambda self: self.indexes)
    @rule(data=st.data(), size=st.integers(1, 2))
    def look_up(self, data: st.DataObject, size: int) -> None:
        find, expected = self.selection(data)
        found = find(self.db)
        pages = [found.page(size)]
        while pages[-1].next_token:
            assert len(pages) <= len(SHOPS) * len(TAGS)
            pages.append(found.page(size, after=pages[-1].next_token))
        rows = list(map(self.row_of, found))
        assert rows == [self.row_of(record) for page in pages for record in page.records]
        assert len(rows) == found.count() == len(expected)
        assert found.first() == next(iter(found), None)
        assert rows == [wanted[: len(row)] for row, wanted in zip(rows, expected, strict=True)]

    # ---- releases

    @rule(spec=specs())
    def add_index(self, spec: Spec) -> None:
        name = f"i{len(self.indexes) + len(self.dropped)}"
        spec = spec._replace(local=spec.local and "shop" in self.key)
        # Only a program that has the type of a tuple can read it, so the second version would wait for the migration.
        waits = 1 in self.versions and any(isinstance(self.values[field][-1], tuple) for field in spec.fields)
        if waits and ("state" in spec.fields or spec.only_state):
            return
        try:
            if waits:
                self.programs[1] = self.started(1, {name: spec})
            self.programs[2] = self.started(2, self.indexes | {name: spec})
        except nokv.UniqueError as error:
            assert len(error.duplicates) == self.duplicates(spec) > 0
        else:
            assert not self.duplicates(spec)
            self.indexes[name] = spec
        self.restart()

    @precondition(lambda self: self.indexes)
    @rule(data=st.data())
    def drop_index(self, data: st.DataObject) -> None:
        name = data.draw(st.sampled_from(sorted(self.indexes)))
        assert self.started(2, {}).drop_index(name)
        self.dropped[name] = self.indexes.pop(name)
        self.restart()

    def restart(self) -> None:
        """Start a process that declares all indexes that have ever existed."""
        assert self.started(2, self.dropped | self.indexes).index_states() == dict.fromkeys(self.indexes, "ready")

    @rule(mistake=st.sampled_from(["list", "function", "key type"]))
    def release_with_a_mistake(self, mistake: str) -> None:
        kind = self.make("Wrong", [("id", str), ("shop", str)]) if mistake == "key type" else self.kinds[2]
        indexes = {"list": {"bad": nokv.Index("tags")}, "function": {"bad": nokv.Index(lambda one: one.tags[0])}}
        migrations = {2: nokv.Rename({"a": "b"})}
        table = nokv.Table(
            self.db, "t", self.codec(kind), key=self.key, indexes=indexes.get(mistake), migrations=migrations
        )
        with suppress(nokv.UsageError, nokv.RecordError, nokv.TableError):
            table.create()
            assert mistake == "function"
            table.drop_index("bad")
        self.restart()

    @precondition(lambda self: self.now)
    @rule(crashes=st.booleans())
    def migrate(self, crashes: bool) -> None:
        self.versions = [2]
        with suppress(ZeroDivisionError):
            self.programs[2].migrate(on_progress=lambda _progress: 1 / (not crashes))
        with pytest.raises(nokv.TableError, match="update the program"):
            self.programs[1].delete(self.primary(0))
        self.release_with_a_mistake("key type")  # now no trial of a migration can refuse it

    def teardown(self) -> None:
        if not hasattr(self, "programs"):
            return
        with self.db, self.db.snapshot() as snapshot:
            stored = self.sql.execute("SELECT id, b, c, tags, shop, state FROM records ORDER BY id").fetchall()
            self.sql.close()
            assert list(map(self.row_of, self.programs[2].scan())) == stored
            assert self.programs[2].check().ok and check(snapshot, Layout("t")).ok


class TuplesAsSqlite(TableAsSqlite):
    """Begins with an index on two tuples, which few of the other examples have."""

    @initialize(data=st.data())
    def begin(self, data: st.DataObject) -> None:
        first = Spec(("c", "b"), unique=False, descending=(), only_state=None)
        super().begin([tuple[int, ...]] * 2, nokv.Json, msgspec.defstruct, (), ("id",), first, data)


def run(examples: int, machine: type[TableAsSqlite] = TableAsSqlite, *, has_fault: bool = False) -> None:
    """The search for a planted fault uses fixed examples, because others could miss the fault."""
    phases = [Phase.generate] if has_fault else [Phase.generate, Phase.shrink]
    options = {"derandomize": has_fault, "suppress_health_check": list(HealthCheck)}
    chosen = settings(
        max_examples=examples, stateful_step_count=30, phases=phases, report_multiple_bugs=False, **options
    )
    run_state_machine_as_test(machine, settings=chosen)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "BATCH_RECORDS", 2)
    monkeypatch.setattr(writes, "PART_RECORDS", 2)
    monkeypatch.setattr(merges, "PAGE_MIN", 1)
    monkeypatch.setattr(selection, "REJECTED_MIN", 1)
    monkeypatch.setattr(selection, "REJECTED_PER_RECORD", 1)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [25, pytest.param(500, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_a_table_behaves_like_sqlite(examples: int) -> None:
    run(examples)


@pytest.mark.slow
def test_an_index_on_tuples_behaves_like_sqlite() -> None:
    run(5, TuplesAsSqlite)


def nothing(*_arguments: object) -> None:
    return None


PLANTED = {
    "a failed build stays": [(catalog, "_begin_rollback", lambda *_arguments: [])],
    "the record type is not checked": [(declaration, "_check_declaration", nothing), (catalog, "entries_of", nothing)],
    "a dropped index returns": [(Annex, "after_drop", lambda annex, *_arguments: annex)],
    "the type of the key may change": [(Indexers, "check_types", nothing), (samples, "check_key_types", nothing)],
    "a tuple is taken for several fields": [(bounds, "_columns", lambda *given: bounds.values.columns_of(given[-1]))],
    "a page of AnyOf repeats a record": [(merges.MergedCursor, "_is_ahead", lambda *_arguments: True)],
    "a page ignores its filter": [(selection.Selection, "_verdict", lambda *_arguments: "returned")],
    "unknown fields are erased": [(RecordCodec, "_merged", lambda _schema, body, *_old: body)],
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("fault", PLANTED)
def test_the_comparison_finds_a_planted_fault(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hypothesis.core.global_force_seed", None)  # --hypothesis-seed conflicts with fixed examples
    for owner, name, replacement in PLANTED[fault]:
        monkeypatch.setattr(owner, name, replacement)
    with pytest.raises((AssertionError, nokv.NokvError, TypeError)):
        run(300, TuplesAsSqlite if "tuple" in fault else TableAsSqlite, has_fault=True)


# ---- changes of indexed values, and rollbacks ------------------------------------------------------------------------

STATES = ["1", "2", "3"]
CONVERSIONS: dict[str, dict[str, Any]] = {
    "same": {"1": "1", "2": "2", "3": "3"},
    "one value": {"1": "1", "2": "2", "3": "0"},
    "exchange": {"1": "2", "2": "1", "3": "3"},
    "type": {"1": 10, "2": 9, "3": 8},
}


class Release(NamedTuple):
    """A program with an indexed field `state`. Without a default, it lacks the field. SQLite has version 1."""

    default: str | None
    conversion: str = ""
    index_name: str = "state"
    changes: str | None = None

    def started(self, db: nokv.Client) -> tuple[nokv.Table[int, Any], Any]:
        up = CONVERSIONS[self.conversion or "same"]
        fields = [("state", type(up["1"]), up[self.default])] if self.default else []
        kind = msgspec.defstruct("Row", [("id", int), *fields])

        def convert(values: dict[Any, Any]) -> Any:
            return lambda row: row | {"state": values[row["state"]]} if "state" in row else row

        step = nokv.Migration(convert(up), convert({new: old for old, new in up.items()}), changes=self.changes)
        indexes = {self.index_name: nokv.Index("state")} if fields else {}
        table = nokv.Table(
            db, "t", nokv.Json(kind), key="id", indexes=indexes, migrations={2: step} if self.conversion else {}
        )
        table.create()
        return table, kind


def roll_out_and_back(seed: int, changes: str | None = None) -> None:
    """Releases start in any order. Each is refused, or finds the records of SQLite as long as it runs."""
    random = Random(seed)
    with MemoryClient(regions=1) as db, closing(sqlite3.connect(":memory:")) as sql:
        sql.execute("CREATE TABLE records (id PRIMARY KEY, state)")
        running = {one: one.started(db) for one in (Release(None), Release("1"))}
        for step in range(12):
            conversion = (Random(seed) if changes else random).choice(list(CONVERSIONS))  # such an edit may pass
            new = [
                Release(random.choice(STATES)),
                *(Release("1", conversion, one, changes) for one in ("state", "renamed")),
            ]
            release = random.choice([*new, random.choice(list(running))])
            try:
                running[release] = release.started(db)
            except nokv.TableError:
                assert release not in running
            release, key, state = random.choice(list(running)), random.randrange(4), random.choice(STATES)
            table, kind = running[release]
            value = CONVERSIONS[release.conversion or "same"][state]
            if release.index_name == "state" and value != state:
                with pytest.raises(nokv.RecordError, match="declare the index under a new name"):
                    table.put(kind(key, value))
            elif release.default:
                table.put(kind(key, value))
                sql.execute("REPLACE INTO records VALUES (?, ?)", (key, state))
            else:
                table.put(kind(key))
                sql.execute("INSERT OR IGNORE INTO records VALUES (?, '1')", (key,))
            if step == 11 and release.conversion:
                table.migrate()
                running = {release: running[release]}
            for one, (table, _) in running.items():
                for old, own in CONVERSIONS[one.conversion or "same"].items() if one.default else ():
                    expected = sql.execute("SELECT id, ? FROM records WHERE state = ? ORDER BY id", (own, old))
                    assert list(map(msgspec.structs.astuple, table.find(one.index_name, own))) == expected.fetchall()


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [12, pytest.param(300, marks=pytest.mark.soak)])
@pytest.mark.parametrize("changes", [None, "state"])
def test_each_change_of_indexed_values_is_refused_or_behaves_like_sqlite(seeds: int, changes: str | None) -> None:
    for seed in range(seeds):
        roll_out_and_back(seed, changes)


@pytest.mark.slow
@pytest.mark.parametrize("guard", [(Trial, "_refusals"), (Indexers, "changed_defaults")])
def test_the_rollouts_find_a_missing_guard(guard: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*guard, lambda *_, **__: [])
    with pytest.raises((AssertionError, nokv.NokvError)):
        for seed in range(100):
            roll_out_and_back(seed)
