"""Tables as a type checker sees them. test_surface.py runs mypy on this file."""

from dataclasses import dataclass
from typing import assert_type

import nokv


@dataclass
class User:
    id: int
    email: str


@nokv.transactional
def rename(users: nokv.Table[int, User], key: int) -> bool:
    return users.delete(key)


def blocking(db: nokv.Client, tx: nokv.Txn) -> None:
    users = nokv.Table[int, User](
        db,
        "users",
        nokv.Json(User),
        key="id",
        indexes={
            "email": nokv.Index("email", unique=True),
            "lower": nokv.Index(lambda user: user.email.lower()),
            "wrong": nokv.Index(lambda user: user.mail),  # type: ignore[attr-defined]
        },
    )
    assert_type(users.on(tx).get(1), User | None)
    assert_type(users.get_many([1]), dict[int, User])
    assert_type(list(users.find("email", prefix="a")), list[User])
    assert_type(users.scan().page(5), nokv.Page[User])
    assert_type(next(users.watch()), nokv.Change[int, User])
    assert_type(rename(users, 1), bool)
    users.get("1")  # type: ignore[arg-type]
    users.put(1)  # type: ignore[arg-type]


async def asynchronous(db: nokv.AsyncClient) -> None:
    users = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id")
    assert_type(await users.find("email", "a").first(), User | None)
    async for user in users.scan():
        assert_type(user, User)
