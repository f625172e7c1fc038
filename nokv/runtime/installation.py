"""Identifies the installed code of NoKV, and tests whether this code can run a node. Without these checks, a process
that is restarted after `pip install --upgrade` would run other code than the rest of its node, and only processes with
the same code are sure to work together.

- Code is identified by a digest of its sources, so two builds with the same version number differ, and a repeated
  installation of the same code does not.
- The run directory has a record of the code that the node runs. Each starting process compares its own code with this
  record (`process.check_code`). After a difference, nokv.node.supervision.code_changes restarts the node.
- A trial is a subprocess that tests the installed code (`trial_command`). During an upgrade, one version of NoKV reads
  the record of another version or tests its code, so later versions must keep the record's format, CHILD_OTHER_CODE,
  and the names in `_TRIAL`.
"""

import os
import sys
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from types import LazyImportType
from typing import Final
from zlib import crc32

import msgspec
from msgspec import Struct

from nokv.runtime.exit_codes import EXIT_FINE, EXIT_PORT
from nokv.system.processes import start_time

CODE_NAME: Final = "code.json"
PID_NAME: Final = "pid"
"""Files in the run directory: the `RunningCode`, and the process id of the supervisor."""

TRIAL_MS_MAX: Final = 60_000
"""A trial usually takes a few seconds. After this time it counts as failed."""

_PACKAGE: Final = Path(__file__).parents[1]
_IGNORED: Final = frozenset({"__pycache__", "cli", "client", "gateway", "recipes", "tables", "testing"})
"""Directories whose code the manifest, router and worker processes do not run. Each process reads all other directories
for the digest when it starts."""
_TRIAL: Final = """
import sys
import nokv.manifest.__main__, nokv.manifest.moves.rehoming_main, nokv.router.__main__, nokv.workers.__main__
from nokv.cli.node import main
from nokv.storage.datadir import DirectoryKind, inspect

inspect(sys.argv.pop(1), DirectoryKind.NODE)
if sys.argv[1:]:
    main()
"""


class RunningCode(Struct, frozen=True):
    """The record of the code that a node's processes run.

    `supervisor` is the `process_name` of the node's supervisor. It distinguishes a current record from a record that a
    killed node has left behind.
    """

    supervisor: str
    digest: str
    restarts_node: bool
    """Always true. The processes of 0.11 require the field, and read the record in a downgrade."""


def digest(package: Path = _PACKAGE) -> str:
    """A digest of the sources that are installed now. Files that cannot be read count as missing."""
    found = sha256()
    for directory, subdirectories, names in os.walk(package):
        subdirectories[:] = sorted(set(subdirectories) - _IGNORED)
        inside = directory.removeprefix(str(package))
        for name in sorted(name for name in names if name.endswith(".py")):
            with suppress(OSError), open(f"{directory}/{name}", "rb", buffering=0) as file:
                found.update(os.fsencode(f"{inside}/{name} {crc32(file.read())}\n"))
    return found.hexdigest()


def finish_imports() -> None:
    """Perform all lazy imports of NoKV's loaded modules. A process that runs for long calls this at its start, because
    after an upgrade, a lazy import would load new code beside the old.

    The names that packages export stay lazy. Otherwise every process would load the client and the tables.
    """
    done: set[str] = set()
    while names := {name for name in list(sys.modules) if name.startswith("nokv.")} - done:
        done |= names
        for module in (sys.modules[name] for name in sorted(names)):
            if hasattr(module, "__path__"):
                continue
            for name, value in list(vars(module).items()):
                if type(value) is LazyImportType:  # isinstance would evaluate proxies, such as Django's settings
                    getattr(module, name)


def process_name(pid: int) -> str:
    """The id and the start time of a process. The id alone is not enough, because it is the same in each start of a
    container."""
    return f"{pid} {start_time(pid)}"


def is_supervised(run_dir: Path) -> bool:
    """Whether the parent of this process is the supervisor of this run directory."""
    try:
        return int((run_dir / PID_NAME).read_bytes()) == os.getppid()
    except OSError, ValueError:
        return False


def running_code(run_dir: Path) -> RunningCode | None:
    """The record of the node to which this child process belongs; None if its supervisor has none."""
    try:
        record = msgspec.json.decode((run_dir / CODE_NAME).read_bytes(), type=RunningCode)
    except FileNotFoundError, msgspec.DecodeError:
        return None
    return record if record.supervisor == process_name(os.getppid()) else None


def trial_command(data_dir: str, *arguments: str) -> tuple[str, ...]:
    """A command that imports all processes of a node from the installed code, and checks that this code knows the
    format of the data. With `arguments`, it then runs nokv-node. It changes nothing."""
    return (sys.executable, "-P", "-c", _TRIAL, data_dir, *arguments)


def trial_failure(exit_code: int, stderr: bytes) -> str:
    """Why a trial has failed, or "" if it has passed. A trial that finds the ports in use has passed, because the
    running node still holds them."""
    if exit_code in (EXIT_FINE, EXIT_PORT):
        return ""
    return stderr.decode(errors="replace").strip().rpartition("\n")[2] or f"its trial ended with code {exit_code}"
