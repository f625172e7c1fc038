"""The size of a node's data files. Recent writes are only in its log, so a size right after a load is too small."""

import time
from typing import Final

from nokv.config import NodeConfig
from nokv.testing.cluster import LocalCluster

REPORT_S: Final = 2.0
"""Time for the checkpoint itself, and for the worker's next statistics."""


def used_bytes(cluster: LocalCluster) -> int:
    """Wait for the next periodic checkpoint, and return the used part of the first node's data files."""
    time.sleep(NodeConfig().storage.checkpoint_ms / 1000 + REPORT_S)
    return sum(worker.stats.map_used_bytes for worker in cluster.status(cluster.nodes[0]).node.workers)
