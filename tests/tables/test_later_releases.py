"""A release follows earlier releases that have removed fields, changed code, or were rolled back."""

from dataclasses import dataclass, field, make_dataclass
from unittest.mock import patch

import pytest

import nokv
from nokv.tables._sync import check
from tests.tables.support import assert_correct

pytestmark = pytest.mark.parametrize("db", ["one region"], indirect=True)


def record(**defaults):
    """A record type with an id and these fields. `...` stands for a string without a default."""
    fields = [(name, str) if one is ... else (name, type(one), field(default=one)) for name, one in defaults.items()]
    return make_dataclass("Record", [("id", int), *fields])


def declared(db, kind, step=None, **indexes):
    return nokv.Table(db, "t", nokv.Json(kind), key="id", indexes=indexes, migrations={2: step} if step else {})


def started(db, kind, step=None, **indexes):
    table = declared(db, kind, step, **indexes)
    table.create()
    return table


# ---- another migration to the same version ---------------------------------------------------------------------------

Priced = record(name="", price=0)
TENFOLD = nokv.Migration(lambda row: row | {"price": row["price"] * 10}, changes=["price"])


def with_a_record_of_each_version(db, *, has_plan):
    started(db, Priced).put_many([Priced(1, "one", 1), Priced(2, "two", 2)])
    table = declared(db, Priced, TENFOLD)
    assert not has_plan or table.plan().ok
    table.create()
    table.update(2, lambda one: one)


@pytest.mark.parametrize("has_plan", [False, True])
@pytest.mark.parametrize(
    ("kind", "other"),
    [
        (Priced, nokv.Migration(lambda row: row | {"price": row["price"] * 100}, changes=["price"])),
        (record(title="", price=0), nokv.Rename({"name": "title"})),
    ],
    ids=["edited", "replaced"],
)
def test_a_migration_with_other_results_is_refused_if_records_of_its_version_exist(db, kind, other, has_plan):
    with_a_record_of_each_version(db, has_plan=has_plan)
    table = declared(db, kind, other)

    assert not table.plan().ok
    for call in (table.create, table.migrate):
        with pytest.raises(nokv.TableError, match="has run a migration to version 2"):
            call()
    assert [one.price for one in started(db, Priced, TENFOLD).scan()] == [10, 20]


def test_a_migration_with_changes_is_refused_if_a_variable_changes_its_results(db):
    def scaled(factor):
        return nokv.Migration(lambda row: row | {"price": row["price"] * factor}, changes=["price"])

    started(db, Priced).put_many([Priced(1, "one", 1), Priced(2, "two", 2)])
    started(db, Priced, scaled(10)).update(2, lambda one: one)

    with pytest.raises(nokv.TableError, match="has run a migration to version 2"):
        started(db, Priced, scaled(100))
    assert [one.price for one in started(db, Priced, scaled(10)).scan()] == [10, 20]


def test_a_migration_with_changes_may_be_edited_if_it_keeps_its_results(db):
    with_a_record_of_each_version(db, has_plan=False)

    table = started(db, Priced, nokv.Migration(lambda row: row | {"price": 5 * row["price"] * 2}, changes=["price"]))
    table.migrate()

    assert [one.price for one in table.scan()] == [10, 20]


# ---- removed and renamed fields --------------------------------------------------------------------------------------


def test_an_indexed_field_can_be_removed_after_it_has_got_a_default(db):
    first, last = record(channel=...), record()
    started(db, first, channel=nokv.Index("channel")).put(first(1, "shop"))
    second = started(db, record(channel="web"), channel=nokv.Index("channel"))

    started(db, last).put(last(2))

    assert [(one.id, one.channel) for one in second.find("channel", "web")] == [(2, "web")]
    assert_correct(second)


def test_a_plan_reports_a_unique_index_whose_field_the_release_lacks(db):
    old = started(db, record(code=""), code=nokv.Index("code", unique=True))
    new = declared(db, record())

    assert "unique index 'code'" in new.plan().obstacles[0]
    old.drop_index("code")
    assert new.plan().older_can_continue


def test_a_field_that_an_earlier_release_has_removed_blocks_no_migration(db):
    first, second = record(name="", note=""), record(name="")
    started(db, first).put(first(1, "one", "kept"))
    started(db, second)

    mistyped = declared(db, record(title=""), nokv.Rename({"name": "titel"}))
    assert "lacks after the migrations (titel)" in mistyped.plan().refusals[0]
    table = started(db, record(title=""), nokv.Rename({"name": "title"}))
    table.migrate()

    assert table.get(1).title == "one"


def test_an_index_on_a_new_field_with_the_name_of_a_renamed_field_waits_for_the_migration(db):
    old, new = record(name=""), record(title="", name="new")
    started(db, old).put(old(1, "old"))
    table = declared(db, new, nokv.Rename({"name": "title"}), name=nokv.Index("name"))

    plan = table.plan()
    table.create()
    table.migrate()

    assert plan.waiting == ("name",) and "writes fail until migrate()" in plan.obstacles[0]
    assert table.find("name", "new").all() == [new(1, "old", "new")]
    assert_correct(table)


# ---- a wrong statement that a new validator gives equal values -------------------------------------------------------


@dataclass
class Lowered:
    id: int
    email: str

    def __post_init__(self):
        self.email = self.email.lower()


def test_migrate_names_a_record_that_the_old_release_has_indexed_without_a_new_validator(db):
    plain = record(email=...)
    old = started(db, plain, email=nokv.Index("email"))
    new = started(db, Lowered, email=nokv.Index("email", revision=1))
    old.put(plain(1, "Bob"))

    with pytest.raises(nokv.TableError, match="disagrees with this program about the record 1"):
        new.migrate()
    new.drop_index("email")
    new.create()
    new.migrate()

    assert new.find("email", "bob").all() == [Lowered(1, "bob")]


def test_a_user_of_some_partitions_leaves_the_comparison_beside_a_new_validator_to_others(db):
    plain = record(email=...)
    old = started(db, plain, email=nokv.Index("email"))
    new = started(db, Lowered, email=nokv.Index("email", revision=1))
    old.put(plain(1, "Bob"))

    with patch.object(check, "Walk", side_effect=nokv.PermissionDeniedError("refused")):
        new.migrate()

    with pytest.raises(nokv.TableError, match="disagrees with this program about the record 1"):
        new.migrate()
