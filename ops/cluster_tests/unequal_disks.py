"""Fills a cluster whose disks have different sizes, deletes the data, and checks that it recovers by itself.

Each node has a tmpfs in a mount namespace of this process, which needs root. A client writes until it is refused for
--patience-s. By then the cluster must hold most of what three replicas could take, and no disk may ever be without
space. After the deletion, the cluster must become healthy with three voters in each region and all remaining keys.

Regions, logs and the limits for free space are scaled down with the disks.
"""

import ctypes
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, Literal
from zlib import crc32

from msgspec import Struct

import nokv
from nokv.config import MIB
from nokv.node.supervision.children import module_command
from nokv.region.membership import conf_state_of
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.disk_space import FAST_GC
from ops.cluster_tests.program import SETTINGS, Log, Program, Skipped, settings_of

CLONE_NEWNS: Final = 0x20000
REPLICAS: Final = 3
VALUES_PER_MIB: Final = 4
KEPT_VALUES: Final = 20
FILLED_SHARE_MIN: Final = 0.7
"""The rest is for logs, the free pages of the data files, and the copy of a region."""
RECOVERY_S: Final = 240.0


class Options(Struct, frozen=True):
    """Options of a run."""

    parts: str = "1,1,2,4"
    part_mib: int = 384
    workers: int = 1
    order: Literal["ascending", "random"] = "ascending"
    mib_per_s: float = 8.0
    patience_s: float = 20.0
    settings: tuple[str, ...] = ()


class Report(Struct):
    """The result of a run."""

    fitting_mib: int
    """The data of which three replicas fit above `storage.free_bytes_min`, without any overhead."""
    replicated_mib: int = 0
    """The most data while all regions had three voters that stored every write."""
    written_mib: int = 0
    longest_write_s: float = 0.0
    least_free_mib: list[int] = []
    recovery_s: float = 0.0
    faults: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether the disks were used well, none has filled up, and the cluster has recovered."""
        is_filled = self.replicated_mib >= FILLED_SHARE_MIN * self.fitting_mib
        return is_filled and min(self.least_free_mib) > 0 and not self.faults


@contextmanager
def mounted(root: Path, sizes_mib: Sequence[int]) -> Iterator[list[Path]]:
    """Mount a disk at the data directory of each node. Raises Skipped."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise Skipped(f"no mount namespace: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    disks = [root / f"node-{number + 1}" for number in range(len(sizes_mib))]
    with ExitStack() as stack:
        for disk, size_mib in zip(disks, sizes_mib, strict=True):
            disk.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=700", "tmpfs", disk], check=True)
            stack.callback(subprocess.run, ["umount", "-l", disk], check=True)
        yield disks


