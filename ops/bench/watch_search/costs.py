"""Runs the cases of cases.py with this version and with a release. Both clusters run at the same time and take turns,
because the speed of a machine changes from minute to minute."""

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Final

import msgspec
from msgspec import Struct

from nokv.testing.cluster import ClusterError
from ops.bench.systems.nokv_peer import Version
from ops.bench.watch_search.cases import CASES, Cost, Step
from ops.cluster_tests.program import Log

RATIO_MAX: Final = 0.1
SEARCHING_RATIO_MAX: Final = 1.1
"""The limit where summaries cannot replace the search: after a restart, and with expiring values."""


class Comparison(Struct, frozen=True):
    """The medians of the CPU time that a consumer adds to the workers."""

    step: Step
    this_s: float
    release_s: float
    ratio: float
    ratio_max: float

    def describe(self) -> str:
        """One line."""
        times = f"{self.this_s:.3f} s against {self.release_s:.3f} s"
        return f"{self.step.state} {self.step.case}: {times}, ratio {self.ratio:.3f} (limit {self.ratio_max:g})"


class Subject:
    """The process that measures one version."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], log: Log) -> None:
        self._name: Final = name
        self._process: Final = process
        self._log: Final = log

    def added_s(self, step: Step) -> float:
        """The CPU time that the consumer of a case adds.

        Raises:
            ClusterError: the process has failed.
        """
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(msgspec.json.encode(step) + b"\n")
        if not (line := self._process.stdout.readline()):
            raise ClusterError(f"{self._name} has failed in {step}")
        cost = msgspec.json.decode(line, type=Cost)
        self._log(
            f"  {self._name:<8}{step.state} {step.case}: "
            f"{cost.with_s:.3f} - {cost.without_s:.3f} s of CPU time in {cost.duration_s:.1f} s"
        )
        return cost.added_s


def directory_of(version: Version, root: Path, keys: int) -> Path:
    """The directory with the data that a version has loaded."""
    return root / f"{version.name}-{keys}"


@contextmanager
def started(version: Version, root: Path, keys: int, log: Log) -> Iterator[Subject]:
    """Start the process of a version. It loads its data if they are missing, also if it gets no step."""
    command = [*version.command("watch-search"), str(directory_of(version, root, keys)), str(keys)]
    environ = {**os.environ, **version.environ}
    with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ) as process:
        yield Subject(version.name, process, log)


def compare(this: Subject, release: Subject, steps: Sequence[Step], rounds: int, log: Log) -> list[Comparison]:
    """Measure each step `rounds` times. The release is slow, so it runs only once if the ratio is far below its
    limit."""
    comparisons = []
    for step in steps:
        _consumer, event = CASES[step.case]
        must_search = step.state == "expiring" or event == "restart"
        ratio_max = SEARCHING_RATIO_MAX if must_search else RATIO_MAX
        these: list[float] = []
        released: list[float] = []
        for _ in range(rounds):
            these.append(this.added_s(step))
            if not released or median(these) > median(released) * ratio_max / 2:
                released.append(release.added_s(step))

        this_s = median(these)
        release_s = median(released)
        comparisons.append(Comparison(step, this_s, release_s, this_s / release_s, ratio_max))
        log(comparisons[-1].describe())
    return comparisons
