"""States of a region's replica on one store, and the events that change them.

A removed replica must never serve again under the same peer id, whatever message arrives late or twice. So the table
TRANSITIONS has all allowed transitions:

- TOMBSTONE is final.
- An event may be repeated, because a crash can come after the event was stored and before it was reported. A
  repeated event changes nothing.
- REMOVING is for removals that take several transactions. Currently a removal takes one transaction, so no
  replica is ever in this state.
"""

from enum import Enum
from typing import Final

from nokv.proto.region import RegionState


class RegionEvent(Enum):
    """An event that may change the state of a replica."""

    CREATED = "created"
    """A Raft message for a missing replica has arrived, or a split will create the replica. The new replica has no
    data yet and must not campaign."""
    ACTIVATED = "activated"
    """The data of the replica is complete (bootstrapped, split off or restored from a snapshot), and the replica
    serves requests."""
    CHANGED = "changed"
    """The range or the replicas of the region changed, and this store still has a replica."""
    REMOVED = "removed"
    """The replica was removed from the region. The replica accepts no new requests and completes the
    current ones."""
    FROZEN = "frozen"
    """The log of the replica contains a PrepareMerge for a merge into the adjacent region. The data of the replica is
    final, and the replica serves no requests."""
    THAWED = "thawed"
    """The log of the replica contains the rollback of a merge. The replica serves requests again."""
    DESTROYED = "destroyed"
    """The log and the data of the replica are deleted. Only the tombstone remains."""


TRANSITIONS: Final[dict[tuple[RegionState, RegionEvent], RegionState]] = {
    (RegionState.NEW, RegionEvent.CREATED): RegionState.NEW,
    (RegionState.NEW, RegionEvent.ACTIVATED): RegionState.RUNNING,
    (RegionState.NEW, RegionEvent.DESTROYED): RegionState.TOMBSTONE,  # the replica never got its data
    (RegionState.RUNNING, RegionEvent.ACTIVATED): RegionState.RUNNING,
    (RegionState.RUNNING, RegionEvent.CHANGED): RegionState.RUNNING,
    (RegionState.RUNNING, RegionEvent.REMOVED): RegionState.REMOVING,
    (RegionState.RUNNING, RegionEvent.DESTROYED): RegionState.TOMBSTONE,  # there were no requests to complete
    (RegionState.RUNNING, RegionEvent.FROZEN): RegionState.MERGING,
    (RegionState.MERGING, RegionEvent.FROZEN): RegionState.MERGING,
    (RegionState.MERGING, RegionEvent.THAWED): RegionState.RUNNING,
    (RegionState.RUNNING, RegionEvent.THAWED): RegionState.RUNNING,
    # the neighbour has the keys of the merged region
    (RegionState.MERGING, RegionEvent.DESTROYED): RegionState.TOMBSTONE,
    (RegionState.REMOVING, RegionEvent.REMOVED): RegionState.REMOVING,
    (RegionState.REMOVING, RegionEvent.DESTROYED): RegionState.TOMBSTONE,
    (RegionState.TOMBSTONE, RegionEvent.REMOVED): RegionState.TOMBSTONE,
    (RegionState.TOMBSTONE, RegionEvent.DESTROYED): RegionState.TOMBSTONE,
}


def _reachable(state: RegionState) -> frozenset[RegionState]:
    """All states that can follow `state`, itself included."""
    found = {state}
    new = [state]
    while new:
        old = new.pop()
        after = {later for (before, _event), later in TRANSITIONS.items() if before is old} - found
        found |= after
        new += after
    return frozenset(found)


_REACHABLE: Final = {state: _reachable(state) for state in RegionState}


class IllegalTransition(ValueError):
    """The replica cannot change from `old` to the wanted state, and keeps its state."""

    def __init__(self, old: RegionState, wanted: RegionEvent | RegionState) -> None:
        super().__init__(f"a {old.name} region cannot become {wanted.name}")
        self.old = old
        self.wanted = wanted


def next_state(state: RegionState, event: RegionEvent) -> RegionState:
    """The state after `event`.

    Raises:
        IllegalTransition: the event is not possible in this state. For example, an event must not revive a tombstone.
    """
    found = TRANSITIONS.get((state, event))
    if found is None:
        raise IllegalTransition(state, event)
    return found


def may_become(old: RegionState, new: RegionState) -> bool:
    """Whether zero or more events lead from `old` to `new`. Several events can happen between two reports of a
    replica."""
    return new in _REACHABLE[old]


def check_change(old: RegionState, new: RegionState) -> None:
    """Check a reported state of a replica. The events that have led to this state are unknown.

    Raises:
        IllegalTransition: no events lead from `old` to `new`.
    """
    if not may_become(old, new):
        raise IllegalTransition(old, new)
