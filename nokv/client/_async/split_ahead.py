"""Lets a stream of ascending keys continue in a new, empty region whenever it has filled a region.

The cluster would split a full region by itself, but must then copy half of it to another worker or node. Moving an
empty region costs almost nothing. The loader and `nokv import` call `before_writing` for each batch.

- Keys that do not ascend cause no split here. The total size of the load is unknown, so an early split might be
  unnecessary. The cluster splits these regions when they are full.
- A new region begins at the start of a table, a partition or a queue, unless this structure is too large for one region
  (`RegionFill.boundary_before`).
- The preparation is only an optimisation. Its errors are logged, and the stream waits only briefly.
"""

from collections.abc import Collection
from typing import Final

from nokv.client._async.admin.cluster import AsyncCluster
from nokv.client.deadline import deadline
from nokv.client.errors import NokvError
from nokv.client.routing.region_fill import RegionFill
from nokv.client.routing.retry import net_log
from nokv.proto.placement.scheduling import PrepareLoadReply

SMALL_BYTES: Final = 256 << 10
"""A load of at most this size does not call `prepare_load`."""
ASK_AGAIN_BYTES: Final = 64 << 20
"""After this many bytes, the size of regions is requested again: the previous request may have failed, or the settings
may have changed."""
WAIT_S: Final = 1.5
"""Longest wait for a new region. It suffices for the split and for the move of one replica. Further replicas move while
the region is written."""
REQUEST_S: Final = 3.0
"""Time limit of a request, in case group 0 has no leader."""


class SplitAhead:
    """Follows the batches of one load."""

    def __init__(self, cluster: AsyncCluster) -> None:
        self._cluster = cluster
        self._sizes = PrepareLoadReply()
        self._bytes_until_asking = SMALL_BYTES
        self._fill = RegionFill()

    async def before_writing(self, keys: Collection[bytes], size_bytes: int) -> None:
        """Begin a new region if this batch does not fit into the current region. `size_bytes` counts keys and
        values."""
        first_key = min(keys)
        self._fill.follow(first_key, max(keys))
        self._bytes_until_asking -= size_bytes
        try:
            if self._bytes_until_asking < 0:
                self._bytes_until_asking = ASK_AGAIN_BYTES
                with deadline(REQUEST_S):
                    self._sizes = await self._cluster.prepare_load()
            key_bytes = sum(map(len, keys))
            share = self._sizes.share_of(len(keys), key_bytes, size_bytes - key_bytes)
            if self._fill.is_full(share):
                await self._begin_region(first_key, share)
        except NokvError as error:
            net_log.info("the load continues without a prepared region: %s", error)
            self._fill.forget_before(None)
            return
        self._fill.add(first_key, share)

    async def _begin_region(self, key: bytes, next_share: float) -> None:
        """Have a region begin at or before `key`, unless the load has passed another boundary meanwhile."""
        with deadline(REQUEST_S):
            starts = [route.region.start for route in await self._cluster.regions()]
        self._fill.forget_before(last := max((start for start in starts if start <= key), default=b""))
        if boundary := self._fill.boundary_before(key, last, next_share, self._sizes.structure_regions):
            self._fill.forget_before(boundary)
            with deadline(WAIT_S + REQUEST_S):
                self._sizes = await self._cluster.prepare_load(boundary, patience=WAIT_S)
