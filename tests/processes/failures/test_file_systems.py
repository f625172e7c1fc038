"""A node on each supported file system, in an image that the test mounts. Needs root and the `mkfs` programs."""

import os
import shutil
import subprocess
from random import Random

import pytest

import nokv
from nokv.node.supervision.children import module_command
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import kill_everything
from tests.processes.waiting import retry, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(600)]

MIB = 1 << 20
DISK_BYTES = 1024 * MIB
VALUE_BYTES = 200_000
FAST_GC = {"gc.lifetime_ms": 5000, "gc.interval_ms": 500}


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def disk(request, tmp_path):
    mkfs = f"mkfs.{request.param}"
    if os.geteuid() != 0 or not shutil.which(mkfs):
        pytest.skip(f"needs root and {mkfs}")
    image, place = tmp_path / "image", tmp_path / "disk"
    place.mkdir()
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    subprocess.run([mkfs, "-q", image], check=True)
    mounted = subprocess.run(["mount", "-o", "loop", image, place], capture_output=True, text=True, check=False)
    image.unlink()
    if mounted.returncode:
        pytest.skip(f"this machine mounts no {request.param}: {mounted.stderr.strip()}")
    yield place
    subprocess.run(["umount", "-l", place], check=True)


def value_of(key):
    return Random(key).randbytes(VALUE_BYTES)


def fill(db):
    """Write until the node refuses for as long as the client waits. Returns the acknowledged keys."""
    keys = []
    with pytest.raises(nokv.NokvError, match="disk is full"):
        for number in range(DISK_BYTES // VALUE_BYTES):
            key = b"k%05d" % number
            db.put(key, value_of(key))
            keys.append(key)
    return keys


def test_a_full_node_restarts_and_returns_its_space_after_a_deletion(disk):
    with (
        LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings=FAST_GC) as cluster,
        nokv.Client(cluster.url, timeout=20) as db,
    ):
        data_file = disk / "d/node-1/worker-00/lmdb/data.mdb"
        keys = fill(db)
        full_bytes = data_file.stat().st_size
        assert full_bytes > shutil.disk_usage(disk).free

        for stop in (cluster.drain, lambda: kill_everything(cluster.nodes)):
            stop()
            cluster.start()
            retry(lambda: db.get(keys[0]))
            assert all(db.get(key) == value_of(key) for key in keys)

        db.delete_range(keys[10], b"l")
        wait_until(lambda: data_file.stat().st_size < full_bytes / 2, "a compaction", timeout_s=180)
        subprocess.run(module_command("nokv.cli.node", "compact", "--url", cluster.url), check=True)
        retry(lambda: db.put(b"later", b"accepted"))
        assert dict(db.scan(b"k", b"l")) == {key: value_of(key) for key in keys[:10]}
