"""Fault sites: named places in the code at which tests make a process crash, fail or stall.

Most recovery bugs appear only after a crash between two persistent steps, and a crash on a timer rarely hits that
moment. The simulator selects sites by seed, and a real process reads its site from NOKV_FAULT_SITE
(nokv.runtime.process).

- SITES and the calls of `site` in the source correspond to each other, which a test checks.
- If `arm` has set no hook, a site costs one comparison. Sites are at persistent steps, never in the path of a single
  request.

To add a site, add a line to SITES and call `site("its.name")` at its place.
"""

from collections.abc import Callable
from typing import Final

from msgspec import Struct

SITES: Final[dict[str, str]] = {
    "wal.flush": "log records are about to be written to the file",
    "wal.flushed": "log records are written, but not synced",
    "wal.sync": "the log file is about to be synced",
    "wal.synced": "the log file is synced, but this is not reported yet",
    "wal.rotate": "the file of a new segment exists, but is not used yet",
    "wal.drop": "a segment that is no longer needed is about to be removed",
    "wal.dropped": "the segment is removed",
    "log.compact": "the beginning of a group's log is about to be removed",
    "log.snapshot": "a log is about to continue after a snapshot, which decides that the snapshot is applied",
    "checkpoint.begin": "applied indexes are in the open transaction, and its commit begins",
    "checkpoint.commit": "the disk is about to commit the transaction",
    "checkpoint.written": "the transaction is written, but not synced; the engine may be in use again",
    "checkpoint.committed": "the transaction is durable, but this is not reported yet",
    "checkpoint.end": "logs are about to be cut at the indexes that the checkpoint contains",
    "compaction.punched": "free pages of the data file have become holes, to make room for a compaction",
    "compaction.begun": "the new file of a compaction exists, without records",
    "compaction.copying": "a part of the records is written to the new file",
    "compaction.written": "a checkpoint is written to the new file, which is in use but neither synced nor renamed",
    "compaction.synced": "the new file is synced; the kept head is that of the old file",
    "compaction.headless": "no head is kept, and the new file is about to be renamed",
    "compaction.renamed": "the new file has the name of the data file, but the directory is not synced",
    "compaction.durable": "the directory is synced; the lock file is that of the old file",
    "compaction.switched": "the head of the new file is kept, but the checkpoint is not reported yet",
    "compaction.freeing": "the old file is partly freed, or about to be closed",
    "replica.made": "new replicas are in the log's buffer and the open transaction",
    "replica.logged": "the logs of new replicas are durable, their descriptions are not",
    "replica.durable": "new replicas are durable, but the manifest does not know them",
    "split.apply": "a split is about to be applied",
    "split.applied": "all parts of a split are in the open transaction, and none is served",
    "split.born": "the log of a new part has begun in the buffer",
    "merge.prepare": "a region is about to be frozen for a merge into its neighbour",
    "merge.frozen": "the region is frozen in the open transaction",
    "merge.commit": "a region is about to take over the keys of its frozen neighbour",
    "merge.absorbed": "the keys are taken over in the open transaction; the neighbour's replica is still served",
    "merge.rollback": "a frozen region is about to be served again",
    "merge.supplied": "a replica of the frozen region has got its missing entries from the log of the other region",
    "merge.log": "a checkpoint contains the tombstone, and the log of the merged region is about to be removed",
    "members.counted": "Raft uses a group's new members, but the region's description does not contain them yet",
    "removal.tombstone": "the description of a removed replica is about to become a tombstone",
    "removal.written": "the tombstone is in the open transaction; the replica is still served and has its data and log",
    "members.change": "a change of a group's members is about to be applied",
    "members.changed": "the change is in the open transaction, and nothing else has happened",
    "members.settled": "the end of a joint configuration is in the open transaction",
    "arrival.placed": "the catalog's open transaction assigns a worker to a new replica; the worker does not know it",
    "arrival.made": "the new replica is in the open transaction, without data; it is not served yet",
    "move.begin": "a copy from another worker is registered in the open transaction and the log's buffer",
    "move.copied": "all records of the copy are in the open transaction",
    "move.durable": "a checkpoint contains the records, but the source does not know it",
    "move.stopped": "the source does not serve the replica any more; only the source has its last entries",
    "move.tail": "the last entries, term and vote are in the target's buffer",
    "move.ready": "they are synced on the target, but the manifest does not know it",
    "move.decide": "the catalog names the target in the open transaction",
    "move.decided": "the catalog names the target durably, but neither worker knows it",
    "move.arrived": "the copy is the replica in the target's open transaction; it is not served yet",
    "move.left": "the source's replica is removed in the open transaction and the log buffer; its records still exist",
    "move.dropped": "the copy of a cancelled move is removed in both; its records still exist",
    "move_record.end": "a range without a replica is empty, and the record of its move is about to be removed",
    "move_record.settle": "during a start: logs of copies that are not replicas are removed; their records still exist",
    "rehome.copied": "a region's records are with its new worker, its log is not",
    "rehome.logged": "the log is durable there, too, but the copy is not marked as complete",
    "rehome.complete": "the copy is durably complete; the catalog names the old worker",
    "rehome.decided": "the catalog names the new worker; the copy is not a replica yet",
    "rehome.left": "the log of the region is removed from the old worker; its records still exist",
    "rehome.moved": "all regions are moved; the identity has the old number of workers",
    "rehome.numbered": "the identity has the new number; the directories of removed workers still exist",
    "rehome.renamed": "these directories are renamed and about to be removed",
    "snapshot.staged": "a chunk of a snapshot is in the open transaction",
    "snapshot.durable": "all chunks are durable, and Raft is about to get the snapshot",
    "snapshot.begin": "Raft has accepted the snapshot, and the old state is about to be deleted",
    "snapshot.cleared": "the old state is deleted",
    "snapshot.taken": "a chunk is part of the data and removed from the staging area",
    "snapshot.finished": "all chunks are part of the data; description and applied index are about to be written",
    "repair.tombstone": "a replica of a damaged worker is a tombstone in the catalog's open transaction",
    "repair.truncated": "the data file of a worker on a full disk is truncated, and nothing records that",
    "repair.aside": "a damaged file is about to be put aside",
    "repair.created": "the worker has new files, but its directory still records the replacement",
    "identity.write": "the identity of a new store is about to be written",
    "identity.written": "the identity is in the open transaction",
    "identity.durable": "the identity is durable, but nothing was served yet",
    "catalog.write": "the catalog entry of a region is about to change",
    "oracle.window": "the oracle's new window is about to be applied",
    "oracle.moved": "the oracle's new window is applied, but no timestamp was issued from it",
}
"""The names of all sites, and the state of the data at each."""


