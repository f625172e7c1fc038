"""Asks the cluster to create and place the regions of a restore before anything is written.

A region of the cluster that would get more data than the cluster wants in one region is divided into equal parts, as
few as possible. If a partition, a queue or a table fits into one region, no new boundary is placed inside it. The
preparation is only an optimisation: after an error, the restore uses the existing regions.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import groupby
from math import ceil
from typing import Final

import nokv
from nokv.backup.blocks import KEY, Pair, offsets_of, sizes_of
from nokv.proto.placement.scheduling import LOAD_HOLD_MS, LOAD_STARTS_MAX, PrepareLoadReply
from nokv.region.structures import StructureKind, structures_cut_by

SAMPLES_PER_REGION: Final = 64
"""Number of keys that are sampled as candidates for a boundary, for each region's worth of data."""
UNDIVIDED_SHARE: Final = 1.25
"""A region is divided only if it gets more than this multiple of the wanted size. Up to this multiple, the cluster
would not split the region either."""
ANNOUNCED_SHARE_MIN: Final = 0.5
"""A region that gets less than this share of the wanted size is not worth moving, so the restore does not announce it
to the cluster."""
PATIENCE_S: Final = 10.0
"""The restore begins when no further region has become ready for this long."""

Sample = tuple[bytes, float]
"""A key, and the amount of data from this key to the next sample, as a fraction of the wanted region size."""


@asynccontextmanager
async def prepared_regions(db: nokv.AsyncClient, blocks: Iterable[Sequence[Pair]]) -> AsyncIterator[None]:
    """Prepare the regions for `blocks`, which are in key order, and keep them from being merged until the exit."""
    starts: list[bytes] = []
    with suppress(nokv.NokvError):
        sizes = await db.cluster.prepare_load()
        if sizes.region_bytes:
            boundaries = [route.region.start for route in await db.cluster.regions()]
            starts = await asyncio.to_thread(region_starts, blocks, boundaries, sizes)
        if starts:
            await db.cluster.prepare_load(*starts, patience=PATIENCE_S)
    renewal = asyncio.create_task(_renew(db, starts))
    try:
        yield
    finally:
        renewal.cancel()
        await asyncio.wait((renewal,))


async def _renew(db: nokv.AsyncClient, starts: Sequence[bytes]) -> None:
    while starts:
        await asyncio.sleep(LOAD_HOLD_MS / 1000 / 4)
        with suppress(nokv.NokvError):
            await db.cluster.prepare_load(*starts)


def region_starts(
    blocks: Iterable[Sequence[Pair]], boundaries: Sequence[bytes], sizes: PrepareLoadReply
) -> list[bytes]:
    """The start keys of the regions that `blocks` will fill. `boundaries` has the start keys of the existing regions,
    in key order."""
    starts: list[bytes] = []
    samples = _samples(blocks, boundaries, sizes)
    for after, inside in groupby(samples, key=lambda sample: bisect_right(boundaries, sample[0])):
        starts += _between_structures(_divide(boundaries[after - 1], list(inside)), sizes.structure_regions)
    return starts[:: ceil(len(starts) / LOAD_STARTS_MAX) or 1]


def _between_structures(starts: Sequence[bytes], structure_regions: int) -> list[bytes]:
    """Move new boundaries so that they do not cut a structure (a partition, queue or table). A boundary moves to the
    start of the largest structure that contains it and can stay in one region. `starts` has the start of an existing
    region, followed by its new boundaries."""
    cuts = Counter(one for key in starts[1:] for one in structures_cut_by(key) if one.start >= starts[0])
    whole = {one for one, count in cuts.items() if count < structure_regions + (one.kind is StructureKind.PARTITION)}
    return sorted({next((one.start for one in structures_cut_by(key) if one in whole), key) for key in starts})


def region_end(boundaries: Sequence[bytes], key: bytes) -> bytes:
    """The end of the region that contains a key; b"" for the last region."""
    after = bisect_right(boundaries, key)
    return boundaries[after] if after < len(boundaries) else b""


def _samples(
    blocks: Iterable[Sequence[Pair]], boundaries: Sequence[bytes], sizes: PrepareLoadReply
) -> Iterator[Sample]:
    """Samples of the pairs. A sample ends with its region, or with the pair that reaches a limit."""
    keys_max = sizes.region_keys // SAMPLES_PER_REGION
    bytes_max = sizes.region_bytes // SAMPLES_PER_REGION
    first = b""
    keys = 0
    key_bytes = 0
    size_bytes = 0
    for block in blocks:
        offsets = offsets_of(sizes_of(block))
        at = 0
        while at < len(block):
            if not keys:
                first = block[at][0]
            end = region_end(boundaries, first)
            stop = min(
                bisect_left(block, end, at, key=KEY) if end else len(block),
                bisect_left(offsets, offsets[at] + bytes_max - size_bytes, at),
                at + keys_max - keys,
            )
            stop = max(stop, at if keys else at + 1)
            keys += stop - at
            key_bytes += sum(map(len, map(KEY, block[at:stop])))
            size_bytes += offsets[stop] - offsets[at]
            if stop < len(block):
                yield first, sizes.share_of(keys, key_bytes, size_bytes - key_bytes)
                keys = key_bytes = size_bytes = 0
            at = stop
    if keys:
        yield first, sizes.share_of(keys, key_bytes, size_bytes - key_bytes)


def _divide(start: bytes, samples: Sequence[Sample]) -> list[bytes]:
    """The start keys of the parts of the region that begins at `start`."""
    total = sum(share for _key, share in samples)
    if total <= UNDIVIDED_SHARE:
        return [start] if total >= ANNOUNCED_SHARE_MIN else []
    starts = [start]
    filled = 0.0
    part = total / ceil(total)
    for key, share in samples:
        if filled + share / 2 >= len(starts) * part and key != samples[0][0]:
            starts.append(key)
        filled += share
    return starts
