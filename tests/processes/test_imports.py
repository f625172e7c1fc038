"""An upgrade replaces the files of a running node, so its processes import all their code when they start."""

import signal
from pathlib import Path

import psutil
import pytest

from nokv.testing import LocalCluster
from tests.ports import reserved_port
from tests.processes.waiting import wait_until

pytestmark = pytest.mark.processes

REPORTER = """
import os, signal, sys, types

def report(*_):
    pending = [
        f"{module.__name__}.{name}"
        for module in list(sys.modules.values())
        if getattr(module, "__name__", "").startswith("nokv.") and not hasattr(module, "__path__")
        for name, value in vars(module).items()
        if isinstance(value, types.LazyImportType)
    ]
    path = os.path.join(os.path.dirname(__file__), str(os.getpid()))
    with open(f"{path}.new", "w") as file:
        file.write(" ".join(pending))
    os.rename(f"{path}.new", path)

signal.signal(signal.SIGRTMIN, report)
"""


def test_no_process_of_a_running_node_has_a_pending_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(REPORTER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    settings = {"listen.redis": f"127.0.0.1:{reserved_port()}", "redis.metrics_addr": ""}

    with LocalCluster(1, settings=settings) as cluster:
        supervisor = psutil.Process(cluster.nodes[0].pid)
        processes = [supervisor, *supervisor.children()]
        assert len(processes) == 5  # with manifest, router, worker and gateway
        for process in processes:
            wait_until(lambda process=process: process.name().startswith("nokv:"), "the process has its title")
            process.send_signal(signal.SIGRTMIN)
        reports = [tmp_path / str(process.pid) for process in processes]
        wait_until(lambda: all(report.exists() for report in reports), "all processes have reported")

    assert [report.read_text() for report in reports] == [""] * 5
