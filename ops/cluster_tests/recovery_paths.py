"""Tests each way in which a store recovers, one after the other on the same cluster.

    log_replay       all processes are killed at once, and all keys are in the logs
    stale_files      a worker dies before it has removed an unneeded log segment; the next one removes it
    manifest_crash   the manifest dies while it writes its catalog; a split is complete afterwards
    slow_follower    a store is down for longer than logs are kept, and recovers by a snapshot
    export           a backup is restored into another cluster with the same keys and values

Each scenario logs a line such as `recovery scenario=NAME passed=0|1 seconds=… RESULT=…`.
"""

import asyncio
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec import Struct

import nokv
from nokv.backup.dump import back_up
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.cli.doctor.data_facts import open_log
from nokv.node.admin import AdminError
from nokv.storage.wal.log import SEGMENT_BYTES_MIN
from nokv.storage.wal.segments import segment_name
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.faults import deaths_at, kill_everything, start_doomed
from nokv.testing.lost_writes.writers import key_of
from ops.cluster_tests.load import unequal_regions
from ops.cluster_tests.program import Log, Program

KEYS: Final = 400
"""Keys that each scenario writes: several log segments, and more than logs are kept for."""
VALUE_BYTES: Final = 1000
SETTINGS: Final = {
    "storage.checkpoint_ms": 100,
    "storage.segment_bytes": SEGMENT_BYTES_MIN,
    "raft.log_retain_entries": 8,
    "raft.log_lag_entries_max": 8,
}
"""The shortest possible logs, so that a small load causes what a node usually meets after days."""
FAULTS: Final = ("lost", "unequal", "stale")
"""Results that must be 0: keys, regions and files."""
WAIT_S: Final = 60.0
POLL_S: Final = 0.05


class Options(Struct, frozen=True):
    """There are no options."""


class Outcome(Struct):
    """The result of one scenario, with its counters."""

    scenario: str
    passed: bool
    seconds: float
    figures: dict[str, int]

    def line(self) -> str:
        """The result as a line for systems that read metrics from logs."""
        figures = "".join(f" {name}={value}" for name, value in self.figures.items())
        return f"recovery scenario={self.scenario} passed={int(self.passed)} seconds={self.seconds:.2f}{figures}"


class Report(Struct):
    """The result of a run."""

    scenarios: list[Outcome]

    @property
    def passed(self) -> bool:
        """Whether all scenarios have passed."""
        return all(outcome.passed for outcome in self.scenarios)


class _Target:
    """The cluster of all scenarios, and a client."""

    def __init__(self, cluster: LocalCluster, db: nokv.Client) -> None:
        self.cluster = cluster
        self.db = db
        self._written = 0

    def write(self) -> dict[bytes, bytes]:
        """Write KEYS new keys, each in its own request."""
        first, self._written = self._written, self._written + KEYS
        pairs = {key_of(number): b"%d" % number + b"v" * VALUE_BYTES for number in range(first, self._written)}
        for key, value in pairs.items():
            self.db.put(key, value)
        return pairs

    def lost(self, pairs: dict[bytes, bytes]) -> int:
        """The number of keys that do not have their value."""
        found = self.db.get_many(list(pairs))
        return sum(found.get(key) != value for key, value in pairs.items())

    def until(self, holds: Callable[[], bool], what: str) -> None:
        """Wait for a condition. If nodes do not answer, it does not hold yet. Raises ClusterError."""
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                if holds():
                    return
            except AdminError, nokv.NokvError:
                pass
            if time.monotonic() >= deadline:
                raise ClusterError(f"waited {WAIT_S:g} s for {what}\n{self.cluster.log_tails()}")
            time.sleep(POLL_S)


def _log_replay(target: _Target) -> dict[str, int]:
    pairs = target.write()
    kill_everything(target.cluster.nodes)
    target.cluster.start()
    return {"keys": len(pairs), "lost": target.lost(pairs)}


