"""Fetches timestamps from group 0's oracle, many in one request.

Calls that start while a request is in flight wait for the next one. So a timestamp is always issued after the call that
uses it began, and the load of the oracle does not grow with the number of calls. The twin for threads is
`blocking_oracle`.
"""

import asyncio
import math
from typing import Final

import msgspec

from nokv.client._async.request_sender import RequestSender
from nokv.client.batching.write_ids import BLOCK_SIZE, WriteIds
from nokv.client.call_context import CallContext
from nokv.client.connections.forks import Forkable, restart_after_fork
from nokv.client.connections.link import EXPIRY_SLACK_S
from nokv.client.errors import ClientClosedError, NokvError, TimeoutError, UnavailableError
from nokv.proto.control import TsoReply, TsoRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts

BATCH_MAX: Final = 1024
"""Calls that share one request."""

_decode: Final = msgspec.msgpack.Decoder(TsoReply).decode
_Waiting = tuple["asyncio.Future[Ts | None]", CallContext]


class AsyncOracle(Forkable):
    """Timestamps for the calls of one client."""

    def __init__(self, sender: RequestSender) -> None:
        self._net = sender.net
        self._sender = sender
        self.origin = Ts(0)
        """The last origin that the oracle has named. See TsoReply."""
        self.write_ids: Final = WriteIds(sender.session, None if sender.dial is None else sender.net.now)
        self.begin_anew()
        restart_after_fork(self)
        sender.net.on_expiry(self._expire)

    def begin_anew(self) -> None:
        """See Forkable."""
        self._waiting: list[_Waiting] = []
        self._batch: list[_Waiting] = []
        self._scheduled = False
        self._wants_block = False
        self._request: CallContext | None = None

    async def get_timestamp(self, ctx: CallContext, *, refill: bool = False) -> Ts:
        """A timestamp that is issued after this call. `refill`: also fetch a block for `write_ids`.

        Raises:
            NokvError: the oracle did not answer before the deadline.
        """
        loop = self._net.loop
        waiter: asyncio.Future[Ts | None] = loop.create_future()
        self._waiting.append((waiter, ctx))
        self._wants_block |= refill
        if not self._scheduled and not self._batch:
            # At the end of the loop's iteration, so that all calls of this iteration share the request.
            self._scheduled = True
            loop.call_soon(self._send)
        self._net.wake_at(ctx.deadline)
        ts = await waiter
        if ts is None:
            if self._request is not None:
                ctx.inherit(self._request)
            raise ctx.expired()
        return ts

    def _send(self) -> None:
        self._scheduled = False
        waiting = [entry for entry in self._waiting if not entry[0].done()]
        self._batch, self._waiting = waiting[:BATCH_MAX], waiting[BATCH_MAX:]
        if self._batch:
            task = self._net.loop.create_task(self._fetch(self._batch))
            task.add_done_callback(self._finish)
            self._net.keep_task(task)

    async def _fetch(self, batch: list[_Waiting]) -> None:
        latest = max((ctx for _, ctx in batch), key=lambda ctx: ctx.deadline)
        ctx = self._request = latest.child("timestamp", self._net.now())
        block = self.write_ids.new_block() if self._wants_block else None
        self._wants_block = False
        try:
            body = encode_body(TsoRequest(len(batch) + (0 if block is None else BLOCK_SIZE)))
            reply = await self._sender.call_control(ctx, Kind.TSO, body, _decode)
        except (TimeoutError, UnavailableError):
            _expire_all(batch)  # the latest of their deadlines has passed
        except NokvError as error:
            _fail(batch, error)
        else:
            ts, self.origin = reply.first, reply.origin or self.origin
            for waiter, _ in batch[: reply.count]:
                if not waiter.done():
                    waiter.set_result(ts)
                ts = Ts(ts + reply.step)
            self._waiting[:0] = batch[reply.count :]
            if block is not None:
                self.write_ids.fill(block, reply, len(batch))

    def _finish(self, task: "asyncio.Task[None]") -> None:
        """Handle the end of a batch's task. It may have been cancelled before it started."""
        batch, self._batch = self._batch, []
        if task.cancelled():
            waiting, self._waiting = self._waiting, []
            _fail(batch + waiting, ClientClosedError("the client was closed"))
        else:
            self._send()

    def _expire(self, now: float) -> float:
        """End calls whose deadline has passed. Returns the next deadline."""
        next_due = math.inf
        for entries in (self._waiting, self._batch):
            for waiter, ctx in entries:
                if waiter.done():
                    continue
                if ctx.deadline <= now + EXPIRY_SLACK_S:
                    waiter.set_result(None)
                else:
                    next_due = min(next_due, ctx.deadline)
        return next_due


def _expire_all(entries: list[_Waiting]) -> None:
    for waiter, _ in entries:
        if not waiter.done():
            waiter.set_result(None)


def _fail(entries: list[_Waiting], error: NokvError) -> None:
    for waiter, _ in entries:
        if not waiter.done():
            # A copy for each caller: a shared exception would collect the tracebacks of all.
            waiter.set_exception(error.copy())
