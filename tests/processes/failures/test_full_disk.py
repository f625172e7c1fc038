"""A disk without free space: writes are refused with the reason, reads and deletes continue, and writes resume by
themselves.

Each node has its own file system, a tmpfs that the test mounts. A large file takes the free space. Needs root.
"""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.node.supervision.children import module_command
from nokv.proto import errors
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId, Ts
from nokv.proto.kv import Mutation, MutationOp, OnePhaseRequest
from nokv.proto.region import FIRST_EPOCH
from nokv.region.membership import conf_state_of
from nokv.runtime.process import FAULT_SITE
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import deaths_at, kill_everything, start_doomed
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


# ---- compactions ----------------------------------------------------------------------------------------------------

FAST_GC = {"gc.lifetime_ms": 5000, "gc.interval_ms": 500, "gc.keys_per_turn": 2048, "gc.compact_bytes_min": 4 * MIB}
SHORT_LOG = {"raft.log_retain_bytes": MIB}
BY_COMMAND = {**SETTINGS, **LOW_MARK, **FAST_GC, **SHORT_LOG, "gc.compact_free_share": 0}
PAIRS = {b"k%05d" % number: b"%05d" % number * 780 for number in range(16_000)}
"""62 MiB. Each value has a page of its own."""


def load_and_delete_half(cluster: LocalCluster, db: nokv.Client) -> dict[bytes, bytes]:
    """Returns the pairs that are left after garbage collection."""
    db.loader(PAIRS).run()
    db.delete_many(list(PAIRS)[::2])
    wait_until(lambda: [load.keys for load in cluster.status(cluster.nodes[0]).loads] == [8000], "garbage collection")
    return dict(list(PAIRS.items())[1::2])


def compact(cluster: LocalCluster) -> subprocess.Popen[str]:
    command = module_command("nokv.cli.node", "compact", "--url", cluster.url)
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def files_of_engine(disk: Path) -> dict[str, os.stat_result]:
    return {path.name: path.stat() for path in (disk / "d/node-1/worker-00/lmdb").iterdir()}


@pytest.mark.soak
@pytest.mark.parametrize("site", ["", "compaction.punched", "compaction.copying", "compaction.renamed"])
def test_deletes_end_a_full_disk_although_the_copy_is_larger_than_the_free_space(disk: Path, site: str) -> None:
    settings = {**SETTINGS, **LOW_MARK, **FAST_GC, **SHORT_LOG}
    with (
        LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings=settings) as cluster,
        nokv.Client(cluster.url, timeout=60.0) as db,
    ):
        node = cluster.nodes[0]
        db.loader(PAIRS).run()
        if site:
            node.stop()
            start_doomed(node, site)
        wait_until(lambda: 0 < cluster.status(node).node.workers[0].stats.wal_bytes < 4 * MIB, "a short log")
        fill(disk, leave=14 * MIB)
        wait_until(lambda: states(cluster) == {"disk_full"}, "a full disk")
        db.delete_many(list(PAIRS)[::2])
        wait_until(lambda: "compacted the data file" in node.log_path.read_text() or site, "a compaction")
        wait_until(lambda: states(cluster) == {"up"} and len(files_of_engine(disk)) == 3, "writes to be accepted")
        retry(lambda: db.put(b"later", b"accepted"))
        assert dict(db.scan(b"k", b"l")) == dict(list(PAIRS.items())[1::2])
        assert deaths_at(node, site) == bool(site)


@pytest.mark.soak
def test_a_compaction_that_cannot_fit_names_the_space_that_it_needs(disk: Path) -> None:
    with (
        LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings=BY_COMMAND) as cluster,
        nokv.Client(cluster.url, timeout=60.0) as db,
    ):
        db.loader(PAIRS).run()
        fill(disk, leave=26 * MIB)
        with compact(cluster) as command:
            assert "MiB of free disk space, and " in command.communicate()[1]
        assert command.returncode == 3
        db.put(b"later", b"accepted")
        assert "disk nearly full" not in cluster.nodes[0].log_path.read_text()


