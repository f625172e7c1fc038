"""The supervisor with small real child processes: restarts, failures, draining and signals."""

import fcntl
import json
import os
import queue
import select
import signal
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from nokv.runtime.exit_codes import CHILD_OTHER_CODE

pytestmark = pytest.mark.processes

DEADLINE_S = 20.0
TELL = "import sys, os, signal, time\ndef tell(*a): print(*a, file=sys.stderr, flush=True)\n"
STAY = TELL + "tell('up', os.getpid())\nwhile True: signal.pause()\n"
LEAVES = TELL + (
    "def bye(n, f):\n    tell('leaving')\n    sys.exit(0)\nsignal.signal(signal.SIGTERM, bye)\n"
    "tell('up', os.getpid())\nwhile True: signal.pause()\n"
)
DEAF = TELL + "signal.signal(signal.SIGTERM, signal.SIG_IGN)\ntell('up', os.getpid())\nwhile True: signal.pause()\n"


class Run:
    """A running supervisor. The lines of its stderr are collected."""

    def __init__(self, children: list[tuple[str, str, str]], **changes: Any) -> None:
        spec = {"children": children, "ready_file": None, "as_text": True, "drain_timeout_s": 5} | changes
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.server.node.supervised", json.dumps(spec)],
            stderr=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[3],
        )
        self.lines: list[str] = []
        self._queue: queue.Queue[str | None] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stderr is not None
        for line in self.process.stderr:
            self._queue.put(line.rstrip("\n"))
        self._queue.put(None)

    def wait_line(self, *parts: str) -> str:
        """The next line that contains all `parts`."""
        deadline = time.monotonic() + DEADLINE_S
        while True:
            line = self._queue.get(timeout=max(0.01, deadline - time.monotonic()))
            assert line is not None, f"ended without {parts}: {self.lines}"
            self.lines.append(line)
            if all(part in line for part in parts):
                return line

    def end(self) -> int:
        """Wait for the end. Returns the exit code; `lines` has the rest of the log."""
        code = self.process.wait(DEADLINE_S)
        while (line := self._queue.get(timeout=DEADLINE_S)) is not None:
            self.lines.append(line)
        return code


@pytest.fixture
def runs() -> Iterator[list[Run]]:
    started: list[Run] = []
    yield started
    for run in started:
        run.process.kill()
        run.process.wait()


def pid_in(line: str) -> int:
    return int(line.rsplit(" ", 1)[1])


def wait_gone(pid: int) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
        assert time.monotonic() < deadline, f"process {pid} is still there"
        time.sleep(0.01)


def wait_for(true: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not true():
        assert time.monotonic() < deadline, f"waited for {what}"
        time.sleep(0.01)


def waiting_bytes(pipe: int) -> int:
    """The number of bytes in a pipe that were not read yet."""
    return int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), sys.byteorder)


def test_all_children_start_and_the_manifest_is_stopped_first(runs: list[Run]) -> None:
    manifest = LEAVES.replace("tell('leaving')", "time.sleep(0.2); tell('manifest drained')")
    run = Run([("manifest", "manifest", manifest), ("router", "router", LEAVES), ("worker", "worker 0", LEAVES)])
    runs.append(run)
    run.wait_line("ready after")
    seen = {line.split("]")[0][1:] for line in run.lines if "] up " in line}
    while seen != {"manifest", "router", "worker 0"}:
        seen.add(run.wait_line("] up ").split("]")[0][1:])
    run.process.send_signal(signal.SIGTERM)
    assert run.end() == 0
    order = [line for line in run.lines if "leaving" in line or "drained" in line]
    assert order[0] == "[manifest] manifest drained"
    assert sorted(order[1:]) == ["[router] leaving", "[worker 0] leaving"]


def test_a_killed_child_is_started_again(runs: list[Run]) -> None:
    run = Run([("worker", "worker 0", STAY)])
    runs.append(run)
    first = pid_in(run.wait_line("[worker 0] up"))
    os.kill(first, signal.SIGKILL)
    assert "SIGKILL" in run.wait_line("ended with")
    second = pid_in(run.wait_line("[worker 0] up"))
    assert second != first


@pytest.mark.slow
def test_a_child_that_cannot_start_stops_the_node_with_its_exit_code(runs: list[Run], tmp_path: Path) -> None:
    dies = TELL + "tell('data directory is locked'); sys.exit(6)\n"
    run = Run([("manifest", "manifest", STAY), ("worker", "worker 0", dies)], ready_file=str(tmp_path / "never"))
    runs.append(run)
    assert run.end() == 6
    assert "[worker 0] data directory is locked" in run.lines
    assert any("cannot start (code 6)" in line for line in run.lines)


