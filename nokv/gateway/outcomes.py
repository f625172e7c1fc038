"""Finds out whether a write was applied if the cluster has not answered it in time, for example because a leader has
died.

Client libraries repeat a command only after errors that promise that it was not executed. So the gateway asks for the
outcome before it replies. This query also settles the write: a write that was not applied by then will never be
applied.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextvars import Context
from typing import Final

import nokv
from nokv import AsyncClient
from nokv.gateway.call import Request
from nokv.gateway.resp import OK, ErrorReply, Reply

OUTCOME_S: Final = 1.5
"""Timeout of the query for the outcome, in addition to the deadline of the request. Most clients wait 5 s for a
reply."""
LOST: Final = ErrorReply("ERR the command was executed, but its reply is lost: the cluster did not answer in time")


def _one(_value: bytes) -> Reply:
    return 1


def _ok(_value: bytes) -> Reply:
    return OK


_REPLIES: Final[Mapping[bytes, Callable[[bytes], Reply]]] = {
    **dict.fromkeys((b"INCR", b"DECR", b"INCRBY", b"DECRBY"), int),
    b"APPEND": len,
    b"SET": _ok,
    **dict.fromkeys((b"SETNX", b"EXPIRE", b"PEXPIRE", b"PERSIST"), _one),
}
"""The replies to applied writes of one key, computed from the value that the write has left."""


async def commit_ts_of(db: AsyncClient, error: nokv.NokvError) -> int:
    """The commit timestamp of the write that raised `error`.

    Raises:
        NokvError: the write was not applied and never will be. If the outcome is still unknown, `error` itself is
            raised.
    """

    async def ask() -> int | None:
        return await db.resolve(error, timeout=OUTCOME_S)

    try:
        # Use a new context without `nokv.deadline`, because the deadline of the request has passed
        commit_ts = await asyncio.create_task(ask(), context=Context())
    except nokv.NokvError:
        raise error from None
    if commit_ts is None:
        raise nokv.TimeoutError("the cluster did not answer in time: the command was not executed") from error.__cause__
    return commit_ts


async def reply_to_write(db: AsyncClient, request: Request, error: nokv.NokvError) -> Reply:
    """The reply to a single write that raised `error`.

    Raises:
        NokvError: as for `commit_ts_of`.
    """
    commit_ts = await commit_ts_of(db, error)
    reply_of = _REPLIES.get(request[0].upper())
    if reply_of is None:
        return LOST

    async def read() -> bytes | None:
        async with db.snapshot(at=commit_ts) as snapshot:
            with nokv.deadline(OUTCOME_S):
                return await snapshot.get(request[1])

    try:
        value = await asyncio.create_task(read(), context=Context())
    except nokv.NokvError:
        return LOST
    return LOST if value is None else reply_of(value)