def _stale_files(target: _Target) -> dict[str, int]:
    node = target.cluster.nodes[-1]
    directory = target.cluster.data_root / f"node-{node.store_id}" / "worker-00" / "wal"
    node.kill()
    start_doomed(node, "wal.drop")
    pairs = target.write()
    target.until(lambda: deaths_at(node, "wal.drop") > 0, "a crash before a segment is removed")
    target.cluster.wait_ready()
    figures = {
        "deaths": deaths_at(node, "wal.drop"),
        "lost": target.lost(pairs),
        "unequal": len(unequal_regions(target.cluster)),
    }
    node.stop()
    log, _ = open_log(directory)
    needed = {segment_name(segment) for segment in log.table.uses}
    figures["stale"] = len({file.name for file in directory.iterdir()} - needed)
    node.start()
    return figures


def _manifest_crash(target: _Target) -> dict[str, int]:
    node = target.cluster.nodes[0]
    pairs = target.write()
    before = len(target.cluster.routes())
    node.kill()
    start_doomed(node, "catalog.write")
    target.until(lambda: bool(target.db.cluster.split(b"m")), "a split")
    target.until(lambda: deaths_at(node, "catalog.write") > 0, "a crash of the manifest")
    target.cluster.wait_ready()
    target.until(lambda: len(target.cluster.status(node).regions) == before + 1, "all regions on the node")
    return {"regions": before + 1, "lost": target.lost(pairs), "unequal": len(unequal_regions(target.cluster))}


def _slow_follower(target: _Target) -> dict[str, int]:
    node = target.cluster.nodes[1]
    node.kill()
    pairs = target.write()
    node.start()

    def snapshots() -> int:
        return sum(worker.stats.snapshots_taken for worker in target.cluster.status(node).node.workers)

    target.until(lambda: snapshots() > 0, "a snapshot")
    target.cluster.wait_ready()
    return {"backlog": len(pairs), "lost": target.lost(pairs), "unequal": len(unequal_regions(target.cluster))}


def _export(target: _Target) -> dict[str, int]:
    target.write()
    with tempfile.TemporaryDirectory(prefix="nokv-export-") as directory:
        ts, restored = asyncio.run(_copy_by_backup(target.cluster.url, Path(directory) / "backup"))
    with target.db.snapshot(at=ts) as snapshot:
        exported = {pair.key: pair.value for pair in snapshot.scan()}
    assert exported
    return {"keys": len(exported), "lost": len({key for key, _ in exported.items() ^ restored.items()})}


async def _copy_by_backup(url: str, directory: Path) -> tuple[int, dict[bytes, bytes]]:
    """Restore a backup into a new cluster. Returns its timestamp and the content of the new cluster."""
    async with nokv.AsyncClient(url, timeout=WAIT_S) as source:
        book = await back_up(source, directory)
    with LocalCluster(1, 1, regions=1) as other:
        async with nokv.AsyncClient(other.url, timeout=WAIT_S) as copy:
            await restore(copy, Directory(directory))
            async with copy.snapshot() as snapshot:
                return book.ts, {pair.key: pair.value async for pair in snapshot.scan()}


SCENARIOS: Final[dict[str, Callable[[_Target], dict[str, int]]]] = {
    "log_replay": _log_replay,
    "stale_files": _stale_files,
    "manifest_crash": _manifest_crash,
    "slow_follower": _slow_follower,
    "export": _export,
}


def run(_options: Options, *, log: Log) -> Report:
    """Run all scenarios on one cluster of three nodes.

    Raises:
        ClusterError: the cluster did not start or did not recover.
    """
    report = Report([])
    with LocalCluster(3, 1, regions=2, settings=SETTINGS) as cluster, nokv.Client(cluster.url, timeout=30.0) as db:
        target = _Target(cluster, db)
        for name, scenario in SCENARIOS.items():
            began = time.monotonic()
            figures = scenario(target)
            passed = not any(figures.get(fault) for fault in FAULTS)
            report.scenarios.append(Outcome(name, passed, round(time.monotonic() - began, 2), figures))
            log(report.scenarios[-1].line())
        if not report.passed:
            cluster.keep_data()
    return report


PROGRAM: Final = Program("nokv.recovery-set.v1", Options, run, __doc__)
