"""Checks that disk space returns after most keys are deleted, and that a crash during a compaction loses nothing.

A cluster is loaded, and 90 % of its keys are deleted and collected. Nobody asks for a compaction. The whole data
directory of each node must then shrink to at most 1.5 times that of a new node with the remaining keys, while a client
reads and writes and no call waits longer than --limit-ms. Then the workers are killed once at each step of a
compaction, and all keys and all acknowledged writes of the client are read.

The nodes have default settings, except that garbage collection begins after seconds and takes larger steps.
"""

import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from random import Random
from typing import Final, Literal

from msgspec import Struct

import nokv
from nokv.config import MIB
from nokv.node.admin import AdminError
from nokv.node.supervision.children import module_command
from nokv.runtime.fault_sites import SITES
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.faults import deaths_at, start_doomed
from ops.cluster_tests.program import Log, Program

FAST_GC: Final = {"gc.lifetime_ms": 5000, "gc.interval_ms": 1000, "gc.keys_per_turn": 2048}
COMPACTION_SITES: Final = tuple(
    name for name in SITES if name.startswith("compaction.") and name != "compaction.punched"
)
"""Holes are punched only on a full disk: see tests/processes/failures/test_full_disk.py."""
KEPT_ONE_IN: Final = 10
RATIO_MAX: Final = 1.5
BATCH_KEYS: Final = 2000
CALL_PAUSE_S: Final = 0.02
POLL_S: Final = 0.5
WAIT_S: Final = 600.0
"""Longest time for garbage collection."""
SHRINK_S: Final = 90.0
"""Time in which the directory must shrink after garbage collection."""
RESTED_S: Final = 5.0
"""The directory must stay small for this long."""


class Options(Struct, frozen=True):
    """Options of a run."""

    megabytes: int = 1000
    value_bytes: int = 1000
    deletion: Literal["random", "range", "expiry"] = "random"
    nodes: int = 1
    workers: int = 2
    kills: int = len(COMPACTION_SITES)
    limit_ms: int = 1000
    seed: int = 1


