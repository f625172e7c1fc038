"""Answers the requests that clients send to the manifest process.

`ClientRequests` decodes a request and passes it to the part that is responsible for it. `ClientReplies` sends the
reply: at once, or after group 0 has applied the command for the request.

- Timestamps are issued like linearizable reads: under group 0's leader lease, which is checked again before the
  reply, or after a ReadIndex round that began after the request had arrived. So requests for timestamps use the
  replica's read queue.
- If only the leader of group 0 can answer a request, other stores refuse it with NotLeader, which names the leader.
  Requests of region leaders are forwarded instead (group_zero/grants.py).
"""

from collections.abc import Callable
from typing import Final

import msgspec

from nokv.manifest.compaction import CompactionRelay
from nokv.manifest.group_zero.access import AccessDriver
from nokv.manifest.group_zero.data_format import FormatDriver
from nokv.manifest.group_zero.grants import Grants
from nokv.manifest.group_zero.safe_point import SafePointDriver
from nokv.manifest.group_zero.scheduling import SchedulerDriver
from nokv.manifest.group_zero.settings import SettingsDriver
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.moves.worker_moves import WorkerMoves
from nokv.manifest.processes import Processes
from nokv.manifest.role_usage import UsageBoard
from nokv.manifest.status_reporter import StatusReporter
from nokv.manifest.stores.labels import StoreLabels
from nokv.manifest.stores.lifecycle import StoreLifecycle
from nokv.manifest.stores.runs import Runs
from nokv.proto import access, control, errors, formats, stores
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, ClusterId
from nokv.proto.notes import NoteRequest, NoteStore
from nokv.proto.placement import compaction, moves, scheduling
from nokv.proto.replication import scrub
from nokv.proto.replication.cluster_records import RECORDS_FORMAT, ChangeRecords, RecordsChanged
from nokv.proto.replication.link import (
    worker_address,
)
from nokv.proto.settings import ChangeSettingsRequest, SettingsRequest
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica.reads import PendingRead
from nokv.workers.replica_host import ReplicaHost

