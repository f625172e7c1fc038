"""etcd as a peer of the comparisons: three nodes and a load generator."""

import subprocess
from pathlib import Path

from ops.bench.comparison.cases import Case, Layout
from ops.bench.comparison.cpu_time import CpuTime
from ops.bench.comparison.rounds import Period, Sample, sample_of
from ops.bench.systems.etcd_cluster import EtcdCluster
from ops.bench.systems.etcd_load import Generator


def version() -> str:
    """The version of the installed etcd, such as "etcd 3.7.3"."""
    output = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    return output.splitlines()[0].replace("Version: ", "")


class EtcdPeer:
    """Clusters of etcd, one at a time. A cluster is one Raft group: the regions of a case do not matter to it."""

    def __init__(self, name: str, generator: Generator) -> None:
        self.name = name
        self._generator = generator
        self._cluster: EtcdCluster | None = None

    def has(self, case: Case) -> bool:
        """Single puts and gets."""
        return case.is_single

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
        meter = CpuTime({"etcd": self._cluster.pids})
        return sample_of(self._generator.run(self._cluster.leader, case, period, seed, meter), meter)

    def check(self, layout: Layout) -> None:
        """The data of etcd are not checked."""

    def stop(self) -> None:
        """Stop the generator and the cluster, if they run."""
        self._generator.stop()
        if self._cluster is not None:
            self._cluster.stop()
            self._cluster = None
