"""A disk without free space: writes are refused with the reason, reads and deletes continue, and writes resume by
themselves.

Each node has its own file system, a tmpfs that the test mounts. A large file takes the free space. Needs root.
"""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.proto import errors
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation, MutationOp, OnePhaseRequest
from nokv.proto.region import FIRST_EPOCH
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import kill_everything
from tests.processes.raw import RawClient
from tests.processes.waiting import retry, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120), pytest.mark.xdist_group("full_disk")]

MIB = 1 << 20
DISK_BYTES = 128 * MIB
SETTINGS = {
    "storage.segment_bytes": 2 * MIB,
    "storage.preallocate_bytes": MIB,
    "storage.checkpoint_bytes": MIB,
    "storage.map_bytes_initial": 128 * MIB,
    "storage.map_bytes_step": 128 * MIB,
}
LOW_MARK = {"storage.free_bytes_min": 16 * MIB, "storage.free_bytes_resume": 24 * MIB}
NO_MARK = {"storage.free_bytes_min": 1, "storage.free_bytes_resume": 2}
"""The limits for free space are off, so the file system itself refuses writes."""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A small file system."""
    if os.geteuid() != 0:
        pytest.skip("mounting a tmpfs needs root")
    place = tmp_path / "disk"
    place.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(place)]
    done = subprocess.run(mount, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        pytest.skip(f"this machine mounts no tmpfs: {done.stderr.strip()}")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def free_bytes(disk: Path) -> int:
    found = os.statvfs(disk)
    return found.f_bavail * found.f_frsize


def fill(disk: Path, *, leave: int) -> None:
    """Use all free space but `leave` bytes."""
    with (disk / "ballast").open("ab") as ballast:
        while (more := free_bytes(disk) - leave) > 0:
            ballast.write(b"\0" * min(more, MIB))
            ballast.flush()


def empty(disk: Path) -> None:
    (disk / "ballast").unlink()


def states(cluster: LocalCluster) -> set[str]:
    return {worker.state for worker in cluster.status(cluster.nodes[0]).node.workers}


@pytest.mark.soak
def test_with_too_little_free_space_only_writes_are_refused(disk: Path) -> None:
    with (
        LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings={**SETTINGS, **LOW_MARK}) as cluster,
        nokv.Client(cluster.url, timeout=20.0) as db,
        RawClient(cluster.nodes[0].client_addr) as raw,
    ):
        region = cluster.topology.regions[0].id
        for number in range(50):
            db.put(b"k%d" % number, b"kept")
        fill(disk, leave=8 * MIB)
        took = wait_until(lambda: states(cluster) == {"disk_full"}, "the state to be named", timeout_s=10.0)
        assert took < 5.0
        mutation = Mutation(MutationOp.PUT, b"refused", b"x")
        body = encode_body(OnePhaseRequest(FIRST_EPOCH, (mutation,), Ts(db.now()), blind=True))
        detail = raw.refusal(Kind.KV_ONE_PHASE, region, body)
        assert isinstance(detail, errors.DiskFull)
        assert detail.store_id == 1
        assert detail.free_bytes < detail.needed_bytes == 24 * MIB
        with nokv.deadline(0.5), pytest.raises(nokv.NokvError) as caught:
            db.put(b"refused", b"x")
        assert caught.value.outcome == "not_applied"
        assert [db.get(b"k%d" % number) for number in range(50)] == [b"kept"] * 50
        assert sum(1 for _pair in db.scan()) == 50
        db.delete(b"k0")
        assert db.get(b"k0") is None
        empty(disk)
        retry(lambda: db.put(b"k0", b"again"))
        assert db.get(b"k0") == b"again"
        assert db.get(b"refused") is None
        wait_until(lambda: states(cluster) == {"up"}, "the state to clear by itself")


@pytest.mark.soak
def test_no_acknowledged_write_is_lost_when_the_file_system_is_full(disk: Path) -> None:
    """Some write fails with ENOSPC, then there is space again, and then all processes are killed."""
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings={**SETTINGS, **NO_MARK}) as cluster:
        promised: dict[bytes, bytes] = {}
        with nokv.Client(cluster.url, timeout=20.0) as db:
            for number in range(20):
                db.put(b"k%02d" % number, b"first")
                promised[b"k%02d" % number] = b"first"
            fill(disk, leave=3 * MIB)
            refused = 0
            for number in range(100):
                key, value = b"big%03d" % number, b"%03d" % number * 30_000
                try:
                    with nokv.deadline(0.5):
                        db.put(key, value)
                except nokv.NokvError:
                    refused += 1
                    if refused == 3:
                        break
                else:
                    promised[key] = value
            assert refused, "the disk was never full"
            # Reads of the newest values need neither a log nor a timestamp, so they continue. Snapshots wait for the
            # proposals in the log's buffer.
            assert {key: db.get(key) for key in promised} == promised
            empty(disk)
            retry(lambda: db.put(b"after", b"space"))
            promised[b"after"] = b"space"
        kill_everything(cluster.nodes)
        cluster.start()
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=20.0) as db:
            assert db.get_many(promised) == promised


@pytest.mark.soak
def test_no_acknowledged_write_is_lost_by_a_crash_with_a_full_disk(disk: Path) -> None:
    """The acknowledged writes are in the log, and the node starts again when there is space."""
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings={**SETTINGS, **NO_MARK}) as cluster:
        promised = {b"k%02d" % number: b"%d" % number * 2000 for number in range(200)}
        with nokv.Client(cluster.url, timeout=20.0) as db:
            for key, value in promised.items():
                db.put(key, value)
            fill(disk, leave=0)
            with nokv.deadline(1.0), pytest.raises(nokv.NokvError):
                for _ in range(200):
                    db.put(b"unknown", b"x" * 50_000)
        kill_everything(cluster.nodes)
        empty(disk)
        cluster.start()
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=20.0) as db:
            assert db.get_many(promised) == promised


@pytest.mark.soak
def test_another_store_takes_over_when_the_disk_of_a_leader_is_nearly_full(disk: Path) -> None:
    """The other two stores have space, and one of them becomes the leader."""
    data_dir = disk.parent / "nodes"
    data_dir.mkdir()
    (disk / "node-1").mkdir()
    (data_dir / "node-1").symlink_to(disk / "node-1")
    with (
        LocalCluster(nodes=3, workers=1, regions=1, data_dir=data_dir, settings={**SETTINGS, **LOW_MARK}) as cluster,
        nokv.Client(cluster.url, timeout=10.0) as db,
    ):
        region = cluster.topology.regions[0].id
        db.put(b"k", b"before")
        db.cluster.transfer_leader(region, 1)
        fill(disk, leave=8 * MIB)
        wait_until(lambda: states(cluster) == {"disk_full"}, "the state to be named", timeout_s=10.0)
        db.put(b"k", b"beside the full disk")
        assert db.get(b"k") == b"beside the full disk"
        wait_until(lambda: cluster.leader_count()[1] == 0, "another store to lead")
        empty(disk)
