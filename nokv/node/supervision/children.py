"""Child processes of the supervisor: starts them, reads their output and collects their exit codes.

`Child` is one process. `ChildSlot` has the state that survives restarts: worker 3 keeps its name, CPU, restart count
and unfinished log line when it is restarted. `Children` has all slots of the node.

- Children are started as new programs, never as forks: an LMDB environment or a ZeroMQ context must not be used after
  a fork.
- Each child has its own process group, so Ctrl-C reaches only the supervisor, which then drains the node.
- The children end when the supervisor dies, however that happens (nokv.system.children).
- SIGHUP and SIGUSR1 do not end a child that has not installed its handlers yet.
- The last lines of a child are forwarded before its end is reported.
"""

import os
import selectors
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import IO, Final

from msgspec import Struct

from nokv.node.supervision.log_relay import LineRelay
from nokv.node.supervision.restarts import GiveUp, RestartPolicy
from nokv.proto.ids import WorkerId
from nokv.runtime.process import FAULT_SITE
from nokv.status.process_status import GATEWAY_NAME, router_name
from nokv.storage.datadir import MANIFEST_PART, worker_directory
from nokv.system.children import child_options
from nokv.system.processes import set_affinity

READ_BYTES: Final = 1 << 16
"""Bytes read from a child's stderr at once: the size of a pipe."""


class ChildSpec(Struct, frozen=True):
    """How to start a child.

    `name` is used in messages, such as "worker 3". `cpu` is None if the child is not pinned. `part` is the child's
    subdirectory of the data directory, or "" if it has none.
    """

    kind: str
    name: str
    command: tuple[str, ...]
    cpu: int | None = None
    part: str = ""


class Child:
    """A running process and the read end of its stderr."""

    def __init__(self, spec: ChildSpec, *, is_restart: bool = False) -> None:
        """Start the process. A restarted process does not inherit FAULT_SITE, so a test's injected fault does not fire
        again.

        Raises:
            OSError: the program cannot be run.
        """
        self.spec = spec
        environ = {name: value for name, value in os.environ.items() if not (is_restart and name == FAULT_SITE)}
        with child_options(environ) as options:
            self._process = subprocess.Popen(
                spec.command,
                stdin=subprocess.DEVNULL,
                stdout=None,
                stderr=subprocess.PIPE,
                bufsize=0,
                process_group=0,
                **options,
            )
        assert self._process.stderr is not None
        self._stderr: IO[bytes] = self._process.stderr
        os.set_blocking(self.fileno(), False)

    def fileno(self) -> int:
        """The descriptor of its stderr, for a selector."""
        return self._stderr.fileno()

    def read(self) -> bytes | None:
        """The new output on the child's stderr: b"" at the end of the stream, None if there is nothing at the
        moment."""
        try:
            return os.read(self.fileno(), READ_BYTES)
        except BlockingIOError:
            return None

    @property
    def pid(self) -> int:
        return self._process.pid

    def exit_code(self) -> int | None:
        """The exit code, None while the process runs. -N means that signal N killed the process."""
        return self._process.poll()

    def wait(self) -> None:
        """Wait for the end of a process that was killed."""
        self._process.wait()

    def signal(self, number: int) -> None:
        """Send a signal. Does nothing if the process has ended."""
        self._process.send_signal(number)

    def pin(self, cpu: int) -> str | None:
        """Pin the process to a CPU. Returns a warning if the system refuses."""
        try:
            set_affinity(self.pid, {cpu})
        except OSError as error:
            return f"cannot pin {self.spec.name} to CPU {cpu}: {error.strerror}"
        return None

    def close(self) -> None:
        """Close the read end of its stderr."""
        self._stderr.close()


def module_command(module: str, *arguments: str) -> tuple[str, ...]:
    """The command that runs a module of NoKV.

    Without -P, Python searches the current directory first: a file queue.py there would replace the module of the
    standard library. A checkout that is not installed needs PYTHONPATH.
    """
    return (sys.executable, "-P", "-m", module, *arguments)


def node_children(config_path: str, cpu_of: Sequence[int | None], routers: int) -> list[ChildSpec]:
    """The manifest, the routers and one worker for each entry of `cpu_of`, in the order in which they are started."""
    config = ("--config", config_path)
    specs = [ChildSpec("manifest", "manifest", module_command("nokv.manifest", *config), part=MANIFEST_PART)]
    for index in range(routers):
        command = module_command("nokv.router", *config, "--router", str(index))
        specs.append(ChildSpec("router", router_name(index, " "), command))
    for index, cpu in enumerate(cpu_of):
        command = module_command("nokv.workers", *config, "--worker", str(index))
        specs.append(ChildSpec("worker", f"worker {index}", command, cpu, worker_directory(WorkerId(index))))
    return specs


