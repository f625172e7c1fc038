"""A cluster replaces the damaged files of a worker. Otherwise it deletes nothing and serves what it can prove."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import nokv
from nokv.proto.region import PeerRole
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_DEGRADED
from nokv.storage.datadir import read_condition
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.damage.faults import hide_keys
from tests.processes.waiting import settled, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(240)]

PAIRS = {b"key%04d" % number: b"value%04d" % number for number in range(600)}


def node_command(arguments: list[str]) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nokv.cli.node", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)


def switch_repair(cluster: LocalCluster, value: str) -> None:
    node_command(
        ["config", "set", "--cluster", "schedule.repair_damage", value, "--url", cluster.url]
    ).check_returncode()


def backup_failure(target: Path, *source: str) -> str:
    done = node_command(["backup", str(target), *source])
    assert done.returncode
    assert "Traceback" not in done.stderr
    return done.stderr


def part_of(root: Path, store_id: int) -> Path:
    return root / f"node-{store_id}" / "worker-00"


def fill_and_stop(cluster: LocalCluster) -> None:
    with nokv.Client(cluster.url, timeout=30.0) as db:
        db.put_many(PAIRS)
    wait_until(lambda: len({cluster.status(node).regions[0].applied for node in cluster.nodes}) == 1, "equal replicas")
    cluster.drain()


def change(part: Path, old: bytes, new: bytes) -> None:
    path = part / "lmdb" / "data.mdb"
    with open(path, "r+b") as file:
        content = file.read(8 << 20)
        assert old in content
        file.seek(0)
        file.write(content.replace(old, new))


def flip_in_log(part: Path) -> None:
    with open(min((part / "wal").glob("wal-*")), "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, 40)[0] ^ 1]), 40)


def cut_data_file(part: Path) -> None:
    os.truncate(part / "lmdb" / "data.mdb", 3 * 4096)


def voters(cluster: LocalCluster) -> set[int]:
    return {peer.id for route in cluster.routes() for peer in route.region.peers if peer.role is PeerRole.VOTER}


def reported(cluster: LocalCluster, store_id: int) -> str:
    problems = cluster.status(cluster.node(store_id)).node.problems
    return " ".join(f"{one.cause}; {one.remedy}" for one in problems if one.kind == "damaged-data")


def test_a_worker_with_unusable_files_gets_new_replicas_each_time_and_the_other_worker_keeps_its_own(
    tmp_path: Path,
) -> None:
    with LocalCluster(nodes=3, workers=2, regions=4, data_dir=tmp_path) as cluster:
        with nokv.Client(cluster.url, timeout=30.0) as db:
            db.put_many(PAIRS)
        node = cluster.node(1)
        for damage in (flip_in_log, cut_data_file):
            before = voters(cluster)
            lost = {one.peer_id for one in cluster.status(node).regions if one.worker_id == 0}
            node.stop()
            damage(part_of(tmp_path, 1))

            node.start()

            took_s = wait_until(lambda lost=lost: len(voters(cluster) - lost) == 12, "new voters", every_s=0.3)
            print(f"{damage.__name__}: repaired in {took_s:.1f} s")
            assert before - voters(cluster) == lost != set()
        assert (part_of(tmp_path, 1) / "damaged" / "lmdb" / "data.mdb").stat().st_size == 3 * 4096
        assert "newer data of this store" not in node.log_tail(1000)
        cluster.node(2).stop()
        with nokv.Client(cluster.url, timeout=30.0) as db:
            assert db.get_many(list(PAIRS)) == PAIRS
        assert not cluster.complaints()


def test_a_worker_whose_log_ends_before_its_checkpoint_gets_new_replicas(tmp_path: Path) -> None:
    with LocalCluster(nodes=3, regions=1, data_dir=tmp_path) as cluster:
        before = voters(cluster)
        with nokv.Client(cluster.url, timeout=30.0) as db:
            db.put_many(PAIRS)
        settled(lambda: cluster.status(cluster.node(1)).regions[0].applied)
        cluster.node(1).stop()
        os.truncate(max((part_of(tmp_path, 1) / "wal").glob("wal-*")), 32)

        cluster.start()

        took_s = wait_until(lambda: voters(cluster) - before, "a new voter", every_s=0.3)
        print(f"repaired in {took_s:.1f} s")
        assert read_condition(part_of(tmp_path, 1)).replacements == 1


def test_a_leader_that_reads_damage_is_replaced_as_soon_as_the_repair_is_on(tmp_path: Path) -> None:
    with LocalCluster(nodes=3, regions=1, data_dir=tmp_path) as cluster:
        before = voters(cluster)
        switch_repair(cluster, "false")
        fill_and_stop(cluster)
        change(part_of(tmp_path, 1), b"value0300", b"valuE0300")
        cluster.start()
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=30.0) as db:
            with suppress(nokv.UsageError):  # store 1 has won the election, and has met the damage already
                db.cluster.transfer_leader(cluster.routes()[0].region.id, 1)
            assert db.get(b"key0300") == b"value0300"
            wait_until(lambda: "the repair is off" in reported(cluster, 1), "the report", every_s=0.3)
            cluster.wait_ready()
            assert voters(cluster) == before

            switch_repair(cluster, "true")

            wait_until(lambda: voters(cluster) - before, "a new voter", every_s=0.3)
            db.cluster.transfer_leader(cluster.routes()[0].region.id, 1)
            assert db.get_many(list(PAIRS)) == PAIRS
        assert not reported(cluster, 1)
        assert not cluster.complaints()


def test_without_an_intact_majority_no_file_is_replaced(tmp_path: Path) -> None:
    with LocalCluster(nodes=3, regions=1, data_dir=tmp_path) as cluster:
        before = voters(cluster)
        fill_and_stop(cluster)
        flip_in_log(part_of(tmp_path, 1))
        flip_in_log(part_of(tmp_path, 2))

        cluster.start()

        wait_until(lambda: all("serves nothing" in reported(cluster, id_) for id_ in (1, 2)), "reports", every_s=0.3)
        assert "nokv-node recover" in reported(cluster, 1)
        assert voters(cluster) == before
        assert not any(read_condition(part_of(tmp_path, id_)).replacements for id_ in (1, 2, 3))


def test_a_single_node_serves_what_it_can_prove_and_makes_no_incomplete_backup(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, regions=1, data_dir=tmp_path) as cluster:
        part = part_of(tmp_path, 1)
        fill_and_stop(cluster)
        change(part, b"value0300", b"valuE0300")
        assert "checksum" in backup_failure(tmp_path / "stopped", "--data-dir", str(part.parent))
        cluster.start()
        cluster.wait_ready()

        with nokv.Client(cluster.url, timeout=30.0) as db:
            with pytest.raises(nokv.NokvError, match="damaged data"):
                db.put(b"key0300", b"new")
            for _ in range(5):
                with pytest.raises(nokv.ServerError, match="restore a backup"):
                    db.get(b"key0300")
            db.put(b"key0100", b"new")
            assert db.get_many([b"key0100", b"key0500"]) == {b"key0100": b"new", b"key0500": b"value0500"}
        assert "backup" in reported(cluster, 1)
        assert "damaged data" in backup_failure(tmp_path / "running", "--url", cluster.url)

        cluster.drain()
        change(part, b"valuE0300", b"value0300")
        cluster.start()
        wait_until(lambda: not read_condition(part).finding, "the check of the restored file")
        cluster.drain()
        cut_data_file(part)
        cluster.start()
        assert cluster.node(1).exit_code(60.0) == EXIT_DATA_DIR
        assert not cluster.complaints()


def test_a_backup_fails_if_a_leaf_of_the_only_replica_has_lost_keys(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, regions=1, data_dir=tmp_path) as cluster:
        fill_and_stop(cluster)
        hide_keys(part_of(tmp_path, 1) / "lmdb" / "data.mdb", b"value0300")
        assert "damaged" in backup_failure(tmp_path / "stopped", "--data-dir", str(tmp_path / "node-1"))

        cluster.start()
        cluster.wait_ready()

        assert "damaged" in backup_failure(tmp_path / "running", "--url", cluster.url)


def zero_pages(part: Path, marker: bytes) -> None:
    with open(part / "lmdb" / "data.mdb", "r+b", buffering=0) as file:
        content = file.read(8 << 20)
        for found in re.finditer(marker, content):
            os.pwrite(file.fileno(), bytes(4096), found.start() // 4096 * 4096)


def test_a_single_node_with_a_zeroed_page_refuses_its_keys_without_further_restarts(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, regions=1, data_dir=tmp_path, settings={"storage.checkpoint_ms": 100}) as cluster:
        fill_and_stop(cluster)
        zero_pages(part_of(tmp_path, 1), b"value0300")
        cluster.start()
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=60.0) as db:
            with pytest.raises(nokv.ServerError, match="damaged data"):
                db.get(b"key0300")
            pid = cluster.status(cluster.node(1)).node.workers[0].pid

            for refused in (
                lambda: list(db.scan(prefix=b"key")),
                lambda: list(db.scan(prefix=b"key", reverse=True)),
                lambda: db.put(b"key0300", b"new"),
                lambda: db.delete_range(b"key0200", b"key0400"),
            ):
                with pytest.raises(nokv.NokvError, match="damaged data"):
                    refused()
            deleted = []
            for key in PAIRS:
                with suppress(nokv.ServerError):
                    db.delete(key)
                    deleted.append(key)

            assert len(deleted) > 500
            assert db.get_many(deleted) == {}
            assert cluster.status(cluster.node(1)).node.workers[0].pid == pid


def test_a_single_node_replaces_a_log_in_which_a_scrub_finds_damage(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, regions=2, data_dir=tmp_path) as cluster:
        with nokv.Client(cluster.url, timeout=30.0) as db:
            db.put_many(PAIRS)
        flip_in_log(part_of(tmp_path, 1))

        scrub = node_command(["scrub", "--wait", "--url", cluster.url])

        assert scrub.returncode == EXIT_DEGRADED
        wait_until(lambda: not read_condition(part_of(tmp_path, 1)).finding, "the check of the data file")
        cluster.drain()
        cluster.start()
        cluster.wait_ready()
        assert "replaced damaged files" in node_command(["status", "--url", cluster.url]).stdout
        with nokv.Client(cluster.url, timeout=30.0) as db:
            assert db.get_many(list(PAIRS)) == PAIRS
