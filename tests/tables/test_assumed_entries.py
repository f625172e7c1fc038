"""A write in a transaction that takes no new unique value does not read its entries.

Its commit checks the entries that it changes, and those of doubtful indexes.
"""

from collections.abc import Callable

import pytest
from msgspec.structs import force_setattr, replace

import nokv
from nokv.testing import ManualClock, MemoryClient
from tests.tables.support import EMAIL, PLACE, User, Users, assert_correct, ids, users_with

ADA, BOB = User(1, "ada"), User(2, "bob")


def entry_of(db: nokv.Client, index: bytes) -> tuple[bytes, bytes]:
    """The first entry of an index."""
    key, value = next(db.scan(prefix=b"_table/users/i/%s/" % index))
    return key, value


def lose_entry(db: nokv.Client, index: bytes) -> None:
    db.delete(entry_of(db, index)[0])


def misplace_entry(db: nokv.Client, index: bytes) -> None:
    key, value = entry_of(db, index)
    db.delete(key)
    db.put(key.replace(b"ada", b"eve").replace(b"Oslo", b"Rome"), value)


@pytest.mark.parametrize("isolation", ["snapshot", "serializable"])
@pytest.mark.parametrize("damage", [lose_entry, misplace_entry])
def test_the_commit_repairs_entries_without_a_second_run_of_the_function(
    db: MemoryClient, users: Users, damage: Callable[[nokv.Client, bytes], None], isolation: str
) -> None:
    users.put_many([ADA, BOB, User(3, "cy")])
    damage(db, b"place")
    runs = []

    def change(tx: nokv.Txn) -> None:
        runs.append(tx)
        tx.add(b"changes")
        users.on(tx).put(replace(users.on(tx).get(1), age=31))
        users.on(tx).put(replace(users.on(tx).get(2), age=32))
        assert users.on(tx).delete(3)

    db.run(change, isolation=isolation)

    assert [tx.outcome for tx in runs] == ["committed"] and db.get(b"changes") == b"1"
    assert [user.age for user in users.find("place", "Oslo")] == [31, 32]
    assert_correct(users)


@pytest.mark.parametrize("damage", [lose_entry, misplace_entry])
def test_only_a_put_on_a_client_repairs_an_entry_that_it_keeps(
    db: MemoryClient, users: Users, damage: Callable[[nokv.Client, bytes], None]
) -> None:
    users.put(ADA)
    damage(db, b"email")

    db.run(lambda tx: users.on(tx).put(replace(ADA, age=31)))
    assert users.get(1).age == 31 and not users.check().ok

    users.put(replace(ADA, age=32))
    assert_correct(users)


@pytest.mark.parametrize("damage", [lose_entry, misplace_entry])
def test_a_delete_checks_all_entries(
    db: MemoryClient, users: Users, damage: Callable[[nokv.Client, bytes], None]
) -> None:
    users.put_many([ADA, BOB])
    damage(db, b"email")
    assert db.run(lambda tx: users.on(tx).delete(1))
    assert_correct(users)


def test_the_commit_repairs_a_kept_entry_of_a_doubtful_index(db: MemoryClient) -> None:
    class Lowered(User):
        def __post_init__(self) -> None:
            force_setattr(self, "city", self.city.lower())

    table = nokv.Table(db, "users", nokv.Json(Lowered), key="id", indexes={"city": nokv.Index("city")})
    table.create()
    table.put(Lowered(1, "ada"))
    lose_entry(db, b"city")

    db.run(lambda tx: table.on(tx).put(Lowered(1, "eve")))

    assert table.find("city", "oslo").all() == [Lowered(1, "eve")] and table.check().ok


def test_a_repair_does_not_undo_a_later_write_that_keeps_all_entries(db: MemoryClient) -> None:
    indexes = {"tag": nokv.Index("tags", each="tags"), "city": nokv.Index("city")}
    table = nokv.Table(db, "users", nokv.Json(dict), key="id", indexes=indexes)
    table.create()
    table.put({"id": 1, "city": "Oslo", "tags": ["a"]})
    lose_entry(db, b"tag")

    with db.begin() as tx:
        table.on(tx).put({"id": 1, "city": "Oslo", "tags": []})
        table.on(tx).put(last := {"id": 1, "city": "Oslo", "tags": [], "age": 3})

    assert table.get(1) == last and table.check().ok


def test_a_repair_keeps_the_record_as_it_was_put(db: MemoryClient) -> None:
    table = nokv.Table(db, "users", nokv.Json(dict), key="id", indexes={"place": PLACE})
    table.create()
    table.put({"id": 1, "city": "Oslo", "age": 1})
    lose_entry(db, b"place")

    with db.begin() as tx:
        table.on(tx).put(record := {"id": 1, "city": "Oslo", "age": 2})
        record["age"] = 3

    assert table.find("place", "Oslo", 2).all() == [record | {"age": 2}] and table.check().ok


def test_a_new_unique_value_is_refused_by_the_put(db: MemoryClient, users: Users) -> None:
    users.put_many([ADA, BOB])
    with db.begin() as tx:
        users.on(tx).put(replace(ADA, age=31))
        with pytest.raises(nokv.UniqueError):
            users.on(tx).put(replace(ADA, email="bob"))
    assert users.scan().all() == [replace(ADA, age=31), BOB]
    assert_correct(users)


@pytest.mark.parametrize("call", ["find", "count", "insert", "put"])
def test_later_calls_of_the_transaction_see_the_repaired_entries(db: MemoryClient, users: Users, call: str) -> None:
    users.put(ADA)
    lose_entry(db, b"email")

    with db.begin() as tx:
        (table := users.on(tx)).put(replace(ADA, age=31))
        if call in ("insert", "put"):
            with pytest.raises(nokv.UniqueError):
                getattr(table, call)(User(2, "ada"))
        else:
            assert table.find("email").count() == 1 if call == "count" else ids(table.find("email", "ada")) == [1]

    assert_correct(users)


def test_a_transaction_whose_repair_has_failed_writes_nothing(db: MemoryClient, users: Users) -> None:
    users.put_many([ADA, BOB])
    key, _ = entry_of(db, b"email")
    db.put(key, db.get(key.replace(b"ada", b"bob")))
    before = dict(db.scan())

    with pytest.raises(nokv.UniqueError), db.begin() as tx:
        users.on(tx).put(replace(ADA, age=31))
        with pytest.raises(nokv.UniqueError):
            users.on(tx).find("email").all()

    assert tx.outcome == "rolled_back" and dict(db.scan()) == before


def test_a_record_that_expires_before_the_commit_is_a_conflict(
    db: MemoryClient, users: Users, clock: ManualClock
) -> None:
    users.put(ADA, ttl=1)
    with pytest.raises(nokv.ConflictError, match="has expired"), db.begin() as tx:
        users.on(tx).put(replace(users.on(tx).get(1), age=31), ttl=None)
        clock.advance(2)
    assert_correct(users)


def test_a_concurrent_write_of_the_record_is_a_conflict(db: MemoryClient, users: Users) -> None:
    users.put(ADA)
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        users.on(tx).put(replace(ADA, age=31))
        users.on(db).put(replace(ADA, email="eve", age=32))
    assert_correct(users)


def test_an_index_on_a_function_that_has_changed_is_refused_by_the_put(db: MemoryClient) -> None:
    users = users_with(db, email=EMAIL, half=nokv.Index(lambda user: user.age // 2))
    users.create()
    users.put(ADA)
    lose_entry(db, b"half")
    with db.begin() as tx, pytest.raises(nokv.TableError, match="does not have the record"):
        users.on(tx).put(replace(ADA, age=31))
