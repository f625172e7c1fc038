"""The Grafana dashboard: every metric that it uses is exported, and its structure is valid."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from nokv.status.metrics import render
from nokv.status.node_monitor import NodeMonitor
from tests.server.status.node_maker import cluster_state, healthy

DASHBOARD = Path(__file__).parents[3] / "ops" / "grafana" / "nokv.json"
NAME = re.compile(r"\bnokv_[a-z0-9_]+")
ROWS = ["Traffic", "Latency", "Raft", "LMDB", "Transactions", "Per worker"]


@pytest.fixture(scope="module")
def dashboard() -> Any:
    return json.loads(DASHBOARD.read_text())


def expressions(dashboard: Any) -> list[str]:
    found = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
    found += [one["expr"] for one in dashboard["annotations"]["list"] if "expr" in one]
    return found + [one["query"]["query"] for one in dashboard["templating"]["list"] if one["type"] == "query"]


def test_every_metric_of_the_dashboard_is_exported(dashboard: Any) -> None:
    monitor = NodeMonitor(2)
    healthy(monitor, 1000)
    text = render(monitor, cluster_state(1000, heard={2: 1000, 3: 1000})).decode()
    exported = {sample.name for family in text_string_to_metric_families(text) for sample in family.samples}
    named = {name for expression in expressions(dashboard) for name in NAME.findall(expression)}
    assert len(named) > 30
    assert named <= exported, sorted(named - exported)


def test_the_dashboard_has_its_rows_and_no_panels_overlap(dashboard: Any) -> None:
    assert [panel["title"] for panel in dashboard["panels"] if panel["type"] == "row"] == ROWS
    taken: set[tuple[int, int]] = set()
    for panel in dashboard["panels"]:
        at = panel["gridPos"]
        cells = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert not cells & taken, panel["title"]
        assert at["x"] + at["w"] <= 24
        taken |= cells
    ids = [panel["id"] for panel in dashboard["panels"]]
    assert len(set(ids)) == len(ids)


def test_every_expression_is_valid_and_filters_by_node(dashboard: Any) -> None:
    for panel in dashboard["panels"]:
        for target in panel.get("targets", ()):
            expression = target["expr"]
            for left, right in ("()", "{}", "[]"):
                assert expression.count(left) == expression.count(right), expression
            assert 'instance=~"$instance"' in expression


def test_every_fixed_window_holds_several_samples_at_the_default_scrape_interval(dashboard: Any) -> None:
    """`rate` and `increase` need two samples, and Prometheus scrapes once a minute."""
    windows = re.findall(r"\[(\d+)([smh])\]", json.dumps(dashboard))

    assert windows
    assert all(int(number) * {"s": 1, "m": 60, "h": 3600}[unit] >= 120 for number, unit in windows)
