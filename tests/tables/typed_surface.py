"""Tables as a type checker sees them. test_surface.py runs mypy on this file."""

from dataclasses import dataclass
from typing import assert_type

from msgspec import Struct

import nokv


@dataclass
class User:
    id: int
    email: str


@nokv.transactional
def rename(users: nokv.Table[int, User], key: int) -> bool:
    return users.delete(key)


class Cat(Struct, tag=True):
    id: int


class Dog(Struct, tag=True):
    id: int


Pet = Cat | Dog


def kinds(db: nokv.Client) -> None:
    assert_type(nokv.Table[int, Pet](db, "pets", nokv.Json(Cat | Dog), key="id").get(1), Pet | None)
    assert_type(nokv.Table[int, Pet](db, "pets", nokv.Msgpack(Pet), key="id").get(1), Pet | None)


async def count(user: User, tx: nokv.AsyncTxn) -> User | nokv.Unchanged:
    return nokv.UNCHANGED


def blocking(db: nokv.Client, tx: nokv.Txn) -> None:
    users = nokv.Table[int, User](
        db,
        "users",
        nokv.Json(User),
        key="id",
        indexes={
            "email": nokv.Index("email", unique=True),
            "lower": nokv.Index(lambda user: user.email.lower()),
            "local": nokv.Index("id", lambda user: user.email.lower(), local=True),
            "wrong": nokv.Index(lambda user: user.mail),  # type: ignore[attr-defined]
        },
    )
    assert_type(users.on(tx).get(1), User | None)
    assert_type(users.get_many([1]), dict[int, User])
    assert_type(list(users.find("email", prefix="a")), list[User])
    assert_type(users.scan().page(5), nokv.Page[User])
    assert_type(next(users.watch()), nokv.Change[int, User])
    assert_type(rename(users, 1), bool)
    found = users.find("email", nokv.AnyOf("a", "b")).filter(lambda user: user.email)
    assert_type(found.first(), User | None)
    found.update(lambda user: user if user.id else nokv.UNCHANGED)
    found.update(lambda user, tx: tx.add(user.email.encode()), with_tx=True)
    found.update(count, with_tx=True)  # type: ignore[call-overload]
    users.get("1")  # type: ignore[arg-type]
    users.put(1)  # type: ignore[arg-type]


async def asynchronous(db: nokv.AsyncClient) -> None:
    users = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id")
    assert_type(await users.find("email", "a").first(), User | None)
    assert_type(await users.scan().update(count, with_tx=True), int)
    async for user in users.scan():
        assert_type(user, User)
