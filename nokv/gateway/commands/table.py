"""The table of commands, and their execution with an AsyncClient.

Each command is one call of the NoKV client, or one transaction. The store evaluates commands such as INCR and SET
NX. So these commands take one round trip and never lose an update. A refused command has no effect.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from itertools import accumulate
from random import Random
from typing import Final, NamedTuple

import nokv
from nokv import AsyncClient, AsyncTxn
from nokv.client.routing.backoff import Backoff
from nokv.gateway.arguments import CommandError
from nokv.gateway.call import Call, Request, SessionState
from nokv.gateway.commands import connection, keys, scripts, strings
from nokv.gateway.commands.info import COMMAND_INFO
from nokv.gateway.commands.lcs import lcs
from nokv.gateway.databases import Cursors, Database, copy_options
from nokv.gateway.fairness.key_queues import KeyQueues
from nokv.gateway.fairness.share import Buffer, Demand
from nokv.gateway.metrics import OTHER, GatewayMetrics
from nokv.gateway.outcomes import commit_ts_of, reply_to_write
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.resp import MAY_BE_APPLIED, NO_LIST, OK, ClusterError, ErrorReply, Reply, size_of
from nokv.gateway.transaction import KeyState, RedisTransaction, read_keys

SHOWN_BYTES_MAX: Final = 128
"""Number of bytes of an unknown command and its arguments that the error repeats."""
EXPIRY_DELAY_MS_MAX: Final = 1000
"""A longer delay comes from a failure, and says nothing about the next commit."""
CLOCK_SKEW_MS_MAX: Final = 5000
"""Times since 1970 refer to the oracle's clock, by which values expire. If it differs from the wall clock by more than
it jumps after a crash, they refer to the wall clock."""
REPLY_BYTES_MAX: Final = 128 << 20
"""Maximum size of the replies of one transaction, in addition to the values that it has read."""
COUNTERS_MIN: Final = 4
"""Fewer increments of different keys are executed one by one, because a transaction takes more round trips."""
COUNTER_WAIT_S: Final = 0.002
"""About the duration of one increment. A batch waits this long per command for other transactions on its keys."""


class Batching(Enum):
    """Groups of commands. Consecutive requests with commands of the same group can be executed together."""

    NONE = "each command is executed alone"
    LOCAL = "the commands do not use the cluster"
    READS = "the commands change nothing"
    SETS = "each command sets one key without reading the old value"
    COUNTERS = "each command adds to one integer"


class Needs(Enum):
    """What a transaction must read about a command's keys before the command runs."""

    NOTHING = 0
    VALUES = 1
    EXPIRY = 2
    """The command needs the values and their expiry times."""


def _never(_request: Request) -> bool:
    return False


def _always(_request: Request) -> bool:
    return True


class Command(NamedTuple):
    """How to execute a command. COMMAND_INFO has the number of its words and the positions of its keys."""

    run: Callable[[Call, Request], Awaitable[Reply]]
    needs: Needs = Needs.NOTHING
    batching: Batching = Batching.NONE
    needs_transaction: Callable[[Request], bool] = _never
    """Returns whether a request must run in a transaction, because it reads and writes keys and the store has no
    single operation for it."""
    has_pages: bool = False
    """Whether the command reads or deletes all keys, page by page. Each page may take as long as any other request."""


