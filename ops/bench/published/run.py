"""The file with the published results: the machine, and the reports of each program that has run on it.

Results can only be published if all parts are of one commit, each has ROUNDS_MIN rounds unless it is in SINGLE_ROUND,
and the machine had no other work.
"""

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from ops.bench.published.parts import PARTS, SINGLE_ROUND, UNRECORDED

ROOT: Final = Path(__file__).resolve().parents[3]
RESULTS: Final = ROOT / "docs" / "performance.json"
ROUNDS_MIN: Final = 3
OTHER_CORES_MAX: Final = 0.2
"""The cores that other processes may use during a measurement. An idle machine with its services needs less."""

Report = dict[str, Any]
"""The JSON object that a program prints."""


class UnrecordedError(Exception):
    """A part was added after the run."""


class Machine(Struct, frozen=True):
    """The machine that runs all nodes and clients."""

    cpu: str
    cores: int
    memory_gib: int
    file_system: str
    kernel: str
    python: str


class Measurement(Struct, frozen=True, omit_defaults=True):
    """The results of one program. `command` contains its parameters."""

    command: str
    commit: str
    date: str
    other_cores: float
    """The mean number of cores that other processes have used meanwhile."""
    took_s: float
    reports: list[Report]
    """A single report if the program has rounds of its own, and else one report for each execution."""
    machine: Machine | None = None
    """The machine of this part, if it is not that of the run."""

    @property
    def rounds(self) -> int:
        """The number of rounds in all reports."""
        return sum(report.get("rounds", 1) for report in self.reports)

    @property
    def report(self) -> Report:
        """The reports as one: medians of the measured values, and the highest of the counts, such as failed calls."""
        verdicts = ("missed", "passed")
        merged: Report = _merge([{key: one[key] for key in one if key not in verdicts} for one in self.reports])
        return merged

    @property
    def missed(self) -> list[str]:
        """The limits that were missed in any of the reports."""
        unnamed = ["at least one of those that `--help` of the command describes"]
        failed = [report for report in self.reports if not report.get("passed", True)]
        return list(dict.fromkeys(line for report in failed for line in report.get("missed") or unnamed))

    def faults(self, name: str) -> list[str]:
        """The reasons why this measurement cannot be published as the part `name`."""
        found = []
        if self.rounds < ROUNDS_MIN and name not in SINGLE_ROUND:
            found.append(f"it has {self.rounds} rounds instead of at least {ROUNDS_MIN}")
        if self.other_cores > OTHER_CORES_MAX:
            found.append(f"other processes used {self.other_cores:g} cores instead of at most {OTHER_CORES_MAX:g}")
        return found


def _merge(values: Sequence[Any]) -> Any:
    first = values[0]
    if isinstance(first, dict):
        return {key: _merge([value[key] for value in values]) for key in first}
    if isinstance(first, list):
        return [_merge(column) for column in zip(*values, strict=True)]
    if isinstance(first, float):
        return statistics.median(values)
    return max(values) if isinstance(first, int) else first


class Run(Struct, frozen=True):
    """The results of one machine, by the names of their parts."""

    machine: Machine
    parts: dict[str, Measurement] = {}
    release: str = ""
    """The release of the measured code, such as "0.7"."""

    @property
    def unrecorded(self) -> set[str]:
        """The parts that did not exist at the time of the run."""
        return UNRECORDED.get(self.release, set())

    def part(self, name: str) -> Measurement:
        """The results of a part. Raises UnrecordedError."""
        if name in self.unrecorded and name not in self.parts:
            raise UnrecordedError(name)
        return self.parts[name]

    def with_proven_size(self, other: Run) -> Run:
        """These results with the proven size of another run. No ratio uses this part, so its machine may differ."""
        part = other.parts["proven-size"]
        if other.machine != self.machine:
            part = msgspec.structs.replace(part, machine=part.machine or other.machine)
        return msgspec.structs.replace(self, parts=self.parts | {"proven-size": part})

    @property
    def commits(self) -> list[str]:
        """The commits of all parts."""
        return sorted({part.commit for part in self.parts.values()})

    def faults(self) -> list[str]:
        """The reasons why these results cannot be published."""
        found = [f"{name}: {fault}" for name, part in self.parts.items() for fault in part.faults(name)]
        if len(self.commits) > 1:
            found.append(f"the results are of different commits: {', '.join(self.commits)}")
        if missing := [name for name in PARTS if name not in self.parts and name not in self.unrecorded]:
            found.append(f"these parts are missing: {', '.join(missing)}")
        return found


def load(path: Path) -> Run:
    """Read a run."""
    return msgspec.json.decode(path.read_bytes(), type=Run)


def save(run: Run, path: Path) -> None:
    """Write a run, with one value on each line."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(run), indent=1) + b"\n")
