"""Stores that join and leave the cluster during other faults."""

from random import Random
from typing import TYPE_CHECKING, Final

from nokv.manifest.core import ManifestCore
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId
from nokv.proto.stores import DecommissionRequest, JoinRequest, StoreInfo
from nokv.storage.datadir import NONCE_BYTES, JoinRecord
from tests.sim.faults.aim import leading
from tests.sim.faults.kinds import fault
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

JOINED_MAX: Final = 2
"""Maximum number of stores that join in one run. One store can leave while another store becomes a voter."""
ASK_US: Final = 200 * MS
"""Time between two requests of a joining node."""
ASKS_MAX: Final = 50


@fault("change")
def join(cluster: Cluster, _rng: Random) -> None:
    """A node requests to join, and repeats the request with the same nonce. The node starts when group 0 has registered
    it.

    A node that has given up uses the same nonce the next time, because the old request may still be carried out.
    """
    if len(cluster.joined) < JOINED_MAX and not cluster.joining:
        add_store(cluster, StoreId(cluster.options.stores + len(cluster.joined) + 1))


def add_store(cluster: Cluster, store_id: StoreId) -> None:
    """Let a node request to join with this store id."""
    info = StoreInfo(store_id, f"c{store_id}:1", f"p{store_id}:1")
    request = JoinRequest(info, Random(f"nonce {store_id}").randbytes(NONCE_BYTES), known_format=NEWEST_FORMAT)
    cluster.joining = True
    cluster.addresses[info.client_addr] = int(store_id)  # clients learn the address of the store before it has started
    _ask(cluster, request, ASKS_MAX)


def _ask(cluster: Cluster, request: JoinRequest, asks: int) -> None:
    """Send the request until the node is registered. The response to the request may be lost, so the function checks
    the state of all manifests."""
    for store_id in cluster.stores():
        for process in cluster.nodes[store_id].processes():
            core = process.core
            if isinstance(core, ManifestCore) and core.machine.state.store(request.store.id) is not None:
                cluster.trace.event(f"n{request.store.id} has joined")
                state, replica = core.machine.state, core.machine.region
                cluster.join(JoinRecord(request.nonce, core.cluster_id, request.store.id, state.stores(), replica))
                cluster.joining = False
                return
    if not asks:
        cluster.joining = False
        return
    _tell_leader(cluster, Kind.JOIN, encode_body(request))
    cluster.loop.after(ASK_US, _ask, cluster, request, asks - 1)


@fault("change")
def leave(cluster: Cluster, rng: Random) -> None:
    """An administrator removes a store that has joined, or cancels the removal."""
    if cluster.joined:
        store_id = StoreId(rng.choice(cluster.joined))
        cancel = rng.random() < 0.2
        cluster.trace.event(f"n{store_id} is to {'stay' if cancel else 'leave'}")
        _tell_leader(cluster, Kind.DECOMMISSION, encode_body(DecommissionRequest(store_id, cancel, forced=True)))


def _tell_leader(cluster: Cluster, kind: Kind, body: bytes) -> None:
    for store_id, replica in leading(cluster):
        if replica.region_id == GROUP_ZERO:
            cluster.tell(store_id, encode(kind, 4, GROUP_ZERO, body, deadline_ms=1000))
