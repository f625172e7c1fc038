"""Splits, merges, changes of members, snapshots, moves, and the operations of the schedulers.

The leader that receives the request logs a split, a merge or a change of members. Each node logs its own replicas and
moves, and the leader of the control plane logs the operations. Region 0 is the control plane. If a change keeps failing
for the same reason, it is logged once a minute, with the number of the attempt.
"""

from typing import Final

from nokv.events.attempts import ChangeEvents
from nokv.events.journal import EventType


def _change(name: str, kind: str, subject: str, result: str = "") -> ChangeEvents:
    subject = "region {region}: " + subject
    return ChangeEvents(
        EventType(f"{name}_begun", "info", subject + " begins: {cause}"),
        EventType(f"{name}_done", "info", subject + " is done after {duration_ms} ms" + result, kind=kind),
        EventType(f"{name}_failed", "info", subject + " has failed in attempt {attempt}: {cause}", kind=kind),
    )


def _event(name: str, text: str) -> EventType:
    return EventType(name, "info", "region {region}: " + text)


_BYTES: Final = ", with {bytes} bytes"

SPLIT: Final = _change("split", "split", "the split at {keys}", "; the new regions are {new_regions}")
MERGE: Final = _change("merge", "merge", "the merge into region {target}")
MEMBERS: Final = _change("member_change", "members", "the change of members ({change})", "; the nodes are {members}")
SNAPSHOT_SEND: Final = _change("snapshot_send", "snapshot", "sending a snapshot to node {node}", _BYTES)
SNAPSHOT_RECEIVE: Final = _change("snapshot_receive", "", "receiving a snapshot from node {node}", _BYTES)
MOVE: Final = _change("move", "move", "the move from worker {from_worker} to worker {to_worker}", _BYTES)

MOVE_ABANDONED: Final = _event("move_abandoned", "the move between workers is cancelled: the manifest has restarted")
REGION_EXTENDED: Final = _event("region_extended", "it has taken over the keys of region {source} in a merge")
REPLICA_SPLIT_OFF: Final = _event("replica_split_off", "this node has a new replica, split off from region {parent}")
REPLICA_CREATED: Final = _event(
    "replica_created", "this node is a member and has created an empty replica, which waits for a snapshot"
)
REPLICA_DELETED: Final = _event("replica_deleted", "the replica on this node is deleted: {cause}")

OPERATION_PLANNED: Final = _event(
    "operation_planned", "the scheduler {scheduler} plans operation {operation} ({plan}): {why}"
)
OPERATION_STEP_FAILED: Final = _event(
    "operation_step_failed", "a step of operation {operation} ({step}) has failed and is retried: {cause}"
)
OPERATION_DONE: Final = _event(
    "operation_done", "operation {operation} of the scheduler {scheduler} is done after {duration_ms} ms"
)
OPERATION_FAILED: Final = EventType(
    "operation_failed",
    "info",
    "region {region}: operation {operation} of the scheduler {scheduler} is given up after {duration_ms} ms: {cause}",
    kind="operation",
)
