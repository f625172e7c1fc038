"""The registry of metrics: one line declares a metric, and every declared value reaches the status file."""

import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest
from msgspec.structs import replace

from nokv.config import NodeConfig
from nokv.status.buckets import Latency
from nokv.status.process_status import ProcessStatus
from nokv.status.registry import EXPORTS, Registry
from nokv.status.status_file import StatusFileReader
from nokv.workers.process_setup import publisher
from nokv.workers.worker import Worker
from tests.server.workers.cluster import Cluster

ROOT = Path(__file__).parents[3]
NEW_LINE = '    late_ticks: int = counter("nokv_worker_late_ticks", "Ticks that were late.")\n'
PROGRAM = """
import importlib.util, sys

spec = importlib.util.spec_from_file_location("nokv.status.registry", sys.argv[1])
sys.modules[spec.name] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules[spec.name])

from nokv.cli.common.entry import run
from nokv.cli.node import node
from nokv.status.metrics import render
from nokv.status.node_monitor import NodeMonitor
from ops.docs.reference import metrics_page
from tests.server.status.test_registry import Cluster, publish

worker, monitor = Cluster().core(1), NodeMonitor(workers=1)
worker.host.meter.late_ticks += 7
monitor.update({"worker-0": publish(worker, sys.argv[2])}, 0, 0, {})
run(node, "nokv-node", ["stats", "--run-dir", sys.argv[2]])
print(render(monitor, None).decode(), metrics_page())
"""
"""Runs a worker with another registry.py, and prints `nokv-node stats`, /metrics and the reference."""


def publish(worker: Worker, run_dir: str) -> ProcessStatus:
    """Write the status file of a worker as its process does, and read the file."""
    config = NodeConfig(node=replace(NodeConfig().node, run_dir=run_dir))
    write = publisher(config, "worker-0", worker.host.meter, worker.metrics.report)
    assert write is not None
    write()
    status = StatusFileReader(run_dir, "worker-0").read()
    assert status is not None
    return status


@pytest.mark.slow
@pytest.mark.pure_python
def test_a_new_metric_takes_one_line(tmp_path: Path) -> None:
    source = (ROOT / "nokv/status/registry.py").read_text()
    assert NEW_LINE in source, "the line is the example in the docstring of the registry"
    edited = tmp_path / "registry.py"
    edited.write_text(source.replace("    passes: int = 0\n", "    passes: int = 0\n" + NEW_LINE))

    output = subprocess.check_output([sys.executable, "-c", PROGRAM, edited, tmp_path], cwd=ROOT, text=True)

    assert {
        "node.worker-0.meter.late_ticks 7",
        "# HELP nokv_worker_late_ticks_total Ticks that were late.",
        "# TYPE nokv_worker_late_ticks_total counter",
        'nokv_worker_late_ticks_total{worker="0"} 7.0',
        "| `nokv_worker_late_ticks_total` | counter | Ticks that were late. |",
    } <= set(output.splitlines())


def test_every_metric_reaches_the_status_file(tmp_path: Path) -> None:
    """The test fails if a metric has the name of a record's field that means something else."""
    worker = Cluster().core(1)
    meter, names = worker.host.meter, [one.name for one in fields(Registry)]
    for number, name in enumerate(names, 1000):
        if isinstance(latency := getattr(meter, name), Latency):
            latency.add(number)
        else:
            setattr(meter, name, number)

    stored = publish(worker, str(tmp_path)).values()

    stored["bad_input"] -= meter.peer_frames_refused  # WorkerStats has the sum for clients and peers
    assert {name: stored[name] for name in names} == {name: meter.value(name) for name in names}


def test_fields_that_share_a_prometheus_name_differ_only_in_the_values_of_their_labels() -> None:
    for export in EXPORTS.values():
        first = next(other for other in EXPORTS.values() if other.name == export.name)
        assert first.description, export.name
        assert (export.kind, list(export.labels)) == (first.kind, list(first.labels)), export.name
    assert len({(export.name, *export.labels.values()) for export in EXPORTS.values()}) == len(EXPORTS)
