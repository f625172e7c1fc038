"""Accepts the connections of Redis clients and answers their requests in order.

- There are at most CONNECTIONS_MAX connections, and at most PIPELINE_MAX pipelined requests are taken at a
  time.
- While the requests of a connection are executed and its replies wait, the server continues to read. Most clients send
  a whole pipeline before they read a reply, and repeat it if they cannot send.
- A waiting client gets signs of life (clients/signs.py). It gets none if a repetition is harmless and no large request
  makes progress, because a cache must fail fast in an outage.
- A client that reads no replies for WRITE_S is disconnected. A silent client stays connected, as in Redis.
- A connection that has to log in gets small limits, and is closed if it has not logged in after LOGIN_S.
- A connection is closed if its requests or its state exceed the memory that its user may hold.
- An error ends only its own connection.
- A stopping server waits for workers that have just taken a job (waiting/handovers.py). Then it starts no new request,
  delivers the replies of all started requests, and closes the connections.
"""

import asyncio
import resource
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from math import inf
from typing import Final, NoReturn, cast

from nokv import LimitError
from nokv.gateway import tcp
from nokv.gateway.clients.arrivals import Arrivals
from nokv.gateway.clients.pipeline import WRITES, Stage, effects_of
from nokv.gateway.clients.presence import CLOSED_S, CONNECTED, DISCONNECTED, Presence, State
from nokv.gateway.clients.signs import HELD_REPLIES_MAX, SIGN_S, Signs
from nokv.gateway.clients.stalls import TICK_S, Stalls
from nokv.gateway.execution import Commands
from nokv.gateway.fairness.pools import EVERYBODY
from nokv.gateway.fairness.share import COUNTED_BYTES_MIN, Buffer, Resources, Share
from nokv.gateway.listener import Listener
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.progress import ClusterProgress
from nokv.gateway.request_timer import QUEUE_REQUEST_S, REQUEST_S, RequestTimer
from nokv.gateway.resp import (
    LINE_BYTES_MAX,
    MAY_BE_APPLIED,
    OBJECT_BYTES,
    REQUEST_BYTES_MAX,
    ErrorReply,
    ProtocolError,
    Push,
    Reply,
    Requests,
    encode,
    encode_parts,
    encode_short,
)
from nokv.gateway.security.login import Login, Logins
from nokv.gateway.security.tls import Tls
from nokv.gateway.security.users import Users
from nokv.gateway.session import QUEUED, Session
from nokv.gateway.waiting.channels import Outlet
from nokv.system.clocks import boot_s
from nokv.system.tcp import has_unacknowledged

CONNECTIONS_MAX: Final = 16_384
"""Maximum number of connections. One user can have the 10,000 that Redis allows, and others still connect. A low limit
of open files reduces this number, because a failing accept() would block all clients."""
OTHER_FILES: Final = 64
"""Number of files that the process needs besides the connections of clients."""
PIPELINE_MAX: Final = 256
"""Maximum number of pipelined requests that are executed together."""
STEPS: Final = 128
"""Number of arguments that are parsed between two checks of the time slice."""
READ_AHEAD_BYTES: Final = REQUEST_BYTES_MAX
"""The received bytes of one connection that may wait for execution.

Beyond this size, the gateway continues to read only while the user has spare memory.
"""
READ_AHEAD_BYTES_BEFORE_LOGIN: Final = 2 * LINE_BYTES_MAX
LOGIN_S: Final = 60.0
"""Time for a login. Without a limit, clients without a password could keep all connections."""
CHUNK_BYTES: Final = 64 << 10
"""Replies are sent in chunks of this size, or of one value. The next chunk is built when the client reads."""
HTTP: Final = frozenset({b"POST", b"HOST:"})
"""Words at the beginning of HTTP requests. A connection that sends one is closed, because a web page could otherwise
send commands as lines of a form."""
WRITE_S: Final = 30.0
"""A client is disconnected if replies are waiting and it reads none for this long."""
MESSAGES_BYTES_MAX: Final = 32 << 20
"""A subscriber with more unsent messages is disconnected, as in Redis."""
GRACE_S: Final = 0.1
"""After a stall (clients/stalls.py), the first write of a connection waits this long.

The client may have given up during the stall, and its close may not have arrived yet.
"""
DROPPED: Final = f"ERR command abandoned: the client closed its side during an outage or a pause{MAY_BE_APPLIED}"
"""The outcome is unknown, because the command may have been sent for commit before its client closed."""
CLOSE_S: Final = 15.0
"""The time that a stopping server gives to started requests and their replies.

The whole time is needed only in an outage, or for a client that does not read.
"""
FLUSH_S: Final = 0.001
"""A pause in which the event loop passes written bytes to an empty socket."""