def gateway_child(config_path: str) -> ChildSpec:
    """The Redis gateway of a node."""
    return ChildSpec("gateway", GATEWAY_NAME, module_command("nokv.node.gateway", "--config", config_path))


READS_MAX: Final = 16
"""Maximum number of consecutive reads from one child, so that a child that logs very much does not block the
supervisor."""


class ChildSlot:
    """The state of one child across restarts.

    `start_at_ms` is the time of its next start, or None if no start is planned.
    """

    def __init__(self, spec: ChildSpec, random: Random, *, as_text: bool) -> None:
        self.spec = spec
        self._relay = LineRelay(spec.name, as_text=as_text)
        self._policy = RestartPolicy(random)

        self.child: Child | None = None
        self.start_at_ms: int | None = None

    @property
    def restarts(self) -> int:
        """How often the child was started again."""
        return self._policy.restarts

    def start(self, now_ms: int) -> Child:
        """Start the child.

        Raises:
            OSError: the program cannot be run.
        """
        assert self.child is None
        self.start_at_ms = None
        self.child = Child(self.spec, is_restart=self.restarts > 0)
        self._policy.started(now_ms)
        return self.child

    def read_lines(self, child: Child) -> tuple[list[str], bool]:
        """The complete lines that the child has written, and whether its stream has ended."""
        lines: list[str] = []
        chunk = None
        for _ in range(READS_MAX):
            chunk = child.read()
            if not chunk:
                break
            lines.extend(self._relay.feed(chunk))
        if chunk == b"":
            lines.extend(self._relay.end())
        return lines, chunk == b""

    def plan_restart(self, now_ms: int, code: int, *, node_was_ready: bool) -> GiveUp | None:
        """Plan the restart of a child that has ended. Returns GiveUp if the node must stop instead."""
        verdict = self._policy.on_exit(now_ms, code, node_was_ready=node_was_ready)
        if isinstance(verdict, GiveUp):
            return verdict
        self.start_at_ms = verdict.at_ms
        return None

    def start_failed(self, now_ms: int) -> int:
        """Plan another attempt after `start` has raised. Returns the time of that attempt."""
        self.start_at_ms = self._policy.start_failed(now_ms).at_ms
        return self.start_at_ms


class Children:
    """All slots of a node. The selector contains the output of those children that run."""

    def __init__(
        self,
        specs: Sequence[ChildSpec],
        selector: selectors.BaseSelector,
        *,
        write: Callable[[str], None],
        as_text: bool,
        random: Random,
    ) -> None:
        self.slots = [ChildSlot(spec, random, as_text=as_text) for spec in specs]
        self._selector = selector
        self._write = write

    def start(self, slot: ChildSlot, now_ms: int) -> str | None:
        """Start a child. Returns a warning if it could not be pinned.

        Raises:
            OSError: the program cannot be run.
        """
        child = slot.start(now_ms)
        self._selector.register(child, selectors.EVENT_READ, slot)
        return child.pin(slot.spec.cpu) if slot.spec.cpu is not None else None

    def forward_output(self, slot: ChildSlot) -> None:
        """Forward what a child has written."""
        child = slot.child
        if child is None:
            return
        lines, ended = slot.read_lines(child)
        self._write("".join(lines))
        if ended and child in self._selector.get_map():
            self._selector.unregister(child)

    def reap(self) -> Iterator[tuple[ChildSlot, int]]:
        """The slots whose child has ended since the last call, with its exit code (negative: the signal)."""
        for slot in self.slots:
            child = slot.child
            if child is None or (code := child.exit_code()) is None:
                continue
            self.forward_output(slot)
            if child in self._selector.get_map():  # a grandchild still has the stream open
                self._selector.unregister(child)
            child.close()
            slot.child = None
            yield slot, code

    def running(self) -> list[ChildSlot]:
        """The slots with a running child."""
        return [slot for slot in self.slots if slot.child is not None]

    def pids(self) -> set[int]:
        """The process ids of all running children."""
        return {slot.child.pid for slot in self.slots if slot.child is not None}

    def of_kind(self, kind: str) -> list[ChildSlot]:
        """The slots with a running child of this kind."""
        return [slot for slot in self.running() if slot.spec.kind == kind]

    def due_starts(self, now_ms: int) -> list[ChildSlot]:
        """The slots whose planned start is due."""
        return [slot for slot in self.slots if slot.start_at_ms is not None and slot.start_at_ms <= now_ms]

    def next_start_ms(self) -> int | None:
        """The time of the next planned start."""
        return min((slot.start_at_ms for slot in self.slots if slot.start_at_ms is not None), default=None)

    def cancel_starts(self) -> None:
        """Cancel all planned starts."""
        for slot in self.slots:
            slot.start_at_ms = None

    def signal_all(self, number: signal.Signals) -> None:
        """Send a signal to every running child."""
        for slot in self.running():
            assert slot.child is not None
            slot.child.signal(number)
