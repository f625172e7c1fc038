"""Fault sites of simulated processes. A fault site is a named place in the code of the product. This module finds out
which process passes a site, and crashes the process there, for example.

All processes of all nodes run in one interpreter, so the simulator must record which process is running. A process that
crashes at a site executes no further line, and is dead before any other event.

nokv.runtime.fault_sites lists the sites, and faults/site.py arms them.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tests.sim.environment.process import LoopProcess


class Crashed(BaseException):
    """Ends the running process. `then` carries out the consequences of the end for the node. No code of the product
    catches this exception."""

    def __init__(self, then: Callable[[], object]) -> None:
        super().__init__()
        self.then: Final = then


Act = Callable[["LoopProcess"], None]


class Sites:
    """The armed sites of a cluster, at most one for each node."""

    def __init__(self) -> None:
        self._armed: dict[int, tuple[str, int, Act]] = {}
        self._running: tuple[int, LoopProcess] | None = None
        self.hit = 0

    def arm(self, store_id: int, name: str, count: int, act: Act) -> None:
        """Call `act` once, when a process of a node passes a site for the `count`th time."""
        assert count > 0
        self._armed[store_id] = (name, count, act)

    def disarm(self, store_id: int, act: Act) -> None:
        """Disarm the site of a store, unless `act` was already called."""
        if self._armed.get(store_id, ("", 0, None))[2] is act:
            del self._armed[store_id]

    def clear(self) -> None:
        """Disarm all sites."""
        self._armed.clear()

    def run(self, store_id: int, process: LoopProcess, what: Callable[[], None]) -> None:
        """Run code in the name of a process of a node, which may crash in the code."""
        outer, self._running = self._running, (store_id, process)
        try:
            what()
        except Crashed as crash:
            self._running = outer
            crash.then()
        finally:
            self._running = outer

    def passed(self, name: str) -> None:
        """Called by nokv.runtime.fault_sites when the running process passes a site."""
        if self._running is None or not self._armed:
            return
        store_id, process = self._running
        wanted, left, act = self._armed.get(store_id, ("", 0, None))
        if name != wanted or act is None:
            return
        if left > 1:
            self._armed[store_id] = (name, left - 1, act)
            return
        del self._armed[store_id]
        self.hit += 1
        act(process)
