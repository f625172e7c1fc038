"""Notices that other code was installed since the node started, and replaces the supervisor by that code.

After such an installation, a child that has ended cannot be restarted alone, because its new code may not work with the
other children (nokv.runtime.installation).

- An installation alone restarts nothing. The operator chooses the time, unless a child ends.
- The node is stopped only for code that has passed a *trial* (a run of the node's command with `--check`), and has not
  changed during the trial. So an incomplete installation, or a version that refuses the settings or the data, leaves
  the remaining children running.
- The new supervisor has the process id of the old one, so a service manager or a container sees no exit.
- The new supervisor imports the same code as its children, so it has no reason to restart again.
"""

import argparse
import os
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from nokv.events.journal import LogEvent
from nokv.events.processes import CODE_UNUSABLE
from nokv.node.supervision.children import Child, ChildSpec, module_command
from nokv.runtime import installation
from nokv.runtime.exit_codes import CHILD_OTHER_CODE
from nokv.runtime.installation import CODE_NAME, TRIAL_MS_MAX, RunningCode
from nokv.runtime.process import FAULT_SITE, ProcessRefused
from nokv.system.children import ignore_requests

RETRY_MS: Final = 10_000
"""Time between two trials of the same code. A failed trial is repeated, because its cause may lie outside that code,
such as a missing dependency."""


class _Trial(NamedTuple):
    child: Child
    digest: str
    kill_at_ms: int


class CodeChanges:
    """Compares the installed code with the running code, and tests the installed code in a trial (a run with
    `--check`). The trial runs in the background, so the supervisor never waits for it."""

    def __init__(self, trial: Sequence[str], log: LogEvent, digest: Callable[[], str] = installation.digest) -> None:
        """`trial` is the command that tries the installed code. `digest` identifies that code."""
        self._spec: Final = ChildSpec("trial", "trial", tuple(trial))
        self._log: Final = log
        self._digest: Final = digest
        self._running: Final = digest()

        self.child_has_other_code = False
        """Whether a child has reported other code. The supervisor's own digest may be unchanged, because the child may
        have imported its code from another directory."""
        self._trial: _Trial | None = None
        self._tried = ""
        self._retry_at_ms = 0
        self._logged = ""

    def write_record(self, run_dir: Path) -> None:
        """Tell the children which code the node runs."""
        record = RunningCode(installation.process_name(os.getpid()), self._running, restarts_node=True)
        (run_dir / CODE_NAME).write_bytes(msgspec.json.encode(record))

    def allows_start(self, now_ms: int) -> bool:
        """Whether a child that starts now would run the same code as the rest of the node. If not, begin a trial of the
        installed code when a trial is due."""
        if self._trial is not None:
            return False
        installed = self._digest()
        if installed == self._running and not self.child_has_other_code:
            self._logged = ""
            return True
        if installed != self._tried or now_ms >= self._retry_at_ms:
            self._tried = installed
            try:
                self._trial = _Trial(Child(self._spec, is_restart=True), installed, now_ms + TRIAL_MS_MAX)
            except OSError as error:
                self._failed(str(error), now_ms)
        return False

    def has_passed_trial(self, now_ms: int, obstacle: Callable[[], str]) -> bool:
        """Whether a trial has just shown that the node can restart with the installed code. `obstacle` returns any
        other reason against a restart, or ""."""
        trial = self._trial
        if trial is None:
            return False
        code = trial.child.exit_code()
        if code is None:
            if now_ms >= trial.kill_at_ms:
                trial.child.signal(signal.SIGKILL)
            return False
        failure = installation.trial_failure(code, trial.child.read() or b"") or obstacle()
        self.close()
        if self._digest() != trial.digest:
            failure = "the installation is still in progress"
        if failure:
            self._failed(failure, now_ms)
        return not failure

    def close(self) -> None:
        """End a trial."""
        if self._trial is not None:
            self._trial.child.signal(signal.SIGKILL)
            self._trial.child.wait()
            self._trial.child.close()
            self._trial = None

    def _failed(self, reason: str, now_ms: int) -> None:
        self._retry_at_ms = now_ms + RETRY_MS
        self.child_has_other_code = False
        if reason != self._logged:
            self._logged = reason
            self._log(CODE_UNUSABLE, cause=reason)


def node_trial(data_dir: str, arguments: Sequence[str]) -> tuple[str, ...]:
    """The trial of a node that was started with these arguments of nokv-node."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    # This flag is dropped: it names the parent process, and the trial has a different parent.
    parser.add_argument("--die-with")
    return installation.trial_command(data_dir, *parser.parse_known_args(arguments)[1], "--check")


def run_or_replace(run: Callable[[], int], arguments: Sequence[str]) -> int:
    """Run a node and return its exit code. If the node ends because other code was installed, this process replaces
    itself (exec) by the newly installed nokv-node, with these arguments.

    Raises:
        ProcessRefused: the new program cannot be run, or `run` has raised it.
    """
    try:
        code = run()
    # The process that moves regions (startup/rehoming.py) may also find that other code was installed. It runs before
    # the supervisor's loop, so its exit code arrives as an exception.
    except ProcessRefused as refused:
        if refused.exit_code != CHILD_OTHER_CODE:
            raise
        code = refused.exit_code
    if code != CHILD_OTHER_CODE:
        return code
    command = module_command("nokv.cli.node", *arguments)
    ignore_requests()
    try:
        os.execve(command[0], command, {name: value for name, value in os.environ.items() if name != FAULT_SITE})
    except OSError as error:
        raise ProcessRefused(f"the node cannot restart: {command[0]}: {error.strerror}") from error
