"""Replaces the random numbers and the clock that a client takes from its machine instead of from its arguments.

Recipes choose ids and pauses with the entropy of the system, and estimate the end of a lease with the system's clock.
Without these replacements, a seed would not determine the run, and leases would not end in virtual time.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

from tests.sim.environment.loop import VirtualLoop


@contextmanager
def simulated_machine(loop: VirtualLoop, seed: int) -> Iterator[None]:
    """Within the block, the seed determines `os.urandom`, `SystemRandom` and `Random()`, and `time.clock_gettime`
    returns the time of the loop."""
    entropy, set_seed = Random(f"machine {seed}"), Random.seed

    def seed_repeatably(self: Random, a: Any = None, version: int = 2) -> None:
        set_seed(self, entropy.getrandbits(64) if a is None else a, version)

    with (
        patch("os.urandom", entropy.randbytes),
        patch("random._urandom", entropy.randbytes),
        patch.object(Random, "seed", seed_repeatably),
        patch("time.clock_gettime", lambda _clock: loop.time()),
        patch("nokv.recipes.queue_layout.time", loop.time),
    ):
        yield