@pytest.mark.soak
def test_a_copy_does_not_make_the_node_refuse_writes(disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker checks the disk while it has both files."""
    monkeypatch.setenv(FAULT_SITE, "compaction.synced:1:stall=2500")
    with (
        LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings=BY_COMMAND) as cluster,
        nokv.Client(cluster.url, timeout=60.0) as db,
    ):
        kept = load_and_delete_half(cluster, db)
        fill(disk, leave=20 * MIB)
        with compact(cluster) as command:
            assert command.wait() == 0, command.communicate()
        assert "disk nearly full" not in cluster.nodes[0].log_path.read_text()
        assert dict(db.scan()) == kept


@pytest.mark.soak
@pytest.mark.parametrize("trouble", ["the disk fills up", "Ctrl-C"])
def test_a_compaction_is_given_up_cleanly(disk: Path, monkeypatch: pytest.MonkeyPatch, trouble: str) -> None:
    monkeypatch.setenv(FAULT_SITE, "compaction.begun:1:stall=2000")
    with (
        LocalCluster(nodes=1, workers=1, regions=1, data_dir=disk / "d", settings=BY_COMMAND) as cluster,
        nokv.Client(cluster.url, timeout=60.0) as db,
    ):
        node, kept = cluster.nodes[0], load_and_delete_half(cluster, db)
        fill(disk, leave=30 * MIB)
        old = files_of_engine(disk)["data.mdb"]
        with compact(cluster) as command:
            wait_until(lambda: deaths_at(node, "compaction.begun"), "the copy to begin")
            if trouble == "Ctrl-C":
                command.send_signal(signal.SIGINT)
            else:
                fill(disk, leave=20 * MIB)
            assert command.wait() == (130 if trouble == "Ctrl-C" else 3)
        wait_until(lambda: "given up" in node.log_path.read_text(), "the end of the compaction")
        empty(disk)
        wait_until(lambda: files_of_engine(disk)["data.mdb"].st_blocks >= old.st_blocks, "the holes to be filled")
        assert len(files_of_engine(disk)) == 3 and files_of_engine(disk)["data.mdb"].st_ino == old.st_ino
        retry(lambda: db.put(b"later", b"accepted"))
        assert dict(db.scan(b"k", b"l")) == kept
        assert not cluster.status(node).node.workers[0].restarts


# ---- one small disk -------------------------------------------------------------------------------------------------


@pytest.mark.soak
@pytest.mark.timeout(240)
@pytest.mark.parametrize("site", ["", "repair.truncated"])
def test_a_follower_without_a_free_byte_replaces_its_replica_when_a_new_one_fits(disk: Path, site: str) -> None:
    data_dir = disk.parent / "nodes"
    data_dir.mkdir()
    (disk / "node-1").mkdir()
    (data_dir / "node-1").symlink_to(disk / "node-1")
    pairs = {b"k%03d" % number: b"%03d" % number * 100_000 for number in range(150)}
    with (
        LocalCluster(nodes=3, workers=1, regions=1, data_dir=data_dir, settings=BY_COMMAND) as cluster,
        nokv.Client(cluster.url, timeout=60.0) as db,
    ):
        node = cluster.nodes[0]
        if site:
            node.stop()
            start_doomed(node, site)
            cluster.wait_ready()
        db.loader(pairs).run()
        wait_until(lambda: cluster.status(node).node.workers[0].stats.file_bytes > 40 * MIB, "the data")
        wait_until(lambda: cluster.status(node).node.workers[0].stats.wal_bytes < 4 * MIB, "a short log")
        fill(disk, leave=0)
        retry(lambda: db.put(b"later", b"accepted"))

        old_replica = cluster.routes()[0].region.peer_on(StoreId(1))
        assert old_replica is not None
        assert dict(db.scan(b"k", b"l")) == pairs

        db.delete_range(b"k001", b"l")
        wait_until(lambda: old_replica.id not in [one.id for one in cluster.routes()[0].region.peers], "the removal")
        wait_until(lambda: states(cluster) == {"up"} and free_bytes(disk) > 24 * MIB, "space")
        wait_until(lambda: len(conf_state_of(cluster.routes()[0].region).voters) == 3, "the new replica")
        db.cluster.transfer_leader(cluster.topology.regions[0].id, 1)
        assert dict(db.scan()) == {b"k000": pairs[b"k000"], b"later": b"accepted"}
        assert deaths_at(node, site) == bool(site)
