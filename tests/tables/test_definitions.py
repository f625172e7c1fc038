"""Indexes are added and dropped while programs of several versions write."""

from collections.abc import Callable
from contextlib import suppress
from random import Random
from uuid import UUID, uuid4

import pytest
from msgspec import Struct, field

import nokv
from nokv.tables._sync import batches, drops
from nokv.testing import ManualClock, MemoryClient
from tests.tables.support import EMAIL, PLACE, User, Users, assert_correct, expiries, ids, users_with

LOWER = nokv.Index[User](lambda user: user.city.lower())


class Crash(Exception):
    """Ends a builder."""


def crash(_progress: nokv.BuildProgress) -> None:
    raise Crash


class BeforeCommits(nokv.Hooks):
    """Runs the next step whenever a transaction of its client is about to commit writes."""

    def __init__(self, *steps: Callable[[], object]) -> None:
        self.steps = list(steps)
        self.outcomes: list[str] = []

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None:
        self.outcomes.append(outcome)

    def start(self, operation: str) -> None:
        if operation == "commit" and self.steps:
            self.steps.pop(0)()


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "BATCH_RECORDS", 4)
    monkeypatch.setattr(drops, "DROP_KEYS", 4)


@pytest.fixture
def old(db: MemoryClient) -> Users:
    """The table of a program that knows no index, with the records 0 to 9."""
    table = users_with(db)
    table.create()
    table.put_many(User(number, f"u{number}") for number in range(10))
    return table


def begin_build(table: Users) -> Users:
    """Build the first batch."""
    with pytest.raises(Crash):
        table.create(on_progress=crash)
    return table


def test_a_build_reports_its_progress_and_continues_after_a_crash(old: Users, db: MemoryClient) -> None:
    new = begin_build(users_with(db, email=EMAIL))
    assert old.index_states() == {"email": "building"}
    with pytest.raises(nokv.IndexNotReadyError, match="not complete"):
        new.find("email", "u0").first()
    steps: list[nokv.BuildProgress] = []
    new.create(on_progress=steps.append)
    assert steps == [nokv.BuildProgress("email", 8, 10), nokv.BuildProgress("email", 10, 10)]
    assert new.find("email").count() == 10
    assert list(db.scan(prefix=b"_table/users/b/")) == []


def test_an_old_program_maintains_and_obeys_a_new_index_on_fields(old: Users, db: MemoryClient) -> None:
    users_with(db, email=EMAIL).create()
    old.create()
    old.put(User(1, "new"))
    with pytest.raises(nokv.UniqueError):
        old.put(User(2, "new"))
    assert ids(old.find("email", "new")) == [1]
    assert_correct(old)


def test_a_transaction_from_before_the_index_runs_again(old: Users, db: MemoryClient) -> None:
    def insert(tx: nokv.Txn) -> int:
        old.on(tx).insert(User(20, "late"))
        users_with(db, email=EMAIL).create()
        return tx.attempt

    assert db.run(insert) == 2
    assert_correct(old)


def test_a_lookup_after_a_write_keeps_the_dependency_on_the_definition(old: Users, db: MemoryClient) -> None:
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        old.on(tx).insert(User(20, "late"))
        old.on(tx).scan(end=5).first()
        users_with(db, email=EMAIL).create()


def test_a_program_without_the_function_or_an_undescribed_field_can_read_but_not_write(
    old: Users, db: MemoryClient
) -> None:
    class Older(Struct):
        id: int

    older = nokv.Table[int, Older](db, "users", nokv.Json(Older), key="id")
    users_with(db, email=EMAIL).create()
    db.delete(b"_table/users/a")  # as in a table of 0.3
    with pytest.raises(nokv.TableError, match="needs the field 'email'"):
        older.delete(1)
    users_with(db, lower=LOWER).create()
    with pytest.raises(nokv.TableError, match=r'"lower" .* function that this program does not declare'):
        old.put(User(1))
    assert old.find("lower", "oslo").count() == older.count() == 10


@pytest.mark.parametrize(
    "other",
    [nokv.Index("city"), nokv.Index(str, unique=True), nokv.Index(str, version=2)],
    ids=repr,
)
def test_programs_that_disagree_about_an_index_get_an_error(
    old: Users, db: MemoryClient, other: nokv.Index[User]
) -> None:
    users_with(db, lower=LOWER).create()
    table = users_with(db, lower=other)
    for call in (table.create, table.find("lower").first, lambda: table.put(User(1))):
        with pytest.raises(nokv.TableError, match="is on a function, but this program declares it"):
            call()


def test_a_changed_function_is_found_by_its_results(old: Users, db: MemoryClient) -> None:
    right = users_with(db, lower=LOWER)
    right.create()
    with pytest.raises(nokv.TableError, match="does not have the record 0 under the value 'OSLO'"):
        users_with(db, lower=nokv.Index(lambda user: user.city.upper(), revision=1)).insert(User(20))
    almost = users_with(db, lower=nokv.Index(lambda user: user.city.casefold(), revision=1))
    almost.put(User(20))
    right.put(User(21, city="Gießen"))
    with pytest.raises(nokv.TableError, match="record 21 under the value 'giessen'"):
        almost.put(User(21, city="Gießen"))
    assert almost.delete(21)
    assert_correct(right)


