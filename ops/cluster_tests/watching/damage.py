"""The faults under which watches are checked. Each one ends when all nodes run again."""

import asyncio
import time
from collections import Counter
from random import Random
from typing import Final

import nokv
from nokv.testing import faults
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.local_node import LocalNode, kill_processes
from ops.cluster_tests import regions
from ops.cluster_tests.load import WAIT_S
from ops.cluster_tests.program import Log

REGIONS: Final = 8
WORKERS: Final = 2
REGION_CHANGES: Final = ("split", "merge", "move", "transfer")
NODE_FAULTS: Final = ("kill leader", "kill process", "pause leader", "isolate leader")
DOWN_S: Final = 2.0
"""How long a node stays away: longer than an election takes."""
POLL_S: Final = 0.1


def new_cluster() -> LocalCluster:
    """A cluster that allows all faults."""
    return LocalCluster(nodes=3, workers=WORKERS, regions=REGIONS, settings={"chaos.enabled": True})


class Damage:
    """Changes the regions of a cluster and damages its nodes."""

    def __init__(
        self, cluster: LocalCluster, db: nokv.AsyncClient, seed: int, log: Log, *, prefix: bytes = b""
    ) -> None:
        """`prefix`: regions are split at keys that begin with it."""
        self._cluster: Final = cluster
        self._log: Final = log
        self._random: Final = Random(seed)
        self._operators: Final = regions.Operators(db, regions.Options(workers=WORKERS, seed=seed), log, prefix=prefix)
        self._faults: Final = Counter[str]()

    @property
    def done(self) -> dict[str, int]:
        """The number of faults and changes of each kind."""
        return dict(sorted((self._faults + self._operators.done).items()))

    async def change_regions(self) -> None:
        """Try each of the REGION_CHANGES once."""
        for name in REGION_CHANGES:
            await self._operators.change(name)

    async def hurt(self, fault: str) -> None:
        """Cause one of the NODE_FAULTS in the node that leads a random region.

        Raises:
            ClusterError: the node does not recover.
        """
        await asyncio.to_thread(self._hurt, fault)
        self._faults[fault] += 1

    def _hurt(self, fault: str) -> None:
        cluster = self._cluster
        leaders = [route.leader_store for route in cluster.routes() if route.leader_store]
        node = cluster.node(self._random.choice(leaders or [1]))
        self._log(f"{fault}: node {node.store_id}")
        if fault == "kill leader":
            faults.kill_everything([node])
            time.sleep(DOWN_S)
            node.start()
        elif fault == "kill process":
            kill_processes([faults.pick_child(node, self._random).process])
        else:
            with faults.suspended(*node.processes()) if fault == "pause leader" else faults.isolated(cluster, node):
                time.sleep(DOWN_S)
        self._wait_until_whole(node)

    def _wait_until_whole(self, node: LocalNode) -> None:
        deadline = time.monotonic() + WAIT_S
        while not faults.is_whole(self._cluster, node):
            if time.monotonic() >= deadline:
                raise ClusterError(f"node {node.store_id} has not recovered in {WAIT_S:g} s\n{node.log_tail()}")
            time.sleep(POLL_S)