class Server:
    """A server for one address on one event loop.

    Args:
        idle_s: close connections that are silent for this long. With None, silent connections stay open.
        tls: the TLS context, or None if connections are not encrypted.
        users: the users of the cluster, or None if there are no users.
        finishes_abandoned: requests that have arrived run even if their client gives up.
        fails_fast: clients get no signs of life while the cluster makes no progress.
        holds_pipelines: the gateway repeats a presumed part of a pipeline (clients/pipeline.py), unless it fails fast.
    """

    def __init__(
        self,
        host: str,
        port: int,
        commands: Commands,
        metrics: GatewayMetrics,
        *,
        idle_s: float | None = None,
        tls: Tls | None = None,
        users: Users | None = None,
        finishes_abandoned: bool = False,
        fails_fast: bool = False,
        holds_pipelines: bool = False,
    ) -> None:
        self.stalls: Final = Stalls(boot_s)
        self.progress: Final = ClusterProgress(commands.services.db) if fails_fast else None
        self.finishes_abandoned: Final = finishes_abandoned
        self._holds_pipelines: Final = holds_pipelines and not fails_fast
        self._host: Final = host
        self._port: Final = port
        self._commands: Final = commands
        self._logins: Final = Logins(users or Users(time.monotonic), metrics)
        self._ids: Final = count(1)
        self.metrics: Final = metrics
        self.connections: Final[dict[int, Connection]] = {}
        self.sessions: Final[dict[int, Session]] = {}
        self._resources: Final = Resources(_connections_max())
        self._listener: Final = Listener(self._admit, lambda share: Connection(self, share, idle_s), tls, metrics)

    async def start(self) -> int:
        """Bind the address and start serving. Returns the port.

        Raises:
            OSError: the address cannot be bound.
        """
        await asyncio.to_thread(tcp.times_advance)  # the first call would block the event loop
        return await self._listener.start(self._host, self._port)

    async def close(self) -> None:
        """Stop serving and close every connection. See the module for the order."""
        await self._commands.waiters.handovers.close()
        await self._listener.close()
        tasks = [connection.stop() for connection in self.connections.values()]
        if tasks:
            _ended, late = await asyncio.wait(tasks, timeout=CLOSE_S)
            for connection in list(self.connections.values()):
                connection.abort()
            for task in late:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        await self._commands.waiters.changes.close()
        await self._commands.services.channels.close()

    async def notice_pauses(self) -> NoReturn:
        """Tell `stalls` regularly that the event loop runs.

        The caller runs this task beside the server, and also reports the answers of the cluster to `stalls`.
        """
        while True:
            self.stalls.ticked()
            await asyncio.sleep(TICK_S)

    def release_sentinel_clients(self, outage_s: float) -> None:
        """Close the connections of Sentinel clients once an outage has lasted longer than the requests of job queues
        wait.

        Sentinel clients look for another gateway only when they reconnect.
        """
        if outage_s > QUEUE_REQUEST_S + REQUEST_S and (hosts := self._commands.services.identity.sentinel_hosts):
            for number, connection in self.connections.items():
                if self.sessions[number].client_host in hosts:
                    connection.stop()
            hosts.clear()

    def _admit(self, host: str) -> Share | None:
        """The share of a new connection, or None if there are too many connections.

        Until its login, a connection counts for the owner "host ADDRESS". This cannot be a user, because names of users
        contain no space.
        """
        share = Share(self._resources)
        return share if share.assign(f"host {host}" if self._logins.users.login_required else EVERYBODY) else None

    def session(
        self,
        timer: RequestTimer,
        presence: Presence,
        share: Share,
        addresses: tuple[str, str],
        outlet: Outlet,
        sends_signs: Callable[[], bool],
    ) -> Session:
        """The session of a new connection."""
        session_id = next(self._ids)
        session = Session(
            self._commands,
            self.metrics,
            timer,
            presence=presence,
            login=Login(self._logins, addresses[0]),
            share=share,
            session_id=session_id,
            addresses=addresses,
            sessions=self.sessions,
            outlet=outlet,
            can_hold=sends_signs if self._holds_pipelines else None,
        )
        self.sessions[session_id] = session
        return session