COMMANDS: Final[dict[bytes, Command]] = {
    # Values
    b"GET": Command(strings.get, Needs.VALUES, Batching.READS),
    b"MGET": Command(strings.mget, Needs.VALUES, Batching.READS),
    b"STRLEN": Command(strings.strlen, Needs.VALUES, Batching.READS),
    b"GETRANGE": Command(strings.getrange, Needs.VALUES, Batching.READS),
    b"SUBSTR": Command(strings.getrange, Needs.VALUES, Batching.READS),
    b"LCS": Command(lcs, Needs.VALUES, Batching.READS),
    b"SET": Command(strings.set_, Needs.EXPIRY, Batching.SETS, needs_transaction=strings.set_needs_transaction),
    b"SETEX": Command(strings.set_, batching=Batching.SETS),
    b"PSETEX": Command(strings.set_, batching=Batching.SETS),
    b"SETNX": Command(strings.setnx, Needs.VALUES),
    b"MSET": Command(strings.mset),
    b"MSETNX": Command(strings.msetnx, Needs.VALUES, needs_transaction=_always),
    b"GETSET": Command(strings.getset, Needs.VALUES, needs_transaction=_always),
    b"GETDEL": Command(strings.getdel, Needs.VALUES, needs_transaction=_always),
    b"GETEX": Command(strings.getex, Needs.VALUES, needs_transaction=strings.getex_needs_transaction),
    b"INCR": Command(strings.add, Needs.EXPIRY, Batching.COUNTERS),
    b"DECR": Command(strings.add, Needs.EXPIRY, Batching.COUNTERS),
    b"INCRBY": Command(strings.add, Needs.EXPIRY, Batching.COUNTERS),
    b"DECRBY": Command(strings.add, Needs.EXPIRY, Batching.COUNTERS),
    b"INCRBYFLOAT": Command(strings.incrbyfloat, Needs.EXPIRY, needs_transaction=_always),
    b"APPEND": Command(strings.append, Needs.EXPIRY),
    b"SETRANGE": Command(strings.setrange, Needs.EXPIRY, needs_transaction=_always),
    # Keys
    b"EXISTS": Command(keys.exists, Needs.VALUES, Batching.READS),
    b"TOUCH": Command(keys.exists, Needs.VALUES, Batching.READS),
    b"TYPE": Command(keys.type_, Needs.VALUES, Batching.READS),
    b"DEL": Command(keys.delete, Needs.VALUES),
    b"UNLINK": Command(keys.delete, Needs.VALUES),
    b"RENAME": Command(keys.rename, Needs.EXPIRY, needs_transaction=_always),
    b"RENAMENX": Command(keys.rename, Needs.EXPIRY, needs_transaction=_always),
    b"COPY": Command(keys.copy, Needs.EXPIRY, needs_transaction=_always),
    b"TTL": Command(keys.ttl, Needs.EXPIRY, Batching.READS),
    b"PTTL": Command(keys.ttl, Needs.EXPIRY, Batching.READS),
    b"EXPIRETIME": Command(keys.expiretime, Needs.EXPIRY, needs_transaction=_always),
    b"PEXPIRETIME": Command(keys.expiretime, Needs.EXPIRY, needs_transaction=_always),
    b"EXPIRE": Command(keys.expire, Needs.EXPIRY, needs_transaction=keys.expire_needs_transaction),
    b"PEXPIRE": Command(keys.expire, Needs.EXPIRY, needs_transaction=keys.expire_needs_transaction),
    b"EXPIREAT": Command(keys.expire, Needs.EXPIRY, needs_transaction=_always),
    b"PEXPIREAT": Command(keys.expire, Needs.EXPIRY, needs_transaction=_always),
    b"PERSIST": Command(keys.persist, Needs.EXPIRY),
    # Databases
    b"DBSIZE": Command(keys.dbsize, has_pages=True),
    b"KEYS": Command(keys.keys, has_pages=True),
    b"SCAN": Command(keys.scan, has_pages=True),
    b"RANDOMKEY": Command(keys.randomkey, has_pages=True),
    b"FLUSHDB": Command(keys.flushdb, has_pages=True),
    b"FLUSHALL": Command(keys.flushdb, has_pages=True),
    # Scripts
    b"EVAL": Command(scripts.evaluate, Needs.EXPIRY, needs_transaction=scripts.eval_needs_transaction),
    b"EVALSHA": Command(scripts.evaluate, Needs.EXPIRY, needs_transaction=scripts.eval_needs_transaction),
    b"SCRIPT": Command(scripts.script),
    # The connection and the server
    b"UNWATCH": Command(connection.unwatch, batching=Batching.LOCAL),
    b"PING": Command(connection.ping, batching=Batching.LOCAL),
    b"ECHO": Command(connection.echo, batching=Batching.LOCAL),
    b"SELECT": Command(connection.select, batching=Batching.LOCAL),
    b"CLIENT": Command(connection.client, batching=Batching.LOCAL),
    b"ACL": Command(connection.acl, batching=Batching.LOCAL),
    b"INFO": Command(connection.info, batching=Batching.LOCAL),
    b"COMMAND": Command(connection.command, batching=Batching.LOCAL),
    b"CONFIG": Command(connection.config, batching=Batching.LOCAL),
    b"TIME": Command(connection.time, batching=Batching.LOCAL),
}


