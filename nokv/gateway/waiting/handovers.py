"""Lets workers record the jobs that they have just taken before their gateway stops.

Celery takes a job with BRPOP, and then stores it as unacknowledged through another connection. If that second command
fails, the job is lost although every reply was delivered. So a stopping gateway first holds back blocking commands and
serves all other commands. The time in which a worker takes and stores a job is a *handover*. It ends when its
connection blocks again or closes, or after HANDOVER_S.
"""

import asyncio
from contextlib import suppress
from math import inf
from typing import Final

from nokv.gateway.request_timer import REQUEST_S

HANDOVER_S: Final = 2.0
"""The time after which a handover counts as complete.

A busy worker asks for no further job, so the gateway cannot see that the worker has recorded its last job.
"""


class Handovers:
    """The connections that are taking an element or have just taken one, by the ids of their sessions."""

    def __init__(self) -> None:
        self.is_closed = False
        """Whether blocking commands must make no further attempt."""
        self._due_s: Final[dict[int, float]] = {}
        self._changed: Final = asyncio.Event()

    def begin(self, session_id: int) -> None:
        """Record that an attempt starts."""
        self._due_s[session_id] = inf

    def served(self, session_id: int) -> None:
        """Record that the attempt has taken an element."""
        self._due_s[session_id] = asyncio.get_running_loop().time() + HANDOVER_S
        self._changed.set()

    def end(self, session_id: int) -> None:
        """Record that a connection has no element left to record."""
        self._due_s.pop(session_id, None)
        self._changed.set()

    async def close(self) -> None:
        """Allow no further attempt, and wait for the end of all handovers."""
        self.is_closed = True
        limit_s = asyncio.get_running_loop().time() + REQUEST_S + HANDOVER_S
        with suppress(TimeoutError):
            while self._due_s:
                self._changed.clear()
                async with asyncio.timeout_at(min(limit_s, max(self._due_s.values()))):
                    await self._changed.wait()
