"""What a commit changes and depends on, and how it is divided into requests."""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import Struct

from nokv.proto.kv import SPANS_MAX, Condition, Mutation, MutationOp, Span

BATCH_KEYS_MAX: Final = 1024
"""The most keys in one prewrite, commit or rollback request."""
BATCH_BYTES_MAX: Final = 1 << 20
"""The most bytes in one prewrite, commit or rollback request."""
WINDOW_BATCHES: Final = 8
WINDOW_KEYS_MAX: Final = WINDOW_BATCHES * BATCH_KEYS_MAX
"""The most batches and keys that a commit has in flight. A worker would not admit more at once."""

_TTL: Final = attrgetter("ttl_ms")


def range_with(ranges: Sequence[tuple[bytes, bytes]], key: bytes) -> tuple[bytes, bytes] | None:
    """The range that contains the key. REQUIRES: the ranges are disjoint and in key order."""
    at = bisect_right(ranges, key, key=lambda one: one[0]) - 1
    return ranges[at] if at >= 0 and (not ranges[at][1] or key < ranges[at][1]) else None


class ReadSpans(NamedTuple):
    """The reads that a commit refreshes."""

    spans: tuple[Span, ...]
    """Disjoint, in key order."""
    fits_entry: bool
    """Whether one log entry can probably refresh all of them."""
    wide: Sequence[tuple[bytes, bytes]] = ()
    """The ranges of widened reads, which `with_wide` has yet to add to `spans`."""

    def ranges(self) -> list[tuple[bytes, bytes]]:
        """The ranges that were read, without the single keys."""
        return [(start, end) for start, end in self.spans if end is not None]

    def with_keys(self, keys: Collection[bytes]) -> ReadSpans:
        """A copy that also includes these keys."""
        if not keys:
            return self
        ranges = self.ranges()
        spans = dict(self.spans) | {key: None for key in keys if not ranges or range_with(ranges, key) is None}
        return ReadSpans(tuple(sorted(spans.items())), self.fits_entry and len(spans) <= SPANS_MAX, self.wide)


NO_READS: Final = ReadSpans((), True)


class WriteContent(Struct, frozen=True):
    """Mutations that take effect together or not at all, and what they depend on."""

    mutations: Sequence[Mutation]
    """One or more mutations, each with a different key. Updates come first, in key order. The first key is the
    *primary*."""
    conditions: Sequence[Condition] = ()
    """The conditions are checked either at the snapshot or at the commit. Between these two moments, only the keys in
    `mutations` and `reads` are protected from changes."""
    reads: ReadSpans = NO_READS
    """Keys and ranges that must not change between the snapshot and the commit."""
    stable: Sequence[Condition] = ()
    """Keys that seldom change, with the values that they must have at the commit. A write with a snapshot must have
    read these keys at its snapshot."""

    @property
    def size_bytes(self) -> int:
        """The bytes of all keys and values."""
        total = 0
        for mutation in self.mutations:
            total += len(mutation.key) + len(mutation.value)
        return total

    @property
    def updates(self) -> list[bytes]:
        """The keys of the atomic operations."""
        keys = []
        for mutation in self.mutations:
            if mutation.op is not MutationOp.UPDATE:
                break
            keys.append(mutation.key)
        return keys

    @property
    def conflicting_keys(self) -> Collection[bytes]:
        """The keys to reserve after a conflict. Keys of updates are left out, so that updates do not wait for each
        other."""
        return {mutation.key: None for mutation in self.mutations if mutation.op is not MutationOp.UPDATE}

    @property
    def has_ttl(self) -> bool:
        """Whether a value expires. Its lifetime counts from the commit timestamp, which must therefore be recent."""
        return any(map(_TTL, self.mutations))


def chunks_of(
    mutations: Iterable[Mutation], keys_max: int, bytes_max: int = BATCH_BYTES_MAX
) -> Iterator[list[Mutation]]:
    """Divide mutations into as few parts as possible that each fit into one request."""
    chunk: list[Mutation] = []
    chunk_bytes = 0
    for mutation in mutations:
        size_bytes = len(mutation.key) + len(mutation.value)
        if chunk and (len(chunk) == keys_max or chunk_bytes + size_bytes > bytes_max):
            yield chunk
            chunk = []
            chunk_bytes = 0
        chunk.append(mutation)
        chunk_bytes += size_bytes
    yield chunk
