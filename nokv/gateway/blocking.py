"""Repeats a blocking command until it has a result. Each attempt is an ordinary request with its own deadline and its
own check of the permissions, and holds nothing in the cluster afterwards.

- An attempt is never interrupted, because it may have taken an element. The client gets the result of the attempt even
  if the command's timeout has passed meanwhile.
- No attempt starts after the client has closed its side of the connection, or while the gateway stops.
- An attempt that the cluster has certainly not applied is repeated until the timeout of the command.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import blake2b
from math import inf
from random import uniform
from typing import Final

from nokv.gateway.call import Blocked, Request, SessionState
from nokv.gateway.clients.pipeline import invites_repetition
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.data.layout import Kind, encode
from nokv.gateway.fairness.share import PAGE_KEYS, Buffer
from nokv.gateway.resp import NO_LIST, ErrorReply, Reply
from nokv.gateway.waiting.waiters import Waiter, Waiters, Want
from nokv.runtime.backoff import Backoff

BLOCKING: Final = frozenset(name for name, entry in COMMAND_INFO.items() if "blocking" in entry.flags)
KEY_BYTES: Final = 1024
"""The approximate memory for waiting on one key."""
RETRY_S_MIN: Final = 0.05
RETRY_S_MAX: Final = 2.0
"""The pause after a failure of the cluster begins at RETRY_S_MIN, and doubles up to RETRY_S_MAX."""
_OPTION_WORDS: Final = {b"GROUP": 3, b"COUNT": 2, b"BLOCK": 2, b"NOACK": 1}


async def execute_blocking(
    session: SessionState, waiters: Waiters, request: Request, execute: Callable[[Request], Awaitable[Reply]]
) -> Reply:
    """Execute a command of BLOCKING whose keys have their prefix.

    Raises:
        ConnectionError: the client has disconnected, or the gateway stops.
        LimitError: the user may not hold the memory for that many keys.
    """
    now = asyncio.get_running_loop().time
    timeout_s = _timeout_s_of(request)
    if timeout_s is None:
        return await execute(request)

    async def attempt(current: Request) -> Reply:
        admission = waiters.admission[session.share.user]
        has_to_wait = admission.locked()
        async with admission:
            session.presence.check_start()
            if has_to_wait:
                session.timer.resumed()
            if not handovers.is_closed:
                handovers.begin(session.id)
                result = await execute(current)
                if isinstance(result, Blocked | ErrorReply):
                    handovers.end(session.id)
                else:
                    handovers.served(session.id)
                return result
        with session.presence.blocked(ended.set):
            await ended.wait()
        raise ConnectionError("the gateway stops")

    handovers = waiters.handovers
    handovers.end(session.id)
    began_s = now()
    ended = asyncio.Event()
    with session.presence.blocked(ended.set):
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        reply = await attempt(request)
        while invites_repetition(reply) and now() + backoff.pause < began_s + (timeout_s or inf):
            pause_s = backoff.next()
            await _wait(session, ended, now() + uniform(pause_s / 2, pause_s))
            reply = await attempt(request)
    if isinstance(reply, Blocked):
        return await _block(session, waiters, reply, began_s + (reply.timeout_s or inf), attempt)
    return reply


async def _block(
    session: SessionState,
    waiters: Waiters,
    blocked: Blocked,
    due_s: float,
    attempt: Callable[[Request], Awaitable[Reply]],
) -> Reply:
    is_move = blocked.request[0].upper() in (b"BLMOVE", b"BRPOPLPUSH")
    now = asyncio.get_running_loop().time
    waiter = Waiter(_want_of(blocked.request), blocked.request[2:3] if is_move else ())
    reply: Reply = blocked
    last_reply: Reply = NO_LIST
    backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)

    def unblock(forced: Reply) -> None:
        nonlocal last_reply, due_s
        last_reply, due_s = forced, now()
        waiter.awake.set()

    session.share.hold(Buffer.STATE, session.state_bytes + KEY_BYTES * len(blocked.keys))
    session.unblock = unblock
    session.metrics.blocked += 1
    try:
        with session.presence.blocked(waiter.awake.set):
            while isinstance(reply, Blocked) or invites_repetition(reply):
                waiters.tried(waiter)
                session.share.hold(Buffer.VALUES, 0)
                if isinstance(reply, Blocked):
                    for at in range(0, len(reply.keys), PAGE_KEYS):
                        if at:
                            await session.share.time_slice().pause()
                        waiters.found_nothing(waiter, reply.keys[at : at + PAGE_KEYS], reply.read_ts)
                    blocked = reply
                    backoff.reset()
                    retry_s = inf
                else:
                    pause_s = backoff.next()
                    retry_s = now() + uniform(pause_s / 2, pause_s)
                is_woken = await _wait(session, waiter.awake, min(due_s, retry_s))
                if due_s <= (now() if is_woken else retry_s):
                    return last_reply
                reply = await attempt(blocked.request)
            return reply
    finally:
        session.unblock = None
        session.metrics.blocked -= 1
        waiters.remove(waiter, was_served=not isinstance(reply, Blocked))


async def _wait(session: SessionState, event: asyncio.Event, due_s: float) -> bool:
    """Wait until the event is set or `due_s` is reached, and restart the request timer.

    Returns whether the event is set.
    """
    session.presence.check_start()
    with suppress(TimeoutError):
        async with asyncio.timeout_at(None if due_s == inf else due_s):
            await event.wait()
    session.presence.check_start()
    session.timer.resumed()
    return event.is_set()


def _want_of(request: Request) -> Want:
    name = request[0].upper()
    if name == b"XREADGROUP":
        return Want(Kind.STREAM, _option(request, b"GROUP"), is_group=True)
    if name == b"XREAD":
        return Want(Kind.STREAM, blake2b(encode(request)).digest())
    return Want(Kind.ZSET if name.startswith(b"BZ") else Kind.LIST)


def _timeout_s_of(request: Request) -> float | None:
    """The timeout of a request that has not run yet. Returns None if the request does not block."""
    name = request[0].upper()
    try:
        if name.startswith(b"X"):
            return float(word) / 1000 if (word := _option(request, b"BLOCK")) else None
        return float(request[1 if name.endswith(b"MPOP") else -1])
    except ValueError, IndexError:
        return -1.0  # the command parses the timeout again, and reports an invalid value


def _option(request: Request, name: bytes) -> bytes:
    """The first argument of an option of XREAD or XREADGROUP. Empty if the option is missing."""
    at = 1
    found = b""
    while at + 1 < len(request) and (option := request[at].upper()) in _OPTION_WORDS:
        if option == name:
            found = request[at + 1]
        at += _OPTION_WORDS[option]
    return found
