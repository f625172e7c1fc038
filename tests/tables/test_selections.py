"""`filter`, `AnyOf`, and the options of a selection's `update`. test_against_sqlite.py compares their results too."""

from collections.abc import Callable
from contextlib import nullcontext
from itertools import product
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

import nokv
from nokv import UNCHANGED, AnyOf
from nokv.tables import jobs
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.tables.support import PLACE, User, Users, assert_correct, ids, users_with

CITIES = ["Bern", "Oslo", "Rome"]
BOTH = AnyOf("Oslo", "Rome")


def people(count: int) -> list[User]:
    random = Random(count)
    return [User(key, f"{-key}@x", random.choice(CITIES), random.randrange(20)) for key in range(count)]


def pages(selection: nokv.Selection[Any], size: int) -> list[list[Any]]:
    found = [selection.page(size)]
    while found[-1].next_token:
        found.append(selection.page(size, after=found[-1].next_token))
    return [page.records for page in found]


def assert_selects(selection: nokv.Selection[Any], expected: list[Any], size: int = 1) -> None:
    assert selection.all() == expected
    assert [record for page in pages(selection, size) for record in page] == expected
    assert selection.count() == len(expected)
    assert selection.first() == next(iter(expected), None)


def older(user: User) -> User:
    return replace(user, age=user.age + 100)


def is_even(user: User) -> bool:
    return user.id % 2 == 0


# ---- AnyOf -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
def test_long_branches_are_merged_by_the_remaining_fields(users: Users, reverse: bool) -> None:
    users.put_many(people(400))
    expected = [user for user in people(400) if user.city != "Bern" and user.age >= 3]
    expected.sort(key=lambda user: (user.age, user.id), reverse=reverse)

    selection = users.find("place", AnyOf("Rome", "Oslo", "Rome", "Paris"), start=3, reverse=reverse)

    assert_selects(selection, expected, 70)
    assert_selects(selection.filter(is_even), list(filter(is_even, expected)), 70)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_merges_partitions(db: MemoryClient, reverse: bool) -> None:
    indexes = {"age": nokv.Index("city", "age", local=True)}
    table = nokv.Table(db, "t", nokv.Json(User), key=("city", "id"), indexes=indexes)
    table.create()
    records = [User(key, city=city) for key, city in product(range(4), CITIES)]
    table.put_many(records)
    expected = [user for user in records if user.city != "Bern"]

    assert_selects(table.scan(BOTH, reverse=reverse), expected[:: -1 if reverse else 1])
    assert_selects(table.scan(AnyOf(("Rome", 1), ("Bern", 2))), [User(2, city="Bern"), User(1, city="Rome")])
    assert table.scan(AnyOf("Oslo", ("Oslo",))).count() == 4


@pytest.mark.parametrize("reverse", [False, True])
def test_unique_values_come_in_the_order_of_their_primary_keys(users: Users, reverse: bool) -> None:
    records = [User(1, "z"), User(2), User(3, "a"), User(4), User(5, "m")]
    users.put_many(records)

    selection = users.find("email", AnyOf("a", "m", "z", None, "too long" * 100), reverse=reverse)

    assert_selects(selection, records[:: -1 if reverse else 1])


def test_no_values_select_nothing_but_need_the_index(users: Users) -> None:
    users.put(User(1))

    assert_selects(users.find("place", AnyOf()), [])
    assert users.find("place", BOTH, AnyOf()).delete() == 0
    with pytest.raises(nokv.TableError, match="does not exist"):
        users.find("other", AnyOf()).all()


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda users: users.find("place", AnyOf("Oslo", 1)).first(), TypeError, "has the type str"),
        (lambda users: users.find("place", AnyOf("Oslo", 1)).delete(), TypeError, "has the type str"),
        (lambda users: AnyOf(["Oslo"]), TypeError, r"AnyOf\(\*values\)"),
        (lambda users: users.find("place", start=BOTH), TypeError, "AnyOf is not supported"),
        (lambda users: users.find("place", AnyOf("Oslo", ("Oslo", 30))), nokv.UsageError, "numbers of fields"),
        (lambda users: users.find("place", BOTH, 1, 2).all(), nokv.UsageError, "conditions on 3 fields"),
        (lambda users: users.find("place", BOTH, AnyOf(*range(501))), nokv.UsageError, "1,002 combinations"),
    ],
)
def test_wrong_values_are_refused(users: Users, call: Callable[[Users], object], error: type, text: str) -> None:
    users.put(User(1))

    with pytest.raises(error, match=text):
        call(users)
    assert users.count() == 1


