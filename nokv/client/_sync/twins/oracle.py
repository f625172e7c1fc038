"""The twin of `AsyncOracle` for threads. Each call requests its own timestamp.

With a shared request, the sending thread would have to wake the other threads, which costs more than a request.
"""

from typing import Final

import msgspec

from nokv.client._sync.request_sender import RequestSender
from nokv.client.batching.write_ids import BLOCK_SIZE, WriteIds
from nokv.client.calls.call_context import CallContext
from nokv.proto.control import TsoReply, TsoRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts

_decode: Final = msgspec.msgpack.Decoder(TsoReply).decode
_BODY: Final = encode_body(TsoRequest(1))
_BODY_WITH_BLOCK: Final = encode_body(TsoRequest(1 + BLOCK_SIZE))


class BlockingOracle:
    """Timestamps for the calls of one client."""

    def __init__(self, sender: RequestSender) -> None:
        self._net = sender.net
        self._sender = sender
        self.origin = Ts(0)
        """The timestamp at which the cluster's history begins, from the oracle's last reply (see TsoReply)."""
        self.write_ids: Final = WriteIds(sender.session, None if sender.dial is None else sender.net.now)

    def get_timestamp(self, ctx: CallContext, *, refill: bool = False) -> Ts:
        """A timestamp that is issued after this call. With `refill`, also fetch a block for `write_ids`.

        Raises:
            NokvError: the oracle did not answer before the deadline.
        """
        own = ctx.child("timestamp", self._net.now())
        block = self.write_ids.new_block() if refill else None
        reply = self._sender.call_control(own, Kind.TSO, _BODY if block is None else _BODY_WITH_BLOCK, _decode)
        if block is not None:
            self.write_ids.fill(block, reply, 1)
        self.origin = reply.origin or self.origin
        return reply.first
