"""Lets the new transactions of an asynchronous client wait while many others wait for the cluster. Otherwise thousands
of transactions would advance together, and all would time out before their commits.

- A transaction counts only while it has a call in flight. So transactions that wait for each other hold no places.
- Transactions begin in the order of their calls. One whose time would not suffice fails at its deadline, without any
  effect. Thousands of earlier errors would take the CPU time from the transactions that can still finish.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final, cast

from nokv.client.call_context import CallContext
from nokv.client.connections.async_net import AsyncNet
from nokv.client.connections.forks import Forkable
from nokv.client.errors import TimeoutError

CALLS_MAX: Final = 512
"""Calls of transactions in flight. They keep a client and a cluster busy, and take less than a second."""
TICK_S: Final = 0.002


class AsyncAdmission(Forkable):
    """The queue of one client."""

    def __init__(self, net: AsyncNet) -> None:
        self._net = net
        self.begin_anew()
        net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable."""
        self.waiting: deque[tuple[asyncio.Future[bool | None], float, float]] = deque()
        """Each with the beginning and the deadline of its call."""
        self._admitted_s: deque[float] = deque(maxlen=CALLS_MAX)
        """The last admissions. They have taken about as long as one transaction."""

    async def wait(self, deadline: float) -> None:
        """Wait for the turn of a new transaction. Raises TimeoutError."""
        loop, ahead = self._net.loop, len(self.waiting)
        if not ahead:
            self._admitted_s.clear()
            loop.call_soon(self._admit)
        self.waiting.append((turn := loop.create_future(), loop.time(), deadline))
        if not await self._net.wait(turn, deadline):
            text = (
                f"the client is overloaded, so the transaction was not begun: {ahead + CALLS_MAX:,} others came first"
            )
            raise TimeoutError(f"{text}. Make fewer calls at the same time", code="overloaded")

    def _admit(self) -> None:
        now, admitted = self._net.now(), self._admitted_s
        free = CALLS_MAX - sum([call.is_of_transaction for call in cast("Iterable[CallContext]", self._net.calls)])
        while self.waiting and (free > 0 or self._net.is_closing):
            turn, began_s, deadline = self.waiting.popleft()
            needed_s = min(2 * (now - admitted[0]), (deadline - began_s) / 2) if len(admitted) == CALLS_MAX else 0.0
            if not turn.done() and now + needed_s < deadline:
                free -= 1
                admitted.append(now)
                turn.set_result(True)
        if self.waiting:
            self._net.loop.call_later(TICK_S, self._admit)