_client_decoders: Final[dict[int, "msgspec.msgpack.Decoder[object]"]] = {
    Kind.TSO: msgspec.msgpack.Decoder(control.TsoRequest),
    Kind.ROUTES: msgspec.msgpack.Decoder(control.RoutesRequest),
    Kind.STATUS: msgspec.msgpack.Decoder(control.StatusRequest),
    Kind.ALLOC_IDS: msgspec.msgpack.Decoder(control.AllocIdsRequest),
    Kind.CHAOS: msgspec.msgpack.Decoder(control.ChaosRequest),
    Kind.TRANSFER_LEADER: msgspec.msgpack.Decoder(control.TransferLeaderRequest),
    Kind.HOLD_SAFE_POINT: msgspec.msgpack.Decoder(control.HoldSafePointRequest),
    Kind.MOVE_WORKER: msgspec.msgpack.Decoder(moves.MoveWorkerRequest),
    Kind.SCRUB: msgspec.msgpack.Decoder(scrub.ScrubRequest),
    Kind.COMPACT: msgspec.msgpack.Decoder(compaction.CompactRequest),
    Kind.OPERATIONS: msgspec.msgpack.Decoder(scheduling.OperationsRequest),
    Kind.SCHEDULERS: msgspec.msgpack.Decoder(scheduling.SchedulersRequest),
    Kind.PREPARE_LOAD: msgspec.msgpack.Decoder(scheduling.PrepareLoadRequest),
    Kind.JOIN: msgspec.msgpack.Decoder(stores.JoinRequest),
    Kind.STORE_LIST: msgspec.msgpack.Decoder(stores.StoresRequest),
    Kind.DECOMMISSION: msgspec.msgpack.Decoder(stores.DecommissionRequest),
    Kind.READMIT_STORE: msgspec.msgpack.Decoder(stores.ReadmitRequest),
    Kind.ACCESS: msgspec.msgpack.Decoder(access.AccessRequest),
    Kind.CHANGE_ACCESS: msgspec.msgpack.Decoder(access.ChangeAccessRequest),
    Kind.RAISE_FORMAT: msgspec.msgpack.Decoder(formats.RaiseFormatRequest),
    Kind.NOTE: msgspec.msgpack.Decoder(NoteRequest),
    Kind.SETTINGS: msgspec.msgpack.Decoder(SettingsRequest),
    Kind.CHANGE_SETTINGS: msgspec.msgpack.Decoder(ChangeSettingsRequest),
}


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
        self._host.pending[address, frame.request_id] = (frame.kind, self._host.meter.now_us, frame.trace, 1)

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
    """The handlers of all requests of clients. Times are monotonic milliseconds."""

    def __init__(
        self,
        *,
        host: ReplicaHost,
        machine: ControlMachine,
        processes: Processes,
        labels: StoreLabels,
        scheduler: SchedulerDriver,
        safe_point: SafePointDriver,
        data_format: FormatDriver,
        access: AccessDriver,
        usage: UsageBoard,
        cluster_id: ClusterId,
        clock_ms: Callable[[], int],
        reporter: StatusReporter,
        store_lifecycle: StoreLifecycle,
        runs: Runs,
        update_connections: Callable[[], None],
        replies: ClientReplies,
        grants: Grants,
        settings: SettingsDriver,
        moves: WorkerMoves,
        compactions: CompactionRelay,
    ) -> None:
        """`update_connections` is called after a test has changed the list of blocked stores."""
        self._host: Final = host
        self._machine: Final = machine
        self._processes: Final = processes
        self._labels: Final = labels
        self._scheduler: Final = scheduler
        self._safe_point: Final = safe_point
        self._data_format: Final = data_format
        self._access: Final = access
        self._usage: Final = usage
        self._cluster_id: Final = cluster_id
        self._clock_ms: Final = clock_ms
        self._reporter: Final = reporter
        self._store_lifecycle: Final = store_lifecycle
        self._runs: Final = runs
        self._update_connections: Final = update_connections
        self._replies: Final = replies
        self._grants: Final = grants
        self._settings: Final = settings
        self._moves: Final = moves
        self._compactions: Final = compactions
        self._replica: Final = host.replicas[GROUP_ZERO]
        self._notes: Final = NoteStore()

    def handle(self, address: bytes, frame: Frame, now_ms: int) -> None:
        """Handle one request of the client at `address`."""
        decoder = _client_decoders.get(frame.kind)
        if decoder is None:
            self._replies.answer(address, frame, errors.UnknownKind(frame.kind))
            return
        if self._access.must_wait(address, frame.kind):
            self._replies.answer(address, frame, access.RIGHTS_UNKNOWN)
            return
        try:
            request = decoder.decode(frame.body)
        except DECODE_ERRORS as error:
            self._replies.answer(address, frame, errors.MalformedFrame(str(error)))
            return
        match request:
            case control.TsoRequest():
                self._issue_timestamps(address, frame, request, now_ms)
            case control.AllocIdsRequest():
                self._alloc_ids(address, frame, request, now_ms)
            case control.HoldSafePointRequest():
                self._propose_or_refuse(address, frame, self._hold(address, request), now_ms)
            case access.AccessRequest():
                self._replies.answer(address, frame, self._access.answer(address, request, self._usage.roles))
            case access.ChangeAccessRequest():
                changes = self._access.changes(address, request.change)
                self._change_records(address, frame, changes, now_ms, access.format_of(request.change))
            case stores.JoinRequest() | stores.DecommissionRequest():
                self._propose_or_refuse(address, frame, self._store_lifecycle.command(request, now_ms), now_ms)
            case stores.ReadmitRequest():
                self._replies.answer(address, frame, self._store_lifecycle.readmit(request, self._runs, now_ms))
            case stores.StoresRequest():
                self._replies.answer(address, frame, self._store_lifecycle.list_stores(request, now_ms))
            case formats.RaiseFormatRequest():
                sender = self._access.caller(address).title
                outcome = self._data_format.request(
                    request.data_format, sender, now_ms, by_operator=request.by_operator
                )
                self._replies.answer(address, frame, outcome)
            case NoteRequest():
                self._replies.answer(address, frame, self._notes.answer(request, now_ms))
            case SettingsRequest():
                self._replies.answer(address, frame, self._settings.reply())
            case ChangeSettingsRequest():
                self._change_records(address, frame, self._settings.changes(request, self._labels.zones()), now_ms)
            case scrub.ScrubRequest():
                for worker in range(self._host.config.node.workers):
                    self._host.effects.local.append((worker_address(worker), frame.whole))
                self._replies.answer(address, frame, scrub.ScrubReply())
            case compaction.CompactRequest():
                self._replies.answer(address, frame, self._compactions.request(request, self._host.effects))
            case moves.MoveWorkerRequest():
                self._replies.answer(address, frame, self._moves.request(request, now_ms))
            case scheduling.OperationsRequest() | scheduling.SchedulersRequest() | scheduling.PrepareLoadRequest():
                self._replies.answer(
                    address, frame, self._scheduler.answer(request, now_ms, self._access.limited_user(address))
                )
            case control.RoutesRequest():
                self._replies.answer(address, frame, self._routes(address, request))
            case control.StatusRequest():
                self._replies.answer(address, frame, self._reporter.reply(request, now_ms))
            case control.ChaosRequest():
                self._replies.answer(address, frame, self._block_stores(request))
                self._update_connections()
            case control.TransferLeaderRequest():
                refusal = self._replica.transfer_leader(request.to_store)
                self._host.touch(self._replica)
                self._replies.answer(address, frame, refusal or control.TransferLeaderReply())
            case _:
                raise AssertionError(f"no answer for {request!r}")

    def _hold(
        self, address: bytes, request: control.HoldSafePointRequest
    ) -> control.HoldSafePoint | errors.ErrorDetail:
        """The command for a client's request to hold the safe point, or its refusal."""
        own = self._access.own_hold(address, request) if self._replica.leads else self._replica.not_leader()
        user = self._access.caller(address).user
        return self._safe_point.hold(own, user) if isinstance(own, control.HoldSafePointRequest) else own

    def _routes(self, address: bytes, request: control.RoutesRequest) -> control.RoutesReply | errors.ErrorDetail:
        """A page of the directory, with the leaders that this node knows."""
        if request.limit < 1:
            return errors.InvalidArgument("limit", f"{request.limit} is below 1")
        limit = min(request.limit, self._host.config.limits.routes_page_max)
        routes, more = self._access.routes(address, request.start, limit)
        return control.RoutesReply(self._cluster_id, self._processes.stores, routes, more, self._labels.all())

    def _block_stores(self, request: control.ChaosRequest) -> control.ChaosReply | errors.ErrorDetail:
        """Cut the connections to other stores for a test, if `chaos.enabled` is set."""
        if not self._host.config.chaos.enabled:
            return errors.InvalidArgument("chaos", "this node was not started with chaos.enabled")
        known = {info.id for info in self._processes.stores}
        if unknown := set(request.blocked_stores) - known:
            return errors.InvalidArgument(
                "blocked_stores", f"store {min(unknown)} is none of the stores {sorted(known)}"
            )
        self._processes.block(tuple(sorted(set(request.blocked_stores))), self._host.effects)
        return control.ChaosReply(self._processes.blocked)

    def _issue_timestamps(self, address: bytes, frame: Frame, request: control.TsoRequest, now_ms: int) -> None:
        refusal = self._machine.oracle.refusal(request.count, request.above)
        if refusal is not None:
            self._replies.answer(address, frame, refusal)
            return
        if not self._replies.admit(address, frame):
            return
        # Try to answer at once. Putting the request into the replica's read queue costs more, because the loop would
        # then have to process the replica in this pass.
        granted = None if self._replica.reads else self._replica.read_at_once(request, now_ms, self._clock_ms)
        if granted is None:
            deadline_ms = now_ms + min(frame.deadline_ms, self._host.config.limits.read_timeout_ms)
            detail = self._replica.offer_read(PendingRead(address, frame.request_id, frame.kind, request, deadline_ms))
            if detail is not None:
                self._replies.answer(address, frame, detail)
                return
            self._host.touch(self._replica)
        self._replies.track(address, frame)
        if granted is not None:
            self._host.meter.lease_reads += 1
            reply = encode(Kind.OK, frame.request_id, GROUP_ZERO, encode_body(granted))
            self._host.effects.reply(address, frame.request_id, reply)
            if isinstance(granted, control.TsoReply):
                self._grants.announce(granted, self._host.effects)

    def _alloc_ids(self, address: bytes, frame: Frame, request: control.AllocIdsRequest, now_ms: int) -> None:
        if not self._replica.leads:
            self._replies.answer(address, frame, self._replica.not_leader())
        elif not 0 < request.count <= self._host.config.manifest.ids_count_max:
            reason = (
                f"{request.count} is outside 1 to {self._host.config.manifest.ids_count_max} (manifest.ids_count_max)"
            )
            self._replies.answer(address, frame, errors.InvalidArgument("count", reason))
        else:
            self._replies.propose(address, frame, control.AllocIds(request.count), now_ms)

    def _propose_or_refuse(
        self, address: bytes, frame: Frame, command: "control.ControlCommand | errors.ErrorDetail", now_ms: int
    ) -> None:
        """Propose the command for a request, or reply with the refusal."""
        if isinstance(command, control.HoldSafePoint | stores.RegisterStore | stores.ChangeStore):
            self._replies.propose(address, frame, command, now_ms)
        else:
            self._replies.answer(address, frame, command)

    def _change_records(
        self,
        address: bytes,
        frame: Frame,
        changes: "dict[str, bytes | None] | errors.ErrorDetail",
        now_ms: int,
        data_format: int = RECORDS_FORMAT,
    ) -> None:
        """Answer a request that changes cluster records.

        `changes` is the result of checking the request against the current records: the new values, or a refusal. If
        the cluster does not have `data_format` yet, this method begins to raise the format and refuses the request for
        now, so that the client repeats it.
        """
        state = self._machine.state
        replica = self._replica
        by = self._access.caller(address).title
        if not replica.leads:
            self._replies.answer(address, frame, replica.not_leader())
        elif not replica.serves_reads:
            self._replies.answer(
                address, frame, errors.ServerIsBusy("the leader of the control plane has just been elected")
            )
        elif not isinstance(changes, dict):
            self._replies.answer(address, frame, changes)
        elif state.data_format < RECORDS_FORMAT and all(value is None for value in changes.values()):
            self._replies.answer(address, frame, RecordsChanged(state.records.revision))  # there is no record to remove
        elif not isinstance(refusal := self._data_format.request(data_format, by, now_ms), formats.RaiseFormatReply):
            self._replies.answer(address, frame, refusal)
        elif self._replies.propose(address, frame, ChangeRecords(state.records.revision, changes), now_ms):
            self._settings.proposed(changes, by)