class Report(Struct):
    """The result of a run. Sizes are those of the largest data directory."""

    limit_ms: int
    loaded_mib: int = 0
    peak_mib: int = 0
    shrunk_mib: int = 0
    new_node_mib: int = 0
    ratio: float = 0.0
    shrink_s: float = 0.0
    """From the end of garbage collection until the directory was small enough."""
    compactions: int = 0
    calls: int = 0
    longest_call_ms: int = 0
    failed_calls: int = 0
    killed_at: list[str] = []
    faults: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether the space has returned, no call was late, and nothing is lost."""
        in_time = self.longest_call_ms <= self.limit_ms and not self.failed_calls
        return self.ratio <= RATIO_MAX and in_time and not self.faults


class Data:
    """The keys of a run, by their numbers."""

    def __init__(self, options: Options) -> None:
        self._value_bytes: Final = options.value_bytes
        self.count: Final = options.megabytes * 10**6 // options.value_bytes
        numbers, kept = range(self.count), self.count // KEPT_ONE_IN
        self.kept: Final = sorted(
            numbers[:kept] if options.deletion == "range" else Random(options.seed).sample(numbers, kept)
        )

    def deleted(self) -> Iterator[int]:
        """The numbers that are not kept."""
        kept = set(self.kept)
        return (number for number in range(self.count) if number not in kept)

    def pair(self, number: int) -> tuple[bytes, bytes]:
        """A key and its value."""
        return key_of(number), (b"%d." % number * self._value_bytes)[: self._value_bytes]


def key_of(number: int) -> bytes:
    """The key with a number."""
    return b"data/%012d" % number


class Caller(threading.Thread):
    """Reads a kept key and writes a new key in turn, until its `with` block ends."""

    def __init__(self, url: str, data: Data, written: list[bytes]) -> None:
        """`written` gets the keys of acknowledged writes."""
        super().__init__(name="caller")
        self._url: Final = url
        self._data: Final = data
        self._written: Final = written
        self._stopping: Final = threading.Event()
        self.calls = self.failed = 0
        self.longest_s = 0.0

    def __enter__(self) -> Caller:
        self.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stopping.set()
        self.join()

    def run(self) -> None:
        rng = Random()
        with nokv.Client(self._url, timeout=30) as db:
            while not self._stopping.wait(CALL_PAUSE_S):
                key = key_of(rng.choice(self._data.kept))
                self._call(db.get, key)
                new_key = key + b"/%x" % rng.getrandbits(64)
                if self._call(db.put, new_key, b""):
                    self._written.append(new_key)

    def _call(self, method: Callable[..., object], *arguments: bytes) -> bool:
        began = time.monotonic()
        self.calls += 1
        try:
            method(*arguments)
        except nokv.NokvError:
            self.failed += 1
            return False
        finally:
            self.longest_s = max(self.longest_s, time.monotonic() - began)
        return True


def directory_bytes(cluster: LocalCluster) -> int:
    """The disk space of the largest data directory."""
    return max(_allocated_bytes(cluster.data_root / f"node-{node.store_id}") for node in cluster.nodes)


def _allocated_bytes(directory: Path) -> int:
    size_bytes = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            size_bytes += path.stat().st_blocks * 512
    return size_bytes


def stored_keys(cluster: LocalCluster) -> int | None:
    """The keys in all regions, including deleted keys that are not collected yet. None if a region does not report."""
    with suppress(AdminError, ClusterError):
        loads = (load for node in cluster.nodes for load in cluster.status(node).loads)
        keys = {load.region_id: load.keys for load in loads if load.size_bytes >= 0}
        if keys.keys() == {route.region.id for route in cluster.routes()}:
            return sum(keys.values())
    return None


def delete(db: nokv.Client, data: Data, deletion: str) -> None:
    """Delete the keys that are not kept, or let them expire."""
    if deletion == "range":
        db.delete_range(key_of(len(data.kept)), key_of(data.count))
    elif deletion == "expiry":
        db.loader(map(data.pair, data.deleted()), ttl=1).run()
    else:
        keys = map(key_of, data.deleted())
        while batch := list(islice(keys, BATCH_KEYS)):
            db.delete_many(batch)


def shrink(
    cluster: LocalCluster, new: LocalCluster, data: Data, written: list[bytes], report: Report, log: Log
) -> None:
    """Wait for garbage collection, and then for the directories to shrink."""
    began = time.monotonic()
    while (keys := stored_keys(cluster)) is None or keys > len(data.kept) + len(written):
        if time.monotonic() - began > WAIT_S:
            raise ClusterError(f"garbage collection has left {keys} keys after {WAIT_S:g} s")
        report.peak_mib = max(report.peak_mib, directory_bytes(cluster) // MIB)
        time.sleep(POLL_S)
    log(f"collected after {time.monotonic() - began:.0f} s: {directory_bytes(cluster) // MIB} MiB")
    began = large_at = time.monotonic()
    while time.monotonic() - large_at < RESTED_S and large_at - began < SHRINK_S:
        time.sleep(POLL_S)
        size_bytes, new_bytes = directory_bytes(cluster), directory_bytes(new)
        report.peak_mib = max(report.peak_mib, size_bytes // MIB)
        report.shrunk_mib, report.new_node_mib = size_bytes // MIB, new_bytes // MIB
        report.ratio = round(size_bytes / new_bytes, 3)
        if report.ratio > RATIO_MAX:
            large_at = time.monotonic()
    report.shrink_s = round(large_at - began, 1)
    report.compactions = sum(node.log_path.read_text().count("compacted the data file") for node in cluster.nodes)
    log(f"{report.shrunk_mib} MiB after {report.shrink_s} s; a new node has {report.new_node_mib} MiB")


def kill_at(cluster: LocalCluster, site: str, report: Report) -> None:
    """Let the workers of the first node die at a step of a compaction. The command continues after their restart."""
    node = cluster.nodes[0]
    node.kill()
    deaths = start_doomed(node, site)
    cluster.wait_ready()
    command = module_command("nokv.cli.node", "compact", str(node.store_id), "--url", cluster.url)
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    if done.returncode:
        report.faults.append(f"the command failed after a crash at {site}: {done.stderr}")
    if deaths_at(node, site) > deaths:
        report.killed_at.append(site)
    else:
        report.faults.append(f"no worker has reached {site}")
    report.faults += [f"{path} is left after {site}" for path in cluster.data_root.glob("*/*/lmdb/compaction-*")]


def check(db: nokv.Client, data: Data, written: list[bytes], report: Report) -> None:
    """Read everything. A write without an acknowledgement may exist too."""
    missing = {key_of(number) for number in data.kept} | set(written)
    for key, value in db.scan(b"data/", b"data0"):
        is_loaded = key.count(b"/") == 1
        if is_loaded and (key not in missing or value != data.pair(int(key.partition(b"/")[2]))[1]):
            report.faults.append(f"{key!r} has a wrong value, or was deleted")
            return
        missing.discard(key)
    if missing:
        report.faults.append(f"{len(missing)} keys are lost, such as {min(missing)!r}")


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    report, data = Report(options.limit_ms), Data(options)
    written: list[bytes] = []
    with (
        LocalCluster(options.nodes, options.workers, settings=FAST_GC, fixed_layout=False) as cluster,
        nokv.Client(cluster.url, timeout=WAIT_S) as db,
    ):
        db.loader(map(data.pair, data.kept if options.deletion == "expiry" else range(data.count))).run()
        report.loaded_mib = directory_bytes(cluster) // MIB
        log(f"loaded: {report.loaded_mib} MiB")
        delete(db, data, options.deletion)
        log(f"deleted: {directory_bytes(cluster) // MIB} MiB")
        with LocalCluster(1, options.workers, fixed_layout=False) as new, nokv.Client(new.url, timeout=WAIT_S) as fresh:
            fresh.loader(map(data.pair, data.kept)).run()
            with Caller(cluster.url, data, written) as caller:
                shrink(cluster, new, data, written, report, log)
        report.calls, report.failed_calls = caller.calls, caller.failed
        report.longest_call_ms = round(1000 * caller.longest_s)
        check(db, data, written, report)
        with Caller(cluster.url, data, written):
            for site in COMPACTION_SITES[: options.kills]:
                kill_at(cluster, site, report)
                log(f"killed at {site}")
        check(db, data, written, report)
    return report


PROGRAM: Final = Program(
    "nokv.disk-space.v1",
    Options,
    run,
    __doc__,
    {
        "deletion": {"help": "random: single keys; range: one delete_range; expiry: a time to live"},
        "kills": {"help": "number of the steps at which workers are killed"},
    },
)
