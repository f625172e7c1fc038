"""Scrubs, damaged files and their repair, and compactions of data files.

An event that describes damage has no `kind`, because the description may contain a key.
"""

from functools import partial
from typing import Final

from nokv.events.journal import EventType

_scrub: Final = partial(EventType, kind="scrub", logger="nokv.worker")
_repair: Final = partial(EventType, kind="repair")
_compaction: Final = partial(EventType, kind="compaction", logger="nokv.compaction")

SCRUB_BEGUN: Final = _scrub("scrub_begun", "info", "the scrub of worker {worker} begins: {cause}")
SCRUB_ENDED: Final = _scrub(
    "scrub_ended",
    "info",
    "the scrub of worker {worker} has ended after {duration_ms} ms: its files of {bytes} bytes are intact, "
    "and {differing} of its {replicas} replicas differ from other replicas",
)
SCRUB_FAILED: Final = EventType(
    "scrub_failed", "error", "the scrub of worker {worker} has found damage: {cause}", logger="nokv.worker"
)
CONTROL_FILES_INTACT: Final = EventType("control_files_intact", "info", "the files of the control plane are intact")
CONTROL_FILES_UNCHECKED: Final = EventType(
    "control_files_unchecked", "warning", "the files of the control plane cannot be checked now: {cause}"
)
CONTROL_FILES_DAMAGED: Final = EventType(
    "control_files_damaged",
    "error",
    "the files of the control plane are damaged: {cause}; the node continues, but may not start again: make a backup, "
    "then replace the node with nokv-node decommission and --join, or restore the backup if it is the only node",
)
REPLICAS_DIFFER: Final = _scrub(
    "replicas_differ", "error", "the replicas of region {region} differ; see nokv-node status"
)
REPLICAS_EQUAL: Final = _scrub("replicas_equal", "info", "the replicas of region {region} no longer differ")

FILES_DAMAGED: Final = EventType(
    "files_damaged", "error", "{path} has damaged data, and stays closed until the repair is decided: {cause}"
)
FILES_INTACT: Final = _repair("files_intact", "info", "{path} has passed a new check, and no longer counts as damaged")
LOG_REPLACED: Final = _repair(
    "log_replaced", "warning", "the worker has replaced its damaged log, and has lost no write and no vote"
)
LOG_NOT_REPLACED: Final = EventType("log_not_replaced", "error", "the worker cannot replace its damaged log: {cause}")
REPLICA_DAMAGED: Final = _repair(
    "replica_damaged",
    "error",
    "the replica of region {region} serves nothing: entry {index} needs damaged data",
)
REPAIR_BLOCKED: Final = _repair("repair_blocked", "warning", "the repair of worker {worker} has to wait: {cause}")
REPAIR_IMPOSSIBLE: Final = _repair(
    "repair_impossible",
    "error",
    "no repair is possible now: see nokv-node status; without other replicas, restore a backup",
)
REPAIR_BEGUN: Final = _repair(
    "repair_begun", "info", "the repair of worker {worker} begins, and replaces {replicas} replicas: {cause}"
)
FILES_REPLACED: Final = _repair(
    "files_replaced", "warning", "the regions have removed the damaged replicas: the old files are in {path}"
)
FILES_DISCARDED: Final = _repair(
    "files_discarded",
    "warning",
    "the regions have removed the replicas on the full disk: the worker restarts with empty files",
)
REPAIR_ENDED: Final = _repair(
    "repair_ended",
    "info",
    "the repair of worker {worker} has ended after {duration_ms} ms: its regions have all their voters",
)
OLD_FILES_DELETED: Final = _repair(
    "damaged_files_deleted", "warning", "deleting {path}, because only {free_bytes} bytes are free"
)

COMPACTION_DUE: Final = _compaction("compaction_due", "info", "a compaction is due: {cause}")
COMPACTION_BEGUN: Final = _compaction(
    "compaction_begun",
    "info",
    "compacting the data file of {file_mib} MiB; its records need about {records_mib} MiB",
)
COMPACTION_BLOCKED: Final = _compaction(
    "compaction_blocked", "warning", "the data file cannot be compacted yet: {cause}"
)
FREE_PAGES_KEPT: Final = _compaction("compaction_cannot_return_free_pages", "warning", "{cause}")
COMPACTION_FAILED: Final = _compaction(
    "compaction_failed", "warning", "the compaction of the data file is given up: {cause}"
)
COMPACTION_ENDED: Final = _compaction(
    "compaction_ended",
    "info",
    "compacted the data file from {before_mib} MiB to {after_mib} MiB in {duration_s:.1f} s",
)
