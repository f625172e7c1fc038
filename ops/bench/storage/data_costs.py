"""`python -m ops.bench.storage.data_costs`: measures what data cost: time to load and copy them, disk space and memory.

The program loads one node with one worker, and joins a second node, which gets a replica of each region in turn. The
cluster has no other load, and the program requests the replicas itself, so that it measures no waits of the schedulers.
Sizes are those of the keys and values.
"""

import sys
import time
from typing import Annotated, Final

import psutil
from msgspec import Meta, Struct

import nokv
from nokv.config import MIB
from nokv.proto.ids import StoreId
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import KINDS, LocalNode
from ops.bench.storage import data_files
from ops.cluster_tests.growth import data
from ops.cluster_tests.growth.data import MB, PAIR_BYTES
from ops.cluster_tests.program import Log, Program, execute

COPY_TIMEOUT_S: Final = 600.0


class Options(Struct, frozen=True):
    """Options of a run."""

    megabytes: Annotated[int, Meta(gt=0)] = 250


class Report(Struct, frozen=True):
    """The result of a run."""

    megabytes: int
    pair_bytes: int
    load_mb_per_s: float
    copy_mb_per_s: float
    disk_bytes_per_pair: float
    """The size of the first node's data file, divided by the number of pairs."""
    empty_mib: dict[str, float]
    loaded_mib: dict[str, float]
    """`memory_mib` of the first node before and after the load."""


def memory_mib(node: LocalNode) -> dict[str, float]:
    """The memory of one process of each kind. Mapped files are left out, because the kernel can drop their pages."""
    processes = {"supervisor": psutil.Process(node.pid), **{kind: node.children(kind)[0] for kind in KINDS}}
    memory = {kind: process.memory_info() for kind, process in processes.items()}
    return {kind: round((one.rss - one.shared) / MIB, 1) for kind, one in memory.items()}


def run(options: Options, *, log: Log) -> Report:
    """Measure a new cluster. Raises ClusterError."""
    keys = options.megabytes * MB // PAIR_BYTES
    with (
        LocalCluster(nodes=1, workers=1, regions=1) as cluster,
        nokv.Client(cluster.url, timeout=COPY_TIMEOUT_S) as db,
    ):
        first = cluster.nodes[0]
        empty = memory_mib(first)
        load_speed = data.load(cluster.url, keys, log)
        loaded = memory_mib(first)
        second = StoreId(cluster.join().store_id)
        began = time.monotonic()
        while lacking := [route.region for route in db.cluster.regions() if route.region.peer_on(second) is None]:
            db.cluster.add_peer(lacking[0].id, second)
            log(f"region {lacking[0].id} is copied after {time.monotonic() - began:.1f} s")
        copy_speed = options.megabytes / (time.monotonic() - began)
        disk_bytes = data_files.used_bytes(cluster) / keys
    return Report(options.megabytes, PAIR_BYTES, load_speed, copy_speed, disk_bytes, empty, loaded)


PROGRAM: Final = Program("nokv.data-costs.v1", Options, run, __doc__, only_measures=True)

if __name__ == "__main__":
    sys.exit(execute("python -m ops.bench.storage.data_costs", PROGRAM, sys.argv[1:]))
