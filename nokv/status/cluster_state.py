"""What the manifest knows about the cluster, and its exchange with the status thread.

The manifest's Raft loop must not wait for the thread that formats text and serves HTTP. So the two share only
`StatusExchange`: each field has one writer, which replaces the whole value. This is atomic in Python, and the values
are immutable. A reader may see an old value, but never a half-changed one.
"""

from typing import Final

from msgspec import Struct

from nokv.proto.access import RoleUsage
from nokv.proto.control import RegionRoute, StatusReply, StoreHeartbeat, StoreInfo
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.placement.scheduling import MissingReplicas, RegionLoad
from nokv.proto.stats import ChildStatus, NodeSummary, Problem

CLUSTER_STATE_MS: Final = 500
"""Time between two updates of the state."""


class PeerNode(Struct, frozen=True):
    """Another store: its last heartbeat, when it arrived (boot clock, in ms), and how often the store has restarted."""

    heartbeat: StoreHeartbeat
    seen_ms: int
    restarts: int


class ClusterState(Struct, frozen=True):
    """The cluster as the manifest knows it at one moment.

    `made_ms` is that moment on the boot clock. `own` is this node's reply to a status request, with its regions.
    """

    made_ms: int
    cluster_id: ClusterId
    store_id: StoreId
    stores: tuple[StoreInfo, ...]
    routes: tuple[RegionRoute, ...]
    own: StatusReply
    peers: dict[StoreId, PeerNode]
    rtt_us: tuple[tuple[StoreId, int], ...]
    draining: bool
    loads: tuple[RegionLoad, ...] = ()
    """Load and size of this node's replicas. The loads of other nodes are in the heartbeats in `peers`."""
    blocked: tuple[StoreId, ...] = ()
    safepoint_ms: int = 0
    """Physical time of the garbage collection's safe point, in milliseconds since the epoch; 0: there is none yet."""
    oracle_steps_back: int = 0
    oracle_jumps: int = 0
    missing: tuple[MissingReplicas, ...] = ()
    """Why regions lack replicas. Only the control plane's leader knows this."""
    may_have_access_rights: bool = False
    """Whether access control is enabled, or the node does not know yet whether it is.

    In both cases, keys must not be shown to everybody.
    """
    roles: dict[str, RoleUsage] = {}
    """The usage of each access role that has limits, by the name of the role."""
    control_log_differs: bool = False
    """Whether the leader of group 0 contradicts entries that this node has committed."""
    leaving: tuple[StoreId, ...] = ()
    """The stores that are being decommissioned."""


class StatusExchange:
    """The values that the manifest's loop and the status thread exchange."""

    def __init__(self) -> None:
        # Written by the manifest's loop
        self.cluster: ClusterState | None = None

        # Written by the status thread
        self.summary: NodeSummary | None = None
        self.children: tuple[ChildStatus, ...] = ()
        self.problems: tuple[Problem, ...] = ()
