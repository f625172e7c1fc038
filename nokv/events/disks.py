"""Full, slow and failed disks."""

from typing import Final

from nokv.events.journal import EventType

LOG_UNWRITABLE: Final = EventType(
    "log_unwritable", "error", "the log cannot be written, trying again: {cause}", kind="disk"
)
CHECKPOINT_POSTPONED: Final = EventType("checkpoint_postponed", "error", "the checkpoint is postponed: {cause}")
DISK_FULL: Final = EventType(
    "disk_full",
    "error",
    "disk {cause}, {free_bytes} bytes free: writes are refused, reads and deletes are accepted",
    kind="disk",
)
DISK_FREE: Final = EventType(
    "disk_free", "warning", "disk has space again, {free_bytes} bytes free: writes are accepted", kind="disk"
)
LAST_CHECKPOINT_FAILED: Final = EventType(
    "last_checkpoint_failed", "error", "stopping without a checkpoint, the next start replays the log: {cause}"
)
DATA_REFUSED: Final = EventType("data_refused", "critical", "{cause}")
DISK_FAILED: Final = EventType("disk_failed", "critical", "the disk failed, stopping: {cause}")
DATA_DAMAGED: Final = EventType("data_damaged", "critical", "{cause}")
LOG_TAIL_REMOVED: Final = EventType(
    "log_tail_removed",
    "warning",
    "{path}: removed the last {bytes} bytes, which a crash left incomplete and which were never synced",
)
DATA_FILE_DOUBTFUL: Final = EventType(
    "data_file_doubtful", "warning", "{path}: lmdb.verify, which also rejects some valid files, reports: {finding}"
)

DISK_SLOW: Final = EventType("disk_slow", "warning", "the disk is slow: {cause}", kind="disk")
DISK_FAST: Final = EventType("disk_fast", "info", "the disk is fast again", kind="disk")
