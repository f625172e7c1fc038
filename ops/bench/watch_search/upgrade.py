"""Measures how long the data of a release need to get their summaries after an upgrade.

A new watch scans only the buckets that lack a summary, and a metric counts the scanned records. A watch of all keys
would take the CPU time that the workers need for the summaries. So the probes watch single keys, until these need no
scan. Only the leader answers probes; the followers work at the same pace.
"""

import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct

import nokv
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds
from ops.bench.watch_search import data
from ops.cluster_tests.program import Log

METRIC: Final = b"nokv_watch_searched_records"
PROBED_KEYS: Final = 20
REPORT_S: Final = 2.5
"""Time until the metrics of a node include a probe. This is also the resolution of the result."""


class Upgrade(Struct, frozen=True):
    """The time from the start of the nodes until a watch of all keys scans nothing, and the CPU time of one worker."""

    duration_s: float
    worker_cpu_s: float


def measure(directory: Path, keys: int, log: Log) -> Upgrade:
    """Start this version on a copy of the data of a release.

    Raises:
        ClusterError: watches still scan after TIMEOUT_S.
    """
    with data.copy_of(directory) as copy:
        began = time.monotonic()
        with data.three_nodes(copy) as cluster, nokv.Client(cluster.url, timeout=data.TIMEOUT_S) as db:
            log(f"  the nodes serve after {time.monotonic() - began:.1f} s")
            pids = data.worker_pids(cluster)
            watched: Sequence[bytes | None] = data.spread_keys(keys, PROBED_KEYS)
            while (duration_s := time.monotonic() - began) < data.TIMEOUT_S:
                cpu_s = sum(map(cpu_seconds, pids)) / len(pids)
                scanned = _probe(cluster, db, watched)
                log(f"  after {duration_s:.1f} s, {len(watched)} new watches scan {scanned} records")
                if not scanned:
                    if watched == [None]:
                        return Upgrade(duration_s, cpu_s)
                    watched = [None]
    raise ClusterError(f"watches still scan after {data.TIMEOUT_S:g} s")


def _probe(cluster: LocalCluster, db: nokv.Client, keys: Sequence[bytes | None]) -> int:
    """The number of records that new watches of these keys scan. None stands for all keys."""
    before = _scanned(cluster)
    for key in keys:
        with db.watch(key) as changes:
            changes.request_progress()
            next(changes)
    time.sleep(REPORT_S)
    return _scanned(cluster) - before


def _scanned(cluster: LocalCluster) -> int:
    counts = []
    for node in cluster.nodes:
        with urllib.request.urlopen(f"http://{node.http_addr}/metrics", timeout=data.TIMEOUT_S) as reply:
            counts += [float(line.split()[-1]) for line in reply if line.startswith(METRIC)]
    assert counts, f"the nodes have no metric {METRIC!r}"
    return round(sum(counts))