def test_a_token_belongs_to_its_set_of_values(db: MemoryClient, users: Users) -> None:
    users.put_many(map(User, range(3)))
    token = users.find("place", BOTH).page(1).next_token

    assert ids(users_with(db).find("place", AnyOf("Rome", "Oslo")).page(5, after=token).records) == [1, 2]
    others = [users.find("place", value) for value in ("Oslo", AnyOf("Oslo", "Bern"), AnyOf())]
    for other in (*others, users.find("email", BOTH), users.find("place", BOTH, reverse=True)):
        with pytest.raises(nokv.PageTokenError):
            other.page(1, after=token)


def test_a_record_that_changes_its_branch_keeps_its_place_between_pages(users: Users) -> None:
    users.put_many([User(1), User(2, city="Rome")])
    first = users.find("place", BOTH).page(1)

    users.put_many([User(1, city="Rome"), User(2)])

    assert ids(users.find("place", BOTH).page(5, after=first.next_token).records) == [2]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_loop_that_moves_its_records_meets_each_once(db: MemoryClient, users: Users, in_transaction: bool) -> None:
    with db.begin() if in_transaction else nullcontext(db) as target:
        table = users.on(target)
        table.put_many(people(150))
        met = []
        for user in table.find("place", BOTH).filter(is_even):
            met.append(user.id)
            table.put(replace(older(user), city="Rome"))

    assert sorted(met) == [user.id for user in people(150) if user.city != "Bern" and is_even(user)]


def test_branches_of_a_searched_index_fill_several_windows(db: MemoryClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "WINDOW_BYTES_MAX", 500)
    old = users_with(db, age=nokv.Index("age"))
    old.create()
    old.put_many(User(key, age=key % 3) for key in range(60))
    step = nokv.Migration(lambda row: row | {"age": row["age"] + 1}, lambda row: row | {"age": row["age"] - 1})
    new = nokv.Table(db, "users", nokv.Json(User), key="id", indexes={"next": nokv.Index("age")}, migrations={2: step})
    new.create()
    selection = new.find("next", AnyOf(2, 3))

    assert_selects(selection, [User(key, age=key % 3 + 1) for key in range(60) if key % 3], 7)
    assert selection.delete() == 40


def test_a_job_belongs_to_its_values_and_to_the_use_of_a_filter(users: Users) -> None:
    users.put(User(1))
    users.find("place", BOTH).update(older, job="j")

    users.find("place", AnyOf("Rome", "Oslo")).update(older, job="j")
    for other in (users.find("place", AnyOf("Oslo", "Bern")), users.find("place", BOTH).filter(is_even)):
        with pytest.raises(nokv.UsageError, match="another method or selection"):
            other.update(older, job="j")
    assert users.get(1) == older(User(1))
    assert users.jobs() == {"j": nokv.TableJob("update", "place", 1, is_complete=True)}


# ---- filter ----------------------------------------------------------------------------------------------------------


def test_filters_add_up_and_leave_their_selection_alone(users: Users) -> None:
    users.put_many(map(User, range(8)))
    even = users.scan().filter(is_even)

    assert ids(even.filter(lambda user: user.id % 3)) == [2, 4]
    assert list(map(ids, pages(even, 2))) == [[0, 2], [4, 6]]


@pytest.mark.slow
def test_a_page_ends_with_a_token_after_many_rejected_records(users: Users) -> None:
    users.put_many(map(User, range(2200)))

    assert list(map(ids, pages(users.scan().filter(lambda user: user.id in (5, 2100)), 10))) == [[5], [2100]]
    assert users.scan().filter(lambda user: user.id > 2100).first() == User(2101)


async def never(user: User) -> bool:
    return False


@pytest.mark.parametrize("function", [never, lambda user: never(user), lambda user: (False for _ in "x"), None])
def test_a_filter_that_would_always_be_true_deletes_nothing(users: Users, function: Any) -> None:
    users.put(User(1))

    with pytest.raises(nokv.UsageError, match="filter"):
        users.scan().filter(function).delete()
    assert users.count() == 1


def test_only_one_filtered_page_reports_an_unreadable_record(db: MemoryClient, users: Users) -> None:
    users.put_many(map(User, range(5)))
    db.put(users.partition_key(2), b"damaged")
    errors: list[Any] = []

    assert list(map(ids, pages(users.scan(errors=errors.append).filter(is_even), 1))) == [[0], [4]]
    assert [error.primary_key for error in errors] == [2]


