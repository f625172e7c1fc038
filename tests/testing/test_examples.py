"""The example programs work, both with the store in memory and with a real cluster."""

import importlib.util
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from nokv.testing import LocalCluster, ManualClock, MemoryClient
from ops.redis_programs.servers import gateway

FOLDER = Path(__file__).parents[2] / "ops" / "examples"
CELERY = FOLDER / "celery_tasks.py"
NAMES = sorted(path.stem for path in FOLDER.glob("*.py") if path != CELERY)


def example(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"example_{name}", FOLDER / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def db(clock: ManualClock) -> Iterator[MemoryClient]:
    with MemoryClient(regions=3, clock=clock) as db:
        yield db


def test_every_example_is_tested() -> None:
    tested = "bank counter import_csv leader_lock leader_mover order_service order_service_v2 quickstart work_queue"
    assert " ".join(NAMES) == tested


def test_the_order_service_refuses_what_breaks_a_rule(db: MemoryClient, capsys: pytest.CaptureFixture[str]) -> None:
    example("order_service").run(db)
    assert capsys.readouterr().out.splitlines() == [
        "refused: ADA@example.com is the address of another customer",
        "refused: only 2 of pen are left",
        "page: 4 pen, 3 pen",
        "page: 1 pen",
        "refused: studio is booked from 09:00 to 11:00",
    ]


def test_both_releases_of_the_order_service_see_all_orders(
    db: MemoryClient, capsys: pytest.CaptureFixture[str]
) -> None:
    example("order_service_v2").run(db)
    assert [line.partition(": ")[2] for line in capsys.readouterr().out.splitlines()[-2:]] == ["[2, 4, 3, 1]"] * 2


def test_quickstart_prints_its_results(db: MemoryClient, capsys: pytest.CaptureFixture[str]) -> None:
    example("quickstart").run(db)
    lines = dict(line.split(maxsplit=1) for line in capsys.readouterr().out.splitlines())
    assert lines["get"] == "b'world'"
    assert lines["add"] == "41 42"
    assert lines["ttl"] == "30 s"
    assert lines["run"] == "37"
    assert lines["snapshot"] == "b'world' now b'moon'"


def test_the_bank_keeps_its_total(db: MemoryClient) -> None:
    bank = example("bank")
    assert bank.run(db, threads=3, transfers=20) > 0
    assert bank.total(db) == bank.ACCOUNTS * bank.START
    with pytest.raises(ValueError, match="money"):
        bank.transfer(db, bank.KEYS[0], bank.KEYS[1], 1 << 40)
    assert bank.total(db) == bank.ACCOUNTS * bank.START


def test_the_work_queue_does_each_job_once(db: MemoryClient, clock: ManualClock) -> None:
    done = example("work_queue").run(db, sleep=clock.advance)
    assert done == dict.fromkeys(("wash", "dry", "iron"), "worker-2")


def test_the_leader_lock_example_runs(db: MemoryClient, clock: ManualClock) -> None:
    example("leader_lock").run(db, sleep=clock.advance)


def test_the_counters_contain_every_addition(db: MemoryClient) -> None:
    found = example("counter").run(db, threads=3, times=20)
    assert found["atomic"] == found["careful"] == 60


def test_each_row_of_a_csv_file_becomes_a_key(db: MemoryClient, tmp_path: Path) -> None:
    module = example("import_csv")
    assert module.run(db) == 1200
    (tmp_path / "x.csv").write_text("a,b\n1,2\n")
    with pytest.raises(ValueError, match="column"):
        module.load(db, tmp_path / "x.csv", "x", key="none")
    assert module.load(db, tmp_path / "x.csv", "y") == 1
    assert db.get(b"y:row:1") == b'{"a":"1","b":"2"}'
    assert module.load(db, tmp_path / "x.csv", "x", key="b") == 1
    assert db.get(b"x:row:2") == b'{"a":"1","b":"2"}'


def test_an_import_continues_at_the_row_that_was_invalid(db: MemoryClient, tmp_path: Path) -> None:
    module, path = example("import_csv"), tmp_path / "cities.csv"
    rows = "".join(f"city-{number};{number},5\r\n" for number in range(700))
    path.write_bytes(f"Cities\r\nName;People\r\n{rows}K\xf6ln\r\nBonn;3\r\n".encode())
    with pytest.raises(ValueError, match="line 703: has 1 of 2 fields"):
        module.load(db, path, "cities", key="Name")
    assert db.get(b"cities:row:city-699") == b'{"Name":"city-699","People":"699,5"}'
    path.write_bytes(path.read_bytes().replace(b"ln\r", b"ln;1\r"))
    assert module.load(db, path, "cities", key="Name") == 2
    assert db.get("cities:row:Köln".encode()) is not None


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.timeout(240)
@pytest.mark.xdist_group("examples")
def test_all_examples_run_twice_on_a_real_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=1, workers=2, regions=4) as cluster:
        for name in NAMES:
            example(name).main(cluster.url)
            example(name).main(cluster.url)  # an example can run again on the data of its first run
            assert capsys.readouterr().out, f"{name} has printed nothing"


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.xdist_group("examples")
def test_celery_returns_the_results_of_its_tasks_through_a_gateway(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, workers=1) as cluster, gateway(cluster.url, tmp_path) as port:
        output = subprocess.check_output([sys.executable, CELERY, f"redis://127.0.0.1:{port}/0"], text=True)
    assert {"words in the first line: 5", "words in all lines: 16"} <= set(output.splitlines())
