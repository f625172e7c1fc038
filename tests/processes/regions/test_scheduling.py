"""The schedulers of group 0's leader on real processes: they balance leaders and split regions, but only if enabled."""

import importlib.util
import json
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from types import ModuleType

import pytest

import nokv
from nokv.proto.placement.scheduling import OperationKind
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300), pytest.mark.xdist_group("scheduling")]

ROOT = Path(__file__).parents[3]
LIMITED = {"schedule.max_leaders": 2, "schedule.spread_leaders": False, "schedule.merge_after_s": 1.0}


def leads(cluster: LocalCluster) -> Counter[int]:
    return Counter(route.leader_store for route in cluster.routes())


def all_to_store_1(db: nokv.Client) -> None:
    for route in db.cluster.regions():
        db.cluster.transfer_leader(route.region.id, 1)


def example(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, ROOT / "ops" / "examples" / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def ctl(cluster: LocalCluster, *words: str) -> dict[str, object]:
    done = subprocess.run(
        [sys.executable, "-m", "nokv.cli.node", "ctl", *words, "--url", cluster.url, "--json"],
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    )
    told: dict[str, object] = json.loads(done.stdout)
    return told


def test_only_the_enabled_schedulers_act() -> None:
    """Schedulers are switched at run time. Leaders move by command, by a script and by a scheduler."""
    with LocalCluster(nodes=3, workers=1, regions=6, settings=LIMITED) as cluster:
        with nokv.Client(cluster.url, timeout=30) as db:
            off = {one.name: one for one in db.cluster.switch_scheduler("limit-leaders", on=False)}
            assert (off["limit-leaders"].on, off["limit-leaders"].configured) == (False, True)
            all_to_store_1(db)
            assert leads(cluster) == {1: 6}
            first = cluster.routes()[0].region.id
            assert ctl(cluster, "transfer-leader", str(first), "2")["leader_store"] == 2
            assert leads(cluster) == {1: 5, 2: 1}
            db.cluster.transfer_leader(first, 1)
            assert example("leader_mover").move_leaders(db) == 4
            assert leads(cluster) == {1: 2, 2: 2, 3: 2}
            all_to_store_1(db)
            db.cluster.switch_scheduler("limit-leaders", on=True)
            wait_until(lambda: leads(cluster) == {1: 2, 2: 2, 3: 2}, "leaders to be spread", 90)
            wait_until(lambda: not db.cluster.operations(history=0).operations, "operations to end", 60)
            done = db.cluster.operations(history=100).operations
            assert {one.kind for one in done} == {OperationKind.TRANSFER_LEADER}
            assert {one.scheduler for one in done} == {"limit-leaders"}
            with pytest.raises(nokv.UsageError):
                db.cluster.switch_scheduler("no-such", on=True)
        told = ctl(cluster, "operations")
        assert told["queue"]["done"] >= 4  # type: ignore[index]
        told = ctl(cluster, "schedulers", "off", "limit-leaders")
        on = {row["name"]: row["on"] for row in told["schedulers"]}  # type: ignore[attr-defined]
        assert on == {name: name in ("repair", "add-replicas", "spread-replicas") for name in on}


def test_large_regions_are_split_only_if_this_is_enabled() -> None:
    """In a cluster for tests, the size of a region has no effect."""
    settings = {"schedule.split_bytes": 200_000, "schedule.merge_bytes": 100_000, "schedule.spread_leaders": False}
    with (
        LocalCluster(nodes=3, workers=1, regions=1, settings=settings) as cluster,
        nokv.Client(cluster.url, timeout=30) as db,
    ):
        value = b"v" * 400
        for batch in range(16):
            db.put_many({b"key%06d" % number: value for number in range(batch * 100, batch * 100 + 100)})
        time.sleep(5.0)  # five passes of every scheduler after the sizes are known
        assert len(cluster.routes()) == 1
        db.cluster.switch_scheduler("split-by-size", on=True)
        wait_until(lambda: len(cluster.routes()) >= 4, "regions to be cut", 120)
        done = db.cluster.operations(history=100).operations
        assert {one.kind for one in done} == {OperationKind.SPLIT}
        assert sum(1 for _ in db.scan()) == 1600
