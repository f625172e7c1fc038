"""`nokv-node scheduler`: its rows for given states, and its output for a real cluster that loses a node."""

import json
import subprocess
import sys
from typing import Any

import pytest

from nokv.cli.cluster.scheduler import region_lines, store_lines
from nokv.proto.ids import StoreId
from nokv.proto.stores import StoreState, StoreView
from nokv.testing.cluster import LocalCluster
from tests.cli.top.sample_maker import REGIONS, STORES, node, replica, sample, worker
from tests.processes.waiting import wait_until

FIRST = REGIONS[0]


def view(store_id: int, *, heard_ms: int = 300, state: StoreState = StoreState.UP, waits: str = "") -> StoreView:
    return StoreView(STORES[store_id - 1], state, heard_ms, 4, 1, "voter", 0, 0, waits)


def test_a_store_that_is_down_is_listed_until_it_has_left() -> None:
    seen = sample(0.0, node(1), node(2), "no answer")
    lines = store_lines(seen, {1: view(1), 3: view(3, heard_ms=41_000)})
    assert [(line.store_id, line.state, line.heard_ms) for line in lines] == [(1, "up", 300), (3, "down", 41_000)]
    assert "stopped or unreachable" in lines[1].note and "no answer" in lines[1].note
    assert [line.leaders for line in lines] == [2, 1] and lines[0].replicas == 4
    (leaving, *_) = store_lines(seen, {1: view(1, state=StoreState.LEAVING, waits="3 replicas")})
    assert (leaving.state, leaving.note) == ("leaving", "3 replicas")
    alone = store_lines(seen, {})
    assert [(line.state, line.heard_ms) for line in alone] == [("up", -1), ("up", -1), ("down", -1)]


def test_a_region_has_leader_lag_peers_and_the_age_of_its_last_report() -> None:
    leads = replica(FIRST, 1, role="leader", commit=20, applied=20)
    follows = replica(FIRST, 2, applied=8)
    seen = sample(0.0, node(1, worker(0, age_ms=700), regions=(leads,)), node(2, regions=(follows,)), "no answer")
    first, _second, third, _fourth = region_lines(seen, {StoreId(3): 41_000})
    assert (first.leader, first.heard_ms, first.lag_entries, first.problem) == (1, 700, 12, "1 replica down")
    assert first.peers == tuple(f"{peer.id}@{peer.store_id}" for peer in FIRST.peers)
    assert (third.leader, third.heard_ms) == (3, 41_000), (
        "a region is as old as the last heartbeat of its leader's store"
    )


def scheduler(cluster: LocalCluster, *more: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nokv.cli.node", "scheduler", "--topology", str(cluster.topology_path), *more]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.processes
@pytest.mark.soak
def test_the_command_lists_running_and_dead_nodes_of_a_real_cluster() -> None:

    def told() -> dict[str, Any]:
        done = scheduler(cluster, "--json")
        assert done.returncode == 0, done.stderr
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    with LocalCluster(nodes=3, workers=1, regions=3) as cluster:
        found = told()
        assert [(store["state"], store["replicas"]) for store in found["stores"]] == [("up", 3)] * 3
        assert all(0 <= region["heard_ms"] < 5000 and len(region["peers"]) == 3 for region in found["regions"])
        assert found["schedulers"] == ["add-replicas", "repair", "spread-leaders", "spread-replicas"]
        assert found["fault"] == ""
        wait_until(lambda: told()["stores"][2]["heard_ms"] >= 0, "the last node to be heard of")
        cluster.nodes[2].kill()
        wait_until(lambda: told()["stores"][2]["heard_ms"] > 3000, "the silence to grow")
        lines = scheduler(cluster).stdout.splitlines()
        assert "down" in lines[3] and "is stopped or unreachable" in lines[3]
        assert "1 replica down" in lines[6]
        cluster.nodes[1].kill()

        def leaderless() -> bool:
            done = scheduler(cluster, "--json", "--timeout", "1")
            return done.returncode == 3 and bool(json.loads(done.stdout)["fault"])

        wait_until(leaderless, "the last node to know that nobody leads the control plane")
