"""Divides the work of one call among several threads, called *lanes*. The twin for event loops is `async_lanes`.

The lanes inherit the deadline and the priority of the call. The calling thread is one of them, and the only one if
nodes are reached by function calls, or if no thread can start.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import copy_context

from nokv.client.background.blocking_helper import END_S, BlockingHelper
from nokv.client.connections.blocking_net import BlockingNet


class BlockingLanes:
    """Up to `count` lanes for one call of `run`."""

    def __init__(self, net: BlockingNet, count: int) -> None:
        self._count = 1 if net.is_direct else count
        self.is_ending = False
        """Whether a lane has failed. Long work checks this between its steps, and returns."""

    def run[T](self, work: Callable[[T], None], items: Iterable[T]) -> None:
        """Call `work` for each item. The first error is raised when all lanes have ended.

        An interrupt, such as Ctrl-C, waits at most END_S. A lane that takes longer ends after its present step.
        """
        left = deque(items)
        errors: list[BaseException] = []

        def lane(caught: type[BaseException]) -> None:
            try:
                while not self.is_ending:
                    try:
                        item = left.popleft()
                    except IndexError:
                        return
                    work(item)
            except caught as error:
                errors.append(error)
                self.is_ending = True

        helpers = [BlockingHelper("nokv-lane") for _ in range(min(self._count, len(left)) - 1)]
        try:
            with suppress(RuntimeError):
                for helper in helpers:
                    helper.start(lambda: lane(BaseException), copy_context())
            lane(Exception)
            _join(helpers, threading.TIMEOUT_MAX)
        except BaseException:
            self.is_ending = True
            _join(helpers, END_S)
            raise
        if errors:
            raise errors[0]


def _join(helpers: Iterable[BlockingHelper], timeout_s: float) -> None:
    began = time.monotonic()
    for helper in helpers:
        if helper.is_running():
            helper.join(max(0.0, timeout_s - (time.monotonic() - began)))