def test_a_running_program_notices_that_its_index_was_created_again_with_another_function(
    old: Users, db: MemoryClient
) -> None:
    running = users_with(db, lower=LOWER)
    running.create()
    running.insert(User(20))
    old.drop_index("lower")
    users_with(db, lower=nokv.Index(lambda user: user.city.upper())).create(restore_dropped=True)
    with pytest.raises(nokv.TableError, match="has another function"):
        running.insert(User(21))


@pytest.mark.slow
@pytest.mark.parametrize("raw", [b'{"id":0,"email":"u0","city":"Oslo","age":30.5}', b"junk"])
@pytest.mark.parametrize("repaired", [None, User(0, "u0"), User(0, "other", "Rome")])
def test_an_unreadable_record_stops_no_write_and_can_be_deleted_or_replaced(
    old: Users, db: MemoryClient, raw: bytes, repaired: User | None
) -> None:
    users_with(db, email=EMAIL, place=PLACE, lower=LOWER).create()
    db.put(b"_table/users/r/\x12", raw)
    new = users_with(db, lower=LOWER)
    new.put(User(1))
    with pytest.raises(nokv.CodecError):
        new.get(0)
    new.delete(0) if repaired is None else new.put(repaired)
    assert new.get(0) == repaired
    assert_correct(new)


def test_the_writer_of_an_unreadable_record_conflicts_with_a_builder_that_can_read_it(
    old: Users, db: MemoryClient
) -> None:
    class Stricter(User, frozen=True, kw_only=True):
        required: int

    new = begin_build(users_with(db, email=EMAIL))
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        nokv.Table[int, Stricter](tx, "users", nokv.Json(Stricter), key="id").delete(5)
        begin_build(new)


def test_a_build_refuses_a_default_that_differs_each_time_until_the_records_store_it(
    old: Users, db: MemoryClient
) -> None:
    class Newer(User, frozen=True):
        token: UUID = field(default_factory=uuid4)

    new = nokv.Table[int, Newer](
        db, "users", nokv.Json(Newer), key="id", indexes={"t": nokv.Index("token", unique=True)}
    )
    with pytest.raises(nokv.TableError, match=r"record 0 .* may differ in each read"):
        new.create()
    new.put_many(records := new.scan().all())
    new.create()
    assert new.find("t", records[3].token).all() == [records[3]] and new.check().ok


def test_another_key_codec_or_format_is_refused(old: Users, db: MemoryClient) -> None:
    for codec, key in ((nokv.Json(User), "email"), (nokv.Msgpack(User), "id")):
        with pytest.raises(nokv.TableError, match=r"has the key \(id\) and the codec json"):
            nokv.Table(db, "users", codec, key=key).create()
    db.put(b"_table/users/", db.get(b"_table/users/", b"").replace(b"{", b'{"later":1,', 1))
    with pytest.raises(nokv.TableError, match="upgrade the client"):
        old.delete(1)


@pytest.mark.parametrize("twin", [1, 9])
def test_a_build_reports_duplicates_and_continues_after_the_correction(old: Users, db: MemoryClient, twin: int) -> None:
    old.put(User(twin, "u0"))
    new = users_with(db, email=EMAIL)
    with pytest.raises(nokv.UniqueError) as caught:
        new.create()
    assert (caught.value.index, caught.value.value, caught.value.keys) == ("email", "u0", (0, twin))
    old.put_many([User(twin, "u0", age=1), User(0, "u0", age=1)])  # they can still be written
    old.delete(twin)
    new.create()
    assert ids(new.find("email", "u0")) == [0]
    assert_correct(new)


def test_a_record_whose_value_stops_a_build_can_be_corrected(old: Users, db: MemoryClient) -> None:
    old.put(User(5, "x" * 400))
    with pytest.raises(nokv.LimitError, match="record 5"):
        users_with(db, email=EMAIL).create()
    old.put(User(5, "x"))
    users_with(db, email=EMAIL).create()
    assert_correct(old)


@pytest.mark.slow
@pytest.mark.parametrize("index", [EMAIL, PLACE], ids=repr)
@pytest.mark.parametrize("change", ["put", "delete", "ttl", "other builder"])
def test_a_change_between_the_read_and_the_commit_of_a_batch_is_not_lost(
    old: Users, db: MemoryClient, index: nokv.Index[User], change: str
) -> None:
    new = begin_build(users_with(db, new=index))
    steps = {
        "put": lambda: old.put(User(5, "changed", "Rome")),
        "delete": lambda: old.delete(5),
        "ttl": lambda: old.put(User(5, "u5"), ttl=100),
        "other builder": new.create,
    }
    hooks = BeforeCommits(steps[change])
    with MemoryClient(db.store, hooks=[hooks]) as other:
        new.on(other).create()
    assert not hooks.steps
    assert_correct(new)


