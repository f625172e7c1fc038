"""The commands of docs/operate/recovery.md on the directories of real nodes. The cluster has four nodes, so that one
or two survivors are no majority."""

import json
import os
import shlex
import shutil
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

import nokv
from nokv.cli.common import entry
from nokv.cli.node import node as node_cli
from nokv.recovery import procedure
from nokv.runtime import fault_sites
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_DEGRADED, EXIT_RETIRED, EXIT_UNREACHABLE
from nokv.storage.engine import StorageError
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.load import unequal_regions
from tests.docs.pages import blocks
from tests.processes.waiting import retry, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.xdist_group("recovery")]

PLAN, CONFIRM, SURVEY, COMBINE, CARRY_OUT, RESCUE, FILL = (
    block.text.replace("/backup/", "") for block in blocks("docs/operate/recovery.md", "sh")
)
LONG_VALUE = b"value" * 200
VALUES = {bytes([letter]): LONG_VALUE for letter in b"0AZamz"}
Run = Callable[..., tuple[int, str]]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs a command of the page for a directory. Returns the exit code and the output."""
    monkeypatch.chdir(tmp_path)

    def run_command(command: str, directory: object = "") -> tuple[int, str]:
        code = entry.run(node_cli, "nokv-node", shlex.split(command.replace("/var/lib/nokv", str(directory)))[1:])
        return code, "".join(capsys.readouterr())

    return run_command


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Nodes 3 and 4 are lost. `survivor` is a copy of node 1, which runs again."""
    with LocalCluster(nodes=4, workers=1, regions=4) as cluster:
        with nokv.Client(cluster.url) as db:
            db.put_many(VALUES)
            db.cluster.change_settings({"schedule.burst": 7})
        assert not unequal_regions(cluster)
        for node in cluster.nodes:
            node.kill()
        shutil.copytree(cluster.data_root / "node-1", cluster.data_root / "survivor")
        yield cluster


def content(directory: Path) -> dict[Path, tuple[int, int]]:
    return {file: (file.stat().st_size, file.stat().st_mtime_ns) for file in directory.rglob("*") if file.is_file()}


