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

from typing import TYPE_CHECKING, Final

from nokv.runtime.lazy_names import load_name

if TYPE_CHECKING:
    from nokv.testing.cluster import LocalCluster as LocalCluster
    from nokv.testing.harness import Harness as Harness
    from nokv.testing.local_node import LocalNode as LocalNode
    from nokv.testing.memory.clients import AsyncMemoryClient as AsyncMemoryClient
    from nokv.testing.memory.clients import MemoryClient as MemoryClient
    from nokv.testing.memory.clients import redirected as redirected
    from nokv.testing.memory.clock import ManualClock as ManualClock
    from nokv.testing.memory.store import MemoryStore as MemoryStore

__all__ = [
    "AsyncMemoryClient",
    "Harness",
    "LocalCluster",
    "LocalNode",
    "ManualClock",
    "MemoryClient",
    "MemoryStore",
    "redirected",
]

_HOME_OF: Final = {
    "AsyncMemoryClient": "nokv.testing.memory.clients",
    "Harness": "nokv.testing.harness",
    "LocalCluster": "nokv.testing.cluster",
    "LocalNode": "nokv.testing.local_node",
    "ManualClock": "nokv.testing.memory.clock",
    "MemoryClient": "nokv.testing.memory.clients",
    "MemoryStore": "nokv.testing.memory.store",
    "redirected": "nokv.testing.memory.clients",
}


def __getattr__(name: str) -> object:
    """Import a public name on first use (PEP 562)."""
    return load_name(globals(), _HOME_OF, name)


def __dir__() -> list[str]:
    """List the public names, including those that are not imported yet. `Harness` is left out, because tests get it
    only from the fixture `nokv_cluster`."""
    return sorted(_HOME_OF.keys() - {"Harness"})
