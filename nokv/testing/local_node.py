"""One real node of a test cluster: start, stop, kill and pause its processes.

`kill` ends all processes of the node at once with SIGKILL. No process of the node survives `kill` or `stop`. If
the node was started from the main thread, it also ends with the process that started it. After a restart, the node
appends to the same log file.
"""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.client.limits import Duration, checked_seconds
from nokv.testing.node_imports import node_imports

with node_imports():
    import psutil

    from nokv.node.admin import Address
    from nokv.node.supervision.children import module_command

KINDS: Final = ("manifest", "router", "worker")
EXIT_WAIT_S: Final = 40.0
"""How long to wait for a node to exit. This exceeds the time that any test allows a node for its graceful shutdown."""
POLL_S: Final = 0.02
LOG_TAIL_LINES: Final = 30


class LocalNode:
    """A node of a `LocalCluster`, which can be started again on the same data. It has a `store_id`, the `address` of
    its ports, the `http_addr` of its status page, and its log in `log_path`."""

    def __init__(
        self, store_id: int, address: Address, arguments: Sequence[str], log_path: Path, *, http_addr: str = "off"
    ) -> None:
        """`arguments` are passed to `nokv-node start`. `http_addr` is the address of the status page, or "off"."""
        self.store_id = store_id
        self.http_addr = http_addr
        self.address = address
        self.log_path = log_path
        self._command = module_command("nokv.cli.node", "start", *arguments)
        self.workers: int | None = None
        """The number of workers from the next start on. With None, the node's arguments decide."""
        self.environ: dict[str, str] = {}
        """Further environment variables, from the next start on."""

        self._process: subprocess.Popen[bytes] | None = None
        self._ended_by_us = False

    @property
    def client_addr(self) -> str:
        """The address for clients, host:port."""
        return self.address.host_port

    @property
    def pid(self) -> int:
        """The supervisor's process id."""
        assert self._process is not None, "not started"
        return self._process.pid

    def add_arguments(self, *arguments: str) -> None:
        """Further arguments of `nokv-node start`, from the next start on. If an option is repeated, the last one
        wins."""
        self._command += arguments

    def start(self) -> None:
        """Start the node. It is not ready yet when this returns."""
        assert not self.is_running(), f"node {self.store_id} is already running"
        self._ended_by_us = False
        command = list(self._command)
        if self.workers is not None:
            command += ["--workers", str(self.workers)]
        if threading.current_thread() is threading.main_thread():
            # `--die-with` uses PR_SET_PDEATHSIG, which fires when the thread that has started the node ends. Only the
            # main thread lasts as long as this process, so other threads omit the option.
            command += ["--die-with", str(os.getpid())]
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env={**os.environ, **self.environ},
            )

    def is_running(self) -> bool:
        """Whether the supervisor runs."""
        return self._process is not None and self._process.poll() is None

    def has_ended(self) -> bool:
        """Whether the node has ended without `kill` or `stop`."""
        return self._process is not None and self._process.poll() is not None and not self._ended_by_us

    def exit_code(self, timeout_s: Duration = EXIT_WAIT_S) -> int:
        """Wait until the node has ended.

        Raises:
            subprocess.TimeoutExpired: it still runs.
        """
        assert self._process is not None
        return self._process.wait(checked_seconds("timeout_s", timeout_s))

    def ask_to_stop(self) -> None:
        """Send SIGTERM and return at once."""
        if self.is_running():
            self._ended_by_us = True
            os.kill(self.pid, signal.SIGTERM)

    def stop(self, timeout_s: Duration = EXIT_WAIT_S) -> int:
        """Stop the node with SIGTERM, or kill it after the timeout. Returns the exit code."""
        if not self.is_running():
            return self.exit_code(0) if self._process is not None else 0
        family = self.processes()
        self.ask_to_stop()
        try:
            return self.exit_code(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            return -signal.SIGKILL
        finally:
            kill_processes(family)

    def kill(self) -> None:
        """Kill all processes of the node at once and wait until they have ended."""
        if self._process is None:
            return
        self._ended_by_us = True
        kill_processes(self.processes())
        self._process.kill()
        self._process.wait()

    def processes(self) -> list[psutil.Process]:
        """The running processes: the supervisor and its children."""
        if not self.is_running():
            return []
        try:
            supervisor = psutil.Process(self.pid)
            return [supervisor, *supervisor.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []

    def children(self, kind: str) -> list[psutil.Process]:
        """The child processes of one kind, workers in the order of their index."""
        assert kind in (*KINDS, "gateway")
        found = []
        for process in self.processes():
            name = _kind_and_index(process)
            if name is not None and name[0] == kind:
                found.append((name[1], process))
        return [process for _, process in sorted(found, key=lambda pair: pair[0])]

    def signal_child(self, kind: str, number: signal.Signals, index: int = 0) -> int:
        """Send a signal to one child. Returns its process id."""
        child = self.children(kind)[index]
        child.send_signal(number)
        return child.pid

    def pause(self) -> None:
        """Pause all processes of the node (SIGSTOP), like a stalled machine."""
        for process in self.processes():
            quietly(process.suspend)

    def resume(self) -> None:
        """Continue all processes of the node (SIGCONT)."""
        for process in self.processes():
            quietly(process.resume)

    def log_tail(self, lines: int = LOG_TAIL_LINES) -> str:
        """The last lines of the log."""
        try:
            return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-lines:])
        except FileNotFoundError:
            return ""


def _kind_and_index(process: psutil.Process) -> tuple[str, int] | None:
    """The kind and index of a child, from its command line or from the process title that later replaces it."""
    try:
        words = " ".join(process.cmdline()).replace("nokv.workers", "nokv: worker").split()
    except psutil.Error:
        return None
    text = " ".join(words)
    if text.startswith("nokv: manifest") or "-m nokv.manifest" in text:
        return "manifest", 0
    if text.startswith("nokv: redis node") or "-m nokv.node.gateway" in text:
        return "gateway", 0
    if text.startswith("nokv: router"):
        return "router", int(words[2]) if words[2].isdigit() else 0
    if "-m nokv.router" in text:
        return "router", int(words[words.index("--router") + 1]) if "--router" in words else 0
    if text.startswith("nokv: worker"):
        return "worker", int(words[2].partition("/")[0])
    if "--worker" in words:
        return "worker", int(words[words.index("--worker") + 1])
    return None


def quietly(act: Callable[[], None]) -> None:
    """Send a signal to a process that may have ended."""
    with suppress(psutil.NoSuchProcess):
        act()


def is_alive(process: psutil.Process) -> bool:
    """Whether a process runs. A zombie does not."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def kill_processes(processes: Sequence[psutil.Process]) -> None:
    """Send SIGKILL to all processes, then wait until all have ended. A killed process does not end at once, because the
    kernel first releases its memory."""
    for process in processes:
        quietly(process.kill)
    deadline = time.monotonic() + EXIT_WAIT_S
    for process in processes:
        while is_alive(process):
            assert time.monotonic() < deadline, f"process {process.pid} is still alive after SIGKILL"
            time.sleep(POLL_S)
