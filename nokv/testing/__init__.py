"""Tools for testing programs that use NoKV, and NoKV itself.

| module | for |
|---|---|
| `memory` | clients of a store in this process, for unit tests |
| `pytest_plugin` | fixtures for pytest |
| `cluster`, `local_node`, `ports`, `keys`, `node_imports` | real nodes on this machine |
| `harness`, `faults` | kill, pause and partition these nodes |
| `slow_network`, `node_clock` | delay the connections of these nodes, and set their clocks wrong |
| `lost_writes` | clients that write, and the check that every acknowledged write is there |
| `workloads`, `checkers` | clients that record their operations, and the checks of their consistency |
| `left_locks` | finds the locks of dead transactions |

Names are imported on first use, so a unit test in memory loads neither processes nor sockets.
"""

from typing import TYPE_CHECKING

lazy from nokv.testing.cluster import LocalCluster as LocalCluster
lazy from nokv.testing.harness import Harness as Harness
lazy from nokv.testing.local_node import LocalNode as LocalNode
lazy from nokv.testing.memory.clients import AsyncMemoryClient as AsyncMemoryClient
lazy from nokv.testing.memory.clients import MemoryClient as MemoryClient
lazy from nokv.testing.memory.clients import redirected as redirected
lazy from nokv.testing.memory.clock import ManualClock as ManualClock
lazy from nokv.testing.memory.store import MemoryStore as MemoryStore

if not TYPE_CHECKING:  # type checkers take the names from the imports above
    __all__ = [name for name in globals() if name[0].isalpha() and name != "TYPE_CHECKING"]


def __dir__() -> list[str]:
    """The public names. `Harness` is left out, because tests get it only from the fixture `nokv_cluster`."""
    return [name for name in globals()["__all__"] if name != "Harness"]
