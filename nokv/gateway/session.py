"""Executes the requests of one connection, and the commands that change its user, protocol version or transaction.

Requests are executed at once, or collected between MULTI and EXEC. Collected requests are checked when they arrive, and
need at most QUEUE_BYTES_MAX of memory. If one collected request is refused, EXEC executes none of them.

Every request is checked against the user's permissions just before it is executed, and a collected request also when it
arrives.
"""

import asyncio
import time
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from typing import Final

import nokv
from nokv.client._async.interface import tenant
from nokv.gateway.arguments import SYNTAX_ERROR, CommandError
from nokv.gateway.blocking import BLOCKING, execute_blocking
from nokv.gateway.call import MultiBlock, Request, Scope, SessionState
from nokv.gateway.clients.pipeline import Stage
from nokv.gateway.clients.presence import Presence
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands.connection import REDIS_VERSION, checked_name
from nokv.gateway.commands.publish import SUBSCRIBING, answer_subscriber
from nokv.gateway.commands.table import COMMANDS
from nokv.gateway.databases import DEFAULT, Database, database_of
from nokv.gateway.execution import Commands
from nokv.gateway.fairness.share import ALL_KEYS, TOO_MANY_CONNECTIONS, Resources, Share
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.outcomes import error_reply
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.requests import check_words, may_name_database, with_prefix
from nokv.gateway.resp import OBJECT_BYTES, OK, ClusterError, ErrorReply, Reply, Status
from nokv.gateway.security.commands import PermissionRefusedError, check_keys
from nokv.gateway.security.login import DEFAULT_USER, OUTDATED, Login, Logins
from nokv.gateway.security.users import RETRY_S, Users
from nokv.gateway.waiting.channels import NO_OUTLET, Outlet

QUEUE_BYTES_MAX: Final = 256 << 20
"""The memory for the requests of one MULTI block. It is enough for 250,000 commands of a dozen short words."""
QUEUED: Final = Status("QUEUED")
TOO_LATE: Final = ClusterError("TRYAGAIN earlier requests of this connection took too long: this one was not executed")
NO_PASSWORD: Final = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
NO_USERS: Final = "ERR unknown command 'AUTH' with a user name: no user of the cluster has a password"
HELLO_WITHOUT_LOGIN: Final = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> "
    "option can be used to authenticate the client and select the RESP protocol version at the same time"
)

_JOINED: Final = {
    name: COMMAND_INFO[name]
    for name, command in COMMANDS.items()
    if command.scope is Scope.KEYS and "blocking" not in COMMAND_INFO[name].flags and not name.startswith(b"EVAL")
}
"""Commands whose consecutive requests in a pipeline are executed together."""
_ON_CLUSTER: Final = frozenset(name for name, command in COMMANDS.items() if command.scope is not Scope.LOCAL)
_WAITING: Final = BLOCKING | SUBSCRIBING


