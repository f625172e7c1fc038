"""Measures whether a watch costs what changes, and not what is stored. `--parts` chooses among:

costs    The CPU time that a watch, or the log of a continuous backup, adds to the workers of three nodes to find 1,000
         evenly spread changes among `--keys` keys. The limit is 0.1 times the cost with `--release`, which is 0.8.
         After a restart, and with expiring values, it is 1.1 times. The states of the data build on each other: plain,
         then a tenth of the keys overwritten, then another tenth expiring.
lag      With `--lag-keys` keys and 100 writes a second, a new watch delivers its first change within 2 s. It is again
         less than 1 s behind within 10 s after a batch of 10,000 scattered or adjacent keys.

The program ends with an error if a change does not arrive. The loads take a quarter of an hour. With `--dir`, later
runs use them again; delete the directory after a change of the storage code.
"""

import sys
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, get_args

from msgspec import Struct

from nokv.testing.cluster import ClusterError
from ops.bench.systems.nokv_peer import parse_version
from ops.bench.systems.version_process import CHECKOUT
from ops.bench.watch_search import costs, lag
from ops.bench.watch_search.cases import CASES, State, Step
from ops.cluster_tests.program import Log, Program, execute

PARTS: Final = ("costs", "lag")
STATES: Final[tuple[State, ...]] = get_args(State)


class Options(Struct, frozen=True):
    """Options of a run."""

    parts: str = ",".join(PARTS)
    states: str = ",".join(STATES)
    cases: str = ",".join(CASES)
    release: str = ""
    keys: int = 2_000_000
    lag_keys: int = 20_000_000
    rounds: int = 3
    dir: str = ""


class Report(Struct):
    """The result of a run."""

    comparisons: list[costs.Comparison] = []
    delays: list[lag.Delays] = []

    @property
    def missed(self) -> list[str]:
        """One line for each missed limit."""
        ratios = [one.describe() for one in self.comparisons if one.ratio > one.ratio_max]
        return ratios + [str(one) for one in self.delays if not one.is_within_limits]

    @property
    def passed(self) -> bool:
        """Whether all limits hold."""
        return not self.missed


def run(options: Options, *, log: Log) -> Report:
    """Run the chosen parts. Raises ClusterError."""
    parts = _chosen("parts", options.parts, PARTS)
    states = _chosen("states", options.states, STATES)
    cases = _chosen("cases", options.cases, tuple(CASES))
    steps = [Step(state, case) for state in STATES if state in states for case in cases]
    if parts != ["lag"] and not options.release:
        raise ClusterError("--release is missing: name a checkout or an environment of 0.8, or use --parts lag")

    report = Report()
    with nullcontext(options.dir) if options.dir else TemporaryDirectory(prefix="nokv-watch-search-") as directory:
        root = Path(directory).absolute()
        if "costs" in parts:
            report.comparisons = _compare(options, root, steps, log)
        if "lag" in parts:
            report.delays = lag.measure(root, options.lag_keys, options.rounds, log)
    return report


def _chosen(option: str, text: str, known: tuple[str, ...]) -> list[str]:
    names = text.split(",")
    if unknown := set(names) - set(known):
        raise ClusterError(f"--{option} has {', '.join(sorted(unknown))}: choose among {', '.join(known)}")
    return names


def _compare(options: Options, root: Path, steps: list[Step], log: Log) -> list[costs.Comparison]:
    with (
        costs.started(parse_version(f"this={CHECKOUT}"), root, options.keys, log) as this,
        costs.started(parse_version(f"release={options.release}"), root, options.keys, log) as release,
    ):
        return costs.compare(this, release, steps, options.rounds, log)


PROGRAM: Final = Program(
    "nokv.watch-search.v1",
    Options,
    run,
    __doc__,
    {
        "release": {"help": "a checkout, an environment or an interpreter with the version to compare"},
        "dir": {"help": "keeps the loaded data; by default they are deleted"},
    },
)

if __name__ == "__main__":
    sys.exit(execute("python -m ops.bench.watch_search", PROGRAM, sys.argv[1:]))
