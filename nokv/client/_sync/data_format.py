# Generated from _async/data_format.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Asks the cluster to raise its data format (nokv.proto.formats). A commit does this only after a node has refused one
of its requests, so the usual commit sends no additional request."""

from contextlib import suppress
from typing import Final, TypeVar

import msgspec

from nokv.client._sync.request_sender import RequestSender
from nokv.client.call_context import CallContext, Decode
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.net import Request
from nokv.client.errors import ProtocolError, UpgradeRequiredError, error_of
from nokv.proto.control import StatusReply, StatusRequest
from nokv.proto.errors import FormatTooLow
from nokv.proto.formats import RaiseFormatReply, RaiseFormatRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId

T = TypeVar("T")

STATUS_S: Final = 0.5
"""How long to wait for the formats of the nodes. They only complete the text of an error."""
STATUS_PAUSE_S: Final = 0.1
"""Pause before a node is asked again. The first request to a restarted node may meet its old connection."""

_decode_reply: Final = msgspec.msgpack.Decoder(RaiseFormatReply).decode
_decode_status: Final = msgspec.msgpack.Decoder(StatusReply).decode


def raise_format(sender: RequestSender, ctx: CallContext, data_format: int) -> RaiseFormatReply | FormatTooLow:
    """Wait until the cluster has at least this format. Returns the refusal if a node prevents that.

    Raises:
        NokvError: the control plane has not answered before the deadline.
    """
    body = encode_body(RaiseFormatRequest(data_format))
    try:
        return sender.call_control(ctx, Kind.RAISE_FORMAT, body, _decode_reply)
    except UpgradeRequiredError as error:
        return FormatTooLow(data_format, tuple(map(StoreId, error.outdated)), tuple(map(StoreId, error.silent)))
    except ProtocolError as error:
        if error.code != "unknown_kind":
            raise
    return FormatTooLow(data_format, _outdated_stores(sender, ctx, data_format))


def call_with_format(
    sender: RequestSender, ctx: CallContext, data_format: int, kind: Kind, body: bytes, decode: Decode[T]
) -> T:
    """Send a request for which group 0's leader raises the data format by itself.

    Raises:
        UpgradeRequiredError: a node prevents the format, or the leader's version does not know the request.
        NokvError: as `RequestSender.call`.
    """
    try:
        return sender.call_control(ctx, kind, body, decode)
    except ProtocolError as error:
        if error.code != "unknown_kind":
            raise
    raise error_of(FormatTooLow(data_format, _outdated_stores(sender, ctx, data_format)))


def _outdated_stores(sender: RequestSender, ctx: CallContext, data_format: int) -> tuple[StoreId, ...]:
    """The stores that say in their status that they do not know a format. A node of the first format cannot name them,
    because it does not know the request."""
    body, due = encode_body(StatusRequest()), min(ctx.deadline, sender.net.now() + STATUS_S)
    unanswered: dict[StoreId, Request] = {
        store.id: (Endpoint(store.client_addr, store.server_key), Kind.STATUS, GROUP_ZERO, body, due, ctx.trace)
        for store in sender.cache.stores()
    }
    outdated = []
    while True:
        replies = sender.net.request_many(list(unanswered.values()))
        for store_id, (code, reply) in zip(list(unanswered), replies, strict=True):
            if code == Kind.OK:
                del unanswered[store_id]
                with suppress(msgspec.MsgspecError):
                    if 0 < _decode_status(reply).node.formats.known < data_format:
                        outdated.append(store_id)
        if not unanswered or sender.net.now() + STATUS_PAUSE_S >= due:
            return tuple(sorted(outdated))
        sender.net.sleep(STATUS_PAUSE_S)