@pytest.mark.slow
def test_a_child_that_fails_repeatedly_before_the_node_is_ready_stops_it(runs: list[Run], tmp_path: Path) -> None:
    run = Run([("worker", "worker 0", TELL + "sys.exit(1)\n")], ready_file=str(tmp_path / "never"))
    runs.append(run)
    assert run.end() == 1
    assert sum("starting it again" in line for line in run.lines) == 4


def test_after_the_node_was_ready_the_same_failure_causes_only_a_restart(runs: list[Run], tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    code = TELL + f"import pathlib\nif pathlib.Path({str(ready)!r}).exists(): sys.exit(6)\n" + STAY
    run = Run([("worker", "worker 0", code)], ready_file=str(ready))
    runs.append(run)
    pid = pid_in(run.wait_line("up"))
    ready.touch()
    run.wait_line("ready after")
    os.kill(pid, signal.SIGKILL)
    for _ in range(3):
        run.wait_line("ended with code 6: starting it again")
    ready.unlink()
    run.wait_line("up")


@pytest.mark.slow
def test_a_child_that_cannot_be_run_is_tried_again_while_the_others_continue(runs: list[Run], tmp_path: Path) -> None:
    """The machine may lack processes or memory for a moment."""
    python = tmp_path / "python"
    python.symlink_to(sys.executable)
    ready = tmp_path / "ready"
    children = [("worker", "worker 0", STAY), ("worker", "worker 1", STAY)]
    run = Run(children, ready_file=str(ready), python=str(python))
    runs.append(run)
    pids = {line[:10]: pid_in(line) for line in (run.wait_line("up") for _ in children)}
    ready.touch()
    run.wait_line("ready after")
    python.unlink()
    os.kill(pids["[worker 0]"], signal.SIGKILL)
    for _ in range(2):
        run.wait_line("worker 0 cannot be run", "trying again in")
    assert psutil.pid_exists(pids["[worker 1]"])
    python.symlink_to(sys.executable)
    run.wait_line("[worker 0] up")
    run.process.send_signal(signal.SIGTERM)
    assert run.end() == 0
    assert not any("worker 1 ended" in line for line in run.lines)


@pytest.mark.slow
@pytest.mark.parametrize("ready", [True, False])
def test_a_child_without_its_data_waits_for_them_while_the_node_continues(
    runs: list[Run], tmp_path: Path, ready: bool
) -> None:
    """The exit code of the child does not matter: without its data, a restarted child would begin as a new store."""
    data = tmp_path / "data"
    data.touch()
    code = TELL + f"import pathlib\nif not pathlib.Path({str(data)!r}).exists(): tell('began anew')\n" + STAY
    ready_file = None if ready else str(tmp_path / "never")
    run = Run([("worker", "worker 0", code)], ready_file=ready_file, data=str(data))
    runs.append(run)
    first = pid_in(run.wait_line("up"))
    data.unlink()
    os.kill(first, signal.SIGKILL)
    run.wait_line("worker 0 waits for its data", "data is missing")
    data.touch()
    run.wait_line("the data of worker 0 are available again")
    assert pid_in(run.wait_line("up")) != first
    assert not any("began anew" in line for line in run.lines)


@pytest.mark.slow
def test_children_that_ignore_the_drain_are_killed_after_its_timeout(runs: list[Run]) -> None:
    run = Run([("manifest", "manifest", DEAF), ("worker", "worker 0", DEAF)], drain_timeout_s=0.5)
    runs.append(run)
    pids = [pid_in(run.wait_line("up")) for _ in range(2)]
    if not any("ready" in line for line in run.lines):
        run.wait_line("ready after")
    run.process.send_signal(signal.SIGTERM)
    assert run.end() == 0
    assert sum("did not end in time: killed" in line for line in run.lines) == 2
    for pid in pids:
        wait_gone(pid)


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
def test_the_node_serves_until_its_gateway_has_ended_or_has_used_its_time(runs: list[Run], hangs: bool) -> None:
    gateway = LEAVES.replace("sys.exit(0)", "pass")
    manifest = LEAVES.replace("tell('up'", "signal.signal(signal.SIGHUP, lambda n, f: tell('serving'))\ntell('up'")
    run = Run([("gateway", "redis", gateway), ("manifest", "manifest", manifest)], drain_timeout_s=2 if hangs else 600)
    runs.append(run)
    manifest_pid, gateway_pid = map(pid_in, sorted(run.wait_line("] up") for _ in range(2)))

    run.process.send_signal(signal.SIGTERM)
    if not hangs:
        run.wait_line("[redis] leaving")
        os.kill(manifest_pid, signal.SIGHUP)
        assert run.wait_line("[manifest]") == "[manifest] serving"
        os.kill(gateway_pid, signal.SIGKILL)

    assert run.end() == 0
    assert "[manifest] leaving" in run.lines


def test_a_second_sigint_stops_the_node_at_once(runs: list[Run]) -> None:
    run = Run([("manifest", "manifest", DEAF)], drain_timeout_s=600)
    runs.append(run)
    run.wait_line("up")
    if not any("ready" in line for line in run.lines):
        run.wait_line("ready after")
    run.process.send_signal(signal.SIGINT)
    run.wait_line("draining")
    run.process.send_signal(signal.SIGINT)
    assert run.end() == 130


def test_sigterm_before_the_node_is_ready_stops_it_without_draining(runs: list[Run], tmp_path: Path) -> None:
    run = Run([("manifest", "manifest", LEAVES)], ready_file=str(tmp_path / "never"))
    runs.append(run)
    run.wait_line("up")
    run.process.send_signal(signal.SIGTERM)
    assert run.end() == 0
    assert "[manifest] leaving" in run.lines


def test_children_die_with_their_supervisor(runs: list[Run]) -> None:
    run = Run([("manifest", "manifest", DEAF), ("worker", "worker 0", DEAF)])
    runs.append(run)
    pids = [pid_in(run.wait_line("up")) for _ in range(2)]
    run.process.kill()
    for pid in pids:
        wait_gone(pid)


@pytest.mark.slow
def test_sighup_and_sigusr1_reach_all_children_and_end_none(runs: list[Run]) -> None:
    listens = TELL + (
        "import faulthandler\nfaulthandler.register(signal.SIGUSR1)\n"
        "signal.signal(signal.SIGHUP, lambda n, f: tell('level read'))\n"
        "tell('up', os.getpid())\nwhile True: signal.pause()\n"
    )
    run = Run([("worker", "worker 0", listens), ("worker", "worker 1", STAY)])
    runs.append(run)
    for _ in range(2):
        run.wait_line("up")
    run.process.send_signal(signal.SIGHUP)
    run.wait_line("reloaded")
    run.wait_line("[worker 0] level read")
    run.process.send_signal(signal.SIGUSR1)
    run.wait_line("[worker 0]", "File")
    run.process.send_signal(signal.SIGTERM)
    assert run.end() == 0
    assert not any("starting it again" in line for line in run.lines)


def test_ctrl_c_in_the_terminal_reaches_only_the_supervisor(runs: list[Run]) -> None:
    run = Run([("worker", "worker 0", STAY)])
    runs.append(run)
    pid = pid_in(run.wait_line("up"))
    assert os.getpgid(pid) == pid != os.getpgid(run.process.pid)


@pytest.mark.slow
def test_a_json_log_has_one_object_on_each_line(runs: list[Run]) -> None:
    writes = TELL + "tell('{\"level\": \"info\"}'); tell('Traceback'); sys.stderr.write('half'); sys.exit(5)\n"
    run = Run([("worker", "worker 0", writes)], as_text=False, ready_file="/nonexistent/file")
    runs.append(run)
    assert run.end() == 5
    objects = [json.loads(line) for line in run.lines if not line.startswith("[node]")]
    assert objects[0] == {"level": "info"}
    assert [entry["message"] for entry in objects[1:]] == ["Traceback", "half"]
    assert {entry["process"] for entry in objects[1:]} == {"worker 0"}


def test_a_program_that_cannot_be_run_causes_an_error_and_no_traceback(tmp_path: Path) -> None:
    code = (
        "from random import Random\nfrom nokv.node.supervision.children import ChildSpec\n"
        "from nokv.node.supervision.supervisor import Supervisor\nimport sys\n"
        "sys.exit(Supervisor([ChildSpec('worker', 'w', ('/no/such/program',))], why_not_ready=lambda: 'x',"
        " on_ready=print, on_reload=print, log=lambda e, **f: print(e.level, e.text.format(**f)), write=print,"
        " as_text=True, drain_timeout_s=1, random=Random(1)).run())"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 1
    assert "w cannot be run" in done.stdout
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_the_node_continues_when_the_reader_of_its_log_ends() -> None:
    chatty = TELL + "while True:\n    tell('x' * 1000)\n    time.sleep(0.001)\n"
    spec = {"children": [("worker", "worker 0", chatty)], "ready_file": None, "as_text": True, "drain_timeout_s": 5}
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.server.node.supervised", json.dumps(spec)],
        stderr=subprocess.PIPE,
        cwd=Path(__file__).parents[3],
    )
    try:
        assert process.stderr is not None
        assert b"x" * 100 in process.stderr.read(4000)
        process.stderr.close()
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
        process.send_signal(signal.SIGTERM)
        assert process.wait(DEADLINE_S) == 0
    finally:
        process.kill()
        process.wait()


@pytest.mark.slow
def test_the_node_continues_when_the_reader_of_its_log_stops() -> None:
    """The pipe of the log is full, and nobody reads it any more."""
    reader, writer = os.pipe()
    chatty = TELL + "while True:\n    tell('x' * 1000)\n    time.sleep(0.0001)\n"
    spec = {"children": [("worker", "worker 0", chatty)], "ready_file": None, "as_text": True, "drain_timeout_s": 0.1}
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.server.node.supervised", json.dumps(spec)],
        stderr=writer,
        cwd=Path(__file__).parents[3],
    )
    os.close(writer)
    try:
        supervisor = psutil.Process(process.pid)
        full = fcntl.fcntl(reader, fcntl.F_GETPIPE_SZ) - select.PIPE_BUF
        wait_for(lambda: waiting_bytes(reader) > full, "a full pipe")
        (first,) = supervisor.children()
        first.kill()
        wait_for(lambda: first.pid not in {child.pid for child in supervisor.children()}, "its end to be noticed")
        wait_for(lambda: bool(supervisor.children()), "another in its place")
        process.send_signal(signal.SIGTERM)
        assert process.wait(DEADLINE_S) == 0
    finally:
        process.kill()
        process.wait()
        os.close(reader)


