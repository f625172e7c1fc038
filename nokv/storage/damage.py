"""Records damaged data that have ended a process, so that the supervisor does not restart the process in a loop.

A damaged value ends the process that reads it, because other data may be damaged too. The supervisor starts the
process again, and the next read of the same value ends it again. When the record shows that the same damage has ended
the process `ENDS_MAX` times, the supervisor leaves the process stopped. The other processes of the node continue.

- This rule applies to the manifest process, and to a worker whose records have valid checksums but are inconsistent.
  `missing_files` and `start_obstacle` in datadir.py apply the rule. A worker whose files have failed a check is started
  again, so that the cluster can repair it (worker_files.py).
- Starting the node deletes the record, so that an operator can try again, for example after replacing faulty RAM.
- Recording is best effort. If the file cannot be written, the only effect is another restart.

Grammar of the file: number of exits, process id, and the text, each on its own line.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

DAMAGE_FILE: Final = "damage"
ENDS_MAX: Final = 3
"""A process stays stopped after the same damage has ended it this many times. One exit is not enough, because faults of
memory or a bus can be transient."""


def record_damage(directory: Path, text: str) -> None:
    """Record that damage ends this process. Only the first record of a process counts."""
    ends, pid, known = _read(directory)
    if pid != os.getpid():
        ends = ends + 1 if known == text else 1
        with suppress(OSError):
            (directory / DAMAGE_FILE).write_text(f"{ends}\n{os.getpid()}\n{text}\n")


def lasting_damage(directory: Path) -> str:
    """A description of the damage that prevents a restart of the process, or "" if there is none."""
    ends, _pid, text = _read(directory)
    if ends < ENDS_MAX:
        return ""
    return f"damaged data have ended the process {ends} times, so it stays down until the node restarts: {text}"


def forget_damage(directory: Path) -> None:
    """Delete the record. Called when the node starts."""
    with suppress(OSError):
        (directory / DAMAGE_FILE).unlink(missing_ok=True)


def _read(directory: Path) -> tuple[int, int, str]:
    try:
        ends, pid, text = (directory / DAMAGE_FILE).read_text().split("\n", 2)
        return int(ends), int(pid), text.rstrip("\n")
    except OSError, ValueError:
        return 0, 0, ""
