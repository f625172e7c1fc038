"""PostgreSQL as a peer of the comparisons: its servers, and Python clients that make the application calls."""

import sys
from importlib import import_module, metadata, util
from pathlib import Path
from typing import Final

from ops.bench.comparison.cases import Case, Layout
from ops.bench.comparison.cpu_time import CpuTime
from ops.bench.comparison.rounds import MissingError, Period, Sample, sample_of
from ops.bench.systems import python_clients
from ops.bench.systems.postgres_cluster import PostgresCluster, find_programs, version

CLIENT: Final = "psycopg"
CALLS: Final = "ops.bench.calls.postgres_shop"


def _require(library: str) -> None:
    if util.find_spec(library) is None:
        raise MissingError(f"{library} is missing: run {sys.executable} -m pip install -e '.[bench]'")


class PostgresPeer:
    """Clusters of PostgreSQL, one at a time."""

    name = "postgres"
    calls = CALLS

    def __init__(self) -> None:
        """Raises MissingError if the server or its client is not installed."""
        self._programs = find_programs()
        _require(CLIENT)
        self._cluster: PostgresCluster | None = None
        self._clients = python_clients.Launcher()

    def about(self) -> str:
        """The versions of server and client."""
        return f"{version(self._programs)} with {CLIENT} {metadata.version(CLIENT)}"

    def has(self, case: Case) -> bool:
        """The application calls."""
        return case.layout.application

    def start(self, layout: Layout, folder: Path) -> None:
        """Start new servers with their data in `folder`, and fill them.

        Raises:
            RuntimeError: they did not start.
        """
        self._cluster = PostgresCluster(self._programs, folder, layout.nodes)
        self._cluster.start()
        import_module(CALLS).fill(self._cluster.url, layout)

    def measure(self, case: Case, period: Period, seed: int) -> Sample:
        """Measure one case."""
        assert self._cluster is not None
        meter = CpuTime({PostgresPeer.name: self._cluster.pids}, with_children=True)
        spec = python_clients.Spec(self.calls, self._cluster.url, case, period, seed)
        return sample_of(self._clients.run(spec, meter.watch), meter)

    def check(self, layout: Layout) -> None:
        """The data of PostgreSQL are not checked."""

    def stop(self) -> None:
        """Stop the clients and the servers, if they run."""
        self._clients.stop()
        if self._cluster is not None:
            self._cluster.stop()
            self._cluster = None


class OrmPeer(PostgresPeer):
    """The same with SQLAlchemy's ORM. It has its own servers, so that both clients find the same data."""

    name = "sqlalchemy"
    calls = "ops.bench.calls.orm_shop"

    def __init__(self) -> None:
        """Raises MissingError if the server or a library is not installed."""
        super().__init__()
        _require("sqlalchemy")
        _require("greenlet")

    def about(self) -> str:
        """The version of the ORM."""
        return f"the ORM of SQLAlchemy {metadata.version('sqlalchemy')}"