class Commands:
    """Executes the commands of all connections.

    Args:
        now_ms: the wall clock.
    """

    def __init__(
        self, db: AsyncClient, metrics: GatewayMetrics, now_ms: Callable[[], int], random: Random | None = None
    ) -> None:
        self._db: Final = db
        self._metrics: Final = metrics
        self.now_ms: Final = now_ms
        self.started_ms: Final = now_ms()
        self._queues: Final[KeyQueues[bytes]] = KeyQueues()
        self._cursors: Final = Cursors(random or Random())
        self._expiry_delay_ms = 0
        """The `expiry_delay_ms` of the last transaction that wrote expiry times, as an estimate for the next one."""

    async def execute(self, session: SessionState, requests: Sequence[Request]) -> list[Reply] | None:
        """Execute one request, or several with the same batching. Returns their replies.

        None: the requests had no effect, and must be executed one by one, for example so that each gets its own error.
        """
        if len(requests) == 1:
            return [await self._execute_alone(session, requests[0], session.database)]
        match batching_of(requests[0]):
            case Batching.READS:
                return await self._read_together(session, requests)
            case Batching.SETS:
                return await self._set_together(requests)
            case Batching.COUNTERS:
                return await self._add_together(session, requests)
        if any(request[0].upper() == b"CLIENT" for request in requests):  # each list of connections may be large
            return None
        replies = []
        time_slice = session.share.time_slice()
        for request in requests:
            if time_slice.is_over:
                await time_slice.pause()
            replies.append(await self._execute_alone(session, request, session.database))
        return replies

    async def transaction(
        self, session: SessionState, requests: Sequence[tuple[Request, Database]], watched: Mapping[bytes, KeyState]
    ) -> Reply:
        """Execute requests as one transaction. Returns their replies, or the error if no request had an effect.

        `watched`: key -> the state that it must still have. If a key has changed, the reply is NO_LIST.
        """
        if not watched and len(requests) < 2:  # a single command is atomic without a transaction
            return [await self._execute_alone(session, request, database) for request, database in requests]
        try:
            return await self._commit(session, requests, watched)
        except nokv.NokvError as error:
            self._metrics.errors += 1
            return error_reply(error)

    async def read_state(self, session: SessionState, keys: Iterable[bytes]) -> dict[bytes, KeyState]:
        """The state of keys, for `transaction`.

        Raises:
            NokvError: the cluster does not answer.
        """
        distinct = dict.fromkeys(keys)
        return (await read_keys(self._db, session.share, distinct, distinct)).state(distinct)

    def count(self, name: bytes) -> None:
        """Count a command."""
        _count(self._metrics, name)

    async def _commit(
        self,
        session: SessionState,
        requests: Sequence[tuple[Request, Database]],
        watched: Mapping[bytes, KeyState],
        *,
        patience_s: float | None = None,
    ) -> Reply:
        """Execute requests in a transaction of the NoKV client, and retry after a conflict.

        `patience_s`: give up if other transactions use the keys for longer, and after the second conflict.

        Raises:
            NokvError: the transaction failed. Nothing was written, unless the error says otherwise.
        """
        keys, with_expiry = _keys_needed([request for request, _database in requests])
        keys |= dict.fromkeys(watched)
        with_expiry |= dict.fromkeys(watched)

        writable = session.login.rights.write
        reply: Reply = None
        metrics = GatewayMetrics()

        async def attempt(tx: AsyncTxn) -> AsyncTxn:
            nonlocal reply, metrics
            session.timer.check()
            metrics = GatewayMetrics()
            store = await read_keys(self._db, session.share, keys, with_expiry, tx)
            if store.state(watched) != watched:
                reply = NO_LIST
                return tx
            reply = await self._run_all(session, store, requests, metrics)
            await store.write(tx, self._expiry_delay_ms, writable)
            return tx

        only_reads = all(batching_of(request) is Batching.READS for request, _database in requests)
        wait_s = session.timer.left_s() if patience_s is None else patience_s
        own_keys = list(filter(writable.has, keys))
        try:
            async with self._queues.at(() if only_reads else own_keys, wait_s) as is_reserved:
                if len(own_keys) < len(keys):
                    tx = await self._run_without_reserving(attempt, session.timer)
                elif patience_s is None:
                    tx = await self._db.run(attempt)
                elif is_reserved:
                    tx = await self._db.attempts(max_attempts=2).run(attempt)
                else:
                    raise nokv.TransientError("other transactions use the keys")
        except nokv.CommitUnknownError as error:
            await commit_ts_of(self._db, error)  # raises unless the transaction was committed
        else:
            if tx.expiry_delay_ms is not None:
                self._expiry_delay_ms = min(EXPIRY_DELAY_MS_MAX, tx.expiry_delay_ms)
        self._metrics.commands += metrics.commands
        self._metrics.errors += metrics.errors
        return reply

    async def _run_without_reserving(
        self, attempt: Callable[[AsyncTxn], Awaitable[AsyncTxn]], timer: RequestTimer
    ) -> AsyncTxn:
        """Like `AsyncClient.run`, for a transaction with keys that its user may only read. After a conflict `run` would
        reserve these keys, which delays their writers."""
        backoff = Backoff(self._cursors.random)
        while True:
            try:
                return await self._db.attempts(max_attempts=1).run(attempt)
            except nokv.TransientError as error:
                delay_s = backoff.next(getattr(error, "retry_after", 0.0))
                if error.outcome != "not_applied" or delay_s >= timer.left_s():
                    raise
            await asyncio.sleep(delay_s)

    async def _run_all(
        self,
        session: SessionState,
        store: RedisTransaction,
        requests: Sequence[tuple[Request, Database]],
        metrics: GatewayMetrics,
    ) -> list[Reply]:
        """Run the commands of a transaction.

        Raises:
            NokvError: the transaction exceeds a limit or its deadline.
        """
        wall_ms = self.now_ms()
        now_ms = store.now_ms if abs(store.now_ms - wall_ms) <= CLOCK_SKEW_MS_MAX else wall_ms
        replies: list[Reply] = []
        reply_bytes, reply_bytes_max = 0, REPLY_BYTES_MAX + store.read_bytes
        time_slice = session.share.time_slice()
        for request, database in requests:
            if time_slice.is_over:
                await time_slice.pause()
                if not session.timer.left_s():
                    raise nokv.TimeoutError(f"the deadline passed after {len(replies)} of {len(requests)} commands")
            replies.append(await _run(Call(store, session, database, self._cursors, now_ms), request, metrics))
            reply_bytes += size_of(replies[-1])
            if reply_bytes > reply_bytes_max:
                raise nokv.LimitError("exec_reply_bytes_max", reply_bytes_max, reply_bytes)
            session.share.hold(Buffer.REPLIES, reply_bytes)
        return replies

    async def _execute_alone(self, session: SessionState, request: Request, database: Database) -> Reply:
        """Execute one request that is not part of a transaction."""
        name = request[0].upper()
        if (
            name not in COMMANDS
            or not COMMAND_INFO[name].accepts(request)
            or not COMMANDS[name].needs_transaction(request)
        ):
            call = Call(self._db, session, database, self._cursors, self.now_ms())
            return await _run(call, request, self._metrics)
        try:
            replies = await self._commit(session, [(request, database)], {})
        except nokv.NokvError as error:
            self.count(name)
            self._metrics.errors += 1
            return error_reply(error)
        assert isinstance(replies, list)
        reply: Reply = replies[0]
        return reply

    async def _read_together(self, session: SessionState, requests: Sequence[Request]) -> list[Reply] | None:
        """Execute consecutive reads at one timestamp: with separate requests, a later read could return older data than
        an earlier one."""
        try:
            store = await read_keys(self._db, session.share, *_keys_needed(requests))
        except (nokv.LimitError, nokv.UsageError):
            return None
        except nokv.NokvError as error:
            return self.counted(requests, [error_reply(error)] * len(requests))
        call = Call(store, session, session.database, self._cursors, self.now_ms())
        replies, reply_bytes = [], 0
        time_slice = session.share.time_slice()
        for request in requests:
            if time_slice.is_over:
                await time_slice.pause()
            reply = await _run(call, request, self._metrics)
            if isinstance(reply, bytes) and request[0].upper() != b"GET":  # other replies refer to the values
                try:
                    session.share.hold(Buffer.REPLIES, reply_bytes := reply_bytes + len(reply))
                except nokv.LimitError as error:
                    reply = error_reply(error)
            replies.append(reply)
        return replies

    async def _set_together(self, requests: Sequence[Request]) -> list[Reply] | None:
        """Execute consecutive SETs in one commit."""
        reply: Reply = OK
        try:
            puts = [strings.put_of(request, self.now_ms()) for request in requests]
            if all(ttl is None for _key, _value, ttl in puts):
                await self._db.put_many((key, value) for key, value, _ttl in puts)
            else:
                await self._db.run(_put_all, puts)
        except (CommandError, nokv.LimitError, nokv.UsageError):
            return None
        except nokv.NokvError as error:
            reply = error_reply(error, can_repeat=True)
        return self.counted(requests, [reply] * len(requests))

    async def _add_together(self, session: SessionState, requests: Sequence[Request]) -> list[Reply] | None:
        """Execute consecutive increments in one commit.

        Increments of one key in one direction are one addition at the store, which never conflicts: if the last sum is
        in range, so are the others. Other increments need a transaction, which gives up if its keys are busy.
        """
        try:
            steps = [strings.increment_of(request) for request in requests]
            if len({request[1] for request in requests}) == 1 and (min(steps) >= 0 or max(steps) <= 0):
                return self.counted(requests, await self._add_sum(requests[0][1], steps))
            if len(requests) < COUNTERS_MIN:
                return None
            queue = [(request, session.database) for request in requests]
            replies = await self._commit(session, queue, {}, patience_s=len(requests) * COUNTER_WAIT_S)
        except CommandError:
            return None
        except nokv.NokvError as error:
            if error.outcome == "not_applied" and not isinstance(error, nokv.UnreachableError):
                return None
            return self.counted(requests, [error_reply(error)] * len(requests))
        assert isinstance(replies, list)
        return replies

    async def _add_sum(self, key: bytes, steps: Sequence[int]) -> list[Reply]:
        """Add numbers to a key at once. Returns the sum after each number.

        Raises:
            NokvError: as for `add`.
        """
        total = sum(steps)
        try:
            last: Reply = await self._db.add(key, total)
        except nokv.NokvError as error:
            if error.outcome != "unknown":
                raise
            last = await reply_to_write(self._db, (b"INCRBY", key), error)
        if not isinstance(last, int):
            return [last] * len(steps)
        return [last - total + added for added in accumulate(steps)]

    def counted(self, requests: Sequence[Request], replies: list[Reply]) -> list[Reply]:
        """Count requests that were executed together, and return their replies."""
        for request in requests:
            self.count(request[0].upper())
        self._metrics.errors += sum(isinstance(reply, ErrorReply) for reply in replies)
        return replies


