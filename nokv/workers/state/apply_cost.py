"""Estimates how long a log entry takes to apply, as bytes of `limits.apply_turn_bytes`. A worker that catches up must
serve requests in between, and the size of an entry says little about a command that visits many keys."""

from typing import Final

import msgspec

from nokv.config import APPLY_ENTRY_BYTES_MIN
from nokv.mvcc.limits import APPLY_LIMITS
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind
from nokv.proto.kv import GcRequest
from nokv.proto.replication.command import COMMANDS, EntryError, commands_of

VISITED_KEY_BYTES: Final = 32
"""Cost of a key that garbage collection or a range delete visits.

2,048 such keys reach the default of `limits.apply_turn_bytes`.
"""
PARSED_BYTES_MAX: Final = 8 * APPLY_ENTRY_BYTES_MIN
"""Largest entry whose commands are inspected.

The cost of a larger entry is its size. Few large entries fit into a pass anyway, and inspecting their commands would
slow writes down.
"""

_GC: Final = int(Kind.KV_GC)
_DELETE_RANGE: Final = int(Kind.KV_DELETE_RANGE)
_INVALID: Final = (EntryError, *DECODE_ERRORS)
_decode_gc: Final = msgspec.msgpack.Decoder(GcRequest).decode


def apply_cost_bytes(data: bytes) -> int:
    """The cost of the entry with this data."""
    size_bytes = len(data)
    keys = 0
    if 0 < size_bytes <= PARSED_BYTES_MAX and data[0] == COMMANDS:
        try:
            for _commit_ts, frame in commands_of(data):
                keys += _visited_keys(frame)
        except _INVALID:
            keys = 0  # an invalid entry is refused at once
    return max(size_bytes + keys * VISITED_KEY_BYTES, APPLY_ENTRY_BYTES_MIN)


def _visited_keys(frame: Frame) -> int:
    if frame.kind == _GC:
        return min(_decode_gc(frame.body).limit, APPLY_LIMITS.gc_visited_max)
    return APPLY_LIMITS.delete_range_keys_max if frame.kind == _DELETE_RANGE else 0