class Connection(asyncio.Protocol):
    """One connection. The event loop passes received bytes to it, and a task executes the requests."""

    def __init__(self, server: Server, share: Share, idle_s: float | None) -> None:
        # These attributes never change
        self._server: Final = server
        self._share: Final = share
        self._idle_s: Final = idle_s
        self._requests: Final = Requests()
        self._arrivals: Final = Arrivals()
        self._loop: Final = asyncio.get_running_loop()
        self._timer: Final = RequestTimer(self._loop.time)
        self._stalls: Final = server.stalls
        self._presence: Final = Presence(
            self._timer.quiet_s, self._left_in_stall, finishes_abandoned=server.finishes_abandoned
        )

        # These attributes are set when the connection is made
        self._transport: asyncio.Transport
        self._session: Session
        self._task: asyncio.Task[None]

        # These attributes change
        self._changed: asyncio.Future[None] = self._loop.create_future()
        """Done when bytes have arrived, when the client has closed the connection, and when it has read replies."""
        self._time_slice = share.time_slice()
        self._has_received = False
        """Whether bytes have arrived since the last requests were taken."""
        self._opened_s = self._received_s = self._confirmed_s = self._stalls.now()
        """Three times on the clock of `_stalls`.

        The client connected at `_opened_s`, and last sent bytes at `_received_s`. The last wait of GRACE_S after a
        stall began at `_confirmed_s`. If the kernel does not tell the age, the connection is older than every stall.
        """
        self._discarded_s = -inf
        """When the closing connection has last received bytes, on the clock of the event loop."""
        self._is_reading = True
        self._can_write = True
        self._is_replying = False
        """Whether a reply is partly sent."""
        self._has_sent_all = False
        """Whether a stop has sent the last reply, after which the transport accepts no write."""
        self._messages: Final = bytearray()
        """Published messages that wait until a partly sent reply is complete, or until the client reads again."""
        self._unsent_bytes = 0
        """What the transport still held after the last messages were passed to it."""
        self._signs: Final = Signs()
        self._probe: asyncio.Task[bool] | None = None
        self._failed_keys_probe: asyncio.Task[None] | None = None
        self._sign_timer: asyncio.TimerHandle | None = None
        self._login_due_s: float | None = None
        """When the connection is closed unless it logs in. It is None if no login is needed."""

    # ---- events -----------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the task."""
        self._transport = cast(asyncio.Transport, transport)
        self._opened_s = self._confirmed_s = self._opened_s - tcp.age_s(transport)
        metrics = self._server.metrics
        metrics.accepted += 1
        metrics.active += 1
        addresses = _address(transport.get_extra_info("peername")), _address(transport.get_extra_info("sockname"))
        self._session = self._server.session(
            self._timer, self._presence, self._share, addresses, Outlet(self._push, self.abort), self._sends_signs
        )
        self._session.pipeline.unparsed = self._requests
        self._server.connections[self._session.id] = self
        self._task = self._loop.create_task(self._run())

    def data_received(self, data: bytes) -> None:
        """Keep received bytes for the task."""
        if self._session.is_closing:
            self._discarded_s = self._loop.time()
            self._wake()
            return
        self._arrivals.add(len(data), self._requests.pending_bytes, self._timer.received())
        self._requests.feed(data)
        self._has_received = True
        now_s = self._stalls.now()
        self._session.pipeline.received(len(data), now_s - self._received_s)
        self._received_s = now_s
        self._wake()
        if (held_bytes := self._requests.held_bytes) < COUNTED_BYTES_MIN:
            return
        with suppress(LimitError):  # the task tries again, and reports the error after the replies to earlier requests
            self._share.hold(Buffer.RECEIVED, held_bytes)
            if self._may_read_ahead():
                return
        self._is_reading = False
        self._transport.pause_reading()

    def eof_received(self) -> bool:
        """Handle a client that sends no more data, but may still read replies.

        Returns whether the connection stays open for these replies, which is impossible with TLS.
        """
        may_write = self._requests.pending_bytes or self._session.pipeline.effects & WRITES
        silence_s = tcp.silence_s(self._transport)
        closed_s = self._stalls.now() - silence_s  # a pause between these lines only makes the close seem later
        self._presence.closed(
            may_half_close=self._session.library.may_half_close,
            only_reads=not may_write,
            open_for_s=closed_s - self._opened_s,
        )
        self._wake()
        return self._transport.get_extra_info("ssl_object") is None

    def connection_lost(self, exc: Exception | None) -> None:
        """Let the task end after its current request."""
        self._presence.closed(may_half_close=self._session.library.may_half_close, is_lost=True)
        self._wake()

    def pause_writing(self) -> None:
        """Stop sending replies, because the client does not read them."""
        self._can_write = False

    def resume_writing(self) -> None:
        """Continue to send replies, because the client has read some."""
        self._can_write = True
        self._wake()
        if self._messages or self._unsent_bytes:
            self._loop.call_soon(self._send_messages)

    def _push(self, message: Push) -> None:
        """Send a published message between two replies."""
        if not self._accepts_writes():
            return
        self._messages.extend(encode(message, self._session.protocol))
        if self._can_write:
            self._send_messages()
        with suppress(LimitError):
            self._share.hold(Buffer.MESSAGES, waiting_bytes := self._unsent_bytes + len(self._messages))
            if waiting_bytes <= MESSAGES_BYTES_MAX:
                return
        self._messages.clear()
        self.abort()

    def _send_messages(self) -> None:
        if not self._is_replying and self._accepts_writes():
            messages = bytes(self._messages)
            self._messages.clear()
            self._transmit(messages)
            self._unsent_bytes = 0 if self._can_write else self._transport.get_write_buffer_size()
            if self._can_write:
                self._share.hold(Buffer.MESSAGES, 0)

    def _accepts_writes(self) -> bool:
        return not (self._has_sent_all or self._transport.is_closing())

    def _transmit(self, data: bytes) -> None:
        self._transport.write(self._signs.before_reply() + data)
        self._sign_timer = self._sign_timer or self._loop.call_later(SIGN_S, self._send_sign)

    def _send_sign(self) -> None:
        """Send a sign of life, unless the task waits for the client or a command blocks."""
        session = self._session
        self._sign_timer = None
        if not self._changed.done() or session.unblock is not None or not self._accepts_writes():
            return
        is_needed = session.pipeline.needs_signs or self._timer.prolonged_s
        if is_needed and self._signs.quiet_ticks and not self._is_replying and self._cluster_progresses():
            as_notice = session.pipeline.stage is Stage.WAITING
            sign = self._signs.next_sign(session.protocol, may_push=session.ignores_pushes, as_notice=as_notice)
            self._transport.write(sign)
        self._signs.quiet_ticks += 1
        self._sign_timer = self._loop.call_later(SIGN_S, self._send_sign)

    def _sends_signs(self) -> bool:
        """Whether signs of life would reach the client in an outage. A client that cannot finish sending reads none."""
        return self._is_reading and self._presence.state is State.OPEN

    def _cluster_progresses(self) -> bool:
        """With `fails_fast`, each sign of life after the first sign needs an answer of the cluster."""
        if self._server.progress is None:
            return True
        last = self._probe
        self._probe = self._server.progress.probe(self._session.job_keys)
        return last is None or (last.done() and last.result())

    def _left_in_stall(self) -> bool:
        """Whether a stall may have delayed the current request, and the client has closed the connection."""
        if not self._stalls.may_have_delayed(self._opened_s, self._received_s):
            return False
        return self._presence.state not in CONNECTED or self._transport.is_closing() or tcp.has_closed(self._transport)

    def _needs_grace(self) -> bool:
        """Whether the next requests must wait for GRACE_S."""
        if self._session.pipeline.effects & WRITES and self._stalls.may_have_delayed(
            self._confirmed_s, self._received_s
        ):
            self._confirmed_s = self._stalls.now()
            return True
        return False

    def abort(self) -> None:
        """Close the connection at once. The task ends after its current request."""
        self._transport.abort()

    def stop(self) -> asyncio.Task[None]:
        """Start no further request. Returns the task, which ends when the client has all replies."""
        self._session.is_closing = True
        self._presence.stop()
        # Resume reading, because some clients read no reply until they have sent all their requests.
        if not self._is_reading and not self._transport.is_closing():
            self._is_reading = True
            self._transport.resume_reading()
        self._wake()
        return self._task

    # ---- the task ---------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            await self._serve()
        except LimitError as error:
            self._refuse(f"ERR {error}")
        except ConnectionError:
            self._report_dropped()
        except TimeoutError:
            pass  # the client is silent or reads too slowly
        finally:
            await self._close()

    def _report_dropped(self) -> None:
        """Send an error for a command that was dropped after a stall, because its client may still read.

        A library may close its sending side to reconnect, and then repeats the commands without a reply. If that is
        safe, it gets no error. Even TRYAGAIN would make ioredis abort the rest of a pipeline or a MULTI block.
        """
        may_repeat = self._session.pipeline.is_invited or not self._session.library.repeats_pipelines
        if may_repeat and not self._presence.may_be_applied:
            return
        if self._left_in_stall() and not self._is_replying and not self._transport.is_closing():
            for reply in self._signs.release(0):
                self._transmit(encode(reply, self._session.protocol))
            self._refuse(DROPPED)

    async def _serve(self) -> None:
        session = self._session
        requests = self._requests
        has_more = False
        while not session.is_closing:
            oldest_bytes = self._arrivals.oldest_bytes(requests.pending_bytes)
            # Short requests need no memory accounting, because they fit into OWN_BYTES (fairness/share.py).
            batch = [] if session.login.is_missing else requests.next_short(PIPELINE_MAX, oldest_bytes)
            if len(batch) == 1 and not requests.pending_bytes and self._is_reading and session.is_plain(batch[0]):
                self._has_received = has_more = False  # the usual case, without the layers for pipelines
                session.pipeline.effects |= effects_of(batch[0])
                self._timer.begin(self._arrivals.last_s)
                if self._needs_grace():
                    await asyncio.sleep(GRACE_S)
                await self._send(await session.answer_plain(batch[0]))
                self._share.hold(Buffer.RECEIVED, requests.held_bytes)
                self._share.release_command()
            else:
                if not has_more:
                    self._time_slice = self._share.time_slice()
                has_more = await self._answer_batch(batch)
                self._share.hold(Buffer.REQUESTS, 0)
            patience_s = self._patience_s()
            if not (has_more or self._has_received or session.is_closing):
                if self._presence.state not in CONNECTED:
                    return
                if session.pipeline.may_be_incomplete and await self._wait_for_next_part():
                    continue
                if requests.is_empty and session.multi is None:
                    session.pipeline.drained(is_watching=bool(session.watched))
                await self._next_change(patience_s)

    async def _wait_for_next_part(self) -> bool:
        """Wait briefly and return True if a failed pipeline stays open, because its upload and the outage continue.

        As a new pipeline, its next part could commit in another region or when the cluster returns, and the client
        would then repeat it.
        """
        pipeline = self._session.pipeline
        if self._timer.quiet_s() > self._timer.limit_s:
            return False
        if not self._stalls.is_stalled:
            if not pipeline.failed_keys or self._loop.time() >= pipeline.open_until_s:
                return False
            if self._failed_keys_probe is None or self._failed_keys_probe.done():
                self._failed_keys_probe = self._loop.create_task(self._probe_failed_keys())

        with suppress(TimeoutError):
            await self._next_change(TICK_S)
        return True

    async def _probe_failed_keys(self) -> None:
        failed_keys = self._session.pipeline.failed_keys
        keys = list(failed_keys)
        # A shared probe would also wait for the regions of other connections.
        if await ClusterProgress(self._session.commands.services.db).probe(keys):
            failed_keys.difference_update(keys)
            self._wake()

    def _next_change(self, patience_s: float | None) -> Awaitable[None]:
        """Wait for the next `_wake`. Raises TimeoutError."""
        self._changed = changed = self._loop.create_future()
        return changed if patience_s is None else asyncio.wait_for(changed, patience_s)

    def _wake(self) -> None:
        self._signs.quiet_ticks = 0
        self._sign_timer = self._sign_timer or self._loop.call_later(SIGN_S, self._send_sign)
        if not self._changed.done():
            self._changed.set_result(None)

    async def _answer_batch(self, batch: list[list[bytes]]) -> bool:
        """Answer these requests and the next complete ones. Returns whether unparsed bytes remain after the batch."""
        arrivals, fault = await self._take(batch)
        self._has_received = False
        has_more = bool(batch and self._requests.pending_bytes)
        self._session.pipeline.parsed(batch)
        if self._needs_grace():
            await asyncio.sleep(GRACE_S)
        async for replies in self._session.answer(batch, arrivals):
            self._signs.held.extend(replies)
            await self._send_held(HELD_REPLIES_MAX if replies[-1] is QUEUED else 0)
            self._share.release_command()
            self._share.hold(Buffer.STATE, self._session.state_bytes)
        if fault or self._session.is_closing or not has_more:
            await self._send_held(0)
        if fault and not self._session.is_closing:
            self._refuse(f"ERR Protocol error: {fault}")
        return has_more

    async def _send_held(self, kept: int) -> None:
        if replies := self._signs.release(kept):
            await self._send(replies)

    def _refuse(self, error: str) -> None:
        """Send the last reply of the connection."""
        self._server.metrics.errors += 1
        self._session.is_closing = True
        if self._presence.state not in DISCONNECTED:
            self._transmit(encode(ErrorReply(error), self._session.protocol))

    def _patience_s(self) -> float | None:
        """How long the client may stay silent, or None if there is no limit.

        Raises:
            TimeoutError: the time for its login has passed.
        """
        if not self._session.login.is_missing:
            self._login_due_s = None
            return None if self._session.subscriber.topics else self._idle_s
        now_s = self._loop.time()
        self._login_due_s = self._login_due_s or now_s + LOGIN_S
        if now_s >= self._login_due_s:
            raise TimeoutError
        return self._login_due_s - now_s

    def _may_read_ahead(self) -> bool:
        if self._session.login.is_missing:
            return self._requests.pending_bytes <= READ_AHEAD_BYTES_BEFORE_LOGIN
        return self._requests.pending_bytes <= READ_AHEAD_BYTES or self._share.has_spare_memory

    async def _send(self, replies: Sequence[Reply]) -> None:
        """Send replies in chunks.

        Raises:
            ConnectionError: the client has disconnected.
            TimeoutError: the client has neither read nor sent any data for WRITE_S.
        """
        if self._messages:  # waiting messages must precede the confirmation of UNSUBSCRIBE
            self._send_messages()
        if (short := encode_short(replies)) is not None:
            await self._write([short])
            return
        self._is_replying = True
        chunk: list[bytes] = []
        chunk_bytes = 0
        time_slice = self._share.time_slice()
        for part in encode_parts(replies, self._session.protocol):
            if chunk_bytes >= CHUNK_BYTES:
                await self._write(chunk)
                self._timer.worked_locally()
                chunk = []
                chunk_bytes = 0
            if time_slice.is_over:
                await time_slice.pause()
            chunk.append(part)
            chunk_bytes += len(part)
        await self._write(chunk)
        self._is_replying = False
        if self._messages or self._unsent_bytes:
            self._send_messages()

    async def _write(self, parts: list[bytes]) -> None:
        if self._presence.state in DISCONNECTED:
            raise ConnectionError("the client has disconnected")
        self._transmit(b"".join(parts))
        while not self._can_write and self._presence.state not in DISCONNECTED:
            await self._next_change(WRITE_S)
            self._timer.resumed()

    async def _take(self, batch: list[list[bytes]]) -> tuple[list[float], str]:
        """Add the next complete requests to a batch whose requests have arrived together.

        Returns the arrival time of each request, and the error in the data that follows them.

        Raises:
            LimitError: the user may not hold that much memory.
        """
        ends = [self._arrivals.end - self._requests.pending_bytes] * len(batch)
        batch_bytes = 0
        fault = ""
        began_s = self._loop.time()
        before_login = self._session.login.is_missing
        # Before the login, take one request at a time, so that the request after AUTH is parsed with the usual limits.
        count_max = 1 if before_login else PIPELINE_MAX
        try:
            while self._requests.pending_bytes and len(batch) < count_max and batch_bytes < READ_AHEAD_BYTES:
                if self._time_slice.is_over:
                    await self._time_slice.pause()
                request = self._requests.next(before_login=before_login, steps_max=STEPS)
                if request is None:
                    if self._requests.is_interrupted:
                        self._timer.parsed_part(began_s)
                        continue
                    break
                if request[0].upper() in HTTP:
                    fault = "this is no HTTP server"
                    break
                batch.append(request)
                ends.append(self._arrivals.end - self._requests.pending_bytes)
                batch_bytes += sum(map(len, request)) + OBJECT_BYTES * len(request)
        except ProtocolError as error:
            fault = str(error)
        self._share.hold(Buffer.RECEIVED, self._requests.held_bytes)
        self._share.hold(Buffer.REQUESTS, batch_bytes)
        if not self._is_reading and self._may_read_ahead():
            self._is_reading = True
            self._transport.resume_reading()
        return self._arrivals.take(ends), fault

    async def _deliver_and_close(self) -> None:
        """Close the connection when the client has received everything and is silent. A closed socket answers further
        requests with a reset, which destroys the replies that are on their way.

        A client that shares its connection is never silent. So the sending side ends first, which makes it reconnect.
        """
        transport = self._transport
        if transport.is_closing():
            return
        self._send_messages()
        self._has_sent_all = True
        was_delivered = self._is_delivered()
        if not transport.is_closing() and transport.can_write_eof():
            with suppress(OSError):  # the client has reset the connection
                transport.write_eof()

        while await self._stays_connected(CLOSED_S) and not transport.is_closing():
            is_delivered = self._is_delivered()
            if was_delivered and is_delivered:
                if self._loop.time() - self._discarded_s >= CLOSED_S:
                    transport.close()
                    transport.abort()  # TLS would wait for an answer, which an idle client does not send
                elif not transport.can_write_eof():
                    await self._end_tls()
            was_delivered = is_delivered

    async def _end_tls(self) -> None:
        """End the sending side of a TLS connection whose replies are delivered, and close it once the client is silent.

        The closed transport sends `close_notify`, but some libraries reconnect only when the TCP stream ends too.
        """
        self._transport.close()
        if await self._stays_connected(FLUSH_S):
            await tcp.close_when_silent(self._transport, CLOSED_S)

    async def _stays_connected(self, wait_s: float) -> bool:
        """Wait for `wait_s`, or until the client closes the connection. Returns whether it is still connected."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while self._presence.state in CONNECTED:
                    await self._next_change(None)
        return self._presence.state in CONNECTED

    def _is_delivered(self) -> bool:
        """Whether the client's machine has acknowledged all bytes.

        This also asks the kernel, because a TLS transport does not count all its buffers.
        """
        with suppress(OSError, ValueError):  # the socket is closed
            is_queued = has_unacknowledged(self._transport.get_extra_info("socket").fileno())
            return not is_queued and not self._transport.get_write_buffer_size()
        return True

    async def _close(self) -> None:
        """Close the connection. Replies that are not sent within WRITE_S are dropped."""
        if self._failed_keys_probe is not None:
            self._failed_keys_probe.cancel()
        commands = self._session.commands
        subscriber = self._session.subscriber
        commands.waiters.handovers.end(self._session.id)
        is_stopping = self._presence.state is State.STOPPING
        if is_stopping:
            await commands.services.channels.catch_up(subscriber, REQUEST_S)
        commands.services.channels.remove(subscriber)
        if is_stopping:
            # Limit the wait, because a client may ignore the end of the replies and continue to send.
            try:
                await asyncio.wait_for(self._deliver_and_close(), CLOSE_S)
            except TimeoutError:
                self.abort()
        self._transport.close()
        limit = self._loop.call_later(WRITE_S, self.abort)
        while self._presence.state not in DISCONNECTED:
            await self._next_change(None)
        limit.cancel()
        self._server.metrics.active -= 1
        self._share.close()
        del self._server.connections[self._session.id], self._server.sessions[self._session.id]


def _connections_max() -> int:
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files_max == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    return max(1, min(CONNECTIONS_MAX, files_max - OTHER_FILES))


def _address(address: tuple[str, int] | None) -> str:
    """Format a socket address. `address` is None if the client has already reset the connection."""
    return "" if address is None else f"{address[0]}:{address[1]}"