async def _put_all(tx: AsyncTxn, puts: Iterable[tuple[bytes, bytes, float | None]]) -> None:
    for key, value, ttl in puts:
        await tx.put(key, value, ttl=ttl)


async def _run(call: Call, request: Request, metrics: GatewayMetrics) -> Reply:
    """Run the function of a command.

    Raises:
        NokvError: the transaction of which the command is a part cannot continue.
    """
    _count(metrics, request[0].upper())
    try:
        check_words(request)
        return await COMMANDS[request[0].upper()].run(call, request)
    except CommandError as error:
        reply: Reply = ErrorReply(error)
    except nokv.NokvError as error:
        if isinstance(call.store, RedisTransaction):
            raise
        reply = await _reply_after(call.store, request, error)
    metrics.errors += isinstance(reply, ErrorReply)
    return reply


async def _reply_after(db: AsyncClient, request: Request, error: nokv.NokvError) -> Reply:
    """The reply to a command that raised an error of the NoKV client."""
    repeatable = can_repeat(request)
    if error.outcome == "unknown" and not repeatable:
        try:
            return await reply_to_write(db, request, error)
        except nokv.NokvError as failure:
            error = failure
    return error_reply(error, can_repeat=repeatable)


def check_words(request: Request) -> None:
    """Check that the command exists and has a valid number of arguments.

    Raises:
        CommandError: the command is unknown, or the number of arguments is wrong.
    """
    name = request[0].upper()
    entry = COMMAND_INFO.get(name)
    if entry is None:
        raise CommandError(_unknown(request))
    if not entry.accepts(request):
        raise CommandError(f"ERR wrong number of arguments for '{name.decode().lower()}' command")


