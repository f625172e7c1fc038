"""Asks the cluster to raise its data format (nokv.proto.formats). A commit does this only after a node has refused one
of its requests, so the usual commit sends no additional request."""

from collections.abc import Container
from contextlib import suppress
from typing import Final

import msgspec

from nokv.client._async.request_sender import RequestSender
from nokv.client.calls.call_context import CallContext, Decode
from nokv.client.errors import BusyError, ProtocolError, UpgradeRequiredError, error_of
from nokv.proto.control import StatusReply, StatusRequest
from nokv.proto.errors import FormatTooLow
from nokv.proto.formats import NodeFormats, RaiseFormatReply, RaiseFormatRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId
from nokv.proto.kv import FORMAT_OF

STATUS_S: Final = 0.5
"""How long to wait for the formats of the nodes. The wait is short, because the formats only add details to an
UpgradeRequiredError."""
STATUS_PAUSE_S: Final = 0.1
"""Pause before a node is asked again. The first request to a restarted node may fail, because it still uses the
connection from before the restart."""

_decode_reply: Final = msgspec.msgpack.Decoder(RaiseFormatReply).decode
_decode_status: Final = msgspec.msgpack.Decoder(StatusReply).decode


async def raise_format(
    sender: RequestSender, ctx: CallContext, data_format: int, *, by_operator: bool = False
) -> RaiseFormatReply:
    """Wait until the cluster has at least this data format.

    With `by_operator`, the format is raised even if nodes have the setting `node.hold_data_format`.

    Raises:
        UpgradeRequiredError: a node prevents the format.
        NokvError: the control plane has not answered before the deadline.
    """
    body = encode_body(RaiseFormatRequest(data_format, by_operator))
    return await call_with_format(sender, ctx, data_format, Kind.RAISE_FORMAT, body, _decode_reply)


async def request_format(sender: RequestSender, ctx: CallContext, kind: int) -> None:
    """Raise the cluster's data format, because a leader has refused a request of this `kind` as too new. Then give that
    leader a moment to learn the new format.

    Raises:
        UpgradeRequiredError: a node prevents the format.
        NokvError: the control plane has not answered before the deadline.
    """
    needed = FORMAT_OF[kind]
    await raise_format(sender, ctx.child("raise_data_format", sender.net.now()), needed)
    await sender.back_off(ctx, BusyError(f"the region's leader has not learned yet that the data format is {needed}"))


async def call_with_format[T](
    sender: RequestSender, ctx: CallContext, data_format: int, kind: Kind, body: bytes, decode: Decode[T]
) -> T:
    """Send a request for which group 0's leader raises the data format by itself.

    The refusal of an older leader does not tell correctly which nodes prevent the format, so this function also reads
    the status of the nodes. Version 0.2 does not know the request at all. Version 0.3 reports a store as outdated even
    if the store only has the setting `node.hold_data_format`.

    Raises:
        UpgradeRequiredError: a node prevents the format, or the leader's version does not know the request.
        NokvError: as `RequestSender.call`.
    """
    try:
        return await sender.call_control(ctx, kind, body, decode)
    except UpgradeRequiredError as error:
        outdated, silent, holding = (tuple(map(StoreId, ids)) for ids in (error.outdated, error.silent, error.holding))
        formats = await _formats_of(sender, ctx, outdated)
    except ProtocolError as error:
        if error.code != "unknown_kind":
            raise
        formats = await _formats_of(sender, ctx, [store.id for store in sender.cache.stores()])
        outdated = tuple(at for at in sorted(formats) if 0 < formats[at].known < data_format)
        silent = ()
        holding = ()
    holding += tuple(at for at in outdated if at in formats and formats[at].withheld >= data_format)
    raise error_of(FormatTooLow(data_format, tuple(at for at in outdated if at not in holding), silent, holding))


async def _formats_of(
    sender: RequestSender, ctx: CallContext, store_ids: Container[StoreId]
) -> dict[StoreId, NodeFormats]:
    """Ask these stores for their data formats. A store that does not answer within STATUS_S is left out."""
    due = min(ctx.deadline, sender.net.now() + STATUS_S)
    unanswered = [store for store in sender.cache.stores() if store.id in store_ids]
    formats = {}
    while unanswered:
        for store, (code, reply) in await sender.ask_stores(ctx, unanswered, Kind.STATUS, StatusRequest(), due):
            if code == Kind.OK:
                unanswered.remove(store)
                with suppress(msgspec.MsgspecError):
                    formats[store.id] = _decode_status(reply).node.formats
        if not unanswered or sender.net.now() + STATUS_PAUSE_S >= due:
            break
        await sender.net.sleep(STATUS_PAUSE_S)
    return formats
