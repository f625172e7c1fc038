"""The states of a replica, and what ends each state. Only `Replica` changes them, and only as the tables here allow.

`State` says what a replica does with requests and committed entries:

    state           new requests    entries     the state ends when
    RUNNING         accepted (1)    applied     one of the other states begins
    LEAVING         refused         applied     the requests have ended and the replica stops, or the move fails
    AWAITING_MERGE  accepted (1)    wait        the source's replica in this worker has applied its last entry
    RESTORING       accepted (1)    wait        the data of the snapshot is installed
    REMOVED         refused         wait        a notice proves that a majority knows of the removal
    DAMAGED         refused         wait        the files are replaced, or pass a new check
    STOPPED         none arrive     none        never; a replica that returns is a new object

    (1) Unless the region is frozen for a merge. That is a replicated state of the region (RegionState.MERGING), which
        ends when the merge is committed or rolled back.

A replica can stop in every state. In addition to the table, AWAITING_MERGE ends when Raft accepts a snapshot. LEAVING
also ends when Raft accepts a snapshot, or when the next entry must wait.

- LEAVING: the leader of a region is about to move to another worker. A follower stays RUNNING until it stops
  (region_changes/moves).
- AWAITING_MERGE: the next entry merges a neighbour into this region (region_changes/merges.py).
- RESTORING: Raft has accepted a snapshot, which replaces the data and the unapplied entries (snapshots/receiver.py).
- REMOVED: the next entry removes this replica from its region. The replica never applies this entry, but it still
  votes, and transfers its leadership (region_changes/replica_removal.py).
- DAMAGED: the next entry needs damaged data (damage/findings.py). The replica still logs entries and votes, so its
  region keeps its majority. If its log is the longest, it wins an election and transfers the leadership. Raft does not
  let it campaign once it has left a change of members unapplied.
- STOPPED: the replica has moved to another worker, was removed, or its region was merged into another one.

`Activity` says whether a replica gets ticks. A replica in any state passes through these activities, but one that
waits for a merge, a snapshot or its removal has work and stays awake:

    activity        ticks   the activity ends when
    NEW             yes     a checkpoint contains the replica; only then may the manifest rely on it
    AWAKE           yes     the replica has no work, and the other replicas agree (hibernation/hibernation.py)
    HIBERNATING     no      the replica has work, or the worker of its leader or follower is silent or has restarted

A replica is NEW if a split has created it, or if it was created empty to receive a snapshot. Others start AWAKE.
"""

from enum import IntEnum
from typing import Final


class State(IntEnum):
    """See the module docstring."""

    RUNNING = 0
    LEAVING = 1
    AWAITING_MERGE = 2
    RESTORING = 3
    REMOVED = 4
    STOPPED = 5
    DAMAGED = 6


class Activity(IntEnum):
    """See the module docstring."""

    NEW = 0
    AWAKE = 1
    HIBERNATING = 2


NEXT_STATES: Final = {
    State.RUNNING: {State.LEAVING, State.AWAITING_MERGE, State.RESTORING, State.REMOVED, State.DAMAGED, State.STOPPED},
    State.LEAVING: {State.RUNNING, State.AWAITING_MERGE, State.RESTORING, State.REMOVED, State.DAMAGED, State.STOPPED},
    State.AWAITING_MERGE: {State.RUNNING, State.RESTORING, State.STOPPED},
    State.RESTORING: {State.RUNNING, State.STOPPED},
    State.REMOVED: {State.STOPPED},
    State.DAMAGED: {State.RUNNING, State.STOPPED},
    State.STOPPED: set[State](),
}

NEXT_ACTIVITIES: Final = {
    Activity.NEW: {Activity.AWAKE},
    Activity.AWAKE: {Activity.HIBERNATING},
    Activity.HIBERNATING: {Activity.AWAKE},
}

ACCEPTS_REQUESTS: Final = frozenset({State.RUNNING, State.AWAITING_MERGE, State.RESTORING})
