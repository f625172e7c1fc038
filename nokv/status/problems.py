"""Detects problems from the status files of this node. The node reports those that last for a while.

Operators would soon ignore a report that changed with every restart and every election. So a problem is reported only
after it has lasted for the settling time of its kind (SETTLE_MS), and then until it is gone. `nokv.status.health`
combines the reports of all nodes.

To report another problem, make a `proto.stats.Problem` and pass it on:

- In the manifest: call `NodeStatusBoard.set_problems("name of the part", problems)` whenever they change.
- In a worker: write the observation into its status file (process_status.py) and evaluate it here, in `_problems`.

The problem then appears in `nokv-node status` (exit code 3), `nokv-node top`, the status page and `/readyz?verbose`.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from nokv.proto.control import RegionRoute, StoreInfo
from nokv.proto.ids import StoreId
from nokv.proto.region import PeerRole
from nokv.proto.stats import SERVING, Problem
from nokv.status.cluster_state import ClusterState
from nokv.status.node_monitor import NodeMonitor
from nokv.status.process_status import DialFault

UNREACHABLE: Final = "unreachable"
"""No connections are accepted at the address of a store, so its replicas fall behind."""
REFUSES: Final = "refuses-connections"
"""Connections are accepted at the address of a store, but the handshake fails."""
UNHEARD: Final = "unheard"
"""A store receives nothing from others although it has connections to them. The store itself reports this."""
LAGGING: Final = "lagging"
"""Replicas of a store do not keep up with their leaders."""
MISSING: Final = "missing-copies"
"""Regions have fewer replicas than configured."""

CAUSED_BY_NODE_DOWN: Final = frozenset({UNREACHABLE, LAGGING})
"""Problems that a store always has when its node is down. In that case the health shows only that the node is down."""

SETTLE_MS: Final = {UNREACHABLE: 5_000, REFUSES: 5_000, UNHEARD: 5_000, LAGGING: 0, MISSING: 120_000}
"""How long each kind must last until it is reported. A worker reports lagging replicas only after a while, so they
need no further time. The cluster adds missing replicas by itself, starting 30 s after the last change of a region."""
SILENT_MS: Final = 15_000
"""A store that accepts connections but has sent nothing for this long cannot reach this store. Stores send a heartbeat
each second."""

Key = tuple[str, StoreId]


class ProblemDetector:
    """Detects problems and remembers since when they last. Times are milliseconds of the boot clock."""

    def __init__(self) -> None:
        self._since_ms: dict[Key, int] = {}
        self._silent_since_ms: dict[StoreId, int] = {}
        self._counted_input: tuple[Sequence[RegionRoute], int] = ((), 0)
        self._counted = 0

    def detect(self, monitor: NodeMonitor, cluster: ClusterState, replicas: int) -> tuple[Problem, ...]:
        """The problems to report now. `replicas`: the configured number of replicas of a region; 0: any number."""
        found = {(problem.kind, problem.store_id): problem for problem in self._problems(monitor, cluster, replicas)}
        now_ms = monitor.now_ms
        self._since_ms = {key: self._since_ms.get(key, now_ms) for key in found}
        return tuple(
            problem for key, problem in found.items() if now_ms - self._since_ms[key] >= SETTLE_MS[problem.kind]
        )

    def _problems(self, monitor: NodeMonitor, cluster: ClusterState, replicas: int) -> Iterator[Problem]:
        """The current problems, at most one of each kind for each store."""
        dials = [status.dials for name, status in monitor.statuses().items() if monitor.state_of(name)[0] in SERVING]
        stores = {info.id: info for info in cluster.stores}
        for store_id, info in sorted(stores.items()):
            faults = [one.reasons[store_id] for one in dials if store_id in one.reasons]
            if faults:
                yield _unreachable(info, min(faults, key=tuple(DialFault).index))
        silent = self._silent_stores(monitor, cluster)
        if silent:
            yield _unheard(stores[cluster.store_id], silent)
        for store_id in sorted({lag.store_id for one in dials for lag in one.lags}):
            lags = [lag for one in dials for lag in one.lags if lag.store_id == store_id]
            yield _lagging(store_id, sum(lag.replicas for lag in lags), max(lag.entries_max for lag in lags))
        missing = self._missing_replicas(cluster, replicas)
        if missing:
            yield _missing(missing, replicas)

    def _silent_stores(self, monitor: NodeMonitor, cluster: ClusterState) -> list[StoreId]:
        """Stores that accept connections of this manifest, but have sent nothing for SILENT_MS."""
        status = monitor.status("manifest")
        if status is None or cluster.store_id not in {info.id for info in cluster.stores}:
            return []
        now_ms = monitor.now_ms
        since_ms = {store_id: self._silent_since_ms.get(store_id, now_ms) for store_id in status.dials.connected}
        for store_id, peer in cluster.peers.items():
            if store_id in since_ms:
                since_ms[store_id] = max(since_ms[store_id], peer.seen_ms)
        self._silent_since_ms = since_ms
        return sorted(store_id for store_id, at_ms in since_ms.items() if now_ms - at_ms >= SILENT_MS)

    def _missing_replicas(self, cluster: ClusterState, replicas: int) -> int:
        """Number of regions with too few voters. Only the control plane's leader counts them."""
        if not replicas or cluster.own.node.control_role != "leader":
            return 0
        wanted = _voters_wanted(len(cluster.stores), replicas)
        routes, wanted_before = self._counted_input
        # Counting many regions takes time, so the result is cached.
        if routes is not cluster.routes or wanted != wanted_before:
            self._counted_input = cluster.routes, wanted
            self._counted = sum(_voters(route) < wanted for route in cluster.routes)
        return self._counted


