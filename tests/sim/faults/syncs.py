"""Changes of replicas that arise while a checkpoint is being synced, and a crash before the next one is durable."""

from random import Random
from typing import TYPE_CHECKING, Final

from nokv.workers.base.checkpoint import Phase
from tests.sim.environment.process import LoopProcess
from tests.sim.faults.admin import split
from tests.sim.faults.kinds import Begin, Undo, fault
from tests.sim.faults.members import change_members
from tests.sim.faults.merges import merge
from tests.sim.faults.moves import move_worker
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

CHANGES: Final[dict[str, Begin]] = {
    "move.copied": move_worker,
    "snapshot.staged": change_members,
    "arrival.made": change_members,
    "split.born": split,
    "merge.absorbed": merge,
    "removal.written": change_members,
}
"""The site of each change that waits for a checkpoint, and a request that leads there."""
CHECKPOINT_US: Final = 400 * MS
REQUEST_US: Final = 300 * MS
"""Time between two requests for the change."""
POLL_US: Final = 10 * MS


@fault("sync", shortest_ms=2000, longest_ms=5000)
def crash_after_sync(cluster: Cluster, rng: Random) -> Undo:
    """A change arises during a slow sync, and its node crashes before the next checkpoint is durable."""
    return ChangeInSync(cluster, rng, rng.choice(tuple(CHANGES))).repair


class ChangeInSync:
    """Lets slow checkpoints follow each other in all workers, and requests a change until a worker passes its site
    during a sync. The node of this worker then crashes, usually after that sync."""

    def __init__(self, cluster: Cluster, rng: Random, site: str) -> None:
        self._cluster: Final = cluster
        self._rng: Final = rng
        self._site: Final = site
        self._act: Final = self._passed
        self._stores: Final = cluster.stores()
        self._engines: Final = [
            part.engine
            for store_id in self._stores
            for name, part in cluster.nodes[store_id].parts.items()
            if name.startswith("worker-")
        ]
        self._is_repaired = False
        self._has_arisen = False
        self.crashed = 0
        """The store that has crashed, or 0."""

        for engine in self._engines:
            engine.extra_us += CHECKPOINT_US
        for store_id in self._stores:
            cluster.sites.arm(store_id, site, 1, self._act)
        self._request()

    def _workers(self) -> dict[LoopProcess, int]:
        """The running workers, and their stores."""
        return {
            process: store_id
            for store_id in self._stores
            for process in self._cluster.nodes[store_id].processes()
            if process.name.startswith("worker-")
        }

    def _request(self) -> None:
        if self._is_repaired or self._has_arisen:
            return
        for process in self._workers():
            process.core.host.checkpoint.request()
        CHANGES[self._site](self._cluster, self._rng)
        self._cluster.loop.after(REQUEST_US, self._request)

    def _passed(self, process: LoopProcess) -> None:
        store_id = self._workers().get(process, 0)
        if self._has_arisen or not store_id:
            return
        if process.core.host.checkpoint.phase is not Phase.SYNCING:
            self._cluster.sites.arm(store_id, self._site, 1, self._act)
            return
        self._has_arisen = True
        self._cluster.trace.event(f"n{store_id} {process.name} is at {self._site} during a sync")
        if self._rng.random() < 0.2:
            self._cluster.loop.after(self._rng.randrange(CHECKPOINT_US), self._crash, store_id)
        else:
            self._crash_after_sync(process, store_id)

    def _crash_after_sync(self, process: LoopProcess, store_id: int) -> None:
        if self._is_repaired:
            return
        if process.core.host.checkpoint.phase is Phase.SYNCING:
            self._cluster.loop.after(POLL_US, self._crash_after_sync, process, store_id)
        else:
            self._cluster.loop.after(self._rng.randrange(CHECKPOINT_US - POLL_US), self._crash, store_id)

    def _crash(self, store_id: int) -> None:
        node = self._cluster.nodes[store_id]
        if self._is_repaired or not node.on:
            return
        self.crashed = store_id
        if self._rng.random() < 0.5:
            node.power_off()
        else:
            node.kill()
        self.repair()

    def repair(self) -> None:
        """Make the checkpoints fast again, and start the crashed node."""
        if self._is_repaired:
            return
        self._is_repaired = True
        for engine in self._engines:
            engine.extra_us = max(engine.extra_us - CHECKPOINT_US, 0)
        for store_id in self._stores:
            self._cluster.sites.disarm(store_id, self._act)
        if self.crashed:
            self._cluster.loop.after(POLL_US, self._cluster.start_again, self.crashed)
