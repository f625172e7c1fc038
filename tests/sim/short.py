"""Short runs, which are cheap enough for a thousand seeds: a small and fast cluster, and few operations.

The order of transactions depends on races within a few round trips, so many short runs find more of them than a few
long ones. Most of the cost of a run is replication, so most short runs have one node. Some runs spread their
operations over several seconds, in which leases and locks expire.
"""

from random import Random
from typing import Final

from msgspec.structs import replace

from nokv.config import NodeConfig
from nokv.testing.checkers.history import Phase
from tests.sim.options import LATE_FAULTS, MS, STRICT, Options, draw, log_uniform
from tests.sim.world import SERVES_WITHIN_US, World

OPERATIONS: Final = 60
PAUSES_MAX: Final = 50
"""The faults end after OPERATIONS operations have begun, or after so many mean pauses of a client."""
REPLICATED_SHARE: Final = 0.1
"""Probability that the cluster has three nodes."""
LOCAL_FAULTS: Final = (
    *("split", "merge", "move-worker", "jump", "step", "disk-stall"),
    *("client-loss", "client-cut", "kill-client", "kill-child", "pause-child"),
    *("kill-in-commit", "pause-in-commit", "cut-in-commit"),
    *LATE_FAULTS,
)
REPLICATED_FAULTS: Final = (
    "transfer-leader",
    "transfer-cut",
    "slow-link",
    "loss",
    "reordering",
    "leader-cut",
    "cut-in-commit",
    "late-requests",
    "late-relays",
    "step",
)
"""The faults for one node and for three nodes. Each of them has an effect within a short run."""
RATE: Final = 5.0
"""Occurrences of each chosen fault per second."""
SLOW_SHARE: Final = 0.2
SLOWDOWN: Final = 20
"""Probability that the clients and faults of a run with one node are slower, and the factor."""


def draw_short(seed: int, kinds: tuple[str, ...], workload: str, always: frozenset[str] = frozenset()) -> Options:
    """The options of a short run, with the faults `always` and up to two of `kinds`. The default workloads are the
    strict ones."""
    rng = Random(f"short {seed}")
    options = draw(seed, kinds=(), workload=workload or ",".join(STRICT))
    stores = 3 if rng.random() < REPLICATED_SHARE else 1
    faults = [kind for kind in (LOCAL_FAULTS if stores == 1 else REPLICATED_FAULTS) if kind in kinds]
    slowdown = SLOWDOWN if stores == 1 and rng.random() < SLOW_SHARE else 1
    return replace(
        options,
        stores=stores,
        replicas=stores,
        workers=(rng.randint(1, 3) if stores == 1 else 1,) * stores,
        regions=rng.randint(1, 3),
        clients=3,
        think_us=slowdown * int(log_uniform(rng, 10 * MS, 30 * MS)),
        base_us=int(log_uniform(rng, 50, 2 * MS)),
        turn_us=tuple(int(log_uniform(rng, 50, 500)) for _ in range(stores)),
        sync_us=tuple(int(log_uniform(rng, 100, 3 * MS)) for _ in range(stores)),
        drift_ppm=options.drift_ppm[:stores],
        rates=dict.fromkeys(
            [*rng.sample(faults, min(len(faults), rng.randint(0, 2))), *sorted(always)], RATE / slowdown
        ),
        config=NodeConfig(storage=options.config.storage),
        patient=0,
        call_us=0,
        is_eager=seed % 4 != 3,
    )


class ShortWorld(World):
    """A world whose faults begin with the first operation, and end after a number of operations."""

    def _warm_up(self) -> None:
        self.loop.run_until(lambda: bool(self.history.events), until_us=SERVES_WITHIN_US)

    def _run_faults(self) -> None:
        cluster, pause_us = self.cluster, self.options.think_us
        until_us = self.loop.now_us + PAUSES_MAX * pause_us
        cluster.begin_faults()
        while self.loop.now_us < until_us and (
            self._begun() < OPERATIONS or (self.options.rates and not cluster.faults)
        ):
            self.loop.run_for(pause_us)

    def _begun(self) -> int:
        return sum(event.phase is Phase.INVOKE for event in self.history.events)
