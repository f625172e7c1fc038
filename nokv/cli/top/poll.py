"""Asks every node of a cluster for its state. The requests do not pass through workers, so busy workers answer too."""

import time

from nokv.cli.common.reach import Reach
from nokv.cli.top.rows import ClusterSample


def take_sample(reach: Reach, *, timeout_ms: int) -> ClusterSample:
    """Ask all nodes at the same time, so that nodes that do not answer delay the sample by only one timeout."""
    cluster = reach.find(timeout_ms=timeout_ms)
    # Read the time before the requests, because a dead node delays their end by a whole timeout.
    asked_s = time.monotonic()
    answers = reach.statuses(cluster.stores, regions=True, summary=True, timeout_ms=timeout_ms)
    return ClusterSample(asked_s, time.time(), cluster.stores, answers, cluster.routes)
