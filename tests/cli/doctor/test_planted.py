"""`nokv-node doctor` finds faults that were really caused, in running nodes and in the data of stopped ones.

Each test causes one fault and checks the output of the command.
"""

import json
import os
import re
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from threading import Event

import lmdb
import msgspec
import psutil
import pytest
from msgspec.structs import replace

import nokv
from nokv.proto.control import TsoReply
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import RegionId, Ts, ts_of
from nokv.proto.kv import Mutation, MutationOp, PrewriteRequest
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.wal.segments import segment_name, segment_number
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.writers import key_of
from tests.cli.fake_node import FakeNode
from tests.cli.top.sample_maker import STORES, node
from tests.processes.raw import RawClient
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(180)]

CPUS = sorted(os.sched_getaffinity(0))


class Line(msgspec.Struct, forbid_unknown_fields=True):
    """A finding in the JSON output."""

    level: str
    check: str
    text: str
    fix: list[str]


class Report(msgspec.Struct, forbid_unknown_fields=True):
    """The JSON output, schema nokv.cli.doctor.v1."""

    schema: str
    ts: str
    worst: str
    counts: dict[str, int]
    findings: list[Line]


def doctor(*arguments: str) -> tuple[int, Report]:
    """The exit code and the output. A failed test shows the findings of all its runs, except the good ones."""
    command = [sys.executable, "-m", "nokv.cli.node", "doctor", "--json", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120, cwd="/")
    assert done.stdout, done.stderr
    report = msgspec.json.decode(done.stdout, type=Report)
    findings = [f"  {line.level} {line.check}: {line.text}" for line in report.findings if line.level != "ok"]
    print(f"doctor {' '.join(arguments)}: exit code {done.returncode}", *findings, *done.stderr.splitlines(), sep="\n")
    assert report.schema == "nokv.cli.doctor.v1"
    assert (done.returncode == 3) == (report.worst == "fail")
    return done.returncode, report


def complaints(report: Report, check: str) -> list[Line]:
    return [line for line in report.findings if line.check == check and line.level in ("warn", "fail")]


def complaint(report: Report, check: str) -> Line:
    """The only finding of a check. It must have a remedy."""
    lines = complaints(report, check)
    assert len(lines) == 1, [f"{line.level} {line.check}: {line.text}" for line in report.findings]
    assert lines[0].fix
    return lines[0]


# ---- a running node -------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def pinned() -> Iterator[LocalCluster]:
    """One node with one more worker than there are CPUs. Its workers are pinned to the first two."""
    settings = {"node.pin": f"{CPUS[0]},{CPUS[-1]}"}
    with LocalCluster(nodes=1, workers=len(CPUS) + 1, settings=settings) as cluster:
        wait_until(lambda: cluster.status(cluster.nodes[0]).node.router_pid, "the router to report")
        yield cluster


def worker(cluster: LocalCluster, index: int) -> psutil.Process:
    return cluster.nodes[0].children("worker")[index]


def test_a_worker_on_the_wrong_cpu_is_reported(pinned: LocalCluster) -> None:
    if len(CPUS) < 2:
        pytest.skip("one CPU: there is no wrong one")
    process = worker(pinned, 0)
    assert complaints(doctor("--url", pinned.url)[1], "affinity") == []
    process.cpu_affinity([CPUS[-1]])
    try:
        line = complaint(doctor("--url", pinned.url)[1], "affinity")
    finally:
        process.cpu_affinity([CPUS[0]])
    both = f"{CPUS[0]},{CPUS[-1]}"  # only the main thread was moved
    assert line.text == f"worker 0 of node 1 runs on CPU {both} instead of {CPUS[0]}"
    assert line.fix == [f"taskset -apc {CPUS[0]} {process.pid}"]


def test_a_low_limit_of_open_files_is_reported(pinned: LocalCluster) -> None:
    process = worker(pinned, 1)
    before = process.rlimit(psutil.RLIMIT_NOFILE)
    process.rlimit(psutil.RLIMIT_NOFILE, (1024, before[1]))
    try:
        code, report = doctor("--url", pinned.url)
    finally:
        process.rlimit(psutil.RLIMIT_NOFILE, before)
    line = complaint(report, "open-files")
    assert code == 3
    assert "worker 1 of node 1 1024" in line.text
    assert line.fix[0] == f"prlimit --pid {process.pid} --nofile=65536"


def test_more_workers_than_cpus_are_reported(pinned: LocalCluster) -> None:
    line = complaint(doctor("--url", pinned.url)[1], "oversubscription")
    assert line.text.startswith(f"{len(CPUS) + 1} workers on {len(CPUS)} usable CPUs")