def test_a_writer_conflicts_with_a_builder_that_took_over_the_value_of_a_duplicate(
    old: Users, db: MemoryClient
) -> None:
    old.put(User(5, "u0"))
    new = begin_build(users_with(db, email=EMAIL))
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        old.on(tx).put(User(5, "other"))
        old.on(db).delete(0)
        begin_build(new)
    new.create()
    assert_correct(new)


def test_a_record_that_changes_during_every_batch_makes_the_builder_conflict_once(old: Users, db: MemoryClient) -> None:
    new, ages = begin_build(users_with(db, place=PLACE)), iter(range(9))
    hooks = BeforeCommits(*[lambda: old.put(User(5, age=next(ages)))] * 9)
    with MemoryClient(db.store, hooks=[hooks]) as other:
        new.on(other).create()
    assert hooks.outcomes == ["rolled_back", "committed", "committed", "committed"]
    assert_correct(new)


def test_entries_that_a_build_adds_expire_with_their_record(db: MemoryClient, clock: ManualClock) -> None:
    old = users_with(db, email=EMAIL)
    old.create()
    old.put(User(1, "a"), ttl=10)
    clock.advance(4)
    users_with(db, place=PLACE, city=nokv.Index("city")).create()
    assert len(expiries(db)) == 4 and len(set(expiries(db))) == 1
    clock.advance(5.9)
    assert old.find("place").count() == 1
    clock.advance(0.2)
    assert expiries(db) == []


def test_a_build_does_not_restore_a_record_that_expires_meanwhile(
    old: Users, db: MemoryClient, clock: ManualClock
) -> None:
    old.put(User(5), ttl=1)
    new = begin_build(users_with(db, place=PLACE))
    with MemoryClient(db.store, hooks=[BeforeCommits(lambda: clock.advance(2))]) as other:
        new.on(other).create()
    assert new.get(5) is None
    assert_correct(new)


def test_a_dropped_index_leaves_nothing_and_can_be_defined_anew(old: Users, db: MemoryClient) -> None:
    before = dict(db.scan(after=b"_table/users/a"))
    new = begin_build(users_with(db, lower=LOWER))
    assert (old.drop_index("lower"), old.drop_index("lower")) == (True, False)
    assert (dict(db.scan(after=b"_table/users/a")), old.index_states()) == (before, {})
    new.put(User(1))
    with pytest.raises(nokv.TableError, match=r"call create\(\)"):
        new.find("lower").first()
    users_with(db, lower=EMAIL).create()
    assert_correct(old)


def test_a_drop_ends_a_builder(old: Users, db: MemoryClient) -> None:
    new = begin_build(users_with(db, email=EMAIL))
    other = MemoryClient(db.store, hooks=[BeforeCommits(lambda: old.drop_index("email"))])
    with other, pytest.raises(nokv.TableError, match="not enforced"):
        new.on(other).create()
    assert len(expiries(db)) == 10 and old.index_states() == {}


def test_a_dropped_table_leaves_nothing_even_of_an_open_transaction(old: Users, db: MemoryClient) -> None:
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        old.on(tx).put(User(20))
        assert old.drop()
    assert (list(db.scan()), old.drop()) == ([], False)


def test_a_slow_drop_spares_the_next_table_of_that_name(old: Users, db: MemoryClient) -> None:
    def create_again() -> None:
        with pytest.raises(nokv.TableError, match="being dropped"):
            old.put(User(1))
        old.create()
        old.put_many(User(number) for number in (1, 20))

    with MemoryClient(db.store, hooks=[BeforeCommits(int, create_again)]) as other:
        old.on(other).drop()
    assert ids(old.scan()) == [1, 20]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_indexes_are_correct_after_random_writes_around_the_steps_of_a_build(
    old: Users, db: MemoryClient, clock: ManualClock, seed: int
) -> None:
    random = Random(seed)

    def write(table: Users = old.on(db)) -> None:  # noqa: B008
        numbers = random.sample(range(14), 2)
        with suppress(nokv.UniqueError):
            if random.random() < 0.2:
                table.delete_many(numbers)
            else:
                records = [User(number, f"u{random.randrange(25)}", age=random.randrange(3)) for number in numbers]
                table.put_many(records, ttl=random.choice((None, None, 1, 100)))
        clock.advance(0.3)

    new = users_with(db, email=EMAIL, place=PLACE)
    with MemoryClient(db.store, hooks=[BeforeCommits(*[write] * 30)]) as other:
        while set(old.index_states().values()) != {"ready"}:
            with suppress(nokv.ConflictError), db.begin(timeout=600) as tx:
                write(old.on(tx))
                try:
                    new.on(other).create(on_progress=crash)
                except nokv.UniqueError as error:
                    old.on(db).delete(random.choice(error.keys))  # type: ignore[arg-type]
                except Crash:
                    pass
    assert_correct(new)
