"""Actions of administrators during other faults: transfers of leaderships, and splits."""

from random import Random
from typing import TYPE_CHECKING, Final

from nokv.proto.control import TransferLeaderRequest
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId
from nokv.proto.region import Region
from nokv.proto.replication.region_changes import SplitRequest
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from tests.sim.faults.aim import cut_with_clients, leading
from tests.sim.faults.kinds import Undo, fault

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

REGIONS_MAX: Final = 14
"""Maximum number of regions. More regions would only make a run take longer."""
_WRITE: Final = ColumnFamily.WRITE


@fault("change")
def transfer_leader(cluster: Cluster, rng: Random) -> None:
    """An administrator transfers the leadership of a region, or of group 0."""
    _transfer(cluster, rng)


@fault("change")
def split(cluster: Cluster, rng: Random) -> None:
    """An administrator splits a region, either at an existing key or at a random one."""
    leaders = [(store_id, replica) for store_id, replica in leading(cluster) if replica.region_id != GROUP_ZERO]
    if not leaders or len({replica.region_id for _store_id, replica in leaders}) >= REGIONS_MAX:
        return
    store_id, replica = rng.choice(leaders)
    region = replica.region
    low, high = keys.encode_bounds(region.start, region.end)
    process = next(one for one in cluster.nodes[store_id].processes() if replica.region_id in one.core.host.replicas)
    if process.core.host.checkpoint.blocks_engine:
        return
    inside = sorted({keys.decode_key(key[: -keys.TS_BYTES]) for key, _ in process.core.engine.scan(_WRITE, low, high)})
    key = rng.choice(inside) if inside and rng.random() < 0.8 else region.start + bytes([rng.randrange(1, 255)])
    ask_split(cluster, store_id, region, key)


def ask_split(cluster: Cluster, store_id: int, region: Region, key: bytes) -> None:
    """Request a split from a region's leader."""
    cluster.trace.event(f"split r{region.id} at {key!r}")
    body = encode_body(SplitRequest(region.epoch, (key,)))
    cluster.tell(store_id, encode(Kind.SPLIT_REGION, 2, region.id, body, deadline_ms=1000))


@fault("change")
def transfer_cut(cluster: Cluster, rng: Random) -> Undo | None:
    """A leader transfers its leadership, and is cut off from the other stores at that moment. Some clients still reach
    the old leader."""
    store_id = _transfer(cluster, rng)
    return cut_with_clients(cluster, rng, store_id, deaf=rng.random() < 0.8) if store_id else None


def _transfer(cluster: Cluster, rng: Random) -> int:
    """Transfer some leadership. Returns the store of the old leader, or 0 if there is no leader."""
    leaders = leading(cluster)
    if not leaders:
        return 0
    store_id, replica = rng.choice(leaders)
    ask_transfer(cluster, store_id, replica.region_id, rng.choice([member.store_id for member in replica.region.peers]))
    return store_id


def ask_transfer(cluster: Cluster, store_id: int, region_id: int, target: int) -> None:
    """Request a transfer from a region's leader."""
    cluster.trace.event(f"transfer r{region_id} from n{store_id} to n{target}")
    body = encode_body(TransferLeaderRequest(StoreId(target)))
    cluster.tell(store_id, encode(Kind.TRANSFER_LEADER, 1, region_id, body, deadline_ms=1000))