@pytest.mark.parametrize("has_filter", [False, True])
@pytest.mark.parametrize("size", [1, 2, 3])
def test_a_token_names_the_last_returned_record(
    db: MemoryClient, users: Users, monkeypatch: pytest.MonkeyPatch, has_filter: bool, size: int
) -> None:
    monkeypatch.setattr("nokv.tables._sync.selection.REJECTED_MIN", 1)
    monkeypatch.setattr("nokv.tables._sync.selection.REJECTED_PER_RECORD", 1)
    users.put_many(map(User, range(20)))
    tokens = [users.scan().page(count).next_token for count in range(1, 20)]
    db.put_many({users.partition_key(number): b"damaged" for number in (0, 2, 3, 12)})
    selection = users.scan(errors="ignore")
    if has_filter:
        selection = selection.filter(lambda user: user.id % 6 == 0)

    found, token = selection.page(size)
    while token is not None:
        assert token == tokens[found[-1].id]
        records, token = selection.page(size, after=token)
        found += records

    assert found == selection.all()


def test_a_record_that_stops_matching_during_a_delete_stays(users: Users) -> None:
    users.put_many([User(1), User(2)])

    def has_no_email(user: User) -> bool:
        if user == User(1):
            users.on(users.target).put(User(1, "new"))
        return user.email is None

    assert users.scan().filter(has_no_email).delete() == 1
    assert users.scan().all() == [User(1, "new")]


@pytest.mark.parametrize(
    "call",
    [
        lambda found: found.filter(lambda user: user.email).count(),
        lambda found: found.filter(lambda user: user.email).page(5),
        lambda found: found.filter(lambda user: user.email).delete(),
        lambda found: found.update(lambda user: UNCHANGED),
    ],
)
def test_a_serializable_transaction_depends_on_the_records_that_it_passes(
    db: MemoryClient, users: Users, call: Any
) -> None:
    users.put(User(1))

    with pytest.raises(nokv.ConflictError), db.begin(isolation="serializable") as tx:
        call(users.on(tx).find("place", BOTH))
        users.on(db).put(User(1, "new"))
        tx.put(b"result", b"none")


# ---- update ----------------------------------------------------------------------------------------------------------


def test_an_unchanged_record_is_neither_written_nor_counted(users: Users) -> None:
    users.put_many([User(1), User(2)])

    with users.watch() as changes:
        assert users.update(1, lambda user: UNCHANGED) == User(1)
        assert users.scan().update(lambda user: older(user) if is_even(user) else UNCHANGED) == 1
        assert next(changes).key == 2
    assert users.scan().update(lambda user: None) == 2


@pytest.mark.slow
def test_a_counter_stays_right_through_a_conflict_and_a_crash(db: MemoryClient, users: Users) -> None:
    users.put_many(map(User, range(450)))

    def count(user: User, tx: nokv.Txn) -> User | nokv.Unchanged:
        tx.add(b"calls")
        if user == User(4):
            users.on(db).put(User(4, "new"))
        return older(user) if is_even(user) else UNCHANGED

    with pytest.raises(ZeroDivisionError):
        users.scan().update(count, with_tx=True, job="j", on_progress=lambda _progress: 1 / 0)

    assert users.scan().update(count, with_tx=True, job="j") == 225
    assert db.get(b"calls") == b"450"
    assert users.get(4) == older(User(4, "new"))


def test_the_function_sees_the_earlier_records_of_its_batch(users: Users) -> None:
    users.put_many(map(User, range(20)))

    def admit(user: User, tx: nokv.Txn) -> User | nokv.Unchanged:
        admitted = users.on(tx).scan().filter(lambda other: other != User(other.id)).count()
        return older(user) if admitted < 5 else UNCHANGED

    assert users.scan().update(admit, with_tx=True) == 5


def test_an_error_takes_back_the_writes_of_the_function(db: MemoryClient, users: Users) -> None:
    records = [User(1), User(2), User(3, city="Bern")]
    users.put_many(records)

    def fail(user: User, tx: nokv.Txn) -> None:
        tx.add(b"calls")
        users.on(tx).update(3, older)
        raise ZeroDivisionError

    with db.begin() as tx:
        tx.add(b"calls", 10)
        with pytest.raises(ZeroDivisionError):
            users.on(tx).find("place", "Oslo").update(fail, with_tx=True)

    assert db.get(b"calls") == b"10"
    assert users.scan().all() == records
    assert_correct(users)


def test_the_function_may_write_only_records_that_the_update_does_not_write(users: Users) -> None:
    users.put_many(map(User, range(4)))

    def remove(user: User, tx: nokv.Txn) -> nokv.Unchanged:
        users.on(tx).delete(user.id)
        users.on(tx).update(1, older)
        return UNCHANGED

    with pytest.raises(nokv.UsageError, match="has written a selected record"):
        users.scan().update(lambda user, tx: users.on(tx).put(older(user)), with_tx=True)
    users.scan().filter(is_even).update(remove, with_tx=True)

    assert users.scan().all() == [User(1, age=230), User(3)]
    assert_correct(users)


