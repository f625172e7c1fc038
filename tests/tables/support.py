"""The table that most tests use."""

from collections.abc import Iterable

from msgspec import Struct

import nokv


class User(Struct, frozen=True):
    id: int
    email: str | None = None
    city: str = "Oslo"
    age: int | None = 30


Users = nokv.Table[int, User]
EMAIL = nokv.Index("email", unique=True)
PLACE = nokv.Index("city", "age")


def users_with(db: nokv.Client, **indexes: nokv.Index[User]) -> Users:
    """The table as a program with these indexes declares it."""
    return nokv.Table(db, "users", nokv.Json(User), key="id", indexes=indexes)


def ids(records: Iterable[User]) -> list[int]:
    return [record.id for record in records]


def expiries(db: nokv.Client) -> list[int]:
    """The expiry times of all entries and records."""
    return [pair.expire_ms for pair in db.scan(b"_table/users/i/", b"_table/users/s")]


def assert_correct(table: Users) -> None:
    report = table.check()
    assert (report.differences, report.unchecked) == ((), {})
