"""A process with clients of one workload: start it, kill or stop it, and read its history.

A client that dies leaves locks and requests behind. Only killing a real process tests this faithfully. Each process
writes to its own history file, and it has ended when `kill` or `wait` returns.
"""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct

from nokv.node.supervision.children import module_command
from nokv.testing.checkers.history import Event, load


class ClientSettings(Struct, frozen=True):
    """Settings of all client processes of a run. `timeout_s` is the limit of each call and transaction."""

    url: str
    folder: Path
    """Directory for the history files."""
    clients: int = 4
    timeout_s: float = 3.0
    seed: int = 1


class ClientProcess:
    """A running `python -m nokv.testing.workloads`."""

    def __init__(self, settings: ClientSettings, workload: str, recorder: int) -> None:
        """Start the process. `recorder` is the number of its history in the run, from 1."""
        self.workload = workload
        self.recorder = recorder
        self._path = settings.folder / f"{workload}-{recorder}.jsonl"
        self._process = subprocess.Popen(_command(settings, workload, recorder, self._path), stdin=subprocess.DEVNULL)

        self.killed = False

    @property
    def name(self) -> str:
        """Short name for logs."""
        return f"client {self.recorder} ({self.workload})"

    @property
    def exit_code(self) -> int | None:
        """The exit code; None while the process runs."""
        return self._process.poll()

    def kill(self) -> None:
        """Send SIGKILL and wait for the end. Does nothing if the process has ended."""
        if self._process.poll() is None:
            self.killed = True
            self._process.kill()
            self._process.wait()

    def ask_to_stop(self) -> None:
        """Send SIGTERM: the clients finish their operations and look up unknown outcomes.

        A process that has no history file yet is killed instead. It has no operations, and cannot handle the signal.
        """
        if self._path.exists():
            self._process.terminate()
        else:
            self.kill()

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the exit code. If the process still runs after `timeout_s`, kill it and return None."""
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            return None

    def history(self) -> list[Event]:
        """The recorded history up to its last complete line. Raises HistoryError."""
        return load(self._path.read_bytes()) if self._path.exists() else []


def _command(settings: ClientSettings, workload: str, recorder: int, path: Path) -> Sequence[str]:
    return (
        *module_command("nokv.testing.workloads", workload, "--url", settings.url, "--history", str(path)),
        *("--recorder", str(recorder), "--clients", str(settings.clients), "--timeout-s", str(settings.timeout_s)),
        *("--seed", str(settings.seed * 1000 + recorder)),
    )