def test_a_reader_slot_of_an_ended_process_is_reported(pinned: LocalCluster) -> None:
    data = pinned.data_root / "node-1"
    assert complaints(doctor("--data-dir", str(data), "--no-strict")[1], "readers") == []
    code = (
        "import lmdb, sys, time\n"
        f"env = lmdb.open({str(data / 'worker-00' / 'lmdb')!r}, max_dbs=8, readonly=True)\n"
        "txn = env.begin()\nprint('reading', flush=True)\ntime.sleep(600)\n"
    )
    reader = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert reader.stdout is not None
    assert reader.stdout.readline() == "reading\n"
    reader.kill()
    reader.wait()
    reader.stdout.close()
    _code, report = doctor("--data-dir", str(data), "--no-strict")
    assert f"process {reader.pid}, which has ended" in complaint(report, "readers").text
    assert [line.level for line in report.findings if line.check == "data"] == ["unknown"], "the node runs"
    assert any(": store 1, " in line.text for line in report.findings if line.check == "data-dir")


def test_a_full_disk_is_reported() -> None:
    mark = shutil.disk_usage("/tmp").free + (10 << 30)
    huge = {"storage.free_bytes_min": mark, "storage.free_bytes_resume": mark + 1}
    cluster = LocalCluster(nodes=1, workers=1, settings=huge)
    cluster.start()
    try:

        def reported() -> list[Line]:
            return [
                line for line in complaints(doctor("--url", cluster.url)[1], "disk-space") if "refuses" in line.text
            ]

        wait_until(reported, "the full disk to be reported")
        sets = [f"--set={path}={value}" for path, value in huge.items()]
        _code, report = doctor("--url", cluster.url, *sets)
        assert any("below storage.free_bytes_min" in line.text for line in complaints(report, "disk-space"))
    finally:
        cluster.stop()


def test_an_advertised_address_that_cannot_be_reached_is_reported(pinned: LocalCluster, tmp_path: Path) -> None:
    topology = json.loads(pinned.topology_path.read_text())
    taken, topology["stores"][0]["peer"] = topology["stores"][0]["peer"], "127.0.0.1:9"
    (tmp_path / "t.json").write_text(json.dumps(topology))
    code, report = doctor("--topology", str(tmp_path / "t.json"))
    line = complaint(report, "advertised")
    assert code == 3 and taken != "127.0.0.1:9"
    assert line.text.startswith("store 1 advertises 127.0.0.1:9 for its peer plane, but no connection is possible")
    assert complaints(doctor("--url", pinned.url)[1], "advertised") == []


def test_two_nodes_with_one_store_id_are_reported(pinned: LocalCluster) -> None:
    with LocalCluster(nodes=1, workers=1) as other:
        both = f"nokv://{pinned.nodes[0].client_addr},{other.nodes[0].client_addr}"
        code, report = doctor("--url", both)
    assert code == 3
    assert "store 1 answers at" in complaint(report, "duplicate-store").text


