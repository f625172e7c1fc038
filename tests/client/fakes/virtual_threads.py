"""Runs the blocking client and its helper threads on virtual time, as `VirtualLoop` does for asyncio.

Only one thread runs at a time, until it waits. The clock advances when all threads wait. So equal seeds give equal
runs. Threads that earlier tests have left behind keep the real time.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from unittest.mock import patch

from nokv.client.background.blocking_helper import BlockingHelper
from nokv.client.base.latch import Latch
from nokv.client.connections.blocking_net import BlockingNet
from nokv.client.hooks import background_context


@dataclass(eq=False)
class _Wait:
    condition: Callable[[], bool]
    due: float
    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))


class VirtualThreads:
    """The clock and the scheduler of the calling thread, and of the helpers that this thread starts."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._threads = {threading.current_thread()}
        self._waits: list[_Wait] = []
        self._helpers: list[BlockingHelper] = []

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the client's clocks and waits during the block. The end of the block ends all helpers."""
        monotonic = self._for_own_threads(time.monotonic, lambda: self.now)
        methods = {
            (Latch, "wait"): lambda latch, seconds: self._wait(latch.is_set, seconds),
            (BlockingHelper, "start"): lambda helper, main, context=None: self._start(helper, 0, main, context),
            (BlockingHelper, "start_later"): self._start,
            (BlockingHelper, "wait_for"): self._wait_in_helper,
        }
        with ExitStack() as stack:
            stack.enter_context(patch.object(time, "monotonic", monotonic))
            for owner in (BlockingNet, BlockingHelper):
                stack.enter_context(patch.object(owner, "now", staticmethod(monotonic)))
            for (owner, name), virtual in methods.items():
                stack.enter_context(patch.object(owner, name, self._for_own_threads(getattr(owner, name), virtual)))
            stack.callback(self._end_helpers)
            yield

    def sleep(self, seconds: float) -> None:
        self._wait(lambda: False, seconds)

    def _for_own_threads(self, real: Callable, virtual: Callable) -> Callable:
        return lambda *args, **named: (virtual if threading.current_thread() in self._threads else real)(*args, **named)

    def _start(
        self, helper: BlockingHelper, delay_s: float, main: Callable[[], None], context: Context | None = None
    ) -> None:
        wait = _Wait(lambda: helper.is_ending, self.now + delay_s)
        if context is None:
            context = background_context()

        def run() -> None:
            wait.turn.acquire()
            try:
                if self.now >= wait.due:
                    context.run(main)
            finally:
                self._threads.remove(thread)
                self._pass_turn()

        thread = threading.Thread(target=run, daemon=True)
        self._threads.add(thread)
        self._helpers.append(helper)
        self._waits.append(wait)
        thread.start()

    def _wait_in_helper(self, helper: BlockingHelper, condition: Callable[[], bool], seconds: float) -> bool:
        self._wait(lambda: condition() or helper.is_ending, seconds)
        return condition()

    def _wait(self, condition: Callable[[], bool], seconds: float) -> bool:
        wait = _Wait(condition, self.now + max(0.0, seconds))
        self._waits.append(wait)
        self._pass_turn()
        wait.turn.acquire()
        return condition()

    def _pass_turn(self) -> None:
        wait = min(self._waits, key=lambda wait: self.now if wait.condition() else wait.due)
        if not wait.condition():
            self.now = max(self.now, wait.due)
        self._waits.remove(wait)
        wait.turn.release()

    def _end_helpers(self) -> None:
        for helper in self._helpers:
            helper.end()
        assert self._wait(lambda: len(self._threads) == 1, 3600), "a helper does not end"
