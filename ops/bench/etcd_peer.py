"""etcd as a peer of the comparisons: three nodes and a load generator."""

import resource
import subprocess
from pathlib import Path
from typing import Final

from ops.bench.comparison.cases import Case, Layout
from ops.bench.comparison.cpu_time import CLIENT, cpu_seconds
from ops.bench.comparison.rounds import Period, Sample
from ops.bench.etcd_cluster import EtcdCluster
from ops.bench.etcd_load import Generator

NAME: Final = "etcd"


def version() -> str:
    """The version of the installed etcd, such as "etcd 3.7.3"."""
    output = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    return output.splitlines()[0].replace("Version: ", "")


class EtcdPeer:
    """Clusters of etcd, one at a time. A cluster is one Raft group: the regions of a case do not matter to it."""

    name = NAME

    def __init__(self, generator: Generator) -> None:
        self._generator = generator
        self._cluster: EtcdCluster | None = None

    def has(self, case: Case) -> bool:
        """Single puts and gets."""
        return case.workload in ("put", "get")

    def start(self, layout: Layout, folder: Path) -> None:
        """Start a new cluster with its data in `folder`, and write what the requests need.

        Raises:
            RuntimeError: it did not start.
        """
        self._cluster = EtcdCluster(folder)
        self._cluster.start()
        self._generator.prepare(self._cluster.leader, folder, layout)

    def measure(self, case: Case, period: Period, seed: int) -> Sample:
        """Measure one case."""
        assert self._cluster is not None
        if period.warmup_s:
            self._generator.run(self._cluster.leader, case, period.warmup_s, seed)
        began = self._cpu_times()
        load = self._generator.run(self._cluster.leader, case, period.seconds, seed)
        ended = self._cpu_times()
        count = max(1, load.count)
        cpu_us = {kind: (ended[kind] - began[kind]) * 1e6 / count for kind in ended}
        return Sample(load.per_s, load.p50_ms, load.p99_ms, load.errors, cpu_us)

    def check(self, layout: Layout) -> None:
        """The data of etcd are not checked."""

    def stop(self) -> None:
        """Stop the cluster, if it runs."""
        if self._cluster is not None:
            self._cluster.stop()
            self._cluster = None

    def _cpu_times(self) -> dict[str, float]:
        """Seconds by kind. The load generators that have ended are the only children that end between two calls."""
        assert self._cluster is not None
        clients = resource.getrusage(resource.RUSAGE_CHILDREN)
        return {
            CLIENT: clients.ru_utime + clients.ru_stime,
            NAME: sum(map(cpu_seconds, self._cluster.pids)),
        }