def _voters_wanted(stores: int, replicas: int) -> int:
    """The number of voters that a region can have with this number of stores. With fewer stores than `replicas`, the
    result is rounded down to an odd number."""
    return replicas if stores >= replicas else stores - 1 + stores % 2


def _voters(route: RegionRoute) -> int:
    return sum(peer.role is PeerRole.VOTER for peer in route.region.peers)


# ---- messages -------------------------------------------------------------------------------------------------------


_ADDRESS: Final = "restart store {id} with the --peer-advertise HOST:PORT at which the others reach it"
_REMEDIES: Final = {
    DialFault.BAD_ADDRESS: _ADDRESS,
    DialFault.NO_NAME: f"have the other nodes look the name up (DNS, /etc/hosts), or {_ADDRESS}",
    DialFault.NO_ANSWER: f"open the port in firewalls, or {_ADDRESS}",
    DialFault.NO_HANDSHAKE: f"{_ADDRESS}; if its key is new, put it into the topology file of all nodes",
    DialFault.ONE_SIDED_CURVE: "start all nodes with --curve-dir and a topology file with their keys, or none",
    DialFault.KEY_REFUSED: "list the keys of all nodes in the file peers.allow of store {id}",
}


def _unreachable(store: StoreInfo, fault: DialFault) -> Problem:
    cause = f"store {store.id} cannot be reached at {store.peer_addr}: {fault.value}"
    answers = fault in (DialFault.ONE_SIDED_CURVE, DialFault.KEY_REFUSED, DialFault.NO_HANDSHAKE)
    return Problem(REFUSES if answers else UNREACHABLE, cause, _REMEDIES[fault].format(id=store.id), store.id)


def _unheard(own: StoreInfo, silent: Sequence[StoreId]) -> Problem:
    others = ", ".join(map(str, silent))
    cause = f"nothing arrives at store {own.id} from store {others}, though a connection to it is open"
    remedy = f"if store {others} runs, have it reach {own.peer_addr}, or {_ADDRESS.format(id=own.id)}"
    return Problem(UNHEARD, cause, remedy, own.id, tuple(silent))


def _lagging(store_id: StoreId, replicas: int, entries: int) -> Problem:
    regions = f"{replicas} region{'s' if replicas > 1 else ''}"
    cause = f"store {store_id} has not kept up with the writes of {regions}: up to {entries:,} log entries are missing"
    remedy = f"they catch up by themselves if store {store_id} can be reached and its disk keeps up: nokv-node top"
    return Problem(LAGGING, cause, remedy, store_id)


def _missing(regions: int, replicas: int) -> Problem:
    cause = f"{regions} region{'s have' if regions > 1 else ' has'} fewer than {replicas} replicas"
    remedy = "the cluster adds them by itself where stores have room; nokv-node scheduler shows what is under way"
    return Problem(MISSING, cause, remedy)