@pytest.mark.parametrize("isolation", ["snapshot", "serializable"])
def test_the_function_gets_the_isolation_level_of_the_client(isolation: nokv.Isolation) -> None:
    with MemoryClient(isolation=isolation) as db:
        users = users_with(db)
        users.create()
        users.put(User(1))

        users.scan().update(lambda user, tx: replace(user, email=tx.isolation), with_tx=True)

        assert users.get(1) == User(1, isolation)


def test_a_blocking_update_refuses_an_async_function(users: Users) -> None:
    with pytest.raises(nokv.UsageError, match="plain function"):
        users.scan().update(never)


async def test_asyncio_awaits_the_function() -> None:
    async def count(user: User, tx: nokv.AsyncTxn) -> User:
        await tx.add(b"calls")
        return older(user)

    async with AsyncMemoryClient() as db:
        users = nokv.AsyncTable(db, "users", nokv.Json(User), key="id", indexes={"place": PLACE})
        await users.create()
        await users.put_many(map(User, range(4)))
        even = users.find("place", BOTH).filter(is_even)

        assert await even.update(count, with_tx=True) == 2
        assert await even.update(lambda user, tx: count(user, tx), with_tx=True) == 2
        assert await even.page(5) == ([User(0, age=230), User(2, age=230)], None)
        assert await db.get(b"calls") == b"4"


# ---- delete ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("first_end", [2, 3])
@pytest.mark.parametrize(("once", "left"), [(False, []), (True, [0, 2])])
def test_once_decides_whether_a_complete_delete_begins_again(
    users: Users, first_end: int, once: bool, left: list[int]
) -> None:
    users.put(User(1))
    users.scan(end=first_end).delete(job="j")
    users.put_many([User(0), User(2)])
    with pytest.raises(nokv.UsageError, match="once=True"):
        users.scan(end=3).delete(job="j")
    assert ids(users.scan()) == [0, 2]

    assert users.scan(end=3).delete(job="j", once=once) == 3 - len(left)

    assert ids(users.scan()) == left
    assert users.jobs()["j"].is_complete


def test_a_complete_delete_that_selects_nothing_can_be_repeated(users: Users) -> None:
    users.put_many(map(User, range(4)))
    even = users.scan().filter(lambda user: user.id % 2 == 0)

    assert [even.delete(job="j"), even.delete(job="j")] == [2, 2]


@pytest.mark.slow
@pytest.mark.parametrize("once", [None, False, True])
def test_an_interrupted_delete_handles_all_of_a_wider_range_without_a_warning(
    users: Users, caplog: pytest.LogCaptureFixture, once: bool | None
) -> None:
    users.put_many(map(User, range(300)))
    with pytest.raises(ZeroDivisionError):
        users.scan(start=5).delete(job="j", once=once, on_progress=lambda _progress: 1 / 0)

    assert users.scan().delete(job="j", once=once) == 300
    assert not caplog.messages


def test_once_without_a_job_deletes_nothing(users: Users) -> None:
    users.put(User(1))

    with pytest.raises(nokv.UsageError, match="without a job"):
        users.scan().delete(once=True)
    assert users.count() == 1


def test_an_update_with_the_transaction_reads_the_entries_of_a_batch_together(users: Users, db: MemoryClient) -> None:
    class Calls(nokv.Hooks):
        count = 0

        def start(self, operation: str) -> None:
            self.count += 1

    def count(user: User, tx: nokv.Txn) -> User:
        tx.add(b"changed")
        return older(user)

    users.put_many(User(id_, f"many{id_}") for id_ in range(1000, 1300))
    with MemoryClient(db.store, hooks=[calls := Calls()]) as counted:
        assert users.on(counted).scan(start=1000).update(count, with_tx=True) == 300

    assert calls.count < 60
    assert db.get(b"changed") == b"300"
    assert_correct(users)


def test_an_update_with_the_transaction_prefetches_few_entries_of_unchanged_records(db: MemoryClient) -> None:
    indexed = []
    table = nokv.Table(
        db, "t", nokv.Json(dict), key="id", indexes={"n": nokv.Index(lambda row: indexed.append(1) or 0)}
    )
    table.create()
    table.put_many({"id": id_} for id_ in range(200))
    indexed.clear()

    assert (
        table.scan().update(lambda row, _tx: {**row, "n": 1} if row["id"] == 5 else nokv.UNCHANGED, with_tx=True) == 1
    )

    assert len(indexed) < 10
