"""Crashes stores of a small cluster at a fault site, and restarts them with the data on their disks."""

from collections import Counter
from collections.abc import Callable

from nokv.runtime.fault_sites import arm
from tests.server.workers.cluster import Cluster


class Crash(Exception):
    """The process of a store has ended at a fault site."""


class CrashAtSite:
    """Crashes stores at a fault site and restarts them at once. A store crashes as often as its id occurs in `stores`.

    With `power`, a store also loses data that was written but not synced. The test must disarm the fault sites
    afterwards.
    """

    def __init__(self, cluster: Cluster, name: str, stores: tuple[int, ...], *, power: bool = True) -> None:
        self._cluster = cluster
        self._name = name
        self._remaining = Counter(stores)
        self._power = power
        self._running = 0
        self.crashed: list[int] = []
        run_pass = cluster.run_pass
        cluster.run_pass = lambda store: self._run(store.store_id, lambda: run_pass(store))
        arm(self._pass)

    def checkpoint(self, store_id: int) -> None:
        """Take a checkpoint of a store, unless a checkpoint is running. The store may crash during the checkpoint."""
        if not self._cluster.core(store_id).host.checkpoint.blocks_engine:
            self._run(store_id, lambda: self._cluster.checkpoint(store_id))

    def _run(self, store_id: int, what: Callable[[], None]) -> None:
        self._running = store_id
        try:
            what()
        except Crash:
            (self._cluster.crash if self._power else self._cluster.kill)(store_id)
            self._cluster.restart(store_id)

    def _pass(self, name: str) -> None:
        if name == self._name and self._remaining[self._running]:
            self._remaining[self._running] -= 1
            self.crashed.append(self._running)
            raise Crash
