"""Clients of 0.3, 0.4 and this checkout share tables, compete for unique values, and are killed.

Three nodes of this checkout have the newest data format. The definition, the indexes and the records of each table lie
in different regions, on two workers. Each version has two writers. `--kills` times, the writers of one version get
SIGKILL, and every version must then complete `--operations` calls. At the end each version checks all tables.

The run passes if no call failed, each version has won and lost unique values, acknowledged inserts are stored and
refused ones are not, transactions are complete, indexes match the records, and no log contains a traceback. The run is
skipped if the git history does not have the releases.
"""

import signal
import subprocess
import time
from collections import Counter
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

from msgspec import Struct

import nokv
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.cluster_tests.load import POLL_S, SHOWN, WAIT_S
from ops.cluster_tests.program import Log, Program
from ops.cluster_tests.tables import versions_client
from ops.cluster_tests.upgrade.rolling import ROOT, Version, extract
from ops.release.commits import RELEASES

OLD_CLIENTS: Final = {name: RELEASES[name] for name in ("0.3", "0.4")}
WORKERS: Final = 2
WRITERS: Final = 2
BORDERS: Final = [
    f"_table/{table}/{part}/".encode() for table in ("accounts", "members", "tickets") for part in ("i", "r")
] + [b"_table/tickets/i/number/"]
EXPECTED: Final = ("member done", "member refused", "ticket done", "ticket refused", "transfer done")


class Options(Struct, frozen=True):
    """Options of a run."""

    kills: int = 4
    operations: int = 40
    seed: int = 1


class Report(Struct):
    """The result of a run. `calls` counts the outcomes for each version."""

    data_format: int = 0
    calls: dict[str, dict[str, int]] = {}
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


class Writers:
    """The writing processes of all versions, which append to one journal."""

    def __init__(self, url: str, journal: Path, seed: int) -> None:
        self._url, self._journal, self._numbers = url, journal, count(seed * 1000)
        self._running: dict[Version, list[subprocess.Popen[str]]] = {}
        journal.touch()

    def start(self, version: Version) -> None:
        """Start the writers of a version."""
        command = versions_client.__file__, "write", self._url, self._journal
        self._running[version] = [
            version.python(*command, f"{version.name}/{next(self._numbers)}", stdin=subprocess.PIPE)
            for _ in range(WRITERS)
        ]

    def end(self, version: Version, *, kills: bool) -> None:
        """Kill the writers of a version, or let them finish their calls. Raises ClusterError if one has failed."""
        for process in self._running[version]:
            if kills:
                process.kill()
            process.communicate()
            if process.returncode != (-signal.SIGKILL if kills else 0):
                raise ClusterError(f"a client of version {version.name} ended with exit code {process.returncode}")
        del self._running[version]

    def calls(self, version: Version) -> Counter[str]:
        """How often the calls of a version had each outcome."""
        lines = (line.rpartition(" ") for line in self._journal.read_text().splitlines())
        return Counter(outcome for outcome, _, id_ in lines if id_.startswith(f"{version.name}/"))

    def wait_for(self, operations: int) -> None:
        """Wait until each version has completed this many more calls. Raises ClusterError."""
        deadline = time.monotonic() + WAIT_S
        for version, before in [(version, self.calls(version).total()) for version in self._running]:
            while (done := self.calls(version).total() - before) < operations:
                if time.monotonic() > deadline or any(one.poll() is not None for one in self._running[version]):
                    raise ClusterError(f"a client of version {version.name} stopped after {done} calls")
                time.sleep(10 * POLL_S)

    def close(self) -> None:
        """Kill all remaining writers."""
        for processes in self._running.values():
            for process in processes:
                with process:
                    process.kill()


def prepare(cluster: LocalCluster) -> int:
    """Create the tables, and spread their regions over the workers. Returns the data format."""
    with nokv.Client(cluster.url, timeout=WAIT_S) as db:
        data_format = db.cluster.raise_data_format()
        for table in versions_client.Club(db, Random(0)).tables:
            table.create()
        db.cluster.split(*BORDERS)
        for at, route in enumerate(db.cluster.regions()):
            for node in cluster.nodes:
                db.cluster.move_worker(route.region.id, node.store_id, at % WORKERS)
    return data_format


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError and Skipped."""
    with TemporaryDirectory() as directory:
        versions, journal = [Version("current", ROOT)], Path(directory, "journal")
        for name, commit in OLD_CLIENTS.items():
            (package := Path(directory, name)).mkdir()
            extract(commit, package)
            versions.append(Version(name, package))
        log(f"clients: {', '.join(version.number() for version in versions)}")
        with (
            LocalCluster(3, WORKERS, regions=1) as cluster,
            closing(Writers(cluster.url, journal, options.seed)) as writers,
        ):
            report = Report(prepare(cluster))
            for version in versions:
                writers.start(version)
            writers.wait_for(options.operations)
            for number in range(options.kills):
                writers.end(victim := versions[number % len(versions)], kills=True)
                log(f"killed the clients of version {victim.name}")
                writers.start(victim)
                writers.wait_for(options.operations)
            for version in versions:
                writers.end(version, kills=False)
            for version in versions:
                calls = report.calls[version.name] = dict(writers.calls(version))
                found = version.output_of(versions_client.__file__, "check", cluster.url, journal, "0")[:SHOWN]
                found += [f"no call had the outcome {outcome!r}" for outcome in EXPECTED if outcome not in calls]
                report.findings += [f"{version.name}: {line}" for line in found]
            report.findings += cluster.complaints()[:SHOWN]
    return report


PROGRAM: Final = Program("nokv.table-versions.v1", Options, run, __doc__)