def batching_of(request: Request) -> Batching:
    """The group of requests with which this request can be executed."""
    name = request[0].upper()
    command = COMMANDS.get(name)
    if command is None or not COMMAND_INFO[name].accepts(request):
        return Batching.NONE
    return Batching.NONE if command.batching is Batching.SETS and not strings.is_put(request) else command.batching


def demand_of(requests: Iterable[Request], watched: Iterable[bytes] = ()) -> Demand:
    """What known commands need from the cluster."""
    found, only_reads, has_pages = set(watched), True, False
    for request in requests:
        name = request[0].upper()
        found.update(request[COMMAND_INFO[name].key_words(request)])
        only_reads &= COMMANDS[name].batching in (Batching.READS, Batching.LOCAL)
        has_pages |= COMMANDS[name].has_pages
    return Demand(found, only_reads, has_pages)


_REPEATABLE: Final = frozenset({b"SETEX", b"PSETEX", b"MSET", b"FLUSHDB", b"FLUSHALL"})


def can_repeat(request: Request) -> bool:
    """Whether a client that repeats the request gets the same result, even if it was applied before."""
    name = request[0].upper()
    if name == b"SET":
        return all(word.upper() not in (b"NX", b"XX", b"GET") for word in request[3:])
    return COMMANDS[name].batching is Batching.READS or name in _REPEATABLE


