"""Limits the work that one pass of the loop begins.

A put needs three passes. Without a limit, if another client sends thousands of requests at once, the put would wait for
these requests in each of the three passes.

Requests are handled as they arrive until their costs reach PASS_COST_MAX. Further requests wait in a FairQueue for the
next passes, which follow at once. So this stage changes the order of requests, but never leaves the worker idle.
"""

from collections.abc import Callable
from typing import Final

from nokv.proto.frame import Frame
from nokv.workers.fairness.fair_queue import FairQueue, Queued, Refuse, UserOf

PASS_COST_MAX: Final = 320
"""The cost (costs.py) after which a pass begins no further request.

A small request for one key costs REQUEST_KEYS + 1 = 5, so the limit allows 64 such requests. They take about 20 times
as long as an empty pass.
"""

Handle = Callable[[bytes, Frame, int, int], int]
"""Handles a request, and returns the cost of the work that it has begun.

The arguments are the client address, the frame, the time of arrival and the present time.
"""


class Arrivals:
    """The first stage of all requests of clients. Times are monotonic milliseconds."""

    def __init__(self, handle: Handle, user_of: UserOf, refuse: Refuse) -> None:
        self._handle: Final = handle
        self.queue: Final[FairQueue[Queued]] = FairQueue(user_of, refuse)

    def holds(self, address: bytes, frame: Frame, pass_cost: int, now_ms: int) -> bool:
        """Queue a request if the pass is full. `pass_cost` is the cost of the requests that the pass has handled."""
        if self.queue.count or pass_cost >= PASS_COST_MAX:
            self.queue.add(Queued(address, frame, now_ms), now_ms)
            return True
        return False

    def fill_pass(self, pass_cost: int, now_ms: int) -> None:
        """Handle waiting requests up to the limit. Call this after the messages of a pass were received."""

        def serve(request: Queued, now_ms: int) -> int:
            nonlocal pass_cost
            cost = self._handle(request.address, request.frame, request.arrived_ms, now_ms)
            pass_cost += cost
            return cost

        while self.queue.count and pass_cost < PASS_COST_MAX:
            self.queue.serve_next(serve, now_ms)