def test_the_plan_changes_nothing_and_an_interrupted_recovery_is_repeated(
    cluster: LocalCluster, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = cluster.data_root / "survivor"
    run(PLAN, directory)  # undoes a commit that the kill has interrupted
    before = content(directory)
    code, text = run(PLAN, directory)
    assert (code, content(directory)) == (EXIT_DEGRADED, before)
    assert "lost for good: store 2" in text and "no replica" in text and "writes after 20" in text

    for failure in (StorageError("the disk failed"), KeyboardInterrupt()):
        with monkeypatch.context() as patch:
            patch.setattr(procedure, "begin_rewrite", Mock(side_effect=failure))
            assert "repeat the command" in run(CONFIRM, directory)[1]
    assert not list(directory.glob("recovery-*.json"))

    checkpoints = count(1)

    def fail(name: str) -> None:
        if name == "checkpoint.committed" and next(checkpoints) == 3:
            raise StorageError("the disk failed")

    fault_sites.arm(fail)
    try:
        assert "repeat the command" in run(CONFIRM, directory)[1]
    finally:
        fault_sites.arm(None)
    code, text = run("nokv-node regions --data-dir /var/lib/nokv", directory)
    assert code == EXIT_DATA_DIR and "the recovery of this node was interrupted" in text

    assert run(CONFIRM, directory)[0] == 0
    report, before = json.loads(next(directory.glob("recovery-*.json")).read_text()), content(directory)
    code, text = run(f"{CONFIRM} --json", directory)
    assert (code, json.loads(text)["first_ts"], content(directory)) == (0, report["first_ts"], before)
    assert json.loads(run("nokv-node doctor --data-dir /var/lib/nokv --json", directory)[1])["counts"]["fail"] == 0
    assert "lost for good: store 2" in run(PLAN, json.loads(text)["kept"][0])[1]


def test_a_survey_finds_a_damaged_value(cluster: LocalCluster, run: Run, tmp_path: Path) -> None:
    directory = shutil.copytree(cluster.data_root / "node-1", tmp_path / "damaged")
    assert "DAMAGED" not in run(PLAN, directory)[1]
    assert run(CONFIRM, directory)[0] == 0  # moves the values from the log to the database
    database = directory / "worker-00" / "lmdb" / "data.mdb"
    database.write_bytes(database.read_bytes().replace(LONG_VALUE, LONG_VALUE.upper()))
    assert run(SURVEY, directory)[0] == 0
    assert any(replica["is_damaged"] for replica in json.loads(Path("node1.survey").read_text())["replicas"])


@pytest.mark.soak
def test_survivors_that_were_recovered_with_separate_plans_refuse_each_other(run: Run) -> None:
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster:
        for node in cluster.nodes:
            node.kill()
        first, second, _lost = cluster.nodes
        assert [run(CONFIRM, cluster.data_root / name)[0] for name in ("node-1", "node-2")] == [0, 0]
        first.start()
        with nokv.Client(cluster.url, timeout=3.0) as db:
            retry(lambda: db.put(b"key", b"first"))
            second.start()
            assert second.exit_code(60) == EXIT_DATA_DIR
            assert "were recovered with separate plans" in second.log_tail()
            first.kill()
            second.start()
            with nokv.Client(f"nokv://{second.client_addr}") as other:
                retry(lambda: other.put(b"key", b"second"))
            with pytest.raises(nokv.NokvError):
                db.get(b"key")


@pytest.mark.soak
def test_encrypted_survivors_of_separate_plans_refuse_each_other(run: Run) -> None:
    with LocalCluster(nodes=3, workers=1, regions=1, curve=True) as cluster:
        for node in cluster.nodes:
            node.kill()
        first, second, _lost = cluster.nodes
        assert cluster.keys is not None
        second.start()
        wait_until(lambda: cluster.status(second), "node 2")
        confirm = f"{CONFIRM} --curve-dir {cluster.keys.node_dirs[0]}"
        code, text = run(confirm, cluster.data_root / "node-1")
        assert code == EXIT_DEGRADED and "store 2 is running" in text
        second.kill()

        assert [run(confirm, cluster.data_root / name)[0] for name in ("node-1", "node-2")] == [0, 0]
        first.start()
        second.start()
        wait_until(lambda: first.has_ended() or second.has_ended(), "the end of a survivor")
        ended = first if first.has_ended() else second
        assert ended.exit_code() == EXIT_DATA_DIR and "were recovered with separate plans" in ended.log_tail()


def test_survivors_on_several_machines_are_recovered(cluster: LocalCluster, run: Run) -> None:
    (first, second, lost, _other), root = cluster.nodes, cluster.data_root
    assert run(SURVEY, root / "node-1")[0] == run(SURVEY.replace("node1", "node2"), root / "node-2")[0] == 0
    assert run(COMBINE)[0] == 0

    first.start()
    url = f"--url nokv://{first.client_addr}"
    wait_until(lambda: cluster.status(first), "node 1")
    advice = run(f"nokv-node status {url}")[1]
    assert "nokv-node recover" in advice and "decommission" not in advice
    assert "nokv-node recover" in run(f"nokv-node doctor {url}")[1]
    code, text = run(f"nokv-node decommission 3 --force --timeout 0.2 {url}")
    assert code == EXIT_UNREACHABLE and "nokv-node recover" in text
    assert "is running: stop all survivors" in run(CONFIRM, root / "node-1")[1]
    assert "store 1 is running at" in run(CONFIRM, root / "node-2")[1]
    first.kill()
    assert "was started or changed after its survey" in run(CARRY_OUT, root / "node-1")[1]

    os.chmod("cluster.plan", 0o644)
    assert run(SURVEY, root / "node-1")[0] == run(COMBINE)[0] == 0
    assert os.stat("cluster.plan").st_mode & 0o777 == 0o600
    assert run(CARRY_OUT, root / "node-1")[0] == run(CARRY_OUT, root / "node-2")[0] == 0
    first.start()
    second.start()
    with nokv.Client(cluster.url) as db:
        retry(lambda: db.put_many(dict.fromkeys((key + b"2" for key in VALUES), b"new")))
        assert db.get_many(VALUES) == VALUES
        assert db.cluster.settings() == {"schedule.burst": 7}
    lost.start()
    assert lost.exit_code(60) == EXIT_RETIRED
    assert "cannot be a survivor" in run(PLAN, root / "node-3")[1]

    assert run(RESCUE, root / "node-3")[0] == EXIT_DEGRADED
    assert json.loads(Path("rescued/cluster.json").read_text())["settings"] == {"schedule.burst": 7}
    with nokv.Client(cluster.url) as db:
        db.put_many(dict.fromkeys(VALUES, b"earlier"))
        assert run(f"nokv-node backup tuesday --url {cluster.url}")[0] == 0
        assert [run(f"{line} --url {cluster.url}")[0] for line in FILL.splitlines()] == [0, 0]
        values = db.get_many(VALUES)
        assert (values.keys(), set(values.values())) == (VALUES.keys(), {b"earlier", LONG_VALUE})

    first.kill()
    assert "has run since" in run(CARRY_OUT, root / "node-1")[1]
