"""The problem that a node reports after the kernel has killed one of its processes for lack of memory."""

from typing import Final

from nokv.proto.ids import StoreId
from nokv.proto.stats import Problem
from nokv.status.process_status import MemoryMetrics

OUT_OF_MEMORY: Final = "out-of-memory"
MEMORY_REMEDY: Final = "give the node more memory, or restart it with fewer workers or a lower node.buffer_bytes"
REPORTED_MS: Final = 600_000
"""How long the problem lasts after a kill. The process restarts at once, but the cause remains."""


def memory_problem(store_id: StoreId, memory: MemoryMetrics, now_ms: int) -> Problem | None:
    """The problem to report after a recent kill, or None. `now_ms` is the time on the node's boot clock."""
    if not memory.kills or now_ms - memory.killed_ms >= REPORTED_MS:
        return None
    limit = f"; the limit is {memory.limit_bytes >> 20} MiB" if memory.limit_bytes else ""
    cause = f"the kernel has killed {memory.killed} of node {store_id} for lack of memory{limit}"
    return Problem(OUT_OF_MEMORY, cause, MEMORY_REMEDY, store_id)
