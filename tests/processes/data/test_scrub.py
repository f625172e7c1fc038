"""`nokv-node scrub` against real nodes."""

import json
import os
import re

import pytest

import nokv
from nokv.cli import node as node_cli
from nokv.cli.common import entry
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.testing import LocalCluster


@pytest.mark.soak
def test_an_operator_finds_a_difference_and_keeps_the_minority(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster, nokv.Client(cluster.url, timeout=20.0) as db:

        def run(code: int, command: str) -> str:
            ended = entry.run(node_cli.node, "nokv-node", [*command.split(), "--url", cluster.url])
            printed = capsys.readouterr()
            assert ended == code, printed
            return printed.out

        db.put_many({b"key%d" % number: b"value" for number in range(2000)})
        region_id = db.cluster.regions()[0].region.id
        assert run(0, "scrub --wait").count("finished") == 3
        assert cluster.nodes[2].stop() == 0
        engine = LmdbEngine(cluster.data_root / "node-3" / "worker-00" / "lmdb")
        stored, value = next(engine.scan(ColumnFamily.WRITE, keys.encode_key(b"key7"), b""))
        engine.put(ColumnFamily.WRITE, stored, value.replace(b"value", b"right"))
        engine.checkpoint()
        engine.close()
        cluster.nodes[2].start()
        cluster.wait_ready()
        assert "the oldest check" in run(0, "status")

        assert "node 1, 2 against node 3" in run(3, "scrub --wait")
        assert f"replicas differ in region {region_id}" in run(3, "status")
        (key,) = json.loads(run(3, f"scrub diff {region_id} --json"))["keys"]
        assert (key["key"], key["only_on"]) == ("key7", [3])
        assert [one["value"] for one in key["replicas"]] == ["value", "value", "right"]

        run(2, f"scrub replace {region_id} --store 1")
        run(0, f"scrub replace {region_id} --store 1 --from 3")
        run(0, f"scrub replace {region_id} --store 2 --from 3")
        run(0, "scrub --wait")
        run(0, f"scrub diff {region_id}")
        assert db.get(b"key7") == b"right"


@pytest.mark.soak
def test_a_scrub_finds_a_flipped_bit_in_the_log_of_a_running_node(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster:
        with min((cluster.data_root / "node-3" / "worker-00" / "wal").glob("wal-*")).open("r+b") as segment:
            byte = segment.read(41)[40]
            segment.seek(40)
            segment.write(bytes([byte ^ 1]))

        code = entry.run(node_cli.node, "nokv-node", ["scrub", "--wait", "--json", "--url", cluster.url])

    stages = [worker["stage"] for worker in json.loads(capsys.readouterr().out)["workers"]]
    assert (code, stages) == (3, ["finished", "finished", "damaged"])


@pytest.mark.soak
@pytest.mark.parametrize("part", ["wal", "lmdb"])
def test_a_scrub_finds_damage_in_the_files_of_the_control_plane_and_the_node_continues(
    part: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with LocalCluster(nodes=1, workers=1, regions=1) as cluster:
        cluster.drain()
        cluster.start()
        cluster.wait_ready()
        node = cluster.nodes[0]
        pid = cluster.status(node).node.manifest_pid
        directory = cluster.data_root / "node-1" / "manifest" / part
        with (min(directory.glob("wal-*")) if part == "wal" else directory / "data.mdb").open("r+b") as file:
            content = file.read(1 << 20)
            for at in [40] if part == "wal" else [one.start() for one in re.finditer(b"127.0.0.1", content)]:
                os.pwrite(file.fileno(), bytes([content[at] ^ 1]), at)
            os.fsync(file.fileno())

        for command in (["scrub", "--wait"], ["status"]):
            assert entry.run(node_cli.node, "nokv-node", [*command, "--url", cluster.url]) == 3
            assert "make a backup, then replace the node" in capsys.readouterr().out

        assert "the files of the control plane are damaged" in node.log_tail(100)
        with nokv.Client(cluster.url, timeout=20.0) as db:
            db.put(b"key", b"value")
        assert cluster.status(node).node.manifest_pid == pid