def with_prefix(request: Request, database: Database) -> Request:
    """Return the request with the stored names of its keys, which contain the prefix of the database."""
    entry = COMMAND_INFO.get(request[0].upper())
    is_copy = len(request) > 3 and request[0].upper() == b"COPY"
    if entry is None or not (database.prefix or is_copy):
        return request
    words = list(request)
    keys = entry.key_words(request)
    words[keys] = [database.prefix + key for key in words[keys]]
    if is_copy:
        with suppress(CommandError):  # the command reports it
            words[2] = copy_options(request[3:], database)[0].prefix + request[2]
    return words


def error_reply(error: nokv.NokvError, *, can_repeat: bool = False) -> ErrorReply:
    """The reply for an error of the NoKV client, with an error code that client libraries know.

    Client libraries may repeat a command after TRYAGAIN and CLUSTERDOWN. So a command that may have been applied gets
    ERR, unless repeating it has the same result (`can_repeat`).
    """
    if isinstance(error, nokv.WrongTypeError):
        return ErrorReply(f"ERR {str(error).rpartition(': ')[2]}")
    unknown = error.outcome == "unknown"
    text = f"{error}{MAY_BE_APPLIED if unknown else ''}"
    if isinstance(error, nokv.PermissionDeniedError) and not unknown:  # the gateway has just lost a right
        return ErrorReply("NOPERM the gateway's own user has no permissions for this command")
    if isinstance(error, nokv.QuotaExceededError) and not unknown:
        return ErrorReply(f"OOM {text}")
    if not error.retryable:
        return ErrorReply(f"ERR {text}")
    cause = error if error.__cause__ is None else error.__cause__
    if getattr(cause, "code", "") == "disk_full":
        code = "OOM"
    elif unknown and not can_repeat:
        code = "ERR"
    elif isinstance(cause, nokv.ConnectError | nokv.UnavailableError):
        code = "CLUSTERDOWN"
    else:
        code = "TRYAGAIN"
    return ClusterError(f"{code} {text}")


def _keys_needed(requests: Sequence[Request]) -> tuple[dict[bytes, None], dict[bytes, None]]:
    """The keys on which effects and replies depend, and those keys whose expiry is needed too."""
    keys: dict[bytes, None] = {}
    with_expiry: dict[bytes, None] = {}
    for request in requests:
        name = request[0].upper()
        if COMMANDS[name].needs is not Needs.NOTHING and batching_of(request) is not Batching.SETS:
            found = dict.fromkeys(request[COMMAND_INFO[name].key_words(request)])
            keys |= found
            with_expiry |= found if COMMANDS[name].needs is Needs.EXPIRY else {}
    return keys, with_expiry


def _count(metrics: GatewayMetrics, name: bytes) -> None:
    metrics.commands[name.decode().lower() if name in COMMAND_INFO else OTHER] += 1


def _unknown(request: Request) -> str:
    """The error for an unknown command. The text of the error is that of Redis, from which clients recognise that a
    command is not available."""
    name, *arguments = (word[:SHOWN_BYTES_MAX].decode("utf-8", "replace") for word in request[:SHOWN_BYTES_MAX])
    shown = "".join(f"'{argument}' " for argument in arguments)[:SHOWN_BYTES_MAX]
    return f"ERR unknown command '{name}', with args beginning with: {shown}"
