"""The status of a node under full load is available, and its figures add up to what the client has done."""

import asyncio
import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest

import nokv
from nokv.cli.common.reach import Reach
from nokv.cli.inspect.status import ask_health
from nokv.status.health import HealthState
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import suspended
from tests.server.status.server.live import document, settle, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.xdist_group("status")]

IN_FLIGHT = 256
WORKERS = 4
WITHIN_S = 1.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(1, WORKERS, regions=8, http=True) as made:
        wait_for("the page", lambda: document(made.nodes[0], "status")["state"] == "HEALTHY")
        yield made


class Load:
    """Puts to all regions from a thread with its own event loop, IN_FLIGHT at a time. Counts the acknowledged ones."""

    def __init__(self, url: str) -> None:
        self.done = 0
        self._url = url
        self._stopping = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stopping = True
        self._thread.join()

    async def _run(self) -> None:
        async with nokv.AsyncClient(self._url, timeout=30.0) as db:
            await asyncio.gather(*(self._writer(db, at) for at in range(IN_FLIGHT)))

    async def _writer(self, db: nokv.AsyncClient, at: int) -> None:
        while not self._stopping:
            await db.put(bytes([at]) + b"load", b"x" * 64)
            self.done += 1


def test_the_status_command_takes_less_than_a_second_under_load(cluster: LocalCluster) -> None:
    """The best of five runs counts, because the machine has other work, too. The time to start Python with these
    modules is subtracted."""
    took, processes, starts = [], [], []
    with Load(cluster.url) as load, Reach("", str(cluster.topology_path)) as reach:
        wait_for("load on every worker", lambda: load.done > 2_000)
        before = load.done
        for _ in range(5):
            began = time.monotonic()
            assert ask_health(reach, cluster=True, timeout_ms=3000).state is HealthState.HEALTHY
            took.append(time.monotonic() - began)
            began = time.monotonic()
            done = node("status", "--json", "--topology", str(cluster.topology_path))
            processes.append(time.monotonic() - began)
            assert done.returncode == 0, done.stderr
            began = time.monotonic()
            subprocess.run(
                [sys.executable, "-c", "import nokv.cli.common.entry, nokv.cli.inspect.status"], check=True, timeout=60
            )
            starts.append(time.monotonic() - began)
        assert load.done > before, "it was under load during all runs"
    assert min(took) < WITHIN_S / 4, took
    assert min(processes) - min(starts) < WITHIN_S, (processes, starts)


def test_the_status_command_does_not_import_the_status_server() -> None:
    """The test above subtracts the time for imports, so this test limits it."""
    told = "import sys, nokv.cli.common.entry, nokv.cli.inspect.status; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", told], capture_output=True, text=True, timeout=60, check=True)
    assert not {"nokv.status.server.api", "prometheus_client", "textual"} & set(done.stdout.split())


def test_the_figures_in_top_add_up_to_what_the_client_has_done(cluster: LocalCluster) -> None:
    """The node is idle before and after, so every request is between two reports of its worker."""
    command = [sys.executable, "-m", "nokv.cli.node", "top", "-b", "-n", "14", "-d", "1", "--json"]
    command += ["--topology", str(cluster.topology_path), "--timeout", "10"]
    settle(cluster.nodes)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        time.sleep(2.0)
        with Load(cluster.url) as load:
            time.sleep(6.0)
        output, _none = process.communicate(timeout=120)
    assert process.returncode == 0
    seen = [json.loads(line) for line in output.splitlines()]
    counted = sum(row["over_s"] * row["ops_per_s"] for board in seen for row in board["workers"])
    assert load.done > 1_000
    assert counted == pytest.approx(load.done, rel=0.05)
    assert all(
        sum(row["ops_per_s"] for board in seen for row in board["workers"] if row["worker_id"] == at)
        for at in range(WORKERS)
    )


def test_the_status_command_reports_a_stopped_router(cluster: LocalCluster) -> None:
    """If all routers are stopped, the status command asks the node over HTTP."""
    with suspended(*cluster.nodes[0].children("router")), Reach("", str(cluster.topology_path)) as reach:

        def told() -> bool:
            (row,) = ask_health(reach, cluster=True, timeout_ms=2000).nodes
            return row.state == "degraded" and row.error == f"{WORKERS} of {WORKERS} routers are down"

        wait_for("the stopped router in the status", told)
    wait_for(
        "a healthy node",
        lambda: node("status", "--topology", str(cluster.topology_path), "--timeout", "2").returncode == 0,
    )


def node(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nokv.cli.node", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
