"""Decides which replicas must move when the number of workers has changed.

Moved data is copied, so as little as possible moves. With fewer workers, only the replicas of removed workers move.
With more workers, each worker gives up the replicas that exceed its share. Replicas that depend on each other stay
together.
"""

from collections.abc import Collection, Container, Mapping, Sequence

from msgspec import Struct

from nokv.manifest.catalog import CatalogEntry
from nokv.manifest.identity import StoreIdentity
from nokv.proto.ids import RegionId, WorkerId

Placement = Sequence[tuple[RegionId, WorkerId]]


class Progress(Struct, frozen=True):
    """Progress of a rehoming: regions moved, regions to move, and the copied data."""

    moved: int = 0
    regions: int = 0
    records: int = 0
    bytes: int = 0


def needs_rehoming(identity: StoreIdentity, entries: tuple[CatalogEntry, ...], workers: int) -> bool:
    """Whether replicas must move before a node can start with `workers`, or an interrupted rehoming must continue."""
    return identity.workers != workers or any(entry.exists and entry.worker_id >= workers for entry in entries)


def plan_moves(
    placement: Placement, workers: int, *, spread: bool, bundles: Sequence[Collection[RegionId]] = ()
) -> dict[RegionId, WorkerId]:
    """The replicas that must move, with their new workers.

    Args:
        placement: (region, its worker) in key order.
        workers: the new number of workers.
        spread: whether new workers get a share of the existing replicas.
        bundles: replicas of one worker that must stay together.
    """
    assert workers > 0
    by_worker: dict[WorkerId, list[RegionId]] = {WorkerId(index): [] for index in range(workers)}
    displaced: list[RegionId] = []
    for region_id, worker_id in placement:
        (by_worker[worker_id] if worker_id < workers else displaced).append(region_id)
    moves: dict[RegionId, WorkerId] = {}
    counts = {worker_id: len(regions) for worker_id, regions in by_worker.items()}
    bundled = {region_id for bundle in bundles for region_id in bundle}
    for bundle in bundles:
        if together := [region_id for region_id in displaced if region_id in bundle]:
            _assign(together, counts, moves)
    single = [region_id for region_id in displaced if region_id not in bundled]
    if spread:
        single += _surplus(by_worker, counts, len(placement), bundled)
    for region_id in single:
        _assign([region_id], counts, moves)
    return moves


def _assign(regions: Sequence[RegionId], counts: dict[WorkerId, int], moves: dict[RegionId, WorkerId]) -> None:
    """Assign all `regions` to the worker with the fewest replicas."""
    worker_id = min(counts, key=lambda one: (counts[one], one))
    counts[worker_id] += len(regions)
    moves.update(dict.fromkeys(regions, worker_id))


def _surplus(
    by_worker: Mapping[WorkerId, Sequence[RegionId]],
    counts: dict[WorkerId, int],
    total: int,
    bundled: Container[RegionId],
) -> list[RegionId]:
    """The replicas that exceed the share of their worker, spread evenly over the key range of each worker."""
    share, more = divmod(total, len(by_worker))
    moving: list[RegionId] = []
    for worker_id in sorted(by_worker, key=lambda one: (-counts[one], one)):
        quota = share + (more > 0)
        more -= more > 0
        free = [region_id for region_id in by_worker[worker_id] if region_id not in bundled]
        keeps = max(0, quota - (counts[worker_id] - len(free)))
        if len(free) <= keeps:
            continue
        staying = {at * len(free) // keeps for at in range(keeps)}
        leaving = [region_id for at, region_id in enumerate(free) if at not in staying]
        counts[worker_id] -= len(leaving)
        moving += leaving
    return moving
