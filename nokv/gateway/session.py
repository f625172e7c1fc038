"""Executes the requests of one connection, and the commands that change its protocol version or its transaction.

Requests are executed at once, or collected between MULTI and EXEC. Collected requests are checked when they arrive, and
need at most QUEUE_BYTES_MAX of memory. If one collected request is refused, EXEC executes none of them.
"""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Final

import nokv
from nokv.gateway.arguments import CommandError
from nokv.gateway.call import Request, SessionState
from nokv.gateway.commands.connection import checked_name
from nokv.gateway.commands.table import (
    COMMANDS,
    Batching,
    Commands,
    batching_of,
    check_words,
    error_reply,
    with_prefix,
)
from nokv.gateway.databases import DEFAULT, database_of
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.resp import OBJECT_BYTES, OK, REQUEST_BYTES_MAX, ClusterError, ErrorReply, Reply, Status
from nokv.gateway.time_slice import TimeSlice

QUEUE_BYTES_MAX: Final = REQUEST_BYTES_MAX
QUEUED: Final = Status("QUEUED")
TOO_LATE: Final = ClusterError("TRYAGAIN earlier requests of this connection took too long: this one was not executed")


class Session(SessionState):
    """The requests of one connection. See SessionState for the arguments."""

    def __init__(
        self,
        commands: Commands,
        metrics: GatewayMetrics,
        timer: RequestTimer,
        *,
        session_id: int = 1,
        addresses: tuple[str, str] = ("", ""),
        sessions: Mapping[int, SessionState] | None = None,
    ) -> None:
        super().__init__(metrics, timer, session_id, addresses, sessions, commands.now_ms(), commands.started_ms)
        self.commands: Final = commands

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def answer(self, requests: Sequence[Request]) -> AsyncIterator[Sequence[Reply]]:
        """Execute pipelined requests. Yields the replies in order, as soon as they are available.

        Raises:
            ConnectionError: the client has disconnected, and the remaining requests are not executed.
        """
        at = 0
        alone_until = 0
        """The requests before this position could not be executed together."""
        time_slice = TimeSlice()
        while at < len(requests) and not self.is_closing:
            if time_slice.is_over:
                await time_slice.pause()
            self.timer.check()
            end = at + 1
            name = requests[at][0].upper()
            if name in _SESSION_COMMANDS and (self._queue is None or name != b"UNWATCH"):
                yield [await self._execute(name, requests[at])]
            elif self._queue is not None:
                yield [self._enqueue(requests[at])]
            else:
                batching = batching_of(requests[at]) if at >= alone_until else Batching.NONE
                while batching is not Batching.NONE and end < len(requests) and batching_of(requests[end]) is batching:
                    end += 1
                replies = await self._execute_group(name, requests[at:end], batching)
                if replies is None:
                    alone_until = end
                    continue
                self.timer.answered(replies)
                yield replies
            at = end

    async def _execute_group(self, name: bytes, group: Sequence[Request], batching: Batching) -> Sequence[Reply] | None:
        """Execute requests within the time that is left; see `Commands.execute`. `name` is the first command."""
        left_s = self.timer.left_s()
        if not left_s and batching is not Batching.LOCAL:
            return [TOO_LATE] * len(group)
        has_pages = name in COMMANDS and COMMANDS[name].has_pages
        with nokv.deadline(inf if has_pages else left_s):
            return await self.commands.execute(self, [with_prefix(request, self.database) for request in group])

    async def _execute(self, name: bytes, request: Request) -> Reply:
        """Execute a command that concerns the state of the connection."""
        self.commands.count(name)
        try:
            self._check_words(name, request)
            return await _SESSION_COMMANDS[name](self, request)
        except CommandError as error:
            self.metrics.errors += 1
            return ErrorReply(error)

    def _check_words(self, name: bytes, request: Request) -> None:
        """Check the number of arguments. After an error, no request of the transaction is executed.

        Raises:
            CommandError: the number is wrong.
        """
        try:
            check_words(request)
        except CommandError as error:
            if name == b"EXEC":
                self._queue, self._watched = None, {}
                reason = str(error).removeprefix("ERR ")
                raise CommandError(f"EXECABORT Transaction discarded because of: {reason}") from error
            if self._queue is not None:
                self._queue, self._is_aborted = [], True
            raise

    def _enqueue(self, request: Request) -> Reply:
        """Keep a request until EXEC."""
        assert self._queue is not None
        try:
            check_words(request)
            self._queue_bytes += sum(len(word) + OBJECT_BYTES for word in request)
            if self._queue_bytes > QUEUE_BYTES_MAX:
                raise CommandError(f"ERR the transaction has more than {QUEUE_BYTES_MAX >> 20} MiB")
        except CommandError as error:
            self._queue, self._is_aborted = [], True
            self.metrics.errors += 1
            return ErrorReply(error)
        if request[0].upper() == b"SELECT":
            with suppress(CommandError):  # EXEC reports it
                self._queue_database = database_of(request[1])
        if not self._is_aborted:
            self._queue.append((with_prefix(request, self._queue_database), self._queue_database))
        return QUEUED

    # ---- commands ---------------------------------------------------------------------------------------------------

    async def _multi(self, _request: Request) -> Reply:
        if self._queue is not None:
            raise CommandError("ERR MULTI calls can not be nested")
        self._queue, self._queue_bytes, self._is_aborted = [], 0, False
        self._queue_database = self.database
        return OK

    async def _exec(self, _request: Request) -> Reply:
        queue, watched = self._queue, self._watched
        if queue is None:
            raise CommandError("ERR EXEC without MULTI")
        self._queue, self._watched = None, {}
        if self._is_aborted:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")
        reply: Reply = TOO_LATE
        if left_s := self.timer.left_s():
            database = self.database
            with nokv.deadline(left_s):
                reply = await self.commands.transaction(self, queue, watched)
            if not isinstance(reply, list):  # a SELECT in a failed transaction has no effect
                self.database = database
        self.timer.answered([reply])
        return reply

    async def _discard(self, _request: Request) -> Reply:
        if self._queue is None:
            raise CommandError("ERR DISCARD without MULTI")
        self._queue, self._watched = None, {}
        return OK

    async def _watch(self, request: Request) -> Reply:
        """Remember the values of keys, which EXEC compares with the current ones."""
        if self._queue is not None:
            raise CommandError("ERR WATCH inside MULTI is not allowed")
        keys = [self.database.prefix + key for key in request[1:]]
        try:
            with nokv.deadline(self.timer.left_s()):
                found = await self.commands.read_state(keys)
        except nokv.NokvError as error:
            self.metrics.errors += 1
            return error_reply(error)
        for key, state in found.items():
            self._watched.setdefault(key, state)
        return OK

    async def _unwatch(self, _request: Request) -> Reply:
        self._watched = {}
        return OK

    async def _hello(self, request: Request) -> Reply:
        """Choose the protocol version. The new protocol version also applies to the reply to this request."""
        protocol = self.protocol
        options = deque(request[2:])
        if len(request) > 1:
            if not request[1].isdigit():
                raise CommandError("ERR Protocol version is not an integer or out of range")
            if request[1] not in (b"2", b"3"):
                raise CommandError("NOPROTO unsupported protocol version")
            protocol = int(request[1])
        name = self.name
        while options:
            option = options.popleft()
            if option.upper() == b"SETNAME" and options:
                name = checked_name(options.popleft(), "Client names")
            elif option.upper() == b"AUTH" and len(options) > 1:
                raise CommandError("ERR AUTH called without any password configured")
            else:
                raise CommandError(f"ERR Syntax error in HELLO option '{option.decode('utf-8', 'replace')}'")
        self.protocol, self.name = protocol, name
        return {
            b"server": b"nokv",
            b"version": nokv.__version__.encode(),
            b"proto": protocol,
            b"id": self.id,
            b"mode": b"standalone",
            b"role": b"master",
            b"modules": [],
        }

    async def _reset(self, _request: Request) -> Reply:
        self._queue, self._watched = None, {}
        self.protocol, self.database, self.name = 2, DEFAULT, b""
        return Status("RESET")

    async def _quit(self, _request: Request) -> Reply:
        self.is_closing = True
        return OK


_SESSION_COMMANDS: Final[Mapping[bytes, Callable[[Session, Request], Awaitable[Reply]]]] = {
    b"MULTI": Session._multi,
    b"EXEC": Session._exec,
    b"DISCARD": Session._discard,
    b"WATCH": Session._watch,
    b"UNWATCH": Session._unwatch,
    b"HELLO": Session._hello,
    b"RESET": Session._reset,
    b"QUIT": Session._quit,
}
"""Commands that the session executes at once, even after MULTI. The exception is UNWATCH, which is queued after
MULTI."""
