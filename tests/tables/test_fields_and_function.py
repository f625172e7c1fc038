"""Indexes on fields and then a function, which may be local."""

import json
from typing import Any

import pytest

import nokv
from nokv.tables._sync.check import check
from nokv.tables.definition import Layout
from nokv.testing import ManualClock, MemoryClient
from tests.tables.support import User, assert_correct, ids

LOWER = nokv.Index("city", lambda user: user.email.lower(), unique=True, local=True)


def declared(db: MemoryClient, **indexes: Any) -> Any:
    return nokv.Table(db, "users", nokv.Json(User), key=("city", "id"), indexes=indexes)


def created(db: MemoryClient, **indexes: Any) -> Any:
    table = declared(db, **indexes)
    table.create()
    return table


def test_a_computed_value_is_unique_within_its_partition(db: MemoryClient, clock: ManualClock) -> None:
    created(db).put_many([User(1, "Ada"), User(2, "ADA", "Rome")], ttl=10)
    users = created(db, lower=LOWER)

    with pytest.raises(nokv.UniqueError):
        users.put(User(3, "ada"))
    assert ids(users.find("lower", "Oslo", prefix="a")) == [1]
    assert ids(declared(db).find("lower", nokv.AnyOf("Oslo", "Rome"), "ada")) == [1, 2]
    with pytest.raises(TypeError, match="has the type str"):
        users.find("lower", "Oslo", 1).all()
    clock.advance(11)
    users.put(User(3, "ada"))
    assert_correct(users)
    with db.snapshot() as snapshot:
        assert check(snapshot, Layout("users")).ok


def test_the_partition_key_is_the_prefix_of_records_and_local_entries(db: MemoryClient) -> None:
    users = created(db, lower=LOWER)
    users.put_many([User(1, "a"), User(2, "b", "Oslo2"), User(3, "c", "Osl")])

    assert len(list(db.scan(prefix=users.partition_key("Oslo")))) == 2
    with pytest.raises(TypeError, match="has the type str"):
        users.partition_key(1)


@pytest.mark.parametrize("local", [False, True])
def test_each_and_descending_apply_to_the_result_of_the_function(db: MemoryClient, local: bool) -> None:
    def letters(user: User) -> list[tuple[str, int]]:
        return [(letter, user.id) for letter in user.email]

    users = created(db, letters=nokv.Index("city", "age", letters, each=True, descending=["age", 1], local=local))
    users.put_many([User(1, "ab"), User(2, "b"), User(3, "c", age=40), User(4, "")])

    assert ids(users.find("letters", "Oslo")) == [3, 1, 2, 1]
    assert ids(users.find("letters", "Oslo", 30, "b", start=2)) == [2]
    assert_correct(users)


def test_a_program_with_no_function_or_another_function_is_refused(db: MemoryClient) -> None:
    created(db, lower=LOWER).put(User(1, "Ada"))

    with pytest.raises(nokv.TableError, match="does not declare"):
        declared(db).put(User(2, "Bob"))
    with pytest.raises(nokv.TableError):
        created(db, lower=nokv.Index("city", lambda user: user.email.upper(), unique=True, local=True))


def test_plan_reports_that_older_writers_lack_the_function(db: MemoryClient) -> None:
    created(db)

    obstacles = "\n".join(declared(db, lower=LOWER).plan().obstacles)

    assert "older writers lack the function" in obstacles
    assert "add Migration(changes=())" in obstacles


def test_a_dropped_index_stays_dropped_in_a_form_that_older_clients_read(db: MemoryClient) -> None:
    created(db, lower=LOWER).drop_index("lower")

    ((dropped,),) = json.loads(db.get(Layout("users").annex))["dropped"].values()
    again = declared(db, lower=LOWER)
    again.create(require_unique=False)

    assert dropped.keys() == {"fields", "unique", "version", "state"}
    assert again.index_states() == {}
