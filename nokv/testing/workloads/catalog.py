"""All workloads by name, for command lines and for the simulator, which choose workloads by name."""

from collections.abc import Callable
from typing import Final

from nokv.testing.workloads.bank import Bank
from nokv.testing.workloads.counter import Counter
from nokv.testing.workloads.lists import Lists
from nokv.testing.workloads.pairs import Pairs
from nokv.testing.workloads.registers import Registers
from nokv.testing.workloads.ring import Ring
from nokv.testing.workloads.scans import Scans
from nokv.testing.workloads.serializable.lists import SerialLists
from nokv.testing.workloads.serializable.ranges import SerialRanges
from nokv.testing.workloads.site import Workload
from nokv.testing.workloads.watch import Watching

WORKLOADS: Final[dict[str, Callable[[], Workload]]] = {
    workload.name: workload
    for workload in (Registers, Lists, Bank, Counter, Pairs, Ring, Scans, Watching, SerialLists, SerialRanges)
}
"""Maps the name of each workload to a function that creates the workload in its usual size."""
