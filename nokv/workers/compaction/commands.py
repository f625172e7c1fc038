"""The compactions that operators have requested from one worker, and the reports about them. Several commands at the
same time share one compaction."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from nokv.proto.ids import WorkerId
from nokv.proto.placement.compaction import COMMANDS_MAX, CompactionReport, CompactionStage, CompactRequest


class CompactionCommands:
    """The newest commands, by their ids."""

    def __init__(self, worker_id: WorkerId) -> None:
        self._worker_id: Final = worker_id
        self._reports: Final[dict[int, CompactionReport]] = {}
        self.open: Final[set[int]] = set()
        """The commands that have not ended."""

    def receive(self, request: CompactRequest) -> CompactionReport:
        """Begin or cancel a command, and return its report. A repeated request has no further effect."""
        if request.id not in self._reports:
            self._reports[request.id] = CompactionReport(request.id, self._worker_id)
            self.open.add(request.id)
        if len(self._reports) > COMMANDS_MAX:
            self.open.discard(self._reports.pop(next(iter(self._reports))).id)
        if request.cancel:
            report = self._reports[request.id]
            self.update((request.id,), CompactionStage.FAILED, report.after_bytes, reason="it was cancelled")
        return self._reports[request.id]

    def update(
        self, ids: Iterable[int], stage: CompactionStage, size_bytes: int, *, percent: int = 0, reason: str = ""
    ) -> None:
        """Record the progress of the commands in `ids` that are still open.

        `size_bytes` is the current size of the worker's data file and log.
        """
        for id in self.open.intersection(ids):
            old = self._reports[id]
            sizes = {"before_bytes": old.before_bytes or size_bytes, "after_bytes": size_bytes}
            report = self._reports[id] = replace(old, stage=stage, percent=percent, reason=reason, **sizes)
            if report.has_ended:
                self.open.remove(id)
