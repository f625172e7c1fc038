"""The registry of all planted bugs."""

import re
from collections.abc import Callable, Sequence
from typing import Any, Final
from unittest.mock import patch

from msgspec import Struct
from msgspec.structs import replace

from nokv.client._async.transactions.commits import Commits
from nokv.client.calls.call_context import CallContext
from nokv.client.routing.older_nodes import OlderNodes
from nokv.client.transactions.write import Write
from nokv.proto.formats import FIRST_FORMAT
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from tests.sim.options import SECONDS

Patches = Sequence[Any]

CYCLE: Final = r"G(0|1c|-single|2|2-item)(-realtime)?:"
"""Matches the anomalies that are cycles of dependencies."""


class Mutant(Struct, frozen=True):
    """A planted bug. The fields that a job also has determine the runs that find the bug
    (see runner.Job). `seed` is a seed that has found the bug. `anomaly` is a regular expression: only a failure that
    begins with a match has found the bug."""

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
    data_format: int = FIRST_FORMAT
    damage: bool = False

    def is_found_by(self, failure: str) -> bool:
        """Whether the failure of a run shows this bug. `failure` is empty if the run has passed."""
        return bool(failure) and re.match(self.anomaly, failure) is not None


MUTANTS: Final[dict[str, Mutant]] = {}


def mutant(
    *,
    faults: str = "all",
    workload: str = "",
    seed: int = 0,
    impaired: str = "",
    seconds: int = SECONDS,
    anomaly: str = "",
    recover: bool = False,
    short: bool = False,
    data_format: int = FIRST_FORMAT,
    damage: bool = False,
) -> Callable[[Callable[[], Patches]], Callable[[], Patches]]:
    """Register a planted bug under the name of its function."""

    def register(plant: Callable[[], Patches]) -> Callable[[], Patches]:
        name = plant.__name__.replace("_", "-")
        assert name not in MUTANTS, f"there are two planted bugs named {name}"
        MUTANTS[name] = Mutant(
            name, plant, faults, workload, seed, impaired, seconds, anomaly, recover, short, data_format, damage
        )
        return plant

    return register


def unstamped() -> Patches:
    """A commit has no new timestamp, like that of a short transaction of version 0.3. A new one hides some bugs."""
    commit = Commits.commit

    async def patched(self: Commits, ctx: CallContext, write: Write) -> Ts:
        return await commit(self, ctx, replace(write, stamp_ts=write.stamp_ts or write.snapshot_ts))

    allows = patch.object(OlderNodes, "allows", lambda _self, kind: kind != Kind.KV_LOOKUP)
    return [patch.object(Commits, "commit", patched), allows]
