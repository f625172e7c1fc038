"""Merges of regions, during other faults."""

from random import Random
from typing import TYPE_CHECKING

from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO
from nokv.proto.replication.region_changes import MergeRequest
from nokv.region.merge import touches
from tests.sim.faults.aim import cut_with_clients, leading
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

DEADLINE_MS = 5000
"""How long the leader of the source region may wait for the other stores."""
FREEZE_US_MAX = 60 * MS
"""Without other faults, the source region is frozen within about this time after the request."""


@fault("change")
def merge(cluster: Cluster, rng: Random) -> None:
    """An administrator merges a region into a neighbour in the same worker."""
    _merge(cluster, rng)


@fault("change")
def merge_cut(cluster: Cluster, rng: Random) -> Undo | None:
    """A store that leads the target of a merge is cut off from the other stores during the merge."""
    store_id = _merge(cluster, rng)
    if not store_id:
        return None
    mended: list[bool] = []
    mends: list[Undo] = []

    def cut() -> None:
        if not mended:
            mends.append(cut_with_clients(cluster, rng, store_id, deaf=rng.random() < 0.3))

    def repair() -> None:
        mended.append(True)
        for one in mends:
            one()

    cluster.loop.after(rng.randrange(FREEZE_US_MAX), cut)
    return repair


def _merge(cluster: Cluster, rng: Random) -> int:
    """Merge some region. Returns the store that leads the target region, or 0 if no merge is possible."""
    leaders = leading(cluster)
    pairs = []
    for store_id, replica in leaders:
        if replica.region_id == GROUP_ZERO:
            continue
        process = next(
            one for one in cluster.nodes[store_id].processes() if replica.region_id in one.core.host.replicas
        )
        beside = sorted(process.core.host.replicas.items())
        pairs += [(store_id, replica, other) for _id, other in beside if touches(replica.region, other.region)]
    if not pairs:
        return 0
    store_id, source, target = rng.choice(pairs)
    cluster.trace.event(f"merge r{source.region_id} into r{target.region_id}")
    body = encode_body(MergeRequest(source.region.epoch, target.region_id, target.region.epoch))
    cluster.tell(store_id, encode(Kind.MERGE_REGION, 3, source.region_id, body, deadline_ms=DEADLINE_MS))
    return next((store_id for store_id, replica in leaders if replica.region_id == target.region_id), 0)
