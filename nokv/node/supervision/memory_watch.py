"""Measures the memory of the node's processes, and recognises those that the kernel has killed for lack of it.

The parent of such a process sees only SIGKILL, so the supervisor checks whether the kernel's count of such kills has
risen.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from nokv.node import memory
from nokv.status.process_status import MemoryMetrics
from nokv.system.cgroups import PROC_SELF

LIMIT_EVERY_MS: Final = 10_000
"""Time between two reads of the limit, which an operator can change while the node runs."""


class MemoryWatch:
    """The memory of one node. Times are milliseconds of the boot clock."""

    def __init__(self, configured_bytes: int = 0, process: Path = PROC_SELF) -> None:
        """`configured_bytes` is the setting `node.memory_bytes`. `process` is the supervisor's directory in /proc."""
        self._configured_bytes: Final = configured_bytes
        self._process: Final = process
        self._limit_bytes = 0
        self._next_read_ms = 0

        self._explained_kills = memory.read_kills(process)
        self._kills_at_last_read = self._explained_kills
        self._own_kills = 0
        self._killed = ""
        self._killed_ms = 0

    def explains_kill(self, name: str, now_ms: int) -> bool:
        """Whether the kernel has sent the SIGKILL that has just ended a child."""
        if memory.read_kills(self._process) <= self._explained_kills:
            return False
        self._explained_kills += 1
        self._own_kills += 1
        self._killed = name
        self._killed_ms = now_ms
        return True

    def metrics(self, pids: Iterable[int], now_ms: int) -> MemoryMetrics:
        """The present state, with the memory of these processes."""
        if now_ms >= self._next_read_ms:
            self._next_read_ms = now_ms + LIMIT_EVERY_MS
            self._limit_bytes = self._configured_bytes or memory.read_limit(self._process)
            # If the kernel has counted a kill, but no child has died of it within LIMIT_EVERY_MS, the kill has hit
            # another program in the same cgroup. Count that kill as explained, so that it is not attributed to a child
            # later.
            self._explained_kills = max(self._explained_kills, self._kills_at_last_read)
            self._kills_at_last_read = memory.read_kills(self._process)
        used_bytes = memory.read_unmapped_bytes(pids)
        return MemoryMetrics(used_bytes, self._limit_bytes, self._own_kills, self._killed, self._killed_ms)