class Session(SessionState):
    """The requests of one connection. See SessionState for the arguments. Without `login`, there are no users.

    Args:
        can_hold: whether the client would wait now for a pipeline that is held. Without it, no pipeline is held.
    """

    def __init__(
        self,
        commands: Commands,
        metrics: GatewayMetrics,
        timer: RequestTimer,
        *,
        presence: Presence | None = None,
        login: Login | None = None,
        share: Share | None = None,
        session_id: int = 1,
        addresses: tuple[str, str] = ("", ""),
        sessions: Mapping[int, SessionState] | None = None,
        outlet: Outlet = NO_OUTLET,
        can_hold: Callable[[], bool] | None = None,
    ) -> None:
        login = login or Login(Logins(Users(time.monotonic), metrics), addresses[0])
        share = share or Share(Resources(1))
        presence = presence or Presence(timer.quiet_s)
        super().__init__(
            metrics, timer, presence, login, share, session_id, addresses, sessions, commands.now_ms(), outlet
        )
        self.commands: Final = commands
        self._can_hold: Final = can_hold
        self._time_slice = share.time_slice()

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def answer(
        self, requests: Sequence[Request], arrivals: Sequence[float] = ()
    ) -> AsyncIterator[Sequence[Reply]]:
        """Execute pipelined requests. Yields the replies in order, as soon as they are available.

        Args:
            arrivals: when each request has arrived. Only requests with the same deadline are executed together.

        Raises:
            ConnectionError: the client has disconnected, and the remaining requests are not executed.
        """
        at = 0
        alone_until = 0
        """The requests before this position could not be executed together."""
        self._time_slice = self.share.time_slice()
        while at < len(requests) and not self.is_closing:
            if at and self._time_slice.is_over:  # never pause before the first request, which has used no time yet
                await self._time_slice.pause()
            self.presence.check_start()
            if arrivals:
                self.timer.begin(arrivals[at])
            end = at + 1
            name = requests[at][0].upper()
            if (name in _WAITING and self.multi is None) or (self.subscriber.topics and self._is_restricted(name)):
                async for reply in self._answer_waiting(name, requests[at]):
                    yield self._answered(requests[at:end], [reply])
            elif self.multi is not None or name in _SESSION_COMMANDS:
                block = await self._execute_or_enqueue(name, requests, at)
                end = at + len(block)
                yield block  # yielded together, so that the replies are sent in one write
            else:
                if at >= alone_until and end < len(requests):
                    end_max = bisect_right(arrivals, self.timer.started_s) if arrivals else len(requests)
                    end = _end_of_group(requests, at, end_max)
                replies = await self._execute_group(name, requests[at:end])
                if replies is None:
                    alone_until = end
                    continue
                if await self._wait_to_repeat(replies[0]):
                    continue
                yield self._answered(requests[at:end], replies, is_local=name not in _ON_CLUSTER)
            at = end

    def is_plain(self, request: Request) -> bool:
        """Whether a request is a command on keys that needs no login, no prefix, no MULTI and no subscription."""
        if self._can_hold and self.pipeline.stage is not Stage.UNAPPLIED and self.takes_notices:
            return False  # it may need `_wait_to_repeat`
        has_state = self.multi is not None or self.subscriber.topics or self.database.prefix
        return not (has_state or self.login.users.login_required or may_name_database(request)) and _can_join(request)

    async def answer_plain(self, request: Request) -> Sequence[Reply]:
        """Like `answer` for one request that `is_plain`, but faster (ops/bench/gateway/compare_redis.py)."""
        requests = (request,)
        if not self.timer.left_s() or self.pipeline.refuses(requests):
            return self._answered(requests, [TOO_LATE])
        try:
            replies = await self.commands.execute(self, requests, partial(self._check_start, requests, (DEFAULT,)))
        except CommandError as error:
            self.commands.count(name := request[0].upper())
            return [self._refused(name, error)]
        assert replies is not None
        return self._answered(
            requests, list(map(self.login.shown, replies)) if self.login.users.login_required else replies
        )

    async def _wait_to_repeat(self, reply: Reply) -> bool:
        """Pause and return True if the gateway repeats a failed request for its client (clients/pipeline.py)."""
        if not (self._can_hold and self.takes_notices and self._can_hold() and self.pipeline.waits_after(reply)):
            return False
        self.timer.prolong(RETRY_S)
        await asyncio.sleep(RETRY_S)
        return self.timer.may_repeat and self._can_hold()

    def _answered(
        self, requests: Sequence[Request], replies: Sequence[Reply], *, is_local: bool = False
    ) -> Sequence[Reply]:
        """Record the replies of requests that have run together, and return the replies to send."""
        if isinstance(replies[0], ClusterError):
            self.pipeline.has_failed_while_sent |= self.timer.has_later_arrivals
            if not self.pipeline.refuses(requests):
                self.pipeline.open_until_s = max(self.pipeline.open_until_s, self.timer.started_s) + self.timer.limit_s
        self.timer.answered(replies, is_local=is_local)
        self.presence.answered()
        return self.pipeline.answered(requests, replies) if self.library.repeats_pipelines else replies

    def _is_restricted(self, name: bytes) -> bool:
        """Whether the subscribed mode of RESP2 changes or forbids a command."""
        return self.protocol == 2 and bool(self.subscriber.topics) and name not in (b"QUIT", b"RESET")

    async def _answer_waiting(self, name: bytes, request: Request) -> AsyncIterator[Reply]:
        """Execute a blocking command, a change of subscriptions, or a command in the subscribed mode."""

        async def attempt(prefixed: Request) -> Reply:
            replies = await self._execute_group(name, [prefixed], has_prefix=True)
            assert replies is not None
            return replies[0]

        request = with_prefix(request, self.database)
        if name in BLOCKING and not self._is_restricted(name):
            is_refused = self.pipeline.refuses([request])
            yield TOO_LATE if is_refused else await execute_blocking(self, self.commands.waiters, request, attempt)
            return
        self.commands.count(name)
        self.has_subscribed = True
        try:
            self._check(request, self.database)
            async for reply in answer_subscriber(self, self.commands.services.channels, request):
                yield reply
        except CommandError as error:
            yield self._refused(name, error)
        except nokv.NokvError as error:
            self.metrics.errors += 1
            yield self.login.shown(error_reply(error))

    async def _execute_or_enqueue(self, name: bytes, requests: Sequence[Request], at: int) -> list[Reply]:
        """Answer the request at `at`, which is a session command or belongs to a MULTI block.

        If a block is open afterwards, this also queues the following requests up to the next session command. Returns
        one reply for each request that it has handled.
        """
        is_queued = self.multi is not None and (name not in _SESSION_COMMANDS or name == b"UNWATCH")
        replies = [self._enqueue(requests[at]) if is_queued else await self._execute(name, requests[at])]
        end = at + 1
        while self.multi is not None and end < len(requests) and requests[end][0].upper() not in _SESSION_COMMANDS:
            replies.append(self._enqueue(requests[end]))
            end += 1
        if is_queued and self.timer.left_s():  # restart the timer, because queueing a long MULTI block takes seconds
            self.extend_time()
        return replies

    async def _execute_group(
        self, name: bytes, requests: Sequence[Request], *, has_prefix: bool = False
    ) -> Sequence[Reply] | None:
        """Execute requests within the time that is left; see `Commands.execute`. `name` is the first command."""
        if not has_prefix and (self.database.prefix or any(map(may_name_database, requests))):
            requests = [with_prefix(request, self.database) for request in requests]
        is_valid = name in COMMANDS and COMMAND_INFO[name].accepts(requests[0])
        scope = COMMANDS[name].scope if is_valid else Scope.LOCAL
        began_s = time.perf_counter()
        check = partial(self._check_start, requests, repeat(self.database))
        try:
            if self.login.users.login_required:
                for request in requests:
                    self._check(request, self.database)
            if scope is Scope.LOCAL:
                return [await self.commands.execute_directly(self, requests[0])]
            if (refusal := await self._wait_for_rate(requests)) is not None:
                return [refusal] * len(requests)
            if scope is Scope.KEYS:
                replies = await self.commands.execute(self, requests, check)
            else:
                replies = [await self._execute_on_cluster(requests[0], check)]
        except CommandError as error:
            if len(requests) > 1:
                return None
            self.commands.count(name)
            return [self._refused(name, error)]
        self._time_slice.extend(time.perf_counter() - began_s)
        if replies is None or not self.login.users.login_required:
            return replies
        return list(map(self.login.shown, replies))

    async def _execute_on_cluster(self, request: Request, check: Callable[[], None]) -> Reply:
        async def execute() -> Reply:
            check()
            return await self.commands.execute_directly(self, request)

        try:
            return await self.share.resources.run(self.share.user, ALL_KEYS, self.timer.left_s(), execute)
        except nokv.BusyError as error:
            return self.commands.counted([request], [error_reply(error)])[0]

    async def _wait_for_rate(self, requests: Sequence[Request]) -> ErrorReply | None:
        """Wait until the rates of the user's roles allow requests. Returns their reply if they cannot start."""
        if self.login.users.login_required:
            self.timer.allow_time_for(request[0].upper() for request in requests)
            while self.login.users.is_outdated:
                if not self.timer.may_wait:
                    return OUTDATED
                await asyncio.sleep(RETRY_S)
            keys = sum(len(COMMAND_INFO[request[0].upper()].keys_of(request)) for request in requests)
            try:
                if wait_s := self.login.reserve_rate(keys, int(time.monotonic() * 1000), self.timer.left_s()):
                    await asyncio.sleep(wait_s)
            except nokv.BusyError as error:
                return error_reply(error)
        return None if self.timer.left_s() and not self.pipeline.refuses(requests) else TOO_LATE

    def _check_start(
        self, requests: Sequence[Request], databases: Iterable[Database], watched: Iterable[bytes] = ()
    ) -> None:
        """Check what may have changed while requests have waited: the connection and the permissions. See Job."""
        self.presence.check_start()
        if self.login.users.login_required:
            check_keys(self.login.rights.read, watched)
            for request, database in zip(requests, databases, strict=False):
                self.login.check(request, database)
            if self.login.users.is_outdated:
                raise nokv.BusyError(OUTDATED) if self.timer.may_wait else CommandError(OUTDATED)

    async def _execute(self, name: bytes, request: Request) -> Reply:
        """Execute a command that concerns the state of the connection."""
        self.commands.count(name)
        try:
            self._check(with_prefix(request, self.database), self.database)
            if name == b"AUTH" and self.multi is not None:
                raise CommandError("ERR Command not allowed inside a transaction")
        except CommandError as error:
            reply = self._refused(name, error)
            if name == b"EXEC":
                self.end_transaction()
                return ErrorReply(f"EXECABORT Transaction discarded because of: {reply.removeprefix('ERR ')}")
            if self.multi is not None:
                self.multi.abort()
            return reply
        try:
            return await _SESSION_COMMANDS[name](self, request)
        except CommandError as error:
            return self._refused(name, error)

    def _check(self, request: Request, database: Database) -> None:
        """Check the name, the number of arguments and the permissions for a request that `with_prefix` has returned.

        Raises:
            CommandError: the request must not be executed.
        """
        check_words(request)
        if self.login.users.login_required:
            self.login.check(request, database)

    def _refused(self, name: bytes, error: CommandError) -> ErrorReply:
        """Count the error of a command, log it if a right is missing, and return its reply."""
        self.metrics.errors += 1
        if isinstance(error, PermissionRefusedError):
            self.login.log(name, error)
        return ErrorReply(error)

    def _enqueue(self, request: Request) -> Reply:
        """Keep a request until EXEC."""
        assert self.multi is not None
        prefixed = with_prefix(request, self.multi.database)
        try:
            self._check(prefixed, self.multi.database)
            self.multi.size_bytes += sum(len(word) + OBJECT_BYTES for word in request)
            if self.multi.size_bytes > QUEUE_BYTES_MAX:
                raise CommandError(f"ERR the transaction has more than {QUEUE_BYTES_MAX >> 20} MiB")
        except CommandError as error:
            self.multi.abort()
            return self._refused(request[0], error)
        if request[0].upper() == b"SELECT":
            with suppress(CommandError):  # an invalid database number is reported when EXEC runs the SELECT
                self.multi.database = database_of(request[1])
        self.multi.add(prefixed)
        return QUEUED

    # ---- commands ---------------------------------------------------------------------------------------------------

    async def _multi(self, _request: Request) -> Reply:
        if self.multi is not None:
            raise CommandError("ERR MULTI calls can not be nested")
        self.multi = MultiBlock(self.database)
        return OK

    async def _exec(self, _request: Request) -> Reply:
        multi = self.multi
        watched = self.watched
        if multi is None:
            raise CommandError("ERR EXEC without MULTI")
        self.end_transaction()
        if multi.is_aborted:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")
        requests = [request for request, _database in multi.requests]
        check = partial(self._check_start, requests, [database for _request, database in multi.requests], watched)

        async def attempt() -> Reply:
            if (refusal := await self._wait_for_rate(requests)) is not None:
                return refusal
            database = self.database
            reply = await self.commands.transaction(self, multi.requests, watched, check)
            if not isinstance(reply, list):  # a SELECT in a failed transaction has no effect
                self.database = database
            return list(map(self.login.shown, reply)) if isinstance(reply, list) else self.login.shown(reply)

        reply = await attempt()
        while await self._wait_to_repeat(reply):
            reply = await attempt()
        return self._answered(requests, [reply])[0]

    async def _discard(self, _request: Request) -> Reply:
        if self.multi is None:
            raise CommandError("ERR DISCARD without MULTI")
        self.end_transaction()
        return OK

    async def _watch(self, request: Request) -> Reply:
        """Remember the time from which a change of the keys makes EXEC fail."""
        if self.multi is not None:
            raise CommandError("ERR WATCH inside MULTI is not allowed")
        if (refusal := await self._wait_for_rate([request])) is not None:
            return self._answered((), [refusal])[0]
        keys = [self.database.prefix + key for key in request[1:]]
        try:
            found = await self.commands.watch(self, keys)
        except nokv.NokvError as error:
            self.metrics.errors += 1
            return self._answered((), [self.login.shown(error_reply(error))])[0]
        if not self.watched:
            self._watched_bytes = 0
        for key, state in found.items():
            if key not in self.watched:
                self.watched[key] = state
                self._watched_bytes += len(key) + 2 * OBJECT_BYTES
        return OK

    async def _unwatch(self, _request: Request) -> Reply:
        self.watched = {}
        return OK

    async def _auth(self, request: Request) -> Reply:
        if len(request) > 3:
            raise CommandError(SYNTAX_ERROR)
        if not self.login.users.has_logins:
            raise CommandError(NO_PASSWORD if len(request) == 2 else NO_USERS)
        await self._log_in(request[1] if len(request) == 3 else DEFAULT_USER.encode(), request[-1])
        return OK

    async def _log_in(self, user: bytes, password: bytes) -> None:
        if self.login.users.is_outdated and self.commands.services.identity.sentinels:
            # The error is LOADING, because after CLUSTERDOWN redis-py 6 would not ask its next sentinel.
            raise CommandError("LOADING the gateway cannot read the current permissions: ask another gateway")
        await self.login.log_in(user, password, self.timer.left_s())
        if not self.share.assign(self.login.name):
            self.metrics.refused += 1
            self.is_closing = True
            raise CommandError(TOO_MANY_CONNECTIONS)
        self.timer.resumed()
        tenant.set(self.login.name)  # the context variable applies only to the task of this connection

    async def _hello(self, request: Request) -> Reply:
        """Log in and choose the protocol version. The new version also applies to the reply to this request."""
        protocol = self.protocol
        options = deque(request[2:])
        if len(request) > 1:
            if not request[1].isdigit():
                raise CommandError("ERR Protocol version is not an integer or out of range")
            if request[1] not in (b"2", b"3"):
                raise CommandError("NOPROTO unsupported protocol version")
            protocol = int(request[1])
        name = self.name
        credentials = None
        while options:
            option = options.popleft()
            if option.upper() == b"SETNAME" and options:
                name = checked_name(options.popleft(), "Client names")
            elif option.upper() == b"AUTH" and len(options) > 1:
                if not self.login.users.has_logins:
                    raise CommandError("ERR AUTH called without any password configured")
                credentials = options.popleft(), options.popleft()
            else:
                raise CommandError(f"ERR Syntax error in HELLO option '{option.decode('utf-8', 'replace')}'")
        if credentials is not None:
            await self._log_in(*credentials)
        if self.login.is_missing:
            raise CommandError(HELLO_WITHOUT_LOGIN)
        self.protocol = protocol
        self.name = name
        return {
            b"server": b"nokv",
            b"version": REDIS_VERSION.encode(),
            b"proto": protocol,
            b"id": self.id,
            b"mode": b"standalone",
            b"role": b"master",
            b"modules": [],
        }

    async def _reset(self, _request: Request) -> Reply:
        self.end_transaction()
        self.protocol = 2
        self.database = DEFAULT
        self.name = b""
        self.commands.services.channels.remove(self.subscriber)
        self.login.log_out()
        return Status("RESET")

    async def _quit(self, _request: Request) -> Reply:
        self.is_closing = True
        return OK


def _end_of_group(requests: Sequence[Request], at: int, end_max: int) -> int:
    """The position after the last request that can be executed together with the request at `at`."""
    end = at + 1
    if _can_join(requests[at]):
        while end < end_max and _can_join(requests[end]):
            end += 1
    return end


def _can_join(request: Request) -> bool:
    info = _JOINED.get(request[0].upper())
    return info is not None and info.accepts(request)


_SESSION_COMMANDS: Final[Mapping[bytes, Callable[[Session, Request], Awaitable[Reply]]]] = {
    b"MULTI": Session._multi,
    b"EXEC": Session._exec,
    b"DISCARD": Session._discard,
    b"WATCH": Session._watch,
    b"UNWATCH": Session._unwatch,
    b"AUTH": Session._auth,
    b"HELLO": Session._hello,
    b"RESET": Session._reset,
    b"QUIT": Session._quit,
}
"""Commands that the session executes at once, even after MULTI. The exception is UNWATCH, which is queued after
MULTI."""
