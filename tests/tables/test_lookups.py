"""Lookups by equality, prefix and range, and their pages."""

from typing import Any

import pytest

import nokv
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
        users.put(User(11, city="Bern"))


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
