"""Messages with which an operator makes the workers of a node return disk space (nokv.workers.compaction).

The client repeats one request until all workers have ended. The manifest passes each request on to its workers, and
replies with the reports that have arrived since its last reply. A process that restarts meanwhile learns the command
again from the next request.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import WorkerId

COMMANDS_MAX: Final = 16
"""Number of compaction commands (`CompactRequest.id`) that a process remembers.

If a client repeats a command that was forgotten, the command begins again.
"""


class CompactRequest(Struct, array_like=True, frozen=True):
    """Begins the compactions of the command `id`, a random number, or asks for their progress, or cancels them."""

    id: int
    cancel: bool = False


class CompactionStage(IntEnum):
    """How far a worker has got. The values of this enum must not change."""

    WAITING = 0
    """The worker waits for another worker of the node, or for disk space."""
    COPYING = 1
    FREEING = 2
    """The new file is in use. The old file and old log segments are being freed."""
    DONE = 3
    FAILED = 4


class CompactionReport(Struct, array_like=True, frozen=True):
    """The progress of one worker with the command `id`. Sizes are those of its data file and its log together."""

    id: int
    worker_id: WorkerId
    stage: CompactionStage = CompactionStage.WAITING
    before_bytes: int = 0
    """The size before the compaction, or 0 until the worker has measured its files."""
    after_bytes: int = 0
    """The current size. In the last report, this is the size after the compaction."""
    percent: int = 0
    """Share of the records that are copied."""
    reason: str = ""
    """Why the compaction has failed."""

    @property
    def has_ended(self) -> bool:
        """Whether this is the last report."""
        return self.stage >= CompactionStage.DONE


class CompactReply(Struct, array_like=True, frozen=True):
    """The reports that have arrived since the last reply. `workers` is the number of workers of the node."""

    workers: int
    reports: tuple[CompactionReport, ...]


decode_request: Final = msgspec.msgpack.Decoder(CompactRequest).decode
decode_report: Final = msgspec.msgpack.Decoder(CompactionReport).decode
