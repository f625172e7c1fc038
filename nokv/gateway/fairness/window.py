"""Limits the bulk work of one user that is in the cluster at a time. Nodes see the gateway as one client, so without a
limit, the commands of other users would wait behind the bulk work in the nodes, and again behind its replies in the
gateway."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import nokv

WINDOW_KEYS: Final = 512
"""Further commands wait while this many keys are in progress."""
STALLED_S: Final = 0.1
STALLED_S_PER_KEY: Final = 0.0001
"""A command leaves the window after STALLED_S, plus STALLED_S_PER_KEY for each key, even if it still runs.

Such a slow command probably waits for a lock or a leader, and so causes no load that would delay other users.
"""


class Window:
    """The commands of one user, which enter in the order of their arrival."""

    def __init__(self) -> None:
        self._keys = 0
        self._queue: Final = asyncio.Lock()
        self._changed: Final = asyncio.Event()

    @asynccontextmanager
    async def entered(self, keys: int, wait_s: float) -> AsyncIterator[None]:
        """Count a command with this number of keys during the `with` block.

        Raises:
            BusyError: the window was full for `wait_s` seconds.
        """
        try:
            async with asyncio.timeout(wait_s), self._queue:
                while self._keys >= WINDOW_KEYS:
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise too_many_commands() from None
        self._keys += keys

        def leave() -> None:
            nonlocal keys
            self._keys = self._keys - keys
            keys = 0
            self._changed.set()

        timer = asyncio.get_running_loop().call_later(STALLED_S + keys * STALLED_S_PER_KEY, leave)
        try:
            yield
        finally:
            timer.cancel()
            leave()


def too_many_commands() -> nokv.BusyError:
    """The error for a command that could not start in time."""
    return nokv.BusyError("this user has too many commands in progress: this one was not executed")
