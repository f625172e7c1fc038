"""Answers the requests that clients send to the manifest process.

`ClientRequests` decodes a request and passes it to the service that offers a handler for its kind (client_handlers.py).
`ClientReplies` sends the reply: at once, or after group 0 has applied the command for the request.

If only the leader of group 0 can answer a request, other stores refuse it with NotLeader, which names the leader.
Requests of region leaders are forwarded instead (group_zero/grants.py).
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from nokv.control.replicated.state import ControlState
from nokv.manifest.client_handlers import ClientCall, Handlers, Proposal, RecordChange, Service
from nokv.manifest.group_zero.access import AccessDriver
from nokv.manifest.group_zero.data_format import FormatDriver
from nokv.manifest.group_zero.settings import SettingsDriver
from nokv.proto import control, errors
from nokv.proto.access import RIGHTS_UNKNOWN
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO
from nokv.proto.replication.cluster_records import RECORDS_FORMAT, ChangeRecords
from nokv.workers.base.pending_request import PendingRequest
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica_host import ReplicaHost

_JUST_ELECTED: Final = errors.ServerIsBusy("the leader of the control plane has just been elected")


class ClientReplies:
    """Replies to requests, or registers them in the host as waiting for a reply from group 0."""

    def __init__(self, host: ReplicaHost, access: AccessDriver) -> None:
        self._host: Final = host
        self._access: Final = access
        self._replica: Final = host.replicas[GROUP_ZERO]

    def answer(self, address: bytes, frame: Frame, outcome: msgspec.Struct) -> None:
        """Reply to a request at once, with a result or an error."""
        if type(outcome) in errors.REMEDY:
            kind = Kind.ERROR
            body = encode_body(outcome)
        else:
            kind = Kind.OK
            body = encode_body(self._access.shown(address, outcome))
        self._host.effects.reply_untracked(address, encode(kind, frame.request_id, frame.region_id, body))

    def admit(self, address: bytes, frame: Frame) -> bool:
        """Whether a request may wait for its reply. If not, this method sends the refusal."""
        if (address, frame.request_id) in self._host.pending:
            self.answer(address, frame, errors.DuplicateRequest(frame.request_id))
        elif len(self._host.pending) >= self._host.config.limits.requests_waiting_max:
            self.answer(address, frame, errors.ServerIsBusy("requests_waiting_max"))
        elif not frame.deadline_ms:
            self.answer(address, frame, errors.DeadlineExceeded("arrival"))
        else:
            return True
        return False

    def track(self, address: bytes, frame: Frame) -> None:
        """Record that an admitted request waits for its reply."""
        self._host.pending[address, frame.request_id] = PendingRequest(frame.kind, self._host.meter.now_us, frame.trace)

    def propose(self, address: bytes, frame: Frame, command: control.ControlCommand, now_ms: int) -> bool:
        """Propose a command whose result is the reply to a request. Returns False if the request was refused instead.

        REQUIRES: this replica leads.
        """
        if not self.admit(address, frame):
            return False
        deadline_ms = now_ms + min(frame.deadline_ms, self._host.config.limits.command_timeout_ms)
        waiter = Waiter(address, frame.request_id, deadline_ms)
        if not self._replica.propose_control(encode_body(command), waiter):
            self.answer(address, frame, errors.ServerIsBusy("the log of group 0 accepts no proposal at present"))
            return False
        self.track(address, frame)
        self._host.touch(self._replica)
        return True


class ClientRequests:
    """Passes each request of a client to its handler, and acts on the outcome. Times are monotonic milliseconds."""

    def __init__(
        self,
        *,
        host: ReplicaHost,
        state: ControlState,
        replies: ClientReplies,
        access: AccessDriver,
        data_format: FormatDriver,
        settings: SettingsDriver,
        services: Iterable[Service],
    ) -> None:
        self._host: Final = host
        self._state: Final = state
        self._replies: Final = replies
        self._access: Final = access
        self._data_format: Final = data_format
        self._settings: Final = settings
        self._replica: Final = host.replicas[GROUP_ZERO]

        self._handlers: Final[Handlers] = {}
        for service in services:
            offered = service.client_handlers()
            assert self._handlers.keys().isdisjoint(offered), "two services handle the same kind of request"
            self._handlers.update(offered)

    def handle(self, address: bytes, frame: Frame, now_ms: int) -> None:
        """Handle one request of the client at `address`."""
        handler = self._handlers.get(frame.kind)
        if handler is None:
            self._replies.answer(address, frame, errors.UnknownKind(frame.kind))
            return
        if self._access.must_wait(address, frame.kind):
            self._replies.answer(address, frame, RIGHTS_UNKNOWN)
            return
        try:
            request = handler.decode(frame.body)
        except DECODE_ERRORS as error:
            self._replies.answer(address, frame, errors.MalformedFrame(str(error)))
            return

        call = ClientCall(address, frame, self._host.effects, now_ms, self._access.caller)
        match handler.handle(call, request):
            case None:
                pass
            case Proposal(command):
                self._replies.propose(address, frame, command, now_ms)
            case RecordChange() as change:
                self._change_records(call, change)
            case reply:
                self._replies.answer(address, frame, reply)

    def _change_records(self, call: ClientCall, change: RecordChange) -> None:
        """Propose a change of cluster records, or answer at once."""
        address, frame = call.address, call.frame
        changes = change.changes
        author = call.caller.title
        revision = self._state.records.revision

        if not self._replica.leads:
            self._replies.answer(address, frame, self._replica.not_leader())
        elif not self._replica.serves_reads:
            self._replies.answer(address, frame, _JUST_ELECTED)
        elif not isinstance(changes, dict):
            self._replies.answer(address, frame, changes)
        elif self._state.data_format < RECORDS_FORMAT:
            self._replies.answer(address, frame, self._data_format.refusal(call.now_ms))
        elif self._replies.propose(address, frame, ChangeRecords(revision, changes), call.now_ms):
            self._settings.proposed(changes, author)
