"""The alert rules for Prometheus fire when they should, and use only metrics and labels that exist."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

import nokv
from nokv.backup.continuous.metrics import FollowerMetrics
from nokv.gateway.metrics import GatewayMetrics
from nokv.recipes import Queue, QueueCollector
from nokv.status.metrics import render
from nokv.status.node_monitor import NodeMonitor
from nokv.testing import MemoryClient
from tests.server.status.node_maker import cluster_state, healthy

TESTS = Path(__file__).parents[2] / "ops/prometheus/tests.yml"
RULES = [
    rule
    for path in sorted(TESTS.parent.glob("*alerts.yml"))
    for group in yaml.safe_load(path.read_text())["groups"]
    for rule in group["rules"]
]


@pytest.fixture(scope="module")
def exported() -> dict[str, set[str]]:
    """The labels of each metric. They are empty for a metric without a sample on a healthy node."""
    monitor = NodeMonitor(2)
    healthy(monitor, 1000)
    text = render(monitor, cluster_state(1000, heard={2: 1000, 3: 1000})).decode()
    families = [*text_string_to_metric_families(text), *FollowerMetrics().collect(), *GatewayMetrics().collect()]
    with MemoryClient() as db:
        families += QueueCollector(Queue(db, b"q:", nokv.Raw())).collect()
    gauges = {family.name: set[str]() for family in families if family.type == "gauge"}
    counters = {f"{family.name}_total": set[str]() for family in families if family.type == "counter"}
    return gauges | counters | {sample.name: set(sample.labels) for family in families for sample in family.samples}


def test_every_metric_of_the_rules_is_exported(exported: dict[str, set[str]]) -> None:
    named = {name for rule in RULES for name in re.findall(r"\bnokv_\w+", rule["expr"])}
    assert len(named) > 15
    assert named - exported.keys() == set()


def test_sums_that_are_compared_remove_all_labels_of_their_metrics(exported: dict[str, set[str]]) -> None:
    """With a further label on one side, the sides would never match."""
    sums = re.findall(r"sum without \(([^)]*)\) \(rate\((\w+_total)", " ".join(rule["expr"] for rule in RULES))
    assert sums
    for labels, name in sums:
        assert set(labels.split(", ")) == exported[name]


def test_every_alert_has_a_test() -> None:
    assert {rule["alert"] for rule in RULES} == set(re.findall(r'alertname="(\w+)"', TESTS.read_text()))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed: see .ci/run")
def test_alerts_fire_for_faults_and_not_for_healthy_instances() -> None:
    done = subprocess.run(["promtool", "test", "rules", TESTS], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
