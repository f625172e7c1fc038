"""The log on disk: a write is acknowledged after fdatasync, an incomplete last record is removed, and damage is
reported.

The nodes are real, but a `sitecustomize` module that their interpreters load can delay or block their fdatasync.
"""

import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import lmdb
import psutil
import pytest

import nokv
from nokv.cli.inspect.stats import file_figures
from nokv.runtime.exit_codes import EXIT_DATA_DIR
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import kill_everything
from nokv.testing.local_node import kill_processes
from tests.processes.waiting import retry, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(150), pytest.mark.xdist_group("log_on_disk")]

SLOW_DISK = '''
"""Loaded by every Python process of the test's nodes: fdatasync waits while the gate of its directory is closed."""
import os, time

GATES = os.environ["NOKV_TEST_GATES"]
real = os.fdatasync


def fdatasync(handle):
    path = os.readlink(f"/proc/self/fd/{handle}")
    slow = os.path.join(GATES, "slow")
    if os.path.exists(slow) and open(slow).read() in path:
        time.sleep(0.4)
    while any(name in path for name in os.listdir(GATES) if name != "slow"):
        time.sleep(0.005)
    real(handle)


os.fdatasync = fdatasync
'''


@pytest.fixture
def gates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory of gates: a file whose name is a part of a path blocks every fdatasync below such a path."""
    code, place = tmp_path / "code", tmp_path / "gates"
    code.mkdir()
    place.mkdir()
    (code / "sitecustomize.py").write_text(SLOW_DISK)
    monkeypatch.setenv("PYTHONPATH", str(code))
    monkeypatch.setenv("NOKV_TEST_GATES", str(place))
    yield place
    for gate in place.iterdir():
        gate.unlink()


class Put(threading.Thread):
    """A put in another thread."""

    def __init__(self, db: nokv.Client, key: bytes, value: bytes) -> None:
        super().__init__(daemon=True)
        self._call = db.put, key, value
        self._done = threading.Event()
        self.start()

    def run(self) -> None:
        put, key, value = self._call
        put(key, value)
        self._done.set()

    def is_acknowledged(self, within_s: float) -> bool:
        """Whether the put returns in time."""
        return self._done.wait(within_s)


# ---- acknowledgements wait for the disk -----------------------------------------------------------------------------


def test_a_single_node_acknowledges_a_write_only_after_fdatasync(gates: Path) -> None:
    with LocalCluster(nodes=1, workers=1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60.0) as db:
        db.put(b"k", b"0")
        (gates / "worker-00").touch()
        put = Put(db, b"k", b"1")
        assert not put.is_acknowledged(1.0), "acknowledged before fdatasync returned"
        (gates / "worker-00").unlink()
        assert put.is_acknowledged(30.0)
        assert db.get(b"k") == b"1"


def test_a_write_is_acknowledged_when_a_majority_has_synced_it(gates: Path) -> None:
    """The acknowledgements of two followers wait for their own disks. One of them is enough."""
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60.0) as db:
        db.put(b"k", b"0")
        wait_until(lambda: cluster.routes()[0].leader_store, "a leader")
        leader = cluster.routes()[0].leader_store
        first, second = (node.store_id for node in cluster.nodes if node.store_id != leader)
        for store in (first, second):
            (gates / f"node-{store}").touch()
        put = Put(db, b"k", b"1")
        assert not put.is_acknowledged(0.6), "acknowledged with one disk of three"
        (gates / f"node-{first}").unlink()
        assert put.is_acknowledged(30.0)
        (gates / f"node-{second}").unlink()
        assert db.get(b"k") == b"1"


def test_a_slow_disk_delays_writes_but_causes_no_election(gates: Path) -> None:
    """The loop continues while each sync takes 400 ms."""
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60.0) as db:
        db.put(b"k", b"0")
        wait_until(lambda: cluster.routes()[0].leader_store, "a leader")
        leader = cluster.node(cluster.routes()[0].leader_store)
        terms = cluster.status(leader).regions[0].term
        (gates / "slow").write_text(f"node-{leader.store_id}/worker-00")
        began = time.monotonic()
        writes = 0
        while time.monotonic() - began < 4.0:
            db.put(b"k", b"%d" % writes)
            writes += 1
        wait_until(lambda: cluster.status(leader).node.workers[0].stats.wal_sync_us_max >= 400_000, "slow syncs")
        assert cluster.status(leader).regions[0].term == terms
        assert cluster.status(leader).regions[0].role == "leader"
        assert db.get(b"k") == b"%d" % (writes - 1)


# ---- what is left after a crash -------------------------------------------------------------------------------------


def segments(cluster: LocalCluster) -> list[Path]:
    """The log files of the first worker, the oldest first."""
    return sorted((cluster.data_root / "node-1" / "worker-00" / "wal").glob("wal-*"))


def written(cluster: LocalCluster, *, value_bytes: int = 100, count: int = 200) -> dict[bytes, bytes]:
    """Write, kill the node, and return the acknowledged writes."""
    promised = {b"%04d" % number: b"%04d" % number * (value_bytes // 4) for number in range(count)}
    with nokv.Client(cluster.url, timeout=30.0) as db:
        for key, value in promised.items():
            db.put(key, value)
    kill_everything(cluster.nodes)
    return promised


def check(cluster: LocalCluster, promised: dict[bytes, bytes]) -> None:
    with nokv.Client(cluster.url, timeout=30.0) as db:
        retry(lambda: db.get(next(iter(promised))))
        assert db.get_many(promised) == promised


@pytest.mark.parametrize("tail", ["half-a-record", "zeros", "half-a-head"])
def test_an_incomplete_record_at_the_end_of_the_log_is_removed(tmp_path: Path, tail: str) -> None:
    """A crash in the middle of a write leaves an incomplete record. No acknowledged write is lost."""
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=tmp_path / "d") as cluster:
        promised = written(cluster)
        last = segments(cluster)[-1]
        whole = last.read_bytes().rstrip(b"\0")
        first_record = whole[32 : 32 + 400]
        torn = {"half-a-record": first_record[:40], "zeros": b"\0" * 5000, "half-a-head": first_record[:11]}[tail]
        if tail == "half-a-record":
            length = int.from_bytes(first_record[:4], "little")
            torn = first_record[: 25 + length // 2]
        with last.open("r+b") as file:
            file.seek(0, os.SEEK_END)
            file.write(torn)
        cluster.start()
        cluster.wait_ready()
        check(cluster, promised)


def test_a_damaged_record_in_the_log_is_reported_with_segment_and_offset(tmp_path: Path) -> None:
    """The node serves nothing and changes nothing. When the bytes are restored, it starts again."""
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=tmp_path / "d") as cluster:
        promised = written(cluster)
        segment = segments(cluster)[-1]
        good = segment.read_bytes()
        middle = len(good.rstrip(b"\0")) // 2
        bad = bytearray(good)
        bad[middle] ^= 0x40
        segment.write_bytes(bad)
        node = cluster.nodes[0]
        node.start()
        assert node.exit_code(60.0) == EXIT_DATA_DIR
        tail = node.log_tail()
        assert segment.name in tail
        assert "offset" in tail
        assert "Traceback" not in tail
        assert segment.read_bytes() == bytes(bad), "the damaged file is not changed"
        segment.write_bytes(good)
        node.start()
        cluster.wait_ready()
        check(cluster, promised)


def test_a_log_that_ends_before_the_checkpoint_is_refused(tmp_path: Path) -> None:
    """The checkpoint of the data is ahead of the log, so acknowledged writes may be missing."""
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=tmp_path / "d") as cluster:
        with nokv.Client(cluster.url, timeout=30.0) as db:
            db.put(b"k", b"v")
        assert cluster.nodes[0].stop() == 0
        newest = segments(cluster)[-1]
        good = newest.read_bytes()
        newest.write_bytes(good[:32])
        cluster.nodes[0].start()
        assert cluster.nodes[0].exit_code(60.0) == EXIT_DATA_DIR
        assert "the log was cut" in cluster.nodes[0].log_tail()
        assert "Traceback" not in cluster.nodes[0].log_tail()
        newest.write_bytes(good)
        cluster.start()
        cluster.wait_ready()
        check(cluster, {b"k": b"v"})


def test_a_log_with_a_missing_segment_is_refused(tmp_path: Path) -> None:
    """A log that begins too late or has a gap may lack acknowledged writes."""
    settings = {"storage.segment_bytes": 64 << 10, "raft.log_retain_entries": 100_000}
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=tmp_path / "d", settings=settings) as cluster:
        written(cluster, value_bytes=2000)
        found = segments(cluster)
        assert len(found) >= 4
        found[len(found) // 2].rename(tmp_path / "gone")
        cluster.nodes[0].start()
        assert cluster.nodes[0].exit_code(60.0) == EXIT_DATA_DIR
        assert "Traceback" not in cluster.nodes[0].log_tail()
        (tmp_path / "gone").rename(found[len(found) // 2])


# ---- LMDB -----------------------------------------------------------------------------------------------------------


def test_the_map_grows_and_checkpoints_survive_crashes(tmp_path: Path) -> None:
    """The data are larger than the first map, and the node is killed during and between checkpoints. Log files that
    are no longer needed are removed and counted."""
    settings = {
        "storage.map_bytes_initial": 128 << 20,
        "storage.map_bytes_step": 128 << 20,
        "storage.checkpoint_bytes": 4 << 20,
        "storage.checkpoint_ms": 100,
        "storage.segment_bytes": 4 << 20,
        "raft.log_retain_entries": 4,
    }
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=tmp_path / "d", settings=settings) as cluster:
        promised: dict[bytes, bytes] = {}
        for round_number in range(3):
            with nokv.Client(cluster.url, timeout=60.0) as db:
                for number in range(100):
                    key = b"%d-%03d" % (round_number, number)
                    db.put(key, key * 100_000)
                    promised[key] = key
            kill_processes(cluster.nodes[0].children("worker"))
        with nokv.Client(cluster.url, timeout=60.0) as db:
            for key, value in promised.items():
                assert db.get(key) == value * 100_000

            def given_back() -> bool:
                # The counter starts with the worker, and the previous one may have removed everything. So fill new
                # files.
                db.put(b"one more", b"x" * 500_000)
                collected = file_figures(cluster.run_root / "n1")["worker-0.figures.log.collected"]
                return isinstance(collected, int) and collected > 0

            wait_until(given_back, "segments of the log to be collected")
        node = cluster.nodes[0]
        wait_until(lambda: cluster.status(node).node.workers[0].stats.map_bytes > 128 << 20, "a larger map")


def test_reader_slots_of_killed_processes_are_freed(tmp_path: Path) -> None:
    """After kills, every reader slot belongs to a running process."""
    with LocalCluster(nodes=1, workers=1, regions=1, data_dir=tmp_path / "d") as cluster:
        for _ in range(3):
            with nokv.Client(cluster.url, timeout=30.0) as db:
                db.put(b"k", b"v")
                assert len(list(db.scan())) == 1
            kill_processes(cluster.nodes[0].children("worker"))
        with nokv.Client(cluster.url, timeout=30.0) as db:
            assert db.get(b"k") == b"v"
        place = cluster.data_root / "node-1" / "worker-00" / "lmdb"
        folder = next(path.parent for path in place.rglob("data.mdb"))
        environment = lmdb.open(str(folder), readonly=True, lock=True, max_dbs=16)
        try:
            lines = environment.readers().splitlines()[1:]
        finally:
            environment.close()
        pids = {int(line.split()[0]) for line in lines if line.split() and line.split()[0].isdigit()}
        assert all(psutil.pid_exists(pid) for pid in pids), lines
