"""Founds a cluster only when all stores of its topology take part. Also refuses stores with data from another founding
of the same cluster.

An empty data directory cannot tell whether its cluster is new, or whether its data are lost. If a majority of empty
directories were enough, they would form a second, empty cluster with the same id while the store with the data is down.
So a new founder *waits*: its replica of group 0 takes part in nothing, and its workers get no regions. The founders
agree on their data directories in store heartbeats:

1. When a founder has heartbeats from all other founders, it *pins* them: it durably writes the nonces that identify
   their data directories to its registry. From then on it refuses other directories of these stores.
2. When all others report the same nonces, it durably records that the cluster is founded, and stops waiting.

- No request is served before every founder has pinned all directories. So if any founder has kept its disk, it refuses
  the new, empty directories of the others, and the cluster cannot be founded a second time.
- A waiting founder also stops waiting if one store that has completed the founding knows its nonce. So the loss of
  another founder cannot block it any more.
- If a store has completed the founding but does not know the waiting founder's nonce, that store does not end the wait.
  It only counts as one of the stores that agree in step 2.
- A store that knows this store by another nonce belongs to *another history* of the cluster. If that store is a
  founder, the nonces in the registry exclude it (membership.py). This module excludes the stores that had joined the
  other history later.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from msgspec import Struct

from nokv.control.replicated.state import ControlState
from nokv.events import administration
from nokv.events.journal import Journal
from nokv.manifest.identity import LostDataError, StoreIdentity, write_founded
from nokv.proto.control import PutStore, StoreHeartbeat
from nokv.proto.fixed_texts import RECOVER_REMEDY
from nokv.proto.ids import StoreId
from nokv.proto.stats import AWAITS_FOUNDERS, Problem
from nokv.proto.stores import FoundingReport, StoreInfo
from nokv.proto.vitals import SILENT_MS
from nokv.storage.engine import Engine

LOG_FIRST_MS: Final = 3000
"""Time after which a founder logs that it waits. Nodes that are started together need less."""
LOG_AGAIN_MS: Final = 60_000
YOUNG_MS: Final = 30_000
"""If a store from another founding of the same cluster appears within this time after this store's founding, the
cluster must have existed already, so this store ends for good. After this time the new cluster may have data, so this
store keeps running and only refuses the other store."""
FORGET_MS: Final = 60_000
"""A store from another founding of the same cluster is reported as a problem for this long after its last heartbeat."""


class _Heard(Struct, frozen=True):
    """What another store has reported about the founding in its last heartbeat."""

    nonce: bytes
    is_founded: bool
    known: Mapping[StoreId, bytes]
    at_ms: int


class Founders:
    """The founding of the cluster, as this store sees it. Times are monotonic milliseconds."""

    def __init__(
        self,
        identity: StoreIdentity,
        awaited: Collection[StoreId],
        state: ControlState,
        engine: Engine,
        journal: Journal,
        *,
        now_ms: int,
        has_founded: bool,
    ) -> None:
        """`awaited` lists the other founders for which this store waits. `has_founded` is True if this process has
        founded the store as one of several. A single founder is on probation instead (nokv.router.probation)."""
        self._own: Final = identity.store_id
        self._nonce: Final = identity.nonce
        self._awaited: Final = awaited
        self._state: Final = state
        self._journal: Final = journal
        self._engine: Final = engine

        # An older version ignores `awaits_founders`, and may have served the cluster without clearing the flag. A
        # window of the oracle (`tso_ahead`) proves that the cluster has run, so the store does not wait.
        self.is_waiting = identity.awaits_founders and not state.tso_ahead
        self._pinned = dict(state.nonces())
        """The nonces of the founders' data directories that this store has durably recorded. They are used only while
        the store waits for the founding."""
        self._unsaved: FoundingReport | None = None
        """The step of the founding that is written but not durable yet. Heartbeats report it only after the next
        checkpoint."""
        self._heard: Final[dict[StoreId, _Heard]] = {}
        self._founded_seen_ms: Final[dict[StoreId, int]] = {}
        self._foreign: Final[dict[StoreId, tuple[StoreInfo, int]]] = {}
        self._young_until_ms = now_ms + YOUNG_MS if has_founded else 0
        self._next_log_ms = now_ms + LOG_FIRST_MS
        self.gives_way = False
        """Whether this store must end for good, because it has founded a cluster that exists already."""

    # ---- heartbeats ------------------------------------------------------------------------------------------------

    def report(self, stores: Iterable[StoreInfo], now_ms: int) -> FoundingReport:
        """The report for a heartbeat to these stores."""
        if self.is_waiting:
            return FoundingReport(is_founded=False, nonces=self._pinned)
        seen_ms = (self._founded_seen_ms.get(store.id) for store in stores if store.id != self._own)
        is_needed = any(at_ms is None or now_ms - at_ms >= SILENT_MS for at_ms in seen_ms)
        return FoundingReport(is_founded=True, nonces=dict(self._state.nonces()) if is_needed else None)

    def observe(self, heartbeat: StoreHeartbeat, now_ms: int) -> bool:
        """Handle a heartbeat that the router has accepted. Returns False if the sender belongs to another founding of
        the same cluster.

        Raises:
            LostDataError: this store still waits for the founding, but the sender has recorded another data directory
                for this store's id.
        """
        if self.is_foreign(heartbeat, now_ms):
            return False
        store_id = heartbeat.store.id
        report = heartbeat.founding
        if report.is_founded:
            self._founded_seen_ms[store_id] = now_ms
        else:
            self._founded_seen_ms.pop(store_id, None)
        if self.is_waiting and report.nonces is not None:
            self._heard[store_id] = _Heard(heartbeat.nonce, report.is_founded, report.nonces, now_ms)
        return True

    def is_foreign(self, heartbeat: StoreHeartbeat, now_ms: int) -> bool:
        """Whether a heartbeat comes from a store that has joined another founding of the same cluster. Raises the same
        error as `observe`."""
        store = heartbeat.store
        report = heartbeat.founding
        if report.nonces is None:
            return store.id in self._foreign
        if report.nonces.get(self._own, self._nonce) == self._nonce:
            self._foreign.pop(store.id, None)
            return False
        if self.is_waiting:
            raise LostDataError(self._own)
        if self._state.store_record(store.id) is not None:
            return False
        if store.id not in self._foreign:
            problem = _other_history(store)
            self._journal.add(administration.FOUNDED_TWICE, cause=problem.cause, remedy=problem.remedy)
            self.gives_way |= now_ms < self._young_until_ms
        self._foreign[store.id] = (store, now_ms)
        return True

    def nonces(self) -> tuple[tuple[StoreId, bytes], ...]:
        """The nonces that the routers accept. They come from the registry. Each store from another founding of the
        cluster gets a dummy nonce that matches no directory, so that the routers refuse the store."""
        registered = self._state.nonces()
        if not self._foreign:
            return registered
        return tuple(sorted((dict.fromkeys(self._foreign, b"foreign") | dict(registered)).items()))

    # ---- founding --------------------------------------------------------------------------------------------------

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a step of the founding is written and waits for a checkpoint."""
        return self._unsaved is not None

    def advance(self, now_ms: int) -> None:
        """Write the next step of the founding, if the heartbeats of the other founders allow it.

        REQUIRES: the store waits, and the engine can be written.
        """
        if self._unsaved is not None:
            return
        heard = self._recent(now_ms)
        witnesses = [one for one in heard.values() if self._own in one.known]
        founded = next((one for one in witnesses if one.is_founded), None)
        if founded is not None:
            self._write(founded.known, is_founded=True)
        elif self._own in self._pinned and not self._missing(now_ms):
            self._write({}, is_founded=True)
        elif all(store_id in heard for store_id in self._awaited):
            self._write({self._own: self._nonce} | {id_: heard[id_].nonce for id_ in self._awaited}, is_founded=False)
        # Some founders are silent, but another founder has already recorded a set of nonces that includes this store.
        # That founder waits for fewer stores or reaches more of them. Record the same nonces.
        elif witnesses:
            self._write(witnesses[0].known, is_founded=False)

    def _write(self, nonces: Mapping[StoreId, bytes], *, is_founded: bool) -> None:
        for store in self._state.stores():
            if nonces.get(store.id) and store.id not in self._pinned:
                self._state.apply(PutStore(store, nonces[store.id]))
        pinned = dict(self._state.nonces())
        if is_founded:
            write_founded(self._engine)
        if is_founded or pinned != self._pinned:
            self._unsaved = FoundingReport(is_founded, pinned)

    def checkpointed(self, now_ms: int) -> bool:
        """Handle the end of a checkpoint. Returns whether the report has changed."""
        saved = self._unsaved
        self._unsaved = None
        if saved is None:
            return False
        self._pinned = saved.nonces or {}
        if saved.is_founded:
            self.is_waiting = False
            self._young_until_ms = now_ms + YOUNG_MS
            self._journal.add(administration.FOUNDED)
        return True

    def _recent(self, now_ms: int) -> dict[StoreId, _Heard]:
        return {
            store_id: one
            for store_id, one in self._heard.items()
            if now_ms - one.at_ms < SILENT_MS and self._pinned.get(store_id, one.nonce) == one.nonce
        }

    def _missing(self, now_ms: int) -> list[StoreId]:
        """The awaited founders that are silent. If no founder is silent, the founders that have not pinned the same
        directories as this store."""
        heard = self._recent(now_ms)
        ours = {id_: self._pinned.get(id_) for id_ in (self._own, *self._awaited)}

        def consents(one: _Heard) -> bool:
            return one.is_founded or ours.items() <= one.known.items()

        silent = [id_ for id_ in self._awaited if id_ not in heard]
        return silent or [id_ for id_ in self._awaited if not consents(heard[id_])]

    # ---- for the operator ------------------------------------------------------------------------------------------

    def problems(self, now_ms: int) -> tuple[Problem, ...]:
        """The founders that this store waits for, and stores from another founding of the cluster. Logs a long wait."""
        problems = [_other_history(store) for store, at_ms in self._foreign.values() if now_ms - at_ms < FORGET_MS]
        if self.is_waiting and (missing := self._missing(now_ms)):
            stores = list(self._state.stores())
            problems.append(problem := _awaits([store for store in stores if store.id in missing], len(stores)))
            if now_ms >= self._next_log_ms:
                self._next_log_ms = now_ms + LOG_AGAIN_MS
                self._journal.add(administration.FOUNDERS_AWAITED, cause=problem.cause, remedy=problem.remedy)
        return tuple(problems)


def _awaits(missing: list[StoreInfo], founders: int) -> Problem:
    ids = ",".join(str(store.id) for store in missing)
    option = f". Only if the cluster is new, you may start the waiting nodes with --found-without {ids}"
    has_majority = 2 * len(missing) < founders
    names = ", ".join(f"store {store.id} at {store.peer_addr}" for store in missing)
    return Problem(
        AWAITS_FOUNDERS,
        f"nodes with empty data directories wait for {names}, because founding a cluster needs all stores of the "
        "topology file",
        "start these stores, and check that all nodes reach each other. If the cluster has run before, the waiting "
        f"nodes have lost their data: mount their disks, or {RECOVER_REMEDY} on the nodes with data"
        f"{option if has_majority else ''}",
        others=tuple(store.id for store in missing),
    )


def _other_history(store: StoreInfo) -> Problem:
    return Problem(
        "other-history",
        f"store {store.id} at {store.client_addr} has data of an earlier history of this cluster, and is refused",
        "to keep the earlier data, stop all nodes and run nokv-node recover with the directories of that history; "
        f"otherwise stop store {store.id} and empty its data directory",
    )
