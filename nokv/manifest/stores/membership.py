"""Keeps this node's list of stores up to date, and ends the node when its own store has left the cluster.

Stores join and leave while all nodes run, and every node follows the registry. A store that was removed while it was
down does not know about its removal. So other stores answer its heartbeats with STORE_REMOVED. They send the same
message to a store that has lost its data, and to a node that runs on a cloned or outdated disk (a *refused run*, see
runs.py).

- Router, workers and this process always have the same list of stores.
- A store ends only if group 0 allows it. The store learns this from its own replica or from another store. The
  exception is a store that has just founded a cluster that exists already (founders.py).
- The process ends only after it has durably recorded that the store has left.
"""

from typing import Final

from msgspec import structs

from nokv.control.replicated.state import ControlState
from nokv.manifest.heartbeat_parts import HeartbeatPart
from nokv.manifest.identity import LostDataError, OutdatedDataError, retire
from nokv.manifest.processes import Processes
from nokv.manifest.stores.addresses import Addresses
from nokv.manifest.stores.founders import Founders
from nokv.manifest.stores.lifecycle import StoreLifecycle
from nokv.manifest.stores.runs import RefusedRun, Runs
from nokv.proto.control import StoreHeartbeat, StoreInfo, Stores
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId
from nokv.proto.stats import Problem
from nokv.proto.stores import StoreRemoved
from nokv.storage.engine import Engine
from nokv.workers.base.effects import Effects

EXTRA_STORE_MS: Final = 10_000
"""How long a connection to a store that is not in the registry stays open after its last heartbeat."""
ALIAS_STEP: Final = 1 << 54
"""A node on a cloned or outdated disk has the same store id as the valid node (runs.py). It gets an alias id, so that
this node can connect to both. The alias is the store id plus a multiple of this value. No store has such a high id."""
LAST_VOTE_MS: Final = 3000
"""How long a store keeps running after it has lost its vote. If the other voters crash before they have stored that the
demotion is committed, they need this store's vote again. They store the commit index only with the next log entry, so
this time allows for one more entry, such as a window of the oracle."""


