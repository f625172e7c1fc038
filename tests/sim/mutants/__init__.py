"""Planted bugs. Each planted bug breaks a rule on which a promise of the product depends, and the simulator must find
it. A checker that has never failed proves nothing.

- A bug is planted by patching the product inside a `with` block, so its code contains no trace of the bug. A
  patch whose target no longer exists raises an error.
- Compiled modules ignore patches, so bugs are planted only in pure Python.
- seeds.json has a seed that finds each bug. A test fails if the code has changed so that the seed misses the bug.
  `./run sim --mutants NAMES --renew` then tries up to SEEDS_MAX other seeds, and stores the first that finds it.

To add a bug, write a function with the decorator `mutant` in a module of this package, which returns the patches. A new
module must be listed in MODULES. Then renew the bug's seed.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from nokv.runtime.variant import variant
from tests.sim.mutants import (
    availability,
    clocks,
    coordinator,
    durability,
    found,
    hibernation,
    members,
    merges,
    moves,
    outcomes,
    reads,
    regions,
    repairs,
    replication,
    secondaries,
    serializable,
    stores,
    transactions,
    value_leases,
    watches,
)
from tests.sim.mutants.kinds import MUTANTS, Mutant

__all__ = ["MODULES", "MUTANTS", "SEEDS_MAX", "Mutant", "applied"]

SEEDS_MAX: Final = 200

MODULES: Final = (
    durability,
    reads,
    replication,
    transactions,
    secondaries,
    coordinator,
    serializable,
    regions,
    repairs,
    members,
    merges,
    moves,
    outcomes,
    stores,
    found,
    hibernation,
    availability,
    watches,
    value_leases,
    clocks,
)
"""Importing a module registers its bugs."""


@contextmanager
def applied(name: str) -> Iterator[None]:
    """Plant a bug for the duration of the `with` block. "" plants no bug."""
    with ExitStack() as stack:
        if name:
            assert variant() == "pure Python", "planted bugs need pure Python modules"
            for one in MUTANTS[name].plant():
                stack.enter_context(one)
        yield
