"""One round of a commit: finds the leaders for the requests of a `CommitMachine`, and reports their answers to it."""

from typing import Final, NamedTuple

import msgspec

from nokv.client._async.admin.data_format import raise_format
from nokv.client._async.request_sender import RequestSender
from nokv.client.call_context import CallContext
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import LOST_ANSWER, NO_ANSWER, Answer
from nokv.client.connections.net import Request
from nokv.client.errors import BusyError, ProtocolError
from nokv.client.transactions.commit_machine import (
    CommitMachine,
    RegionRequest,
    Stamp,
)
from nokv.proto.errors import FormatTooLow, UnknownKind, decode_error
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.kv import (
    FORMAT_OF,
    PLAIN_KINDS,
    REPLY_DECODERS,
    STAMPED_KINDS,
)

_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_DECODE: Final = {
    int(kind): REPLY_DECODERS[PLAIN_KINDS.get(kind, kind)].decode for kind in (*REPLY_DECODERS, *PLAIN_KINDS)
}


class AddressedRequest(NamedTuple):
    """A request of a commit and the store that it is sent to."""

    request: RegionRequest
    store_id: StoreId
    endpoint: Endpoint


async def address(sender: RequestSender, ctx: CallContext, machine: CommitMachine) -> list[AddressedRequest]:
    """The machine's next requests with the leaders to send them to.

    Raises:
        NokvError: the deadline passed before a leader was found.
    """
    groups = await sender.group_by_region(ctx, machine.keys())
    return [
        AddressedRequest(request, *await sender.leader_for(ctx, request.route))
        for request in machine.requests(groups, sender.net.now())
    ]


def start_request(ctx: CallContext, machine: CommitMachine, addressed: AddressedRequest, due: float) -> Request:
    """Build the request for the net, and record in the machine that it is sent."""
    request = addressed.request
    machine.sent(request)
    ctx.attempts += 1
    return addressed.endpoint, request.kind, request.route.region.id, request.body, due, ctx.trace


async def take_answer(
    sender: RequestSender, ctx: CallContext, machine: CommitMachine, addressed: AddressedRequest, answer: Answer
) -> float:
    """Report an answer to the machine and to the region cache. Returns how long to wait (seconds).

    Raises:
        NokvError: a retry cannot help, or the deadline has passed.
    """
    code, body = answer
    request = addressed.request
    ctx.region = request.route.region.id
    is_final = False
    try:
        if code == _OK:
            machine.accepted(request, _DECODE[request.kind](body))
            is_final = True
        elif code == _ERROR:
            detail = decode_error(body)
            if request.kind in STAMPED_KINDS and sender.older_nodes.learn(request.kind, detail):
                machine.not_sent(request)
                machine.stamp, is_final = Stamp.CLIENT, True
            elif isinstance(detail, FormatTooLow | UnknownKind) and request.kind in FORMAT_OF:
                return await _request_format(sender, ctx, machine, request)
            else:
                is_final = machine.refused(request, detail)
        elif code in (NO_ANSWER, LOST_ANSWER):
            machine.unanswered(request)
        else:
            machine.not_sent(request)
    except msgspec.MsgspecError as error:
        machine.unanswered(request)
        raise ctx.failed(ProtocolError(f"unreadable reply: {error}")) from error
    if is_final:
        ctx.met_leader = True
        return 0.0
    return await sender.handle_failure(ctx, request.kind, request.route, addressed.store_id, answer)


async def _request_format(
    sender: RequestSender, ctx: CallContext, machine: CommitMachine, request: RegionRequest
) -> float:
    """Let the cluster raise its data format for a refused request, or give the commit up. Returns how long to wait
    (seconds): the region's leader may learn the format a moment after the client.

    Raises:
        NokvError: the control plane has not answered before the deadline.
    """
    machine.not_sent(request)
    ctx.met_leader = True
    if machine.failure is not None:
        return 0.0  # another answer of this round has ended the commit
    needed = FORMAT_OF[request.kind]
    outcome = await raise_format(sender, ctx.child("raise_data_format", sender.net.now()), needed)
    if isinstance(outcome, FormatTooLow):
        machine.give_up(outcome)
        return 0.0
    delay_s = ctx.backoff()
    ctx.retrying(BusyError(f"the region's leader has not learned yet that the data format is {needed}"), delay_s)
    return delay_s