class StoreMembership:
    """The stores that this node knows. Times are monotonic milliseconds."""

    def __init__(
        self,
        own: StoreId,
        state: ControlState,
        lifecycle: StoreLifecycle,
        processes: Processes,
        engine: Engine,
        addresses: Addresses,
        runs: Runs,
        founders: Founders,
    ) -> None:
        self._own: Final = own
        self._state: Final = state
        self._lifecycle: Final = lifecycle
        self._processes: Final = processes
        self._engine: Final = engine
        self._addresses: Final = addresses
        self._runs: Final = runs
        self._founders: Final = founders
        self._first: Final = processes.stores
        """The stores to use while the registry is empty, before the first snapshot of group 0."""
        # The first message to the router must already contain the stores that may connect.
        processes.nonces, processes.runs = state.nonces(), runs.accepted()

        self._extra_stores: dict[StoreId, tuple[StoreInfo, int]] = {}
        """Stores that are not in the registry and have sent a heartbeat, and until when they stay connected."""
        self._can_end_since_ms = 0
        self._must_end = False
        self.retired = False
        """Whether the engine contains the record that this store has left."""

    def update(self, effects: Effects, now_ms: int) -> bool:
        """Follow the registry, and tell workers and router what has changed. Returns whether `reachable` has
        changed."""
        extra_stores = {id_: (info, until) for id_, (info, until) in self._extra_stores.items() if until > now_ms}
        changed = extra_stores.keys() != self._extra_stores.keys()
        self._extra_stores = extra_stores
        processes = self._processes
        stores = self._addresses.choose(self._state.stores() or self._first, now_ms)
        removed_store_keys = self._state.removed_store_keys()
        nonces = self._founders.nonces()
        if (stores, removed_store_keys, nonces) != (processes.stores, processes.removed_store_keys, processes.nonces):
            processes.removed_store_keys = removed_store_keys
            processes.nonces = nonces
            processes.push_stores(stores, effects)
            changed = True
        self._runs.update_registry(self._state.runs(), now_ms)
        runs = self._runs.accepted()
        copied_runs = tuple(run.at.start.token for run in self._runs.refused(now_ms))
        if (runs, copied_runs) != (processes.runs, processes.copied_runs):
            processes.runs = runs
            processes.copied_runs = copied_runs
            processes.push_routing(effects)
        return changed

    def reachable(self) -> Stores:
        """All stores to which this process must be able to send messages."""
        stores = self._processes.stores
        extra_stores = tuple(info for _id, (info, _until) in sorted(self._extra_stores.items()))
        return Stores((*stores, *extra_stores), self._processes.blocked)

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        return HeartbeatPart(founding=self._founders.report(self._processes.stores, now_ms))

    def received_from(self, store: StoreInfo, effects: Effects, now_ms: int) -> bool:
        """Handle a heartbeat of a store. Returns whether a new connection is needed to answer it.

        If the sender has left the cluster, this node tells it so. A sender that this node's registry does not list yet
        gets a connection too. The sender may be the leader of group 0. If this node could not answer that leader, it
        would never receive the registry that lists the leader.
        """
        gone = self._lifecycle.is_gone(store.id)
        if not gone and any(info.id == store.id for info in self._processes.stores):
            return False
        new = store.id not in self._extra_stores
        self._extra_stores[store.id] = (store, now_ms + EXTRA_STORE_MS)
        if gone:
            effects.to_store(store.id, encode(Kind.STORE_REMOVED, 0, GROUP_ZERO, encode_body(StoreRemoved(store.id))))
        return new

    def received_from_refused(self, heartbeat: StoreHeartbeat, effects: Effects, now_ms: int) -> bool:
        """Handle a heartbeat of a store whose other messages the router refuses, because it has left or has lost its
        data."""
        store_id = heartbeat.store.id
        record = self._state.store_record(heartbeat.store.id)
        if record is None:
            # Let `founders` check the sender again, because a valid store may have joined with an id that was refused
            # before.
            self._founders.is_foreign(heartbeat, now_ms)
            return False
        if record.last is not None:
            return self.received_from(record.last, effects, now_ms)
        # The store has not left, so the sender has lost its data and was founded again with the same store id.
        if heartbeat.nonce and record.nonce not in (b"", heartbeat.nonce):
            gone = StoreRemoved(store_id, heartbeat.nonce)
            effects.to_store(store_id, encode(Kind.STORE_REMOVED, 0, GROUP_ZERO, encode_body(gone)))
        return False

    def stop_refused_runs(self, effects: Effects, now_ms: int, *, leads: bool) -> bool:
        """Tell the nodes that run on a cloned or outdated disk to stop (runs.py). Returns whether a new connection is
        needed for that. `leads` is True if this node leads group 0."""
        opened = False
        for number, run in enumerate(self._runs.refused(now_ms), 1):
            if not (leads or run.is_outdated):
                continue
            store = run.at.store
            token = run.at.start.token
            alias = StoreId(store.id + number * ALIAS_STEP)
            opened |= alias not in self._extra_stores
            self._extra_stores[alias] = (structs.replace(store, id=alias), now_ms + EXTRA_STORE_MS)
            effects.to_store(
                alias, encode(Kind.STORE_REMOVED, 0, GROUP_ZERO, encode_body(StoreRemoved(store.id, token)))
            )
        return opened

    def problems(self, now_ms: int) -> tuple[Problem, ...]:
        """Report each node that is refused because it runs on a copied or outdated data directory (runs.py)."""
        return tuple(_problem(run) for run in self._runs.refused(now_ms))

    def store_gone(self, gone: StoreRemoved) -> None:
        """Handle the message that this store must end: it has left the cluster, or one of the reasons below applies.

        Raises:
            LostDataError: the cluster knows this store by another data directory.
            OutdatedDataError: the cluster knows newer data of this store.
        """
        if gone.store_id == self._own and gone.nonce and gone.nonce == self._processes.start.token:
            raise OutdatedDataError(self._own)
        if gone.store_id == self._own and gone.nonce == self._processes.nonce:
            raise LostDataError(self._own)
        self._must_end |= gone.store_id == self._own and not gone.nonce

    def must_end(self, now_ms: int, *, writable: bool) -> bool:
        """Whether this store has left and the process must end. If the engine is `writable`, this method first records
        there that the store has left."""
        if not self._lifecycle.can_end:
            self._can_end_since_ms = 0
        elif not self._can_end_since_ms:
            self._can_end_since_ms = now_ms
        self._must_end |= bool(self._can_end_since_ms) and now_ms - self._can_end_since_ms >= LAST_VOTE_MS
        if (self._must_end or self._founders.gives_way) and writable and not self.retired:
            retire(self._engine)
            self.retired = True
        return self.retired


def _problem(run: RefusedRun) -> Problem:
    store = run.at.store
    if run.is_copy:
        return Problem(
            "cloned-store",
            f"the node at {store.client_addr} has a copy of the data of store {store.id} and was told to stop",
            "start that node with --join and a new, empty data directory",
            store.id,
        )
    return Problem(
        "disk-set-back",
        f"store {store.id} at {store.client_addr} has older data than before: its disk was rolled back",
        "wait until its replicas are replaced; to keep the replicas, stop the node and restore the newer data. If the "
        "other stores have no majority, only the newer data or nokv-node recover helps",
        store.id,
    )