def test_a_wrong_clock_is_reported() -> None:
    """A test cannot set the clock of the machine. So the oracle is wrong: a fake node that returns timestamps of an
    hour ago."""
    fake = FakeNode()
    try:
        fake.status = node(1)
        fake.stores, fake.routes = (replace(STORES[0], client_addr=fake.address),), ()
        then = ts_of(time.time_ns() // 1_000_000 - 3_600_000)

        def answer(request: object) -> msgspec.Struct | None:
            return TsoReply(then, 1, 1) if getattr(request, "kind", 0) == Kind.TSO else None

        fake.other = answer
        _code, report = doctor("--url", f"nokv://{fake.address}")
    finally:
        fake.close()
    assert re.search(r"clock is 36\d\d\.\d s ahead of", complaint(report, "clock-offset").text)


def test_a_replica_with_different_data_is_found() -> None:
    """The hashes of all replicas are compared, both while the region is idle and while it is written."""
    with LocalCluster(nodes=3, workers=1, regions=2) as cluster:
        with nokv.Client(cluster.url, timeout=20.0) as db:
            for number in range(60):
                db.put(key_of(number), b"value")
        assert compared(cluster) == (0, ["ok"])
        with busy(cluster):
            assert compared(cluster) == (0, ["ok"])
        assert cluster.nodes[2].stop() == 0
        engine = open_engine(cluster.data_root / "node-3" / "worker-00" / "lmdb")
        low, _high = keys.encode_bounds(key_of(0), b"")  # a key that the writers below do not change
        stored, value = next(iter(engine.scan(ColumnFamily.WRITE, low, b"")))
        engine.put(ColumnFamily.WRITE, stored, value[:-1] + b"?")
        close_engine(engine)
        cluster.nodes[2].start()
        cluster.wait_ready()
        code, report = doctor("--url", cluster.url, "--replicas")
        assert "the majority may be wrong" in complaint(report, "replicas").fix[0]
        assert code == 3
        with busy(cluster):
            assert compared(cluster) == (3, ["fail"])


def compared(cluster: LocalCluster) -> tuple[int, list[str]]:
    """The exit code, and the levels of the findings about replicas."""
    code, report = doctor("--url", cluster.url, "--replicas")
    return code, [line.level for line in report.findings if line.check == "replicas"]


@contextmanager
def busy(cluster: LocalCluster) -> Iterator[None]:
    """Write to all regions meanwhile, but not to the keys of the test."""
    stopping = Event()

    def write() -> None:
        with nokv.Client(cluster.url, timeout=20.0) as db:
            for number in count():
                if stopping.is_set():
                    return
                db.put_many({b"%c busy %d" % (first, number % 50): b"%d" % number for first in (1, 250)})

    with ThreadPoolExecutor(2) as pool:
        writers = [pool.submit(write) for _ in range(2)]
        try:
            yield
        finally:
            stopping.set()
        for writer in writers:
            writer.result()


# ---- the data of a stopped node -------------------------------------------------------------------------------------

SMALL_LOG = {"storage.segment_bytes": 64 << 10, "raft.log_retain_entries": 16, "storage.checkpoint_ms": 200}


def open_engine(path: Path) -> LmdbEngine:
    return LmdbEngine(path)


def close_engine(engine: LmdbEngine) -> None:
    engine.checkpoint()
    engine.close()


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of a stopped node with two workers, some keys and one abandoned lock."""
    kept = tmp_path_factory.mktemp("stopped") / "node-1"
    with LocalCluster(nodes=1, workers=2, regions=4, settings=SMALL_LOG) as cluster:
        with nokv.Client(cluster.url, timeout=20.0) as db:
            for number in range(700):
                db.put(key_of(number), bytes(400))
            start = Ts(db.now())
        region = cluster.topology.regions[0]
        with RawClient(cluster.nodes[0].client_addr) as raw:
            change = (Mutation(MutationOp.PUT, b"!left", b"x"),)
            body = PrewriteRequest(region.epoch, change, b"!left", start, 100, Ts(start + 1), 1)
            assert raw.ask(Kind.KV_PREWRITE, region.id, encode_body(body)).kind == Kind.OK
        assert cluster.nodes[0].stop() == 0
        shutil.copytree(cluster.data_root / "node-1", kept)
    return kept


@pytest.fixture
def data(stopped: Path, tmp_path: Path) -> Path:
    """A copy of the data in which a test can cause a fault."""
    return Path(shutil.copytree(stopped, tmp_path / "data"))


def files_of(path: Path) -> dict[str, bytes]:
    return {str(file.relative_to(path)): file.read_bytes() for file in sorted(path.rglob("*")) if file.is_file()}


def test_the_doctor_reports_an_abandoned_lock_and_changes_no_file(data: Path) -> None:
    """The transaction of the lock had a time limit of 100 ms and never ended."""
    before = files_of(data)
    code, report = doctor("--data-dir", str(data), "--deep")
    assert files_of(data) == before, "no file was changed"
    line = complaint(report, "locks")
    assert '"!left" is locked' in line.text and line.fix[0].startswith("nokv get --hex 216c656674")
    own = {line.check for line in report.findings if line.level == "fail"}
    assert own == set() and code == 0
    assert sum("pass their checksums" in line.text for line in report.findings) == 2


def test_a_gap_between_regions_is_reported(data: Path) -> None:
    engine = open_engine(data / "manifest" / "lmdb")
    assert engine.delete(ColumnFamily.META, keys.catalog_key(RegionId(2)))
    engine.delete(ColumnFamily.META, keys.control_region_key(RegionId(2)))
    close_engine(engine)
    code, report = doctor("--data-dir", str(data))
    assert code == 3
    assert "no region between" in complaint(report, "ranges").text


def test_data_ahead_of_their_log_are_reported(data: Path) -> None:
    """The applied index is above the last log entry, because the log has lost entries."""
    engine = open_engine(data / "worker-00" / "lmdb")
    bounds = keys.prefix_bounds(keys.APPLY_STATE_PREFIX)
    key, value = next(iter(engine.scan(ColumnFamily.META, *bounds)))
    engine.put(ColumnFamily.META, key, (int.from_bytes(value[:8]) + 1000).to_bytes(8) + value[8:])
    close_engine(engine)
    code, report = doctor("--data-dir", str(data))
    assert code == 3
    assert "the log was truncated" in complaint(report, "indexes").text


def test_a_nearly_full_map_is_reported(data: Path) -> None:
    path = data / "worker-01" / "lmdb"
    shrink(path)
    assert "full" in complaint(doctor("--data-dir", str(data))[1], "map").text


def shrink(path: Path) -> None:
    """Copy the records into an environment whose map is nearly full."""
    made = path.with_name("small")
    made.mkdir()
    with lmdb.open(str(path), max_dbs=8) as source:
        # A compact copy needs fewer pages, so the first copy shows how many.
        for map_bytes in (64 << 20, 0):
            size = map_bytes or (used_pages(made) + 4) * source.stat()["psize"]
            shutil.rmtree(made)
            made.mkdir()
            copy(source, made, map_bytes=size)
    shutil.rmtree(path)
    made.rename(path)


def used_pages(path: Path) -> int:
    with lmdb.open(str(path), max_dbs=8, map_size=0) as env:
        pages: int = env.info()["last_pgno"] + 1
    return pages


def copy(source: lmdb.Environment, made: Path, *, map_bytes: int) -> None:
    with lmdb.open(str(made), max_dbs=8, map_size=map_bytes) as target:
        for family in ColumnFamily:
            name = family.name.lower().encode()
            from_db, to_db = source.open_db(name), target.open_db(name)
            with source.begin(db=from_db) as reader, target.begin(write=True, db=to_db) as writer:
                for key, value in reader.cursor():
                    writer.put(key, value, append=True)


def test_a_missing_worker_directory_is_reported(data: Path) -> None:
    shutil.rmtree(data / "worker-01")
    code, report = doctor("--data-dir", str(data))
    line = complaint(report, "worker-dir")
    assert code == 3
    assert "worker-01 is missing, including 2 replicas" in line.text


def test_a_file_that_does_not_belong_to_the_log_is_reported(data: Path) -> None:
    wal = data / "worker-00" / "wal"
    numbers = sorted(number for file in wal.iterdir() if (number := segment_number(file.name)) is not None)
    assert numbers[0] > 2, "the log has been collected, so an old segment can come back from a backup"
    shutil.copy(wal / segment_name(numbers[0]), wal / segment_name(numbers[0] - 2))
    line = complaint(doctor("--data-dir", str(data))[1], "segments")
    assert f"{segment_name(numbers[0] - 2)} do not belong" in line.text
    assert line.fix[0].startswith(f"mv {wal / segment_name(numbers[0] - 2)}")


def test_a_copied_store_is_reported(data: Path, stopped: Path) -> None:
    """The doctor must find the copy before both stores run, because both would vote as the same member."""
    code, report = doctor("--data-dir", str(stopped), "--data-dir", str(data))
    assert code == 3
    assert "one directory is a copy" in complaint(report, "duplicate-store").text


def test_the_check_of_a_directory_ignores_the_url_in_the_environment(data: Path, monkeypatch) -> None:
    without_url = [line.check for line in doctor("--data-dir", str(data))[1].findings]
    monkeypatch.setenv("NOKV_URL", "nokv://127.0.0.1:1")
    assert [line.check for line in doctor("--data-dir", str(data))[1].findings] == without_url


def test_a_damaged_value_is_found_when_all_records_are_read(data: Path) -> None:
    path = data / "worker-00" / "lmdb"
    with lmdb.open(str(path), max_dbs=8) as env, env.begin(write=True) as txn:
        writes = env.open_db(b"write", txn=txn)
        cursor = txn.cursor(writes)
        assert cursor.first()
        key, value = cursor.item()
        txn.put(key, bytes([value[0] ^ 1]) + value[1:], db=writes)
    code, report = doctor("--data-dir", str(data), "--deep")
    assert code == 3
    assert "fails its checksum" in complaint(report, "records").text
    assert [fix.split()[1] for fix in complaint(report, "records").fix] == ["backup", "scrub"]
    assert complaints(doctor("--data-dir", str(data))[1], "records") == [], "only --deep reads every record"


def test_damage_in_a_log_is_reported_with_its_position(data: Path) -> None:
    wal = data / "worker-00" / "wal"
    first = min(wal.iterdir())
    content = bytearray(first.read_bytes())
    content[len(content) // 2] ^= 0xFF
    first.write_bytes(content)
    code, report = doctor("--data-dir", str(data))
    assert code == 3
    assert f"{first.name} offset" in complaint(report, "part").text


def test_without_a_node_the_limits_of_this_process_are_checked(tmp_path: Path) -> None:
    def lower() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))

    command = [sys.executable, "-m", "nokv.cli.node", "doctor", "--url", "nokv://127.0.0.1:1", "--timeout", "0.1"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, preexec_fn=lower, cwd=tmp_path)
    assert done.returncode == 3
    assert "open files limit 1024 < 4096" in done.stdout
    assert "fix: ulimit -n 65536" in done.stdout
