"""Counts the keys of each database for INFO. Libraries send INFO whenever they connect, so a large store is counted in
the background, slowly, and only while INFO is in use."""

import asyncio
from contextvars import Context
from time import monotonic
from typing import Final

import nokv
from nokv.gateway.data.listing import stored_names
from nokv.gateway.databases import DATABASES, Database
from nokv.proto.ids import Ts, physical_ms

TIME_SHARE: Final = 0.03
WAIT_S: Final = 0.25
BURST_S: Final = 1.0
"""Counting runs for at most the fraction TIME_SHARE of the time, but may run for BURST_S without a pause.

INFO waits up to WAIT_S for a new count, and otherwise shows the previous count.
"""
UNUSED_S: Final = 120.0
RETRY_S: Final = 30.0


class KeyCounts:
    """The latest complete count."""

    def __init__(self, db: nokv.AsyncClient) -> None:
        self._db: Final = db
        self._fields: dict[str, object] = {}
        self._task: asyncio.Task[None] | None = None
        self._asked_s = self._due_s = float("-inf")

    async def fields(self) -> dict[str, object]:
        """The fields of the section Keyspace of INFO. A call starts a new count if a count is due."""
        self._asked_s = monotonic()
        if self._due_s <= self._asked_s and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._count(), context=Context())
            await asyncio.wait([self._task], timeout=WAIT_S)
        return self._fields

    async def _count(self) -> None:
        fields: dict[str, object] = {}
        try:
            now_ms = physical_ms(Ts(await self._db.now()))
            last_s = monotonic()
            for number in range(DATABASES):
                keys = expires = sum_ms = 0
                for start, end in Database(number).ranges():
                    async for found in stored_names(self._db, start, end, now_ms):
                        keys += found.kind is not None
                        if found.kind is not None and found.expire_ms:
                            expires = expires + 1
                            sum_ms = sum_ms + found.expire_ms - now_ms
                        last_s = await self._pace(last_s)
                last_s = await self._pace(last_s)
                if keys:
                    fields[f"db{number}"] = f"keys={keys},expires={expires},avg_ttl={sum_ms // max(1, expires)}"
            self._fields = fields
        except nokv.NokvError, TimeoutError:  # the gateway's user may lack the permission to all keys
            self._fields, self._due_s = {}, monotonic() + RETRY_S

    async def _pace(self, since_s: float) -> float:
        if (now_s := monotonic()) > self._asked_s + UNUSED_S:
            raise TimeoutError
        self._due_s = max(self._due_s, now_s - BURST_S / TIME_SHARE) + (now_s - since_s) / TIME_SHARE
        if self._due_s > now_s + BURST_S:
            await asyncio.sleep(self._due_s - now_s)
        return monotonic()
