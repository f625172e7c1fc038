"""Decides which run of a store is valid if two processes use the same store id.

A disk can be copied, together with a virtual machine for example. If both copies start, both vote as the same member.
Or an older copy replaces the disk, and the store has lost votes and writes that others rely on.

A *run* lasts from one start of a node to its end. Every run has a number, which is counted on its disk, and a random
token (nokv.storage.datadir). If a heartbeat comes from a run other than the accepted run of its store, that run is

- *outdated*, if its number is not higher than the number in the registry, or if one of its logs is shorter than before.
  Its disk was restored from an older image, or is a copy.
- a *copy*, if the accepted run receives messages that were sent after the other run had appeared. So both runs are
  alive.
- the *next run*, if the accepted one is silent or is known to have ended. The node has restarted.

Until one of these cases is established, a run with a higher number may continue, because it is nearly always a restart,
and a run with a lower one is refused. If two runs could be the next one, the one at the registered address is accepted.

Nothing here is replicated. A new process begins with the runs in the registry. Runs without a number are from an older
version and are always accepted.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Final

from msgspec import Struct

from nokv.proto.control import StoreInfo
from nokv.proto.ids import StoreId
from nokv.proto.stores import LogExtent, StoreLocation, StoreStart
from nokv.proto.vitals import SILENT_MS

GONE_MS: Final = 2 * SILENT_MS
"""A node whose disk was rolled back asks for the removal of its store's replicas, so that it can start again. The
request is granted once the accepted run of the same store has been silent for this long. The time is long, so that a
mere pause of the accepted run does not cause the removal."""
FORGET_MS: Final = 60_000
"""How long a copy is remembered after its last heartbeat."""


class RunStatus(Enum):
    """Whether the messages of a run are accepted."""

    ACCEPTED = auto()
    EXPECTED = auto()
    """The accepted run is silent, and this run is probably its restart at a new address. This run is accepted after
    SILENT_MS, unless another run appears at the registered address first."""
    WAITS = auto()
    """This run may be a restart, but the accepted run may still be alive. The addresses that this run announces are not
    used yet."""
    REFUSED = auto()


class RefusedRun(Struct, frozen=True):
    """A run that must end.

    If `is_outdated` is True, every store with the registry can see that the run is outdated, so any store may tell it
    to end. Otherwise only the leader of group 0 does so, because other stores may have seen the two runs in another
    order. `is_copy` is True if the accepted run is alive too.
    """

    at: StoreLocation
    is_outdated: bool
    is_copy: bool


class _OtherRun:
    """A run that is not the accepted one."""

    __slots__ = ("at", "first_ms", "is_copy", "is_outdated", "seen_ms")

    def __init__(self, at: StoreLocation, now_ms: int) -> None:
        self.at = at
        self.first_ms = self.seen_ms = now_ms
        self.is_copy = self.is_outdated = False


class _StoreRuns:
    """The runs of one store. Times are monotonic milliseconds."""

    __slots__ = ("heartbeat_ms", "logs", "others", "start")

    def __init__(self, start: StoreStart, now_ms: int, logs: Sequence[LogExtent] = ()) -> None:
        self.start = start
        """The accepted run."""
        self.heartbeat_ms = now_ms
        self.logs = tuple(logs)
        """The ends of the logs of the accepted run, according to its last heartbeat."""
        self.others: dict[bytes, _OtherRun] = {}

    def record(self, now_ms: int, logs: Sequence[LogExtent]) -> None:
        """Record a heartbeat of the accepted run. If its manifest has just started, it does not know all logs of its
        workers yet, so the highest known end of each log is kept."""
        known = [log.durable for log in self.logs[: len(logs)]] + [0] * (len(logs) - len(self.logs))
        self.heartbeat_ms = now_ms
        self.logs = tuple(LogExtent(new.opened, max(old, new.durable)) for old, new in zip(known, logs, strict=True))

    def has_lost(self, start: StoreStart, logs: Sequence[LogExtent]) -> bool:
        """Whether a run has opened a log that is shorter than it was before."""
        if start.layout != self.start.layout:
            return False
        # A log has lost data if its end at opening (`opened`) is below an end that was reported earlier (`durable`).
        # The exception is a log that has stayed open and has simply grown: it has the same run and the same `opened` as
        # before.
        is_same = start.token == self.start.token
        return any(
            0 <= new.opened < old.durable and not (is_same and new.opened == old.opened)
            for old, new in zip(self.logs, logs, strict=False)
        )


class Runs:
    """The runs of all other stores. Times are monotonic milliseconds."""

    def __init__(self, registered: Mapping[StoreId, StoreStart], now_ms: int) -> None:
        """`registered` has the runs in the registry, which may still be alive."""
        self._stores: Final = {id_: _StoreRuns(start, now_ms) for id_, start in registered.items() if start.count}
        self._registered = dict(registered)
        self._first_asked_ms: Final[dict[bytes, int]] = {}
        """For the token of each refused run, the time at which the run first asked to be readmitted to the cluster."""

    def observe(
        self,
        store: StoreInfo,
        start: StoreStart,
        now_ms: int,
        *,
        echoed_ms: int,
        is_registered: bool = True,
        logs: Sequence[LogExtent] = (),
    ) -> RunStatus:
        """Handle a heartbeat of a run. Returns whether the messages of this run are accepted.

        Args:
            echoed_ms: when this node sent the last heartbeat that the run has received, 0 if there is none.
            is_registered: the run has the registered addresses of its store.
            logs: where its logs end.
        """
        known = self._stores.get(store.id)
        if known is None or not start.count or not known.start.count:
            self._stores[store.id] = _StoreRuns(start, now_ms, logs)
            return RunStatus.ACCEPTED
        other = known.others.get(start.token)
        if other is None and (start.token != known.start.token or known.has_lost(start, logs)):
            other = known.others[start.token] = _OtherRun(StoreLocation(store, start), now_ms)
            other.is_outdated = known.has_lost(start, logs)
        if other is None:
            known.record(now_ms, logs)
            for one in known.others.values():
                one.is_copy |= echoed_ms > one.first_ms
            return RunStatus.ACCEPTED
        return self._observe_other(known, other, now_ms, is_registered=is_registered, logs=logs)

    def _observe_other(
        self, known: _StoreRuns, other: _OtherRun, now_ms: int, *, is_registered: bool, logs: Sequence[LogExtent]
    ) -> RunStatus:
        """Handle a heartbeat of a run that is not the accepted one, or not any more."""
        other.seen_ms, store_id, start = now_ms, other.at.store.id, other.at.start
        registered = self._registered.get(store_id, StoreStart())
        has_ended = bool(start.previous) and start.previous == known.start.token
        is_silent = now_ms - known.heartbeat_ms >= SILENT_MS
        other.is_outdated |= start.count <= registered.count and start.token != registered.token
        other.is_outdated |= start.count <= known.start.count and start.token != known.start.token and is_silent
        if other.is_copy or other.is_outdated:
            return RunStatus.REFUSED
        if is_silent or has_ended:
            if has_ended or is_registered or now_ms - other.first_ms >= SILENT_MS:
                self._stores[store_id] = _StoreRuns(start, now_ms, logs)
                return RunStatus.ACCEPTED
            return RunStatus.EXPECTED
        return RunStatus.REFUSED if start.count <= known.start.count else RunStatus.WAITS

    def update_registry(self, runs: Mapping[StoreId, StoreStart], now_ms: int) -> None:
        """Accept the runs that the leader of group 0 has recorded in the registry.

        The registry may lag behind. If it still has the predecessor of the accepted run, the accepted run stays.
        """
        for store_id, start in runs.items():
            known = self._stores.get(store_id)
            if not start.count or start == self._registered.get(store_id):
                continue
            if known is None:
                self._stores[store_id] = _StoreRuns(start, now_ms)
            elif start.token not in (known.start.token, known.start.previous):
                # Keep the known ends of the logs only for a later run, because an earlier run rightly has shorter logs.
                is_later = start.count > known.start.count
                self._stores[store_id] = _StoreRuns(start, now_ms, known.logs if is_later else ())
        self._registered = dict(runs)

    def is_copy(self, store_id: StoreId, token: bytes, now_ms: int) -> bool | None:
        """Whether a refused run that asks to be readmitted is a clone. It is a clone if the accepted run of the same
        store is still alive.

        Returns None if this is not known yet, because the accepted run may have ended just after its latest heartbeat.
        """
        known = self._stores.get(store_id)
        if known is None or known.start.token == token or now_ms - known.heartbeat_ms >= GONE_MS:
            return False
        asked_ms = self._first_asked_ms.setdefault(token, now_ms)
        return True if known.heartbeat_ms - asked_ms >= SILENT_MS else None

    def accepted(self) -> tuple[tuple[StoreId, StoreStart], ...]:
        """The accepted run of each store, by store id."""
        return tuple((id_, known.start) for id_, known in sorted(self._stores.items()) if known.start.count)

    def refused(self, now_ms: int) -> tuple[RefusedRun, ...]:
        """The runs that must end: copies that were seen lately, and outdated runs until another run is accepted."""
        found = []
        for _id, known in sorted(self._stores.items()):
            is_alive = now_ms - known.heartbeat_ms < SILENT_MS
            for token, other in known.others.items():
                is_copy = other.is_copy or (is_alive and token != known.start.token)
                if (other.is_outdated or other.is_copy) and not (is_copy and now_ms - other.seen_ms >= FORGET_MS):
                    found.append(RefusedRun(other.at, is_outdated=other.is_outdated, is_copy=is_copy))
        return tuple(found)
