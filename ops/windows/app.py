"""A plain ASGI application that counts its visits, and a table. The checks start it with NOKV_URL."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import nokv

Message = dict[str, Any]


@dataclass
class User:
    id: int
    name: str


db = nokv.AsyncClient()
users = nokv.AsyncTable[int, User](db, "users", nokv.Json(User), key="id", indexes={"name": nokv.Index("name")})


async def app(scope: Message, _receive: object, send: Callable[[Message], Awaitable[None]]) -> None:
    """Answer with the number of visits and the class of the event loop."""
    if scope["type"] != "http":
        return
    visits = await db.add(b"visits")
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": f"{visits} {type(asyncio.get_running_loop()).__name__}".encode()})


async def create() -> None:
    """Create the table."""
    async with db:
        await users.create()


if __name__ == "__main__":
    asyncio.run(create())