Hook = Callable[[str], None]

_hook: Hook | None = None


def site(name: str) -> None:
    """Mark a site. Raises what the armed hook raises: a StorageError, or the end of a simulated process."""
    if _hook is not None:
        assert name in SITES, f"there is no fault site named {name}"
        _hook(name)


def arm(hook: Hook | None) -> None:
    """From now on, call `hook` with the name of each site that is reached. Pass None to remove the hook."""
    global _hook
    _hook = hook


class Fault(Struct, frozen=True):
    """The process dies when it reaches `site` for the `count`th time, or stalls if `stall_ms` is not 0."""

    site: str
    count: int
    stall_ms: int = 0


def parse(text: str) -> Fault:
    """Parse `wal.synced:3:kill` or `split.apply:1:stall=500` (milliseconds).

    Raises:
        ValueError: the text has another form, or the site does not exist.
    """
    name, _, rest = text.partition(":")
    count, _, action = rest.partition(":")
    action, _, amount = action.partition("=")
    if name not in SITES:
        raise ValueError(f"there is no fault site named {name!r}")
    kills = action == "kill" and not amount
    stalls = action == "stall" and amount.isdecimal() and int(amount) > 0
    if not count.isdecimal() or int(count) < 1 or not (kills or stalls):
        raise ValueError(f"{text!r} is neither SITE:COUNT:kill nor SITE:COUNT:stall=MILLISECONDS")
    return Fault(name, int(count), int(amount) if stalls else 0)


class Countdown:
    """A hook that calls `act` once, when its site is reached for the `count`th time."""

    def __init__(self, fault: Fault, act: Callable[[Fault], None]) -> None:
        self._fault: Final = fault
        self._act: Final = act
        self._left = fault.count

    def __call__(self, name: str) -> None:
        """Count a site that is reached."""
        if name == self._fault.site:
            self._left -= 1
            if self._left == 0:
                self._act(self._fault)
