"""The faults of the simulator. For each kind of fault, a function breaks something in a running cluster and returns a
function that repairs it.

- Only one store of a cluster gets damaged data. tests/sim/damage.py damages several stores.
- The name of a fault and the seed determine whether and how often the fault occurs. So a new fault does not
  change the occurrences of existing ones.

To add a fault, write a function with the decorator `fault` in a module of this package. The option `--faults` then
accepts the name and the group of the fault. A new module must be listed in MODULES.

The parts of the simulated cluster (network.py, disk.py, node.py, clock.py) carry out the faults.
"""

from typing import Final

from tests.sim.faults import (
    admin,
    clock,
    commits,
    disk,
    late,
    leases,
    members,
    merges,
    moves,
    network,
    process,
    site,
    stores,
    syncs,
    value_leases,
)
from tests.sim.faults.kinds import FAULTS, Fault, Undo

__all__ = ["FAULTS", "MODULES", "Fault", "Undo", "kinds_of"]

MODULES: Final = (
    network,
    process,
    disk,
    clock,
    admin,
    site,
    leases,
    members,
    merges,
    moves,
    stores,
    syncs,
    value_leases,
    commits,
    late,
)
"""Importing a module registers its faults."""


def kinds_of(selection: str) -> tuple[str, ...]:
    """The faults in a list of groups and names such as "net,disk,kill-node". "all" selects every fault.

    A fault that is listed by name occurs in every seed. A seed leaves out some faults of a listed group.

    Raises: ValueError: a name is neither a group nor a fault.
    """
    if selection == "all":
        return tuple(FAULTS)
    chosen: set[str] = set()
    for word in filter(None, selection.split(",")):
        found = [name for name, kind in FAULTS.items() if word in (name, kind.group)]
        if not found:
            raise ValueError(f"there is no fault or group of faults named {word!r}")
        chosen.update(found)
    return tuple(name for name in FAULTS if name in chosen)
