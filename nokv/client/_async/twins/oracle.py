"""Fetches timestamps from group 0's oracle, many in one request.

Calls that start while a request is in flight wait for the next request. So a timestamp is always issued after the call
that uses it began, and the load of the oracle does not grow with the number of calls. The twin for threads is in
`_sync/twins`.
"""

import asyncio
from typing import Final

import msgspec

from nokv.client._async.request_sender import RequestSender
from nokv.client.base.forks import Forkable
from nokv.client.batching.write_ids import BLOCK_SIZE, WriteIds
from nokv.client.calls.call_context import CallContext
from nokv.client.connections.async_net import fail, settle
from nokv.client.errors import ClientClosedError, NokvError, TimeoutError, UnavailableError
from nokv.proto.control import TsoReply, TsoRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts, physical_ms

BATCH_MAX: Final = 1024
"""The most calls that share one request."""

_decode: Final = msgspec.msgpack.Decoder(TsoReply).decode


class AsyncOracle(Forkable):
    """Timestamps for the calls of one client."""

    def __init__(self, sender: RequestSender) -> None:
        self._net = sender.net
        self._sender = sender
        self.origin = Ts(0)
        """The timestamp at which the cluster's history begins, from the oracle's last reply (see TsoReply)."""
        self._last_issued = Ts(0), 0.0
        """The first timestamp of the last reply, and the time of its request."""
        self.write_ids: Final = WriteIds(sender.session, None if sender.dial is None else sender.net.now)
        self.begin_anew()
        sender.net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable."""
        self._waiting: dict[asyncio.Future[Ts | None], CallContext] = {}
        """The calls that have no timestamp yet, oldest first. `_finish` removes the calls that have ended."""
        self._wants_block = False
        self._request: CallContext | None = None

    async def get_timestamp(self, ctx: CallContext, *, refill: bool = False) -> Ts:
        """A timestamp that is issued after this call. With `refill`, also fetch a block for `write_ids`.

        Raises:
            NokvError: the oracle did not answer before the deadline.
        """
        if not self._waiting:
            self._start()
        waiter: asyncio.Future[Ts | None] = self._net.loop.create_future()
        self._waiting[waiter] = ctx
        self._wants_block |= refill
        ts = await self._net.wait(waiter, ctx.deadline)
        if ts is None:
            if self._request is not None:
                ctx.inherit(self._request)
            raise ctx.expired()
        return ts

    def age_s(self, ts: Ts) -> float:
        """Estimate how long ago the oracle has issued a timestamp. REQUIRES: `get_timestamp` has returned before."""
        last_ts, requested_at = self._last_issued
        return (physical_ms(last_ts) - physical_ms(ts)) / 1000 + self._net.now() - requested_at

    def _start(self) -> None:
        """Start the task for the next request. It begins with the next iteration of the loop, so all calls of this
        iteration share the request."""
        self._net.spawn(self._fetch()).add_done_callback(self._finish)

    async def _fetch(self) -> None:
        batch = [waiter for waiter in self._waiting if not waiter.done()][:BATCH_MAX]
        if not batch:
            return
        latest = max((self._waiting[waiter] for waiter in batch), key=lambda ctx: ctx.deadline)
        ctx = self._request = latest.child("timestamp", self._net.now())
        block = self.write_ids.new_block() if self._wants_block else None
        self._wants_block = False
        try:
            body = encode_body(TsoRequest(len(batch) + (0 if block is None else BLOCK_SIZE)))
            reply = await self._sender.call_control(ctx, Kind.TSO, body, _decode)
        except TimeoutError, UnavailableError:
            for waiter in batch:
                settle(waiter, None)  # the request had the latest deadline of the batch, so all calls have expired
        except Exception as error:
            for waiter in batch:
                fail(waiter, error)
            if not isinstance(error, NokvError):
                raise
        else:
            self.origin = reply.origin or self.origin
            self._last_issued = reply.first, ctx.started
            for at, waiter in enumerate(batch[: reply.count]):
                settle(waiter, Ts(reply.first + at * reply.step))
            if block is not None:
                self.write_ids.fill(block, reply, len(batch))

    def _finish(self, task: asyncio.Task[None]) -> None:
        """Handle the end of a batch's task. The task may have been cancelled before it started."""
        if task.cancelled():
            for waiter in self._waiting:
                fail(waiter, ClientClosedError("the client was closed"))
        self._waiting = {waiter: ctx for waiter, ctx in self._waiting.items() if not waiter.done()}
        if self._waiting:
            self._start()
