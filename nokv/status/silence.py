"""Decides what a node may conclude when the heartbeats of other nodes stop. The node may be cut off itself, and must
then not report the others as down.

- A silent node whose peer port is closed is down.
- Another silent node is down only if this node has heard a majority of the control plane since that silence began. The
  conclusion stays unconfirmed, because the link between the two nodes may be all that has failed.
- This node is cut off if its first router is down, or if it hears no such majority now.
"""

from collections.abc import Container, Set

from nokv.proto.ids import StoreId
from nokv.proto.vitals import SILENT_MS
from nokv.status.answers import CUT_OFF, Unasked, Unconfirmed
from nokv.status.cluster_state import ClusterState
from nokv.status.health import has_quorum


def silent_stores(cluster: ClusterState, now_ms: int, closed: Container[StoreId] = ()) -> dict[StoreId, str]:
    """The stores without a recent heartbeat, each with a reason as in `Answers`.

    `closed` has the stores whose peer ports are closed.
    """
    own = cluster.own.node
    seen_ms = {store_id: peer.seen_ms for store_id, peer in cluster.peers.items()}
    heard = {store_id for store_id, at_ms in seen_ms.items() if now_ms - at_ms < SILENT_MS} | {cluster.store_id}
    silent = [store.id for store in cluster.stores if store.id not in heard]
    cut_off = _cut_off(cluster, heard, [store_id for store_id in silent if store_id not in closed])

    reasons: dict[StoreId, str] = {}
    for store_id in silent:
        last_ms = seen_ms.get(store_id, cluster.made_ms - own.uptime_ms)
        reason = f"silent for {(now_ms - last_ms) / 1000:.0f} s" if store_id in seen_ms else "no heartbeat so far"
        witnesses = {one for one in heard if one == cluster.store_id or seen_ms[one] >= last_ms + SILENT_MS}
        if store_id in closed:
            reasons[store_id] = reason
        elif cut_off is not None:
            reasons[store_id] = cut_off
        elif _is_majority(cluster, witnesses):
            reasons[store_id] = Unconfirmed(reason)
        else:
            reasons[store_id] = Unasked(reason, "wait a few seconds")
    return reasons


def _cut_off(cluster: ClusterState, heard: Set[StoreId], unexplained: list[StoreId]) -> Unasked | None:
    own = cluster.own.node
    if not (own.router_pids or (own.router_pid,))[0]:
        remedy = "the node starts a router that has ended; if this lasts, read its log, or restart this node"
        return Unasked("this node is cut off: its router does not answer", remedy, CUT_OFF)
    if _is_majority(cluster, heard):
        return None
    nodes = f"node{'s' if len(unexplained) > 1 else ''} {', '.join(map(str, unexplained))}"
    remedy = f"after a start, wait a few seconds; then run nokv-node status on another machine, and check {nodes}"
    return Unasked(f"this node is cut off: it receives no heartbeats from {nodes}", remedy, CUT_OFF)


def _is_majority(cluster: ClusterState, store_ids: Set[StoreId]) -> bool:
    layout = cluster.own.layout
    return 2 * len(store_ids) > len(cluster.stores) if layout is None else has_quorum(layout.group_zero, store_ids)
