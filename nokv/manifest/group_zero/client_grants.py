"""Gives timestamps and ids to clients. Region leaders get them from grants.py.

Timestamps are issued like linearizable reads: under group 0's leader lease, which is checked again before the reply, or
after a ReadIndex round that began after the request had arrived. So requests for timestamps use the replica's read
queue.
"""

from collections.abc import Callable
from typing import Final

from nokv.control.leader.tso import Oracle
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers, Proposal
from nokv.manifest.client_requests import ClientReplies
from nokv.manifest.group_zero.grants import Grants
from nokv.proto.control import AllocIds, AllocIdsRequest, TsoReply, TsoRequest
from nokv.proto.errors import ErrorDetail, InvalidArgument
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO
from nokv.workers.replica.reads import PendingRead
from nokv.workers.replica_host import ReplicaHost


class ClientGrants:
    """Answers the requests of clients for timestamps and ids."""

    def __init__(
        self, host: ReplicaHost, oracle: Oracle, replies: ClientReplies, grants: Grants, clock_ms: Callable[[], int]
    ) -> None:
        self._host: Final = host
        self._oracle: Final = oracle
        self._replies: Final = replies
        self._grants: Final = grants
        self._clock_ms: Final = clock_ms
        self._replica: Final = host.replicas[GROUP_ZERO]

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.TSO: Handler(TsoRequest, self._issue_timestamps),
            Kind.ALLOC_IDS: Handler(AllocIdsRequest, self._alloc_ids),
        }

    def _issue_timestamps(self, call: ClientCall, request: TsoRequest) -> ErrorDetail | None:
        address, frame = call.address, call.frame
        refusal = self._oracle.refusal(request.count, request.above)
        if refusal is not None:
            return refusal
        if not self._replies.admit(address, frame):
            return None

        # Try to answer at once. Putting the request into the replica's read queue costs more, because the loop would
        # then have to process the replica in this pass.
        granted = None if self._replica.reads else self._replica.read_at_once(request, call.now_ms, self._clock_ms)
        if granted is None:
            return self._queue_as_read(call, request)

        self._replies.track(address, frame)
        self._host.meter.lease_reads += 1
        call.effects.reply(
            address, frame.request_id, encode(Kind.OK, frame.request_id, GROUP_ZERO, encode_body(granted))
        )
        if isinstance(granted, TsoReply):
            self._grants.announce(granted, call.effects)
        return None

    def _queue_as_read(self, call: ClientCall, request: TsoRequest) -> ErrorDetail | None:
        frame = call.frame
        deadline_ms = call.now_ms + min(frame.deadline_ms, self._host.config.limits.read_timeout_ms)
        refusal = self._replica.offer_read(
            PendingRead(call.address, frame.request_id, frame.kind, request, deadline_ms)
        )
        if refusal is None:
            self._host.touch(self._replica)
            self._replies.track(call.address, frame)
        return refusal

    def _alloc_ids(self, _call: ClientCall, request: AllocIdsRequest) -> Proposal | ErrorDetail:
        if not self._replica.leads:
            return self._replica.not_leader()
        count_max = self._host.config.manifest.ids_count_max
        if not 0 < request.count <= count_max:
            return InvalidArgument("count", f"{request.count} is outside 1 to {count_max} (manifest.ids_count_max)")
        return Proposal(AllocIds(request.count))
