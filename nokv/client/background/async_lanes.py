"""Divides the work of one call among several tasks, called *lanes*. The twin for threads is `blocking_lanes`.

The lanes inherit the deadline and the priority of the call, and end with it.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from nokv.client.connections.async_net import AsyncNet


class AsyncLanes:
    """Up to `count` lanes for one call of `run`."""

    def __init__(self, net: AsyncNet, count: int) -> None:
        self._count = count
        self.is_ending = False
        """Whether a lane has failed. Long work checks this between its steps, and returns."""

    async def run[T](self, work: Callable[[T], Awaitable[None]], items: Iterable[T]) -> None:
        """Call `work` for each item. The first error is raised when all lanes have ended."""
        left = deque(items)
        errors: list[Exception] = []

        async def lane() -> None:
            try:
                while left and not self.is_ending:
                    await work(left.popleft())
            except Exception as error:  # noqa: BLE001 - raised below
                errors.append(error)
                self.is_ending = True

        async with asyncio.TaskGroup() as group:
            for _ in range(min(self._count, len(left))):
                group.create_task(lane())
        if errors:
            raise errors[0]
