"""Estimates how far a load of ascending keys has filled a region, and chooses where the next region begins.
`_async/split_ahead.py` explains the rules and sends the requests."""

from collections import deque
from typing import NamedTuple

from nokv.region.structures import StructureKind, structures_cut_by


class _Batch(NamedTuple):
    first_key: bytes
    share: float
    """The share of a region that the batch fills."""


class RegionFill:
    """The ascending batches of a load since the last known boundary."""

    def __init__(self) -> None:
        self._last_key = b""
        self._batches: deque[_Batch] = deque()
        self._share = 0.0
        """The sum of the shares of `_batches`."""

    def follow(self, first_key: bytes, last_key: bytes) -> None:
        """Record the keys of the next batch. The count begins again unless they ascend."""
        if first_key < self._last_key:
            self.forget_before(None)
        self._last_key = last_key

    def add(self, first_key: bytes, share: float) -> None:
        """Count a batch that fills this share of a region. The share is 0 if the size of regions is not known."""
        if share:
            self._batches.append(_Batch(first_key, share))
            self._share += share

    def is_full(self, next_share: float) -> bool:
        """Whether the next batch does not fit into the region."""
        return bool(self._batches) and self._share + next_share > 1

    def boundary_before(self, key: bytes, last_boundary: bytes, next_share: float, structure_regions: int) -> bytes:
        """The key at which a new region should begin for the next batch, whose first key is `key`.

        Returns b"" if the region is not full. A region that one structure fills (a table, partition or queue) may grow
        to `structure_regions` times the usual size.
        """
        if not self.is_full(next_share):
            return b""
        for structure in structures_cut_by(key):
            if structure.start > self._batches[0].first_key:
                return structure.start
            is_kept = structure.kind is StructureKind.PARTITION or structure.start >= last_boundary
            if is_kept and self._share + next_share <= structure_regions:
                return b""
        return key

    def forget_before(self, boundary: bytes | None) -> None:
        """Forget the batches that begin before `boundary`, or all batches if `boundary` is None."""
        while self._batches and (boundary is None or self._batches[0].first_key < boundary):
            self._batches.popleft()
        self._share = sum(batch.share for batch in self._batches)
