"""The keys of the benchmark, and clusters that contain them. A load takes minutes, so its data directory is kept."""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import nokv
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds

TIMEOUT_S: Final = 600.0
"""Longest time that one step may take."""
SETTINGS: Final = {
    "gc.lifetime_ms": 86_400_000,
    "gc.compact_free_share": 0,
    "schedule.scrub_interval_s": 0,
    "schedule.spread_leaders": False,
}
"""Garbage collection, compaction, the scrub after a killed node, and a new leader after a split would add CPU time to
some measurements and not to others."""
LOADED: Final = "loaded"
"""The file that marks a complete load."""
QUIET_S: Final = 0.5
QUIET_CORES: Final = 0.05
"""The workers are idle when together they use less than this for QUIET_S."""


def key_of(number: int) -> bytes:
    """Keys in the order of their numbers."""
    return b"%09d" % number


def spread_keys(keys: int, count: int) -> list[bytes]:
    """`count` of the loaded keys, at equal distances."""
    return [key_of(at * keys // count) for at in range(count)]


def is_loaded(directory: Path) -> bool:
    """Whether the directory of a cluster has all keys."""
    return (directory / LOADED).exists()


def load_once(cluster: LocalCluster, keys: int) -> None:
    """Write the keys to a running cluster, unless its directory has them from an earlier run."""
    if not is_loaded(cluster.data_root):
        with nokv.Client(cluster.url, timeout=TIMEOUT_S) as db:
            db.loader((key_of(number), b"v") for number in range(keys)).run()
        (cluster.data_root / LOADED).touch()


def three_nodes(directory: Path) -> LocalCluster:
    """A cluster with one region. It is not started yet."""
    return LocalCluster(nodes=3, workers=1, regions=1, http=True, data_dir=directory, settings=SETTINGS)


def prepare(directory: Path, keys: int) -> None:
    """Load three nodes with the running version and stop them, unless an earlier run has done so."""
    if not is_loaded(directory):
        with three_nodes(directory) as cluster:
            load_once(cluster, keys)
            wait_until_idle(cluster)
            cluster.drain()


@contextmanager
def copy_of(directory: Path) -> Iterator[Path]:
    """A copy of the data of stopped nodes. The copy has the same ports, so only one of them can run at a time."""
    copy = directory.with_name(f"{directory.name}-copy")
    shutil.copytree(directory, copy)
    try:
        yield copy
    finally:
        shutil.rmtree(copy)


def worker_pids(cluster: LocalCluster) -> list[int]:
    """The workers of the running nodes."""
    return [worker.pid for node in cluster.nodes for worker in node.children("worker")]


def wait_until_idle(cluster: LocalCluster) -> None:
    """Wait until the workers have finished their background work.

    Raises:
        ClusterError: they are still busy after TIMEOUT_S.
    """
    pids = worker_pids(cluster)
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        before_s = sum(map(cpu_seconds, pids))
        time.sleep(QUIET_S)
        if sum(map(cpu_seconds, pids)) - before_s < QUIET_CORES * QUIET_S:
            return
    raise ClusterError(f"the workers are still busy after {TIMEOUT_S:g} s")