def free_mib(disks: Sequence[Path]) -> list[int]:
    """The free space of each disk."""
    return [shutil.disk_usage(disk).free // MIB for disk in disks]


@contextmanager
def watching(disks: Sequence[Path], report: Report) -> Iterator[None]:
    """Record the least free space of each disk."""
    stopping = threading.Event()
    report.least_free_mib = free_mib(disks)

    def watch() -> None:
        while not stopping.wait(0.02):
            report.least_free_mib = list(map(min, report.least_free_mib, free_mib(disks), strict=True))

    thread = threading.Thread(target=watch, name="disks")
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


def fitting_mib(usable_mib: Sequence[int]) -> int:
    """The most data whose replicas fit on different disks. Each of the largest disks takes at most one replica."""
    largest_first = sorted(usable_mib, reverse=True)
    return min(sum(largest_first[large:]) // (REPLICAS - large) for large in range(REPLICAS))


def value_of(key: bytes) -> bytes:
    """The value of a key."""
    return crc32(key).to_bytes(4) * (MIB // VALUES_PER_MIB // 4)


def is_replicated(cluster: LocalCluster) -> bool:
    """Whether all regions have their voters, and no follower may be ignoring entries."""
    if any(worker.stats.disk_exhausted for node in cluster.nodes for worker in cluster.status(node).node.workers):
        return False
    return all(len(conf_state_of(route.region).voters) >= REPLICAS for route in cluster.routes())


def fill(cluster: LocalCluster, disks: Sequence[Path], options: Options, report: Report, log: Log) -> list[bytes]:
    """Write until the cluster refuses. Returns the acknowledged keys."""
    keys: list[bytes] = []
    with nokv.Client(cluster.url, timeout=options.patience_s) as db:
        while True:
            key = b"%08d" % len(keys)
            key = b"data/%08x%s" % (crc32(key) if options.order == "random" else 0, key)
            began = time.monotonic()
            try:
                db.put(key, value_of(key))
            except nokv.NokvError as error:
                log(f"refused after {report.written_mib} MiB, with {free_mib(disks)} MiB free: {error}")
                if "the disk is full" not in str(error):
                    report.faults.append(f"a write has failed for another reason than space: {error}")
                return keys
            took_s = time.monotonic() - began
            keys.append(key)
            report.longest_write_s = max(report.longest_write_s, round(took_s, 1))
            report.written_mib = len(keys) // VALUES_PER_MIB
            if len(keys) % (8 * VALUES_PER_MIB) == 0 and is_replicated(cluster):
                report.replicated_mib = report.written_mib
            if len(keys) % (64 * VALUES_PER_MIB) == 0:
                log(f"{report.written_mib} MiB written, {free_mib(disks)} MiB free")
            time.sleep(max(1 / (options.mib_per_s * VALUES_PER_MIB) - took_s, 0))


def recover(cluster: LocalCluster, disks: Sequence[Path], report: Report, log: Log) -> None:
    """Wait until the cluster is healthy and has all replicas."""
    began = time.monotonic()
    command = module_command("nokv.cli.node", "status", "--url", cluster.url)
    while True:
        time.sleep(5)
        status = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        report.recovery_s = round(time.monotonic() - began)
        summary = status.stdout.partition("\n")[0]
        log(f"{free_mib(disks)} MiB free: {summary}")
        if summary.startswith("HEALTHY") and is_replicated(cluster):
            return
        if report.recovery_s > RECOVERY_S:
            report.faults.append(f"the cluster has not recovered: {status.stdout}")
            return


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. The logs are kept unless the run passes. Raises ClusterError, Skipped."""
    sizes_mib = [int(parts) * options.part_mib for parts in options.parts.split(",")]
    part_bytes = options.part_mib * MIB
    settings = {
        **FAST_GC,
        "storage.free_bytes_min": part_bytes // 4,
        "storage.free_bytes_resume": part_bytes // 3,
        "storage.segment_bytes": 4 * MIB,
        "raft.log_retain_bytes": MIB,
        "schedule.split_bytes": part_bytes // 12,
        "schedule.merge_bytes": part_bytes // 48,
        **settings_of(options.settings),
    }
    report = Report(fitting_mib([size_mib - options.part_mib // 4 for size_mib in sizes_mib]))
    root = Path(tempfile.mkdtemp(prefix="nokv-disks-"))
    log(f"the logs are in {root}")
    with (
        mounted(root, sizes_mib) as disks,
        watching(disks, report),
        LocalCluster(len(disks), options.workers, data_dir=root, settings=settings, fixed_layout=False) as cluster,
        nokv.Client(cluster.url, timeout=60) as db,
    ):
        keys = sorted(fill(cluster, disks, options, report, log))
        report.faults += [f"{key!r} is lost" for key in keys if db.get(key) != value_of(key)]
        db.delete_range(keys[KEPT_VALUES], b"data0")
        recover(cluster, disks, report, log)
        db.put(b"later", b"accepted")
        if dict(db.scan(b"data/", b"data0")) != {key: value_of(key) for key in keys[:KEPT_VALUES]}:
            report.faults.append("the remaining keys are wrong")
    if report.passed:
        shutil.rmtree(root)
    return report


PROGRAM: Final = Program(
    "nokv.unequal-disks.v1",
    Options,
    run,
    __doc__,
    {"parts": {"help": "size of each disk"}, "order": {"help": "of the keys"}, "settings": SETTINGS},
)
