"""The registry of all planted bugs."""

import json
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from msgspec import Struct
from msgspec.structs import replace

from nokv.client._async.transactions import commits
from nokv.client.routing.silent_oracle import LeaderTimestamps
from nokv.client.transactions.write import Write, first_attempt
from nokv.commits.attempt import CommitAttempt
from nokv.proto.frame import Kind
from tests.sim.options import SECONDS

Patches = Sequence[Any]

CYCLE: Final = r"G(0|1c|-single|2|2-item)(-realtime)?:"
"""Matches the anomalies that are cycles of dependencies."""


class Mutant(Struct, frozen=True):
    """A planted bug. The fields that a job also has determine the runs that find the bug
    (see runner.Job). `seed` finds the bug, and comes from SEEDS_FILE. `anomaly` is a regular expression: only a failure
    that begins with a match has found the bug."""

    name: str
    plant: Callable[[], Patches]
    faults: str
    workload: str
    seed: int
    impaired: str = ""
    seconds: int = SECONDS
    anomaly: str = ""
    recover: bool = False
    short: bool = False
    damage: bool = False

    def is_found_by(self, failure: str) -> bool:
        """Whether the failure of a run shows this bug. `failure` is empty if the run has passed."""
        return bool(failure) and re.match(self.anomaly, failure) is not None


MUTANTS: Final[dict[str, Mutant]] = {}
SEEDS_FILE: Final = Path(__file__).with_name("seeds.json")
_SEEDS: Final[dict[str, int]] = json.loads(SEEDS_FILE.read_text())


def store_seed(name: str, seed: int) -> None:
    """Record the seed that finds a planted bug, and forget the seeds of bugs that no longer exist."""
    seeds = json.loads(SEEDS_FILE.read_text()) | {name: seed}
    SEEDS_FILE.write_text(json.dumps({one: seeds.get(one, 0) for one in sorted(MUTANTS)}, indent=2) + "\n")


def mutant(
    *,
    faults: str = "all",
    workload: str = "",
    impaired: str = "",
    seconds: int = SECONDS,
    anomaly: str = "",
    recover: bool = False,
    short: bool = False,
    damage: bool = False,
) -> Callable[[Callable[[], Patches]], Callable[[], Patches]]:
    """Register a planted bug under the name of its function."""

    def register(plant: Callable[[], Patches]) -> Callable[[], Patches]:
        name = plant.__name__.replace("_", "-")
        assert name not in MUTANTS, f"there are two planted bugs named {name}"
        seed = _SEEDS.get(name, 0)
        MUTANTS[name] = Mutant(name, plant, faults, workload, seed, impaired, seconds, anomaly, recover, short, damage)
        return plant

    return register


def unstamped() -> Patches:
    """A commit uses its snapshot's timestamp instead of a new one, which hides some bugs."""

    def patched(write: Write) -> CommitAttempt:
        return replace(first_attempt(write), stamp_ts=write.snapshot_ts)

    allows = patch.object(LeaderTimestamps, "allows", lambda _self, kind: kind != Kind.KV_LOOKUP)
    return [patch.object(commits, "first_attempt", patched), allows]
