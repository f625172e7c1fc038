"""Programs of web frameworks and task queues, against a real node."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

import nokv
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("frameworks")]

ROOT = Path(__file__).parents[3]


@contextmanager
def program(log: Path, *arguments: str) -> Iterator[None]:
    """Run a module of Python until the block ends. Its output is part of the report if the test fails."""
    with log.open("w") as output:
        command = [sys.executable, "-m", *arguments]
        environment = {**os.environ, "HOME": str(log.parent)}  # gunicorn keeps a socket there
        process = subprocess.Popen(command, cwd=ROOT, stdout=output, stderr=output, env=environment)
    try:
        yield
    finally:
        process.terminate()
        code = process.wait(60)
        print(log.read_text())
    assert code == 0


def workers_of(db: nokv.Client, name: str) -> int:
    """The number of worker processes that have written to the store."""
    return len(list(db.scan(prefix=f"{name}:worker:".encode(), keys_only=True)))


@pytest.mark.soak
def test_each_worker_of_gunicorn_with_preload_connects_by_itself(db: nokv.Client, tmp_path: Path) -> None:
    socket = tmp_path / "http"
    arguments = (
        "gunicorn",
        "--preload",
        "--workers=2",
        f"--bind=unix:{socket}",
        "tests.client.frameworks.preload_app:app",
    )
    with program(tmp_path / "log", *arguments):
        wait_until(socket.exists, "gunicorn listening")
        answered = 0

        def both_have_answered() -> bool:
            nonlocal answered
            with httpx.Client(transport=httpx.HTTPTransport(uds=str(socket))) as http:
                assert http.get("http://preload/", timeout=20).status_code == 200
            answered += 1
            return workers_of(db, "preload") == 2

        wait_until(both_have_answered, "both workers")
    assert db.get(b"preload:requests") == b"%d" % answered


@pytest.mark.soak
def test_each_process_of_celery_connects_by_itself(
    db: nokv.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BROKER_FOLDER", str(tmp_path))
    from tests.client.frameworks.celery_app import count

    sent = 0

    def both_have_worked() -> bool:
        nonlocal sent
        count.delay()
        sent += 1
        return workers_of(db, "celery") == 2

    app = "--app=tests.client.frameworks.celery_app"
    options = ("--pool=prefork", "--concurrency=2", "--without-gossip", "--without-mingle", "--without-heartbeat")
    with program(tmp_path / "log", "celery", app, "worker", *options):
        wait_until(both_have_worked, "both processes", every_s=0.2)
        wait_until(lambda: db.get(b"celery:tasks") == b"%d" % sent, "all tasks done")


async def test_fastapi_answers_200_only_after_the_commit(db: nokv.Client) -> None:
    from tests.client.frameworks.fastapi_app import app, check_name, lifespan

    changes: list[bytes] = []

    def change_meanwhile() -> Callable[[str], None]:
        """Another client writes between the reads and the writes of a transaction."""

        def change(_name: str) -> None:
            while changes:
                db.put_many(dict.fromkeys((b"name:ada", b"visits:ada"), changes.pop()))

        return change

    app.dependency_overrides[check_name] = change_meanwhile
    transport = httpx.ASGITransport(app=app)
    async with lifespan(app), httpx.AsyncClient(transport=transport, base_url="http://app") as http:
        assert (await http.put("/names/ada?name=Ada")).json() == {"before": ""}
        assert db.get(b"name:ada") == b"Ada"

        changes.append(b"41")
        refused = await http.put("/names/ada?name=Lovelace")
        assert (refused.status_code, refused.json()) == (409, {"error": "changed meanwhile"})
        assert db.get(b"name:ada") == b"41"

        changes.append(b"99")
        assert (await http.post("/visits/ada")).json() == {"visits": 100}, "repeated after the conflict"
        assert db.get(b"visits:ada") == b"100"
        assert [(await http.post("/likes/ada")).json()["likes"] for _ in range(2)] == [1, 2]