# ---- other code is installed ----------------------------------------------------------------------------------------


def end_a_worker_after_an_installation(runs: list[Run], code: Path, manifest: str = LEAVES, **changes: Any) -> Run:
    code.write_text("old")
    children = [("manifest", "manifest", manifest), ("router", "router", LEAVES), ("worker", "worker 0", STAY)]
    runs.append(run := Run(children, code=str(code), **changes))
    up = {line.split("]")[0][1:]: pid_in(line) for line in (run.wait_line("] up ") for _ in children)}
    code.write_text("new")
    os.kill(up["worker 0"], signal.SIGKILL)
    return run


@pytest.mark.slow
def test_a_child_that_ends_after_an_installation_drains_the_node_for_a_restart(runs: list[Run], tmp_path: Path) -> None:
    run = end_a_worker_after_an_installation(runs, tmp_path / "code")
    assert run.end() == CHILD_OTHER_CODE
    assert [line for line in run.lines if "leaving" in line] == ["[manifest] leaving", "[router] leaving"]
    assert sum("[worker 0] up" in line for line in run.lines) == 1


def test_a_broken_installation_stops_nothing_and_the_old_code_brings_the_child_back(
    runs: list[Run], tmp_path: Path
) -> None:
    run = end_a_worker_after_an_installation(runs, tmp_path / "code", trial="import half_of_nokv")
    run.wait_line("other code was installed", "No module named 'half_of_nokv'")
    (tmp_path / "code").write_text("old")
    run.wait_line("[worker 0] up")
    assert not any("leaving" in line for line in run.lines)


