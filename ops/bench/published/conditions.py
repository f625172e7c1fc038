"""The conditions of a measurement: which code runs, on which machine, and whether the machine has other work."""

import os
import platform
import subprocess
import threading
import time
from pathlib import Path
from typing import Final, Self

import psutil

from ops.bench.comparison.results import file_system
from ops.bench.published.parts import DATA
from ops.bench.published.run import OTHER_CORES_MAX, ROOT, Machine
from ops.bench.systems.nokv_peer import Version

CODE: Final = ("nokv", "ops", "tests/server", "pyproject.toml")
"""What the results depend on. The benchmark of the control plane is in tests/server."""
QUIET_ATTEMPTS: Final = 20
"""Seconds in which the kernel can finish the writes of the previous program."""
KERNEL_THREADS: Final = 2
"""The id of the parent of all kernel threads."""
SAMPLE_S: Final = 2.0
"""Time between two samples of the other processes' CPU time."""


def present_commit() -> str:
    """The last commit that has changed measured code. A commit of results or of their tables does not count."""
    return _git("log", "-1", "--format=%h", "--abbrev=8", "--", *CODE, ":(exclude)ops/bench/published").strip()


def changed_files() -> list[str]:
    """The files of the code that differ from the last commit, or are in no commit."""
    return [line[3:] for line in _git("status", "--porcelain", "--", *CODE).splitlines()]


def is_in_history(commit: str) -> bool:
    """Whether the present branch contains a commit. After a rebase it does not."""
    command = ["git", "merge-base", "--is-ancestor", commit, "HEAD"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def other_sources(version: Version) -> list[str]:
    """The modules of an installation whose source differs from that in this checkout."""
    command = [version.python, "-P", "-c", "import nokv; print(nokv.__path__[0])"]
    found = subprocess.run(command, env={**os.environ, **version.environ}, capture_output=True, text=True, check=False)
    if found.returncode:
        return ["nokv"]
    ours, theirs = (
        {str(path.relative_to(package)): path.read_bytes() for path in package.rglob("*.py")}
        for package in (ROOT / "nokv", Path(found.stdout.strip()))
    )
    return sorted(name for name, source in ours.items() if theirs.get(name) != source)


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout


def this_machine() -> Machine:
    """The machine that runs this program."""
    cpu_lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = (line.partition(":")[2].strip() for line in cpu_lines if line.startswith("model name"))
    return Machine(
        cpu=next(models, platform.machine()),
        cores=len(os.sched_getaffinity(0)),
        memory_gib=round(psutil.virtual_memory().total / (1 << 30)),
        file_system=file_system(DATA),
        kernel=platform.release(),
        python=platform.python_version(),
    )


def busy_cores() -> float:
    """The cores that are in use, as soon as they are within the limit for a second, or after QUIET_ATTEMPTS seconds.

    The load average is of no use here, because it includes the previous program for minutes.
    """
    for _ in range(QUIET_ATTEMPTS):
        if (cores := sum(psutil.cpu_percent(1.0, percpu=True)) / 100) <= OTHER_CORES_MAX:
            break
    return cores


class OtherWork:
    """The CPU time of all processes except this one, its descendants and the threads of the kernel.

    A thread samples it during a `with` block. A process that begins and ends between two samples is not seen.
    """

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._own = {os.getpid(), KERNEL_THREADS}  # a child stays in it when its parent is killed
        self._last = self._read()
        self._seconds = 0.0
        self._ended: Final = threading.Event()
        self._thread: Final = threading.Thread(target=self._sample_until_end)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self._ended.set()
        self._thread.join()
        self._sample()

    def cores(self) -> float:
        """The mean number of cores that the other processes have used so far."""
        return self._seconds / (time.monotonic() - self._began)

    def _sample_until_end(self) -> None:
        while not self._ended.wait(SAMPLE_S):
            self._sample()

    def _sample(self) -> None:
        now = self._read()
        self._seconds += sum(max(0.0, seconds - self._last.get(pid, 0.0)) for pid, seconds in now.items())
        self._last = now

    def _read(self) -> dict[int, float]:
        processes = {one.pid: one.info for one in psutil.process_iter(["ppid", "cpu_times"]) if one.info["cpu_times"]}
        while children := {pid for pid, one in processes.items() if one["ppid"] in self._own} - self._own:
            self._own |= children
        return {pid: sum(one["cpu_times"][:2]) for pid, one in processes.items() if pid not in self._own}
