"""Writes of records: constraints, transactions, expiry, record types."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Any
from uuid import UUID, uuid4

import pytest
from msgspec import Struct, field, structs

import nokv
from nokv.tables.inference import COMPILER
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient
from tests.client.spaces.zones import repeated_time
from tests.tables.support import EMAIL, User, Users, assert_correct, expiries, ids, users_with


def test_entries_follow_their_record(users: Users, db: MemoryClient) -> None:
    users.insert(User(1, "a"))
    users.put(User(1, "b", "Rome"))
    assert users.get(1) == users.find("email", "b").first() == User(1, "b", "Rome")
    assert users.find("email", "a").all() == users.find("place", "Oslo").all() == []
    assert users.get_many([2, 1]) == {1: User(1, "b", "Rome")}
    assert (users.delete(1), users.delete(1), users.get(1)) == (True, False, None)
    assert expiries(db) == []


def test_the_stored_format_is_the_documented_one(users: Users, db: MemoryClient) -> None:
    users.put(User(1, "a", "Oslo", None))
    assert re.sub(rb'"[0-9a-f]{16}"', b"HASH", db.get(b"_table/users/H", b"")) == (
        b'{"types":[{"version":1,"fields":{"id":[["int"],null,null,false,false,false],'
        b'"email":[["NoneType","str"],HASH,null,false,false,false],'
        b'"city":[["str"],HASH,null,false,false,false],'
        b'"age":[["NoneType","int"],HASH,null,false,false,false]},"root":["object"]}'
        b'],"passed":[HASH],"index_codes":{"email":HASH,"place":HASH},'
        b'"validators":{"%s1.0":{"age":[""],"city":[""],"email":[""],"id":[""]}}}' % COMPILER.encode()
    )
    db.delete(b"_table/users/H")
    one = b"\x13\x80\x00\x20"
    assert {key: re.sub(rb'(?<="created_ts":)\d+', b"1", value) for key, value in db.scan()} == {
        b"_table/users/": b'{"key":["id"],"codec":"json","indexes":{'
        b'"email":{"fields":["email"],"unique":true,"version":0,"state":"ready"},'
        b'"place":{"fields":["city","age"],"unique":false,"version":0,"state":"ready"}},'
        b'"state":"ready","created_ts":1}',
        b"_table/users/a": b'{"fields":{"city":{"types":["str"],"read_as":"stored","defaults":{"0":"Oslo"}},'
        b'"age":{"types":["number"],"read_as":"stored","defaults":{"0":30}},'
        b'"email":{"types":["str"],"read_as":"stored","defaults":{"0":null}},'
        b'"id":{"types":["number"],"read_as":"stored"}}}',
        b"_table/users/i/email/\x21a\x00\x01\x00": b"\x00" + one,
        b"_table/users/i/place/\x21Oslo\x00\x01\x01\x00" + one: b"\x00" + one,
        b"_table/users/r/" + one: b'{"id":1,"email":"a","city":"Oslo","age":null}',
    }


def test_a_violation_names_index_value_and_records(users: Users) -> None:
    users.put(User(1, "a"))
    with pytest.raises(nokv.UniqueError, match=r"\"email\" of table \"users\".* 1 and 2 .* 'a'") as caught:
        users.put(User(2, "a"))
    error = caught.value.copy()
    assert (error.table, error.index, error.value, error.keys) == ("users", "email", "a", (1, 2))
    with pytest.raises(nokv.UniqueError, match="primary key 1"):
        users.insert(User(1, "b"))
    with pytest.raises(nokv.UniqueError):
        users.put_many([User(3, "c"), User(4, "c")])
    assert users.scan().all() == [User(1, "a")]


def test_none_is_not_unique_and_can_be_found(users: Users) -> None:
    users.put_many([User(1), User(2), User(3, "a")])
    assert ids(users.find("email", None)) == [1, 2]


def test_records_exchange_unique_values_in_one_write_or_by_way_of_none(users: Users, db: MemoryClient) -> None:
    users.put_many([User(1, "a"), User(2, "b")])
    users.put_many([User(1, "b"), User(2, "a")])
    assert ids(users.find("email")) == [2, 1]
    with db.begin() as tx:
        for user in (User(1), User(2, "b"), User(1, "a")):
            users.on(tx).put(user)
    assert ids(users.find("email")) == [1, 2]
    assert_correct(users)


def test_of_two_concurrent_inserts_of_a_value_one_commits(users: Users, db: MemoryClient) -> None:
    def insert_first(tx: nokv.Txn) -> None:
        users.on(tx).insert(User(1, "a"))
        if tx.attempt == 1:
            users.on(db).insert(User(2, "a"))

    with pytest.raises(nokv.UniqueError):
        db.run(insert_first)
    assert ids(users.scan()) == [2]


def test_writers_of_different_records_and_counts_do_not_conflict(users: Users, db: MemoryClient) -> None:
    with db.begin(isolation="serializable") as tx:
        users.on(tx).insert(User(1, "a"))
        users.on(db).insert(User(2, "b"))
        assert users.count() == 1
    assert users.count() == 2


def test_a_write_that_keeps_the_index_values_writes_no_entry(users: Users, db: MemoryClient) -> None:
    users.put(User(1, "a"))
    with db.begin() as tx:
        users.on(tx).put(User(1, "a"))
        assert "1 keys written" in repr(tx)


@pytest.mark.parametrize(
    ("refused", "error"),
    [
        ([User(2, "x"), User(3, "a")], nokv.UniqueError),
        ([User(2, "x"), User(3, "y", "z" * 400)], nokv.LimitError),
        ([User(2, "x"), User(3, 5)], nokv.CodecError),  # type: ignore[arg-type]
        ([User(number) for number in range(2, 40)], nokv.LimitError),
    ],
)
def test_a_failed_write_leaves_nothing_in_its_transaction(
    users: Users, db: MemoryClient, refused: list[User], error: type[Exception]
) -> None:
    users.put_many([User(1, "a"), User(2, "b")])
    db._session.limits = structs.replace(db.limits, commit_keys_max=100)
    with db.begin() as tx:
        users.on(tx).delete(1), users.on(tx).put(User(0, "a"))
        with pytest.raises(error):
            users.on(tx).put_many(refused)
    assert users.scan().all() == [User(0, "a"), User(2, "b")]
    assert_correct(users)


def test_a_serializable_transaction_depends_on_a_violation_that_it_has_caught(users: Users, db: MemoryClient) -> None:
    users.put(User(1, "a"))
    with pytest.raises(nokv.ConflictError), db.begin(isolation="serializable") as tx:
        with pytest.raises(nokv.UniqueError):
            users.on(tx).put(User(2, "a"))
        tx.put(b"refusals", b"1")
        users.on(db).delete(1)


def test_a_long_value_is_refused_with_its_index_and_is_not_found(users: Users) -> None:
    with pytest.raises(nokv.LimitError, match=r'"email" of table "users", record 1: the value is too long'):
        users.put(User(1, "a" * 400))
    assert users.find("email", "a" * 1000).all() == []


@pytest.mark.parametrize(("first", "second"), [(None, 10), (5, 10), (20, 10), (5, None)])
def test_a_put_that_changes_only_the_ttl_changes_it_for_all_entries(
    users: Users, db: MemoryClient, first: float | None, second: float | None
) -> None:
    users.put(User(1, "a"), ttl=first)
    users.put(User(1, "a"), ttl=second)
    times = expiries(db)
    assert len(times) == 3 and len(set(times)) == 1 and bool(times[0]) == bool(second)


def test_a_record_can_keep_its_expiry(users: Users, db: MemoryClient, clock: ManualClock) -> None:
    users.put(User(1, "a"), ttl=10, keep_ttl=True)
    before = expiries(db)
    clock.advance(4)
    with db.begin() as tx:
        users.on(tx).put(User(1, "b"), keep_ttl=True)
        users.on(tx).put(User(1, "c"), ttl=99, keep_ttl=True)
        assert users.on(tx).ttl(1) == pytest.approx(6, abs=0.01)
    assert expiries(db) == before
    with db.snapshot() as snapshot:
        assert [users.ttl(1), users.on(snapshot).ttl(1), users.ttl(2)] == pytest.approx([6, 6, 0], abs=0.01)
    assert_correct(users)


@pytest.mark.parametrize("ttl", [None, 50])
def test_a_record_keeps_the_expiry_that_its_transaction_gave_it(
    users: Users, db: MemoryClient, ttl: float | None
) -> None:
    with db.begin() as tx:
        users.on(tx).put(User(1, "a"), ttl=5)
        users.on(tx).put(User(1, "a"), ttl=ttl)
        users.on(tx).put(User(1, "b"), ttl=7, keep_ttl=True)
        assert users.on(tx).ttl(1) == ttl
    assert users.ttl(1) == pytest.approx(ttl, abs=0.01)
    assert_correct(users)


def test_keeping_the_expiry_does_not_restore_a_record_that_expires_meanwhile(
    users: Users, db: MemoryClient, clock: ManualClock
) -> None:
    users.put(User(1, "a"), ttl=1)
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        users.on(tx).put(User(1, "b"), keep_ttl=True)
        clock.advance(2)


def test_a_conflict_names_the_record_or_the_index_value(users: Users, db: MemoryClient) -> None:
    for number, text in ((1, 'the record 1 of table "users"'), (3, "the value 'b' in index \"email\" of table")):
        with pytest.raises(nokv.ConflictError, match=text), db.begin() as tx:
            users.on(tx).put(User(number, "a" if number == 1 else "b"))
            users.on(db).put(User(1, city="Rome") if number == 1 else User(2, "b"))


def test_a_key_or_indexed_field_that_the_codec_does_not_keep_is_refused(db: MemoryClient) -> None:
    pydantic = pytest.importorskip("pydantic")

    class Model(pydantic.BaseModel):
        id: int
        fixed: str = pydantic.Field("", exclude=True)

    class Event(Struct):
        id: UUID
        at: datetime | None = None

    time_text: Any = "2030-01-01T00:00:00Z"
    id_text: Any = str(UUID(int=1))
    cases: list[tuple[Any, nokv.Index[Any], object, str]] = [
        (Model, nokv.Index("fixed"), Model(id=1, fixed="x"), "the field 'fixed' would not be read"),
        (Model, nokv.Index(lambda _model: uuid4()), Model(id=1), "different each time"),
        (dict, nokv.Index("at"), {"id": 1, "at": datetime(2030, 1, 1, tzinfo=UTC)}, "read back as '2030"),
        (Event, nokv.Index("at"), Event(uuid4(), time_text), "read back as datetime"),
        (Event, nokv.Index("at"), Event(id_text), "primary key: '0000"),
    ]
    for number, (kind, index, record, text) in enumerate(cases):
        table: nokv.Table[Any, Any] = nokv.Table(db, f"t{number}", nokv.Json(kind), key="id", indexes={"i": index})
        table.create()
        with pytest.raises(nokv.CodecError, match=text):
            table.put(record)


async def test_a_table_refuses_the_wrong_kind_of_client(users: Users, db: MemoryClient) -> None:
    async with AsyncMemoryClient() as other:
        with pytest.raises(TypeError, match="one of Client, Txn and Snapshot, not AsyncMemoryClient"):
            users_with(other)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="AsyncTable needs"):
        nokv.AsyncTable(db, "users", nokv.Json(User), key="id")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="not Table"):
        users.on(users)  # type: ignore[arg-type]


def test_an_expired_record_frees_its_unique_value(users: Users, clock: ManualClock) -> None:
    users.put(User(1, "a"), ttl=5)
    clock.advance(6)
    assert users.count() == users.find("place").count() == 0
    users.insert(User(2, "a"))
    users.insert(User(1, "b"))
    assert_correct(users)


def test_a_table_works_with_the_decorator_and_with_snapshots(users: Users, db: MemoryClient) -> None:
    @nokv.transactional
    def register(table: Users, *new: User) -> None:
        for user in new:
            table.insert(user)

    with db.snapshot() as before:
        register(users, User(1, "a"))
        with pytest.raises(nokv.UniqueError):
            register(users, User(2, "b"), User(3, "a"))
        assert (users.count(), users.on(before).find("email").count(), users.on(before).check().records) == (1, 0, 0)
        with pytest.raises(nokv.UsageError, match="read-only"):
            users.on(before).delete(1)


def test_a_watch_returns_decoded_keys_and_records(users: Users, clock: ManualClock) -> None:
    with users.watch(previous=True) as changes, users.watch(1) as of_one, nokv.deadline(10):
        users.put(User(12, "b"))
        users.put(User(1, "a"))
        users.delete(1)
        assert [(change.kind, change.key, change.value, change.previous) for change in map(next, [changes] * 3)] == [
            ("put", 12, User(12, "b"), None),
            ("put", 1, User(1, "a"), None),
            ("delete", 1, None, User(1, "a")),
        ]
        assert next(of_one).value == User(1, "a")


def test_dataclasses_pydantic_models_and_dicts_are_records(db: MemoryClient) -> None:
    pydantic = pytest.importorskip("pydantic")

    @dataclass
    class Plain:
        id: int
        home: User | None

    class Model(pydantic.BaseModel):
        id: int
        home: dict[str, str] | None

    cases: list[tuple[Any, list[Any]]] = [
        (nokv.Msgpack(Plain), [Plain(1, User(0)), Plain(2, None)]),
        (nokv.Json(Model), [Model(id=1, home={"city": "Oslo"}), Model(id=2, home=None)]),
        (nokv.Json(dict), [{"id": 1, "home": {"city": "Oslo"}}, {"id": 2}]),
    ]
    for number, (codec, records) in enumerate(cases):
        table: nokv.Table[int, Any] = nokv.Table(
            db, f"t{number}", codec, key="id", indexes={"c": nokv.Index("home.city")}
        )
        table.create()
        table.put_many(records)
        assert table.find("c").all() == records[::-1]
        assert table.find("c", "Oslo").all() == records[:1]


def test_a_primary_key_may_have_several_fields(db: MemoryClient) -> None:
    class Visit(Struct):
        page: str
        at: datetime

    visits = nokv.Table[tuple[str, datetime], Visit](db, "visits", nokv.Json(Visit), key=("page", "at"))
    visits.create()
    records = [Visit(page, datetime(2030, 1, day, tzinfo=UTC)) for page in ("a", "ab") for day in (1, 2)]
    visits.put_many(records)
    assert visits.get(("a", records[1].at)) == records[1]
    assert visits.scan("a").all() == records[:2]
    with pytest.raises(TypeError, match=r"tuple \(page, at\)"):
        visits.get("a")  # type: ignore[arg-type]


@pytest.mark.parametrize("made", [nokv.Json, nokv.Msgpack])
def test_the_two_times_of_the_repeated_hour_are_two_keys(db: MemoryClient, made: Any) -> None:
    class Visit(Struct):
        at: datetime
        number: int

    visits = nokv.Table[datetime, Visit](db, "visits", made(Visit), key="at")
    visits.create()
    times = [repeated_time(0), repeated_time(1)]
    visits.put_many(Visit(at, at.fold) for at in times)
    assert [visits.get_many([at])[at].number for at in times] == [0, 1]
    with pytest.raises(nokv.UsageError, match="convert the times to UTC"):
        visits.get_many(times)
    assert visits.delete(times[0]) and visits.get(times[0]) is None and visits.count() == 1


def test_invalid_declarations_and_values_are_refused_with_the_cause(db: MemoryClient) -> None:
    with pytest.raises(nokv.UsageError, match="no field 'emial'"):
        users_with(db, email=nokv.Index("emial"))
    with pytest.raises(nokv.UsageError, match="no field"):
        users_with(db, email=nokv.Index("email.__class__"))
    with pytest.raises(nokv.UsageError, match="not a name of a table"):
        nokv.Table(db, "a/b", nokv.Json(User), key="id")
    with pytest.raises(TypeError, match="need a codec"):
        nokv.Table(db, "a", User, key="id")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must map names"):
        nokv.Table(db, "a", nokv.Json(User), key="id", indexes=[EMAIL])  # type: ignore[arg-type]
    table: nokv.Table[Any, Any] = nokv.Table(db, "a", nokv.Json(dict), key="id", indexes={"t": nokv.Index("tags")})
    for call in (table.count, lambda: table.get(1), lambda: table.put({"id": 1})):
        with pytest.raises(nokv.TableError, match=r"call create\(\)"):
            call()
    table.create()
    with pytest.raises(nokv.CodecError, match=r'"t" of table "a", record 1: list is not supported'):
        table.put({"id": 1, "tags": []})
    for key in (None, Enum("Color", "RED RUST")["RED"]):
        with pytest.raises(nokv.CodecError, match="cannot be a primary key"):
            table.get(key)


async def test_a_table_works_with_asyncio() -> None:
    async with AsyncMemoryClient() as db:
        old = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id")
        users = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id", indexes={"email": EMAIL})

        @nokv.transactional_async
        async def register(table: nokv.AsyncTable[int, User], user: User) -> None:
            await table.insert(user)

        await old.create()
        await register(old, User(1, "b"))
        await users.create()
        async with users.watch() as changes:
            await register(old, User(2, "a"))
            assert (await anext(changes)).value == User(2, "a")
        assert [user.id async for user in users.find("email")] == [2, 1]
        assert (await users.check()).ok and await users.drop()


def test_update_changes_a_record_and_runs_again_after_a_conflict(users: Users, clock: ManualClock) -> None:
    users.put(User(1, "a"), ttl=10)
    clock.advance(4)

    def older(user: User) -> User:
        if user.email == "a":
            users.on(users.target).put(User(1, "b"), keep_ttl=True)
        return User(1, user.email, age=user.age + 1)

    assert users.update(1, older) == users.get(1) == User(1, "b", age=31)
    assert users.update(2, older) is None and users.ttl(1) == pytest.approx(6, abs=0.1)
    with pytest.raises(nokv.UsageError, match="changed the primary key"):
        users.update(1, lambda _user: User(2))


def test_an_insert_decodes_its_record_once(db: MemoryClient) -> None:
    decoded = []

    class Counting(nokv.Json[User]):
        def decode(self, data: bytes) -> User:
            decoded.append(data)
            return super().decode(data)

    table = nokv.Table[int, User](db, "users", Counting(User), key="id", indexes={"email": nokv.Index("email")})
    table.create()
    table.insert(User(1, "a"))
    decoded.clear()
    table.insert(User(2, "b"))
    assert len(decoded) == 1


def test_a_random_default_that_the_record_does_not_store_is_refused(db: MemoryClient) -> None:
    class Session(Struct):
        id: int
        token: UUID = field(default_factory=uuid4)

    table = nokv.Table[int, Any](db, "s", nokv.Json(Session), key="id", indexes={"token": nokv.Index("token")})
    table.create()
    table.insert(Session(1))
    with pytest.raises(nokv.CodecError, match="different each time"):
        table.insert({"id": 2})


def test_an_update_to_a_taken_value_calls_its_function_once(users: Users) -> None:
    users.put_many([User(1, "a"), User(2, "b")])
    results = iter([User(2, "a"), User(2, "c")])
    with pytest.raises(nokv.UniqueError):
        users.update(2, lambda _user: next(results))
    assert users.get(2) == User(2, "b")


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_insert_maintains_an_index_that_was_added_since_the_last_write(
    users: Users, db: MemoryClient, in_transaction: bool
) -> None:
    users.insert(User(1, age=1))
    (other := users_with(db, age=nokv.Index("age", unique=True))).create()
    with db.begin() as tx:
        users.on(tx if in_transaction else db).insert(User(2, age=2))
    assert ids(other.find("age")) == [1, 2]
