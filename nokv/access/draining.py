"""Decides which writes are still accepted when a quota (quotas.py) or a disk (nokv.workers.admission) is full. Taking
data out of a queue or a collection also writes a few records, such as updated counts. If all such writes were refused,
the space could never be freed.

A client sets the bit DRAINS in a frame to declare that a write serves to remove data, and may then use a *reserve* of
space beyond the limit. No node can verify the declaration, so the reserve is bounded. Removals are recognised without
the bit, so that they work even when the reserve is used up. This is the only code of quotas and admission that knows
the keys of tables and collections.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final

from nokv.proto import kv
from nokv.region.structures import defines_table, tracks_collection

DEFINITION_BYTES_MAX: Final = 64 << 10
"""The largest table definition that may be written as part of a drop, and so counts as Purpose.REMOVES.

Each index adds about 100 bytes to a definition.
"""

_STORING_OPS: Final = frozenset({kv.MutationOp.PUT, kv.MutationOp.INSERT, kv.MutationOp.UPDATE})


class Purpose(IntEnum):
    """Why a write needs space. As space runs out, the highest value is refused first."""

    ENDS = 0
    """The write ends a transaction or collects garbage, and is never refused."""
    DELETES = 1
    """The write stores no value."""
    REMOVES = 2
    """The write stores only the small records that are needed to claim queue items, pop elements or drop a table. It is
    accepted even when the reserve is used up."""
    DRAINS = 3
    """The client has declared that the write leads to less data. The write is accepted while the reserve lasts."""
    ADDS = 4


def purpose_of(request: object, *, drains: bool, counts: Callable[[bytes], bool] = lambda _key: True) -> Purpose:
    """The purpose of a write.

    Args:
        drains: whether the request's frame has the bit DRAINS.
        counts: returns whether the limit applies to a key.
    """
    stored = [pair for pair in stored_pairs(request) if counts(pair[0])]
    if not stored:
        begins = kv.OnePhaseRequest | kv.PrewriteRequest | kv.AtomicRequest | kv.SequenceRequest | kv.DeleteRangeRequest
        return Purpose.DELETES if isinstance(request, begins) else Purpose.ENDS
    if isinstance(request, kv.OnePhaseRequest | kv.PrewriteRequest):
        removes = all(
            tracks_collection(key, value) or (len(value) <= DEFINITION_BYTES_MAX and bool(defines_table(key)))
            for key, value in stored
        )
    else:
        removes = isinstance(request, kv.SequenceRequest) and request.claim is not None
    return Purpose.REMOVES if removes else Purpose.DRAINS if drains else Purpose.ADDS


def stored_pairs(request: object) -> list[tuple[bytes, bytes]]:
    """The (key, value) pairs that a write stores. For a sequence request, a prefix stands for the keys. The value is
    b"" unless the pair comes from a mutation."""
    match request:
        case kv.OnePhaseRequest() | kv.PrewriteRequest():
            return [(one.key, one.value) for one in request.mutations if one.op in _STORING_OPS]
        case kv.AtomicRequest() if request.op is not kv.AtomicOp.COMPARE_AND_SET or request.operand is not None:
            return [(request.key, b"")]
        case kv.SequenceRequest(claim=kv.Claim(marks=marks, line=line)):
            tickets = [(line.prefix, b"")] if line is not None and line.joins else []
            return [(mark.prefix, b"") for mark in marks if mark.op in _STORING_OPS] + tickets
        case kv.SequenceRequest():
            return [(request.prefix, b"")]
        case _:
            return []
