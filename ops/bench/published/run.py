"""The file with the published results: the machine, and the report of each program that has run on it."""

from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

ROOT: Final = Path(__file__).resolve().parents[3]
RESULTS: Final = ROOT / "docs" / "performance.json"

Report = dict[str, Any]
"""The JSON object that a program prints."""


class Machine(Struct, frozen=True):
    """The machine that runs all nodes and clients."""

    cpu: str
    cores: int
    memory_gib: int
    file_system: str
    kernel: str
    python: str


class Measurement(Struct, frozen=True):
    """One execution of a program. `command` contains its parameters."""

    command: str
    commit: str
    """Ends with "-dirty" if the checkout had uncommitted changes."""
    date: str
    load_average: float
    """Of the minute before the program: shows whether the machine had other work."""
    took_s: float
    report: Report


class Run(Struct, frozen=True):
    """The results of one machine, by the names of their parts."""

    machine: Machine
    parts: dict[str, Measurement] = {}


def load(path: Path) -> Run:
    """Read a run."""
    return msgspec.json.decode(path.read_bytes(), type=Run)


def save(run: Run, path: Path) -> None:
    """Write a run, with one value on each line."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(run), indent=1) + b"\n")
