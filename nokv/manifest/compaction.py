"""Passes an operator's requests for compactions to the workers of this node, and passes their reports back.

Routers cannot deliver these requests, because they find workers only by their regions. But a worker without regions
must get the request too, because it may have the largest file.
"""

from typing import Final

from nokv.manifest.client_handlers import Handler, Handlers
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import WorkerId
from nokv.proto.placement.compaction import COMMANDS_MAX, CompactionReport, CompactReply, CompactRequest
from nokv.proto.replication.link import worker_address
from nokv.workers.base.effects import Effects


class CompactionRelay:
    """Keeps the workers' reports until the operator's command fetches them with its next request."""

    def __init__(self, workers: int) -> None:
        self._workers: Final = workers
        self._reports: Final[dict[int, dict[WorkerId, CompactionReport]]] = {}

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {Kind.COMPACT: Handler(CompactRequest, lambda call, request: self.request(request, call.effects))}

    def request(self, request: CompactRequest, effects: Effects) -> CompactReply:
        """Send the request to all workers, and return what they have reported since the previous request with this
        id."""
        frame = encode(Kind.COMPACTION, 0, 0, encode_body(request))
        effects.local.extend((worker_address(worker), frame) for worker in range(self._workers))
        reports = self._reports.pop(request.id, {})
        self._reports[request.id] = {}
        if len(self._reports) > COMMANDS_MAX:
            del self._reports[next(iter(self._reports))]
        return CompactReply(self._workers, tuple(reports.values()))

    def report(self, report: CompactionReport) -> None:
        """Keep the newest report of a worker."""
        if report.id in self._reports:
            self._reports[report.id][report.worker_id] = report
