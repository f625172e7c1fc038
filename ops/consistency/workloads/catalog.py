"""All workloads by name, for command lines and for the simulator, which choose workloads by name."""

from collections.abc import Callable
from typing import Final

from ops.consistency.workloads.bank import Bank
from ops.consistency.workloads.counter import Counter
from ops.consistency.workloads.lists import Lists
from ops.consistency.workloads.registers import Registers
from ops.consistency.workloads.ring import Ring
from ops.consistency.workloads.scans import Scans
from ops.consistency.workloads.serializable.lists import SerialLists
from ops.consistency.workloads.serializable.ranges import SerialRanges
from ops.consistency.workloads.site import Workload
from ops.consistency.workloads.watch import Watching

WORKLOADS: Final[dict[str, Callable[[], Workload]]] = {
    workload.name: workload
    for workload in (Registers, Lists, Bank, Counter, Ring, Scans, Watching, SerialLists, SerialRanges)
}
"""Name -> function that creates the workload in its usual size."""
