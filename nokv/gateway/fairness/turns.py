"""Divides the time of the gateway's one thread. A small command needs several iterations of the event loop, so bulk
work runs in short turns, and pauses while small commands are in progress.

- Users take turns, and the work of one user is served in the order of its arrival.
- Each small command lengthens the next turn. So bulk work keeps up to half of the time of a busy gateway.
- Without small commands, there is a turn in each iteration of the event loop.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextvars import ContextVar
from time import perf_counter
from typing import Final

SLICE_S: Final = 0.0003
"""Time after which a loop over commands, keys or replies pauses. It is about the duration of a GET."""
START_S: Final = 0.0001
"""The approximate CPU time of one small command."""
PAUSE_S: Final = 0.001
"""The longest time for which the next turn waits for small commands to end.

The wait is limited, because these commands may themselves be waiting for a lock or a leader.
"""
TURN_S_MIN: Final = 0.0006
TURN_S_MAX: Final = 0.05


_command: Final = ContextVar[object]("nokv_small_command", default=None)


class Turns:
    """The bulk work that waits. The class is for one event loop only."""

    def __init__(self) -> None:
        self._waiting: Final[OrderedDict[str, deque[tuple[float, asyncio.Future[float]]]]] = OrderedDict()
        self._small_commands: Final[set[object]] = set()
        self._earned_s = 0.0
        """The time by which small commands have lengthened the next turn."""
        self._is_planned = False
        self._timer: asyncio.TimerHandle | None = None
        """Set while the next turn waits for small commands."""

    async def run_small[T](self, execute: Callable[[], Awaitable[T]]) -> T:
        """Execute a small command at once, and let bulk work pause meanwhile."""
        _command.set(command := object())
        self._small_commands.add(command)
        self._earned_s += START_S
        try:
            return await execute()
        finally:
            self._small_commands.discard(command)
            if not self._small_commands and self._timer is not None:
                self._timer.cancel()
                self._timer = None
                asyncio.get_running_loop().call_soon(self._give_turn)

    async def wait(self, user: str, cost_s: float) -> float:
        """Wait for a turn of at least `cost_s` seconds. Returns its length."""
        # The calling command has become bulk work. If it still counted as small, its turn would wait for its own end.
        self._small_commands.discard(_command.get())
        turn: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(user, deque()).append((cost_s, turn))
        if not self._is_planned:
            self._earned_s = 0.0
            self._plan_turn()
        return await turn

    def _plan_turn(self) -> None:
        self._is_planned = bool(self._waiting)
        if self._waiting and self._small_commands:
            self._timer = asyncio.get_running_loop().call_later(PAUSE_S, self._give_turn)
        elif self._waiting:
            asyncio.get_running_loop().call_soon(self._give_turn)

    def _give_turn(self) -> None:
        self._timer = None
        left_s = min(TURN_S_MAX, TURN_S_MIN + self._earned_s)
        self._earned_s = 0.0
        while self._waiting:
            user, queue = self._waiting.popitem(last=False)
            cost_s, turn = queue.popleft()
            if queue:
                self._waiting[user] = queue
            if not turn.done():
                turn.set_result(cost_s if self._waiting else max(cost_s, left_s))
                left_s -= cost_s
                if left_s < START_S / 2:
                    break
        # Plan the next turn only after the tasks that were just woken have run.
        asyncio.get_running_loop().call_soon(self._plan_turn)


class TimeSlice:
    """The time that one loop has used since its last pause.

    It uses `perf_counter`, because the clock of uvloop does not advance while a task runs.
    """

    __slots__ = ("_end_s", "_turns", "_user")

    def __init__(self, turns: Turns, user: str) -> None:
        self._turns: Final = turns
        self._user: Final = user
        self._end_s = perf_counter() + SLICE_S

    @property
    def is_over(self) -> bool:
        """Whether the loop must call `pause`."""
        return perf_counter() >= self._end_s

    def extend(self, waited_s: float) -> None:
        """Do not count time in which the loop has waited for the cluster."""
        self._end_s += waited_s

    async def paced[T](self, items: Iterable[T]) -> AsyncIterator[T]:
        """The items of a loop, which pauses whenever its slice is over."""
        for item in items:
            if self.is_over:
                await self.pause()
            yield item

    async def pause(self) -> None:
        """Wait for the next turn."""
        length_s = await self._turns.wait(self._user, SLICE_S)
        self._end_s = perf_counter() + length_s
