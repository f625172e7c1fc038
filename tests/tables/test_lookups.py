"""Lookups by equality, prefix and range, and their pages."""

from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from itertools import product
from typing import Annotated, Any, Literal, NewType
from uuid import UUID, uuid4

import pytest
from msgspec import Struct, defstruct

import nokv
from nokv.tables.records.field_types import UNKNOWN, field_types
from nokv.testing import MemoryClient
from tests.tables.support import User, Users, ids, users_with

PLACES = [("Os", 50), ("Oslo", None), ("Oslo", -5), ("Oslo", 9), ("Oslo", 9), ("Oslo", 10), ("Rome", 1)]


@pytest.fixture
def users(users: Users) -> Users:
    users.put_many(User(number, f"u{number}", city, age) for number, (city, age) in enumerate(PLACES))
    return users


def test_a_lookup_selects_the_same_records_in_both_directions_and_in_pages(users: Users) -> None:
    cases: list[tuple[tuple[object, ...], dict[str, Any], list[int]]] = [
        ((), {}, [0, 1, 2, 3, 4, 5, 6]),
        (("Os",), {}, [0]),
        (("Oslo", 9.0), {}, [3, 4]),
        ((("Oslo", 9),), {}, [3, 4]),
        (("Oslo", None), {}, [1]),
        ((), {"prefix": "Os"}, [0, 1, 2, 3, 4, 5]),
        (("Oslo",), {"start": 9}, [3, 4, 5]),
        (("Oslo",), {"end": 10}, [2, 3, 4]),
        (("Oslo",), {"start": 10, "end": 9}, []),
        ((), {"start": ("Oslo", 9.5), "end": "S"}, [5, 6]),
    ]
    for equal, options, expected in cases:
        for reverse in (False, True):
            found = users.find("place", *equal, **options, reverse=reverse)
            pages = [found.page(2)]
            while pages[-1].next_token is not None:
                pages.append(found.page(2, after=pages[-1].next_token))
            wanted = expected[::-1] if reverse else expected
            assert ids(found) == [number for page in pages for number in ids(page.records)] == wanted
            assert (found.count(), len(pages)) == (len(wanted), max(1, -(-len(wanted) // 2)))
            assert found.first() == (users.get(wanted[0]) if wanted else None)
    assert ids(users.scan(start=2, end=5, reverse=True)) == [4, 3, 2]


def test_a_token_works_in_another_program_after_its_record_is_deleted(users: Users, db: MemoryClient) -> None:
    token = users.find("place", "Oslo").page(2).next_token
    users.delete(2)
    with MemoryClient(db.store) as other:
        assert ids(users_with(other).find("place", "Oslo").page(9, after=token).records) == [3, 4, 5]


def test_a_token_of_another_lookup_is_refused(users: Users) -> None:
    own, token = users.find("place", "Oslo"), users.find("place", "Oslo").page(1).next_token
    assert token is not None
    others = [users.find("place", "Oslo", reverse=True), users.find("place", "Rome"), users.find("email"), users.scan()]
    for lookup, given in [*((other, token) for other in others), (own, token[:-1]), (own, ""), (own, "é")]:
        with pytest.raises(nokv.UsageError, match="not a token of this lookup"):
            lookup.page(1, after=given)


def test_a_long_iteration_sees_one_snapshot(users: Users) -> None:
    users.put_many(User(number, city="Bern") for number in range(100, 200))
    found = iter(users.find("place", "Bern"))
    first = next(found)
    users.delete_many(range(100, 200))
    assert ids([first, *found]) == list(range(100, 200))


def test_a_serializable_lookup_protects_what_it_has_not_found(users: Users, db: MemoryClient) -> None:
    with pytest.raises(nokv.ConflictError), db.begin(isolation="serializable") as tx:
        assert users.on(tx).find("place", "Bern").first() is None
        users.on(tx).put(User(10, city="Bern"))
        assert ids(users.on(tx).find("place", "Bern")) == [10]
        users.on(db).put(User(11, city="Bern"))


def test_a_value_that_the_record_type_excludes_is_refused(users: Users) -> None:
    wrong: Any = "1"
    calls: list[Callable[[], object]] = [
        lambda: users.get(wrong),
        lambda: users.get_many([1, wrong]),
        lambda: users.ttl(wrong),
        lambda: users.delete(wrong),
        lambda: users.watch(wrong),
        users.scan(prefix=wrong).all,
        users.find("place", "Oslo", wrong).first,
        users.find("place", start=("Oslo", wrong)).count,
    ]
    for call in calls:
        with pytest.raises(TypeError, match=r"the field '(id|age)' has the type number, but '1' has the type str"):
            call()


def test_a_value_that_the_stored_keys_or_the_codec_exclude_is_refused(db: MemoryClient) -> None:
    class Event(Struct):
        id: int
        at: datetime

    now, indexes = datetime(2030, 1, 1, tzinfo=UTC), {"at": nokv.Index("at")}
    by_year = {**indexes, "year": nokv.Index[Event](lambda event: event.at.year)}
    events = nokv.Table[int, Event](db, "events", nokv.Json(Event), key="id", indexes=by_year)
    dicts: nokv.Table[Any, Any] = nokv.Table(db, "dicts", nokv.Json(dict), key="id", indexes=indexes)
    events.create()
    dicts.create()
    events.put(Event(1, now))
    dicts.put({"id": 1, "at": 5})
    calls: list[Callable[[], object]] = [
        events.find("at", start=now.replace(tzinfo=None)).all,
        events.find("at", now.replace(tzinfo=None)).all,
        events.find("year", "2030").all,
        lambda: dicts.get("1"),
        dicts.find("at", end="6").all,
        dicts.find("at", uuid4()).all,
        dicts.find("at", now).all,
    ]
    for call in calls:
        with pytest.raises(TypeError, match="has the type"):
            call()
    assert events.find("at", start=now).count() == events.find("year", 2030).count() == 1
    assert dicts.find("at", "5").all() == []
    dicts.put({"id": "a", "at": "5"})
    assert (dicts.get("1"), dicts.find("at", start="").count()) == (None, 1)


def test_a_range_has_only_the_records_that_python_can_compare_with_its_bounds() -> None:
    naive, aware = datetime(2099, 1, 1), datetime(2020, 1, 1, tzinfo=UTC)
    mixed = [1, 2.5, "7", date(2030, 1, 1), naive, aware, (1,), ("a",)]
    rows = list(product(mixed, repeat=2))

    def is_within(row: Any, start: Any, end: Any) -> bool:
        try:
            return (start is None or start <= row) and (end is None or row < end)
        except TypeError:
            return False

    with MemoryClient() as db:
        index = nokv.Index[User](lambda user: rows[user.id])
        table = users_with(db, mixed=index)
        table.create()
        table.put_many(map(User, range(len(rows))))
        for start, end in [
            ((Decimal(2),), None),
            (None, (datetime(2026, 1, 1, tzinfo=UTC),)),
            ((1, 2), None),
            (None, (2.5, naive)),
            ((1, "5"), (2.5, aware)),
            (((0,), (1,)), None),
        ]:
            wanted = [number for number, row in enumerate(rows) if is_within(row, start, end)]
            for reverse in (False, True):
                found = table.find("mixed", start=start, end=end, reverse=reverse)
                first = found.page(3)
                records = first.records + (found.page(99, after=first.next_token).records if first.next_token else [])
                assert ids(records) == ids(found) == (wanted[::-1] if reverse else wanted)
                assert found.count() == len(wanted)
        with pytest.raises(TypeError, match="start and end have different types"):
            table.find("mixed", start=naive, end=aware)


@pytest.mark.parametrize(
    ("hint", "path", "names"),
    [
        (Annotated[float, "unit"] | None, "x", {"number"}),
        (NewType("Id", UUID), "x", {"UUID"}),
        (Literal["a", 1, None], "x", {"str", "number"}),
        (Enum("Color", {"RED": "r"}), "x", {"str"}),
        (User | None, "x.city", {"str"}),
        (dict[str, date], "x.day", {"date"}),
        (Any, "x.y", {"str", "number"}),
        (tuple[int, int], "x", UNKNOWN.names),
    ],
)
def test_the_types_of_a_field_follow_from_its_annotation(hint: Any, path: str, names: set[str]) -> None:
    assert field_types(defstruct("Record", [("x", hint)]), "json", path).names == names


def test_mistakes_in_a_lookup_are_explained(users: Users) -> None:
    with pytest.raises(nokv.TableError, match="does not exist: the table has email, place"):
        users.find("mail", "a").first()
    with pytest.raises(nokv.UsageError, match=r"ordered by \(email\), but the lookup has conditions on 2"):
        users.find("email", "a", "b").count()
    with pytest.raises(nokv.UsageError, match="either a prefix or bounds"):
        users.find("email", prefix="a", end="b")
    with pytest.raises(nokv.UsageError, match="above 0"):
        users.scan().page(0)
    with pytest.raises(TypeError, match="use first"):
        bool(users.find("email", "a"))


def test_a_tuple_in_a_field_is_found_only_by_an_equal_tuple(db: MemoryClient) -> None:
    class Page(Struct):
        id: int
        path: tuple[int | None, ...] | None

    indexes = {"one": nokv.Index("path"), "two": nokv.Index("path", "id"), "down": nokv.Index("path", descending=True)}
    pages, paths = nokv.Table(db, "p", nokv.Json(Page), key="id", indexes=indexes), [None, (), (1,), (1, 2), (1, 2, 3)]
    pages.create()
    pages.put_many(Page(*pair) for pair in enumerate(paths))
    for name in indexes:
        assert [ids(pages.find(name, path)) for path in paths] == [[0], [1], [2], [3], [4]]
        assert sorted(ids(pages.find(name, start=(1, 2)))) == [3, 4]
    with pytest.raises(TypeError, match="has the type tuple"):
        pages.find("one", 1).all()
    with pytest.raises(nokv.RecordError, match="would have the entry of None"):
        pages.put(Page(9, (None,)))


def test_a_program_pages_through_a_descending_index_that_it_does_not_declare(users: Users, db: MemoryClient) -> None:
    (declaring := users_with(db, down=nokv.Index("city", "age", descending=True))).create()
    first = users_with(db).find("down", "Oslo").page(2)
    rest = users_with(db).find("down", "Oslo").page(9, after=first.next_token)
    assert ids(first.records + rest.records) == [5, 3, 4, 2, 1]
    with pytest.raises(nokv.UsageError, match="a bound for one field"):
        declaring.find("down", start=("Oslo", 9))
