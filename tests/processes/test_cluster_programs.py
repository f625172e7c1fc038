"""Short runs of the programs in ops/cluster_tests, with the same functions that the long runs use."""

import re

import pytest

from nokv.testing.workloads.catalog import WORKLOADS
from ops.cluster_tests import (
    crashes,
    hot_region,
    lagging_store,
    network,
    recovery_paths,
    regions,
    transactions,
    zone_loss,
)
from ops.cluster_tests.checks.counter_sum import Options as SumOptions
from ops.cluster_tests.checks.counter_sum import add_up
from ops.cluster_tests.web_apps import run as web_apps

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300)]

MIB = 1 << 20


# ---- crashes --------------------------------------------------------------------------------------------------------


def rounds_of(kill: str, **more: int) -> crashes.Report:
    """Two rounds of crashes that must pass."""
    lines: list[str] = []
    report = crashes.run(crashes.Options(kill=kill, rounds=2, **more), log=lines.append)  # type: ignore[arg-type]
    assert report.passed, "\n".join(lines)
    assert report.rounds == 2
    assert report.acknowledged > 200 and report.reads > 0, "a run without load proves nothing"
    return report


@pytest.mark.xdist_group("crashes_all")
def test_no_acknowledged_write_is_lost_when_all_processes_are_killed() -> None:
    rounds_of("all")


@pytest.mark.xdist_group("crashes_children")
def test_supervisors_restart_all_processes_of_a_cluster() -> None:
    rounds_of("children")


@pytest.mark.xdist_group("crashes_child")
@pytest.mark.parametrize("seed", [3, 5])
def test_all_regions_are_served_while_one_process_is_dead(seed: int) -> None:
    assert rounds_of("child", seed=seed).served_s_worst < 20


@pytest.mark.xdist_group("crashes_pause")
def test_no_read_is_stale_after_a_process_was_paused() -> None:
    rounds_of("pause", seed=2)


@pytest.mark.xdist_group("recovery_paths")
def test_a_store_recovers_in_every_way_and_logs_a_metric_line_for_each() -> None:
    lines: list[str] = []
    report = recovery_paths.run(recovery_paths.Options(), log=lines.append)
    assert report.passed, "\n".join(lines)
    assert [outcome.scenario for outcome in report.scenarios] == list(recovery_paths.SCENARIOS)
    for name, line in zip(recovery_paths.SCENARIOS, lines, strict=True):
        assert re.match(rf"recovery scenario={name} passed=1 seconds=\d+\.\d\d .*\blost=0\b", line), line


@pytest.mark.xdist_group("lagging_store")
def test_a_store_that_was_away_recovers_by_a_snapshot_without_much_memory() -> None:
    """The store lacks far more entries than the logs of the others keep."""
    lines: list[str] = []
    settings = (
        f"raft.log_lag_bytes_max={2 * MIB}",
        f"raft.log_retain_bytes={MIB}",
        "raft.log_retain_entries=64",
    )
    options = lagging_store.Options(megabytes=16, before_s=1.0, writers=4, settings=settings)
    report = lagging_store.run(options, log=lines.append)
    assert report.replicas_equal and report.snapshots == 1, lines
    assert max(report.sender_grew_bytes, report.receiver_grew_bytes) <= lagging_store.GROWTH_BYTES_MAX, lines
    assert report.failed_writes == 0, lines


# ---- network and regions --------------------------------------------------------------------------------------------


@pytest.mark.xdist_group("network")
def test_no_write_is_lost_by_network_faults_and_all_replicas_catch_up() -> None:
    lines: list[str] = []
    report = network.run(network.Options(seconds=1.5), log=lines.append)
    assert report.passed, "\n".join(lines)
    assert [outcome.scenario for outcome in report.scenarios] == list(network.SCENARIOS)
    metric_line = re.compile(r"transport_chaos scenario=\w+ acked=[1-9]\d* .* healed_s=\d")
    assert sum(metric_line.match(line) is not None for line in lines) == len(network.SCENARIOS)
    assert all(outcome.healed_s < 20 for outcome in report.scenarios)


@pytest.mark.xdist_group("regions")
def test_no_data_are_lost_while_regions_change_all_the_time() -> None:
    report = regions.run(regions.Options(operations=40, seconds=150, nodes=4, workers=2, seed=3), log=print)
    assert report.findings == []
    assert set(report.done) >= {"split", "transfer", "move", "replace"}
    assert report.acknowledged > 500 and report.reads > 500, "a run without load proves nothing"


@pytest.mark.xdist_group("hot_region")
def test_schedulers_distribute_the_load_of_a_hot_region() -> None:
    """The busiest worker's share falls from more than 70 % to less than 40 %."""
    report = hot_region.run(hot_region.Options(seconds=200), log=print)
    assert report.passed, report


# ---- transactions ---------------------------------------------------------------------------------------------------


@pytest.mark.xdist_group("transactions")
def test_transactions_are_correct_while_servers_and_clients_are_killed() -> None:
    lines: list[str] = []
    options = transactions.Options(seconds=12, processes=len(WORKLOADS), clients=3, kill_server_s=4, locks_gone_s=15)
    report = transactions.run(options, log=lines.append)
    assert isinstance(report, transactions.Report)
    assert report.passed, "\n".join(lines)
    assert report.servers_hurt >= 1
    assert report.clients_killed >= 2 + 3
    assert {result.workload for result in report.each} == set(WORKLOADS)
    assert all(result.ok for result in report.each)


@pytest.mark.xdist_group("transactions")
def test_commits_are_applied_once_while_a_proxy_delivers_requests_late() -> None:
    lines: list[str] = []
    options = transactions.Options("pairs", 8, processes=2, kill_server_s=0, kill_client_s=0, late=0.02)

    report = transactions.run(options, log=lines.append)

    assert report.passed, "\n".join(lines)
    assert report.late_messages and report.coordinated_commits


@pytest.mark.xdist_group("transactions")
@pytest.mark.parametrize("by", ["add", "run"])
def test_a_counter_equals_the_number_of_its_increments(by: str) -> None:
    lines: list[str] = []
    result = add_up(SumOptions(by, clients=16, count=20), say=lines.append)
    assert result.passed, lines
    assert result.acknowledged == 320
    if not result.unknown:
        assert result.found == 320


# ---- zones ----------------------------------------------------------------------------------------------------------


@pytest.mark.xdist_group("zone_loss")
def test_a_cluster_that_gets_its_labels_later_survives_the_loss_of_its_largest_zone() -> None:
    report = zone_loss.run(zone_loss.Options("a,a,a,b,c", regions=5, losses=1, late_labels=1), log=print)
    assert report.passed, report
    assert report.acknowledged > 100, "a run without load proves nothing"


@pytest.mark.xdist_group("web_apps")
def test_a_web_service_answers_completely_across_a_restart_of_its_node() -> None:
    options = web_apps.Options(servers=("fastapi-uvicorn",), requests=200, concurrency=50, outage_s=0)
    report = web_apps.run(options, log=print)
    assert report.passed, report
    assert report.servers["fastapi-uvicorn"].acknowledged > 100, "a run without load proves nothing"
