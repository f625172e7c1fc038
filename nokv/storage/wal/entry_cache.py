"""Keeps the recent entries of all groups in memory, up to a number of bytes. The newest entries are sent and applied
several times, and reading them from the file would cost a system call and a checksum each time. Old entries are not
cached: lagging followers need them only once, and they would displace new ones.

The oldest entry of any group is removed first. `held_bytes` counts every entry that the cache keeps alive. An entry
that its group has truncated stays in the cache until it is the oldest, but is never returned. Its index can become
readable again only through an append, and the append replaces the cached entry.

Compacted entries are released early, in batches. If they stayed until the cache is full, the memory of a worker with
few writes would grow for hours.
"""

from collections import deque
from typing import Final

from nokv.proto.ids import LogIndex
from nokv.proto.raft import Entry

ENTRY_OBJECT_BYTES: Final = 200
"""Estimated memory of an entry in addition to its data: two objects, a dict slot, a queue slot."""

CachedEntries = dict[LogIndex, Entry]
"""One group's cached entries. Only the cache removes them."""


class EntryCache:
    """A queue of (group's dict, entry), oldest first."""

    __slots__ = ("_compacted", "_queue", "bytes_max", "held_bytes")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max: Final = bytes_max
        self.held_bytes = 0
        self._compacted = 0  # entries that were compacted since `_queue` was last cleaned
        self._queue: deque[tuple[CachedEntries, Entry]] = deque()

    def add(self, group: CachedEntries, entry: Entry) -> None:
        """Cache an entry, and remove the oldest ones above the limit."""
        group[entry.index] = entry
        self._queue.append((group, entry))
        self.held_bytes += len(entry.data) + ENTRY_OBJECT_BYTES
        while self.held_bytes > self.bytes_max:
            owner, oldest = self._queue.popleft()
            self.held_bytes -= len(oldest.data) + ENTRY_OBJECT_BYTES
            if owner.get(oldest.index) is oldest:
                del owner[oldest.index]

    def compact(self, group: CachedEntries, last: LogIndex) -> None:
        """Remove a group's entries up to `last`."""
        for index in [index for index in group if index <= last]:
            del group[index]
            self._compacted += 1
        if self._compacted > len(self._queue) // 4:
            self._compacted = 0
            self._queue = deque((owner, entry) for owner, entry in self._queue if owner.get(entry.index) is entry)
            self.held_bytes = sum(len(entry.data) + ENTRY_OBJECT_BYTES for _owner, entry in self._queue)
