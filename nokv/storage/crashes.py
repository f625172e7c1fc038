"""Counts the crashes of a process in native code, so that the restarted process checks the data file before it maps the
file.

A damaged page can crash LMDB. But a crash does not prove damage: a bug or a memory limit can crash all replicas alike.
Only the findings of the check count as damage. Counting is best effort, and the count is the length of a file.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

CRASHES_FILE: Final = "crashes"
CRASHES_MAX: Final = 2
"""Number of crashes after which the data file is checked.

The check reads the whole file while the worker is down. So after a single crash, only the regular background check
(nokv.workers.scrub) looks for damage.
"""


def record_crash(directory: Path, count: int = 1) -> None:
    """Count a crash of the process whose engine is in `directory`.

    If `count` is CRASHES_MAX, the next process checks the file.
    """
    with suppress(OSError), open(directory / CRASHES_FILE, "ab") as file:
        file.truncate(file.tell() + count)  # extending a file in this way needs no space on a full disk


def has_crashed_repeatedly(directory: Path) -> bool:
    """Whether the data file must be checked."""
    try:
        return (directory / CRASHES_FILE).stat().st_size >= CRASHES_MAX
    except OSError:
        return False


def forget_crashes(directory: Path) -> None:
    """Begin to count again."""
    with suppress(OSError):
        (directory / CRASHES_FILE).unlink(missing_ok=True)
