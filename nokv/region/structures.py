"""Recognises the keys of tables, queues, locks and Redis collections, so that automatic splits keep each in one region.

A call on such a *structure* is cheapest if all its keys lie in one region. A node has no list of structures, and knows
them only by the form of their keys (nokv.tables.definition, nokv.recipes.queue_layout,
nokv.recipes.leases.lock_layout, nokv.gateway.data.layout).

- A table contains further structures, its *partitions*: the records whose primary keys begin with the same column, and
  their entries in local indexes (nokv.tables.values).
- A split key inside a structure moves to an end of the structure, if this still divides the region usefully. The ends
  of a table are tried before the ends of a partition.
- If neither end divides the region usefully, the structure has most of the region's bytes or requests, and the split
  key is not moved.
- These rules only choose among valid split keys. If they mistake ordinary keys for a structure, only the position of a
  boundary changes, and never the result of a request.
"""

import re
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from nokv.proto.gateway_keys import COUNTS, GENERATION_BYTES, MARK, NODE_NUMBER_BYTES, SWEEPS
from nokv.proto.library_keys import LOCK_SUFFIX, TABLE
from nokv.proto.region import KEY_BYTES_MAX, Region
from nokv.proto.table_keys import column_end

GATEWAY_RECORD_BYTES_MAX: Final = 1800
METADATA_BYTES_MAX: Final = 24 << 10
"""Size limits for the records of a Redis collection that count as part of a deletion (`tracks_collection`). The record
of a sweep (a pending removal of elements) has up to 540 bytes, and the counts in a node of a collection's tree have up
to 1,300 bytes. Metadata has up to 8 KiB for a long name, and 14 KiB for the runs of a list."""

_QUEUE_PREFIX: Final = re.compile(
    rb".+(?=intake:|(?:claim|dead-job|dead-reason|held|idle-worker|(?<!dead-)job):(?:[+-]\d\d)?(?:0[0-9a-f]{15}|0?\Z))",
    re.DOTALL,
)
"""Matches the prefix of a queue in one of its keys. The ID in such a key begins with a timestamp, whose first hex digit
is 0 until the year 2109. The ID is optional, because the start key of a scan has none. Outcomes lie behind
the structure, so that a split can separate them from the jobs."""


class StructureKind(Enum):
    """What a structure is used as."""

    TABLE = auto()
    QUEUE = auto()
    LOCK = auto()
    COLLECTION = auto()
    PARTITION = auto()
    PLAIN = auto()
    """The other keys of a range, whose `end` may be empty. No key has this form; see
    nokv.control.observations.split_trials."""


class Structure(NamedTuple):
    """A table, partition, queue, lock or collection, whose keys are `start <= key < end`."""

    kind: StructureKind
    start: bytes
    end: bytes

    def is_cut_by(self, key: bytes) -> bool:
        """Whether a split at a key would divide the structure."""
        if self.kind is StructureKind.PLAIN:
            return self.start < key and (not self.end or key < self.end) and not structures_cut_by(key)
        return self in structures_cut_by(key)

    def lies_in(self, region: Region) -> bool:
        """Whether a region has all keys of the structure."""
        return region.start <= self.start and (not region.end or self.end <= region.end)


def structure_cut_by(key: bytes) -> Structure | None:
    """The structure that a split at `key` would cut. Returns None if `key` is the first key of a structure, or belongs
    to no structure."""
    found = _structure_of(key)
    return found if found is not None and found.start < key else None


def structures_cut_by(key: bytes) -> list[Structure]:
    """All structures that a split at a key would cut: a table comes before its partition."""
    return [one for one in (_structure_of(key), partition_of(key)) if one is not None and one.start < key]


def partition_of(key: bytes) -> Structure | None:
    """The partition that has a key, or None."""
    table = TABLE.match(key)
    if table is None or not key.startswith(b"r/", table.end()):
        return None
    at = column_end(key, table.end() + 2)
    end = key[:at] + b"\x80"  # above the tags of all columns
    return Structure(StructureKind.PARTITION, key[:at], end) if 0 < at < KEY_BYTES_MAX and key < end else None


def is_costly_cut(key: bytes, region: Region) -> bool:
    """Whether a split of a region at a key would cut a partition, a queue, or another structure that is still whole."""
    kinds = StructureKind.PARTITION, StructureKind.QUEUE
    return any(one.kind in kinds or one.lies_in(region) for one in structures_cut_by(key))


defines_table: Final = re.compile(TABLE.pattern + rb"[aH]?").fullmatch
"""Matches a key that is the definition, the annex or the history of a table (nokv.tables.definition)."""


def tracks_collection(key: bytes, value: bytes) -> bool:
    """Whether a pair is the metadata, a sweep or the counts of a collection. A gateway writes these records when it
    removes elements, so nokv.access.draining treats them as part of a deletion.

    The check does not require the same request to delete elements, because the deletes of the elements may be in
    another region, and so in another request.
    """
    _name, mark, rest = key.partition(MARK)  # the first MARK, because the key of an element may end with any bytes
    if mark and not rest:
        return len(value) <= METADATA_BYTES_MAX
    is_counts = rest[GENERATION_BYTES:-NODE_NUMBER_BYTES] == COUNTS
    return len(value) <= GATEWAY_RECORD_BYTES_MAX and (is_counts or key.startswith(SWEEPS))


def nearest_end(key: bytes, share_at: Callable[[bytes], float], share_min: float) -> bytes:
    """Move a split key to the start or the end of the structure that contains it, whichever divides the region more
    evenly. Returns `key` itself if both choices leave one part with less than `share_min`. `share_at` returns the share
    of the smaller part after a split at a key."""
    for structure in structures_cut_by(key):
        share, end = max((share_at(end), end) for end in (structure.start, structure.end))
        if share >= share_min:
            return end
    return key


def _structure_of(key: bytes) -> Structure | None:
    if table := TABLE.match(key):
        return Structure(StructureKind.TABLE, table[0], _after(table[0]))
    if (at := key.find(MARK)) > 0:
        return Structure(StructureKind.COLLECTION, key[:at], _after(key[:at] + MARK))
    if (at := key.find(LOCK_SUFFIX, 1)) > 0:
        return Structure(StructureKind.LOCK, key[:at], _after(key[:at] + LOCK_SUFFIX))
    if (queue := _QUEUE_PREFIX.match(key)) and len(start := queue[0] + b"claim:") <= KEY_BYTES_MAX:
        return Structure(StructureKind.QUEUE, start, _after(queue[0] + b"job:"))
    return None


def _after(prefix: bytes) -> bytes:
    """The first key after all keys with a prefix. REQUIRES: its last byte is not 0xff."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))