@pytest.mark.slow
def test_the_node_restarts_only_when_the_installation_has_stopped_changing(runs: list[Run], tmp_path: Path) -> None:
    trial = f"open({str(tmp_path / 'code')!r}, 'w').write('complete')"
    run = end_a_worker_after_an_installation(runs, tmp_path / "code", trial=trial)
    run.wait_line("the installation is still in progress")
    assert run.end() == CHILD_OTHER_CODE


@pytest.mark.slow
def test_a_node_whose_data_are_missing_does_not_restart_for_other_code(runs: list[Run], tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    trial = f"import os; os.rmdir({str(data)!r})"
    run = end_a_worker_after_an_installation(runs, tmp_path / "code", trial=trial, data=str(data))
    run.wait_line("other code was installed", "is missing")
    assert run.process.poll() is None


@pytest.mark.slow
def test_a_stop_during_the_drain_cancels_the_restart(runs: list[Run], tmp_path: Path) -> None:
    stops_the_node = LEAVES.replace("tell('leaving')", "os.kill(os.getppid(), signal.SIGTERM)")
    assert end_a_worker_after_an_installation(runs, tmp_path / "code", stops_the_node).end() == 0


@pytest.mark.slow
def test_a_child_that_finds_other_code_restarts_the_node(runs: list[Run], tmp_path: Path) -> None:
    (tmp_path / "code").write_text("old")
    runs.append(Run([("worker", "worker 0", f"raise SystemExit({CHILD_OTHER_CODE})")], code=str(tmp_path / "code")))
    assert runs[0].end() == CHILD_OTHER_CODE


def test_a_start_that_meets_other_code_becomes_the_installed_program() -> None:
    """The process that moves regions between workers reports other code in this way."""
    code = (
        "from nokv.node.supervision.code_changes import ProcessRefused, run_or_replace\n"
        f"def run(): raise ProcessRefused('', {CHILD_OTHER_CODE})\n"
        "run_or_replace(run, ['--version'])"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=DEADLINE_S).startswith("nokv-node")
