"""The table of commands, and their execution with an AsyncClient.

Each command is one operation of the SDK, or one transaction. The store itself evaluates commands such as INCR and SET
NX. So these commands take one round trip and never lose an update. A refused command has no effect.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from enum import Enum
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

import nokv
from nokv.gateway.arguments import CommandError
from nokv.gateway.call import Call, Request
from nokv.gateway.commands import connection, keys, scripts, strings
from nokv.gateway.commands.info import COMMAND_INFO
from nokv.gateway.commands.lcs import lcs
from nokv.gateway.databases import Cursors, Database
from nokv.gateway.key_queues import KeyQueues
from nokv.gateway.metrics import OTHER, GatewayMetrics
from nokv.gateway.outcomes import commit_ts_of, reply_to_write
from nokv.gateway.resp import NO_LIST, OK, ClusterError, ErrorReply, Reply
from nokv.gateway.transaction import KeyState, RedisTransaction, read_keys
from nokv.proto.ids import Ts, physical_ms

if TYPE_CHECKING:
    from nokv import AsyncClient, AsyncTxn
    from nokv.gateway.session import Session

SHOWN_BYTES_MAX: Final = 128
"""Number of bytes of an unknown command and its arguments that the error repeats."""
COMMIT_MS_MAX: Final = 1000


class Batching(Enum):
    """Groups of commands. Consecutive requests with commands of the same group can be executed together."""

    NONE = "each command is executed alone"
    LOCAL = "the commands do not use the cluster"
    READS = "the commands change nothing"
    SETS = "each command sets one key without reading the old value"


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
    b"INCR": Command(strings.add, Needs.EXPIRY),
    b"DECR": Command(strings.add, Needs.EXPIRY),
    b"INCRBY": Command(strings.add, Needs.EXPIRY),
    b"DECRBY": Command(strings.add, Needs.EXPIRY),
    b"INCRBYFLOAT": Command(strings.incrbyfloat, Needs.EXPIRY, needs_transaction=_always),
    b"APPEND": Command(strings.append, Needs.EXPIRY),
    b"SETRANGE": Command(strings.setrange, Needs.EXPIRY, needs_transaction=_always),
    # Keys
    b"EXISTS": Command(keys.exists, Needs.VALUES, Batching.READS),
    b"TOUCH": Command(keys.exists, Needs.VALUES, Batching.READS),
    b"TYPE": Command(keys.type_, Needs.VALUES, Batching.READS),
    b"DEL": Command(keys.delete, Needs.VALUES),
    b"UNLINK": Command(keys.delete, Needs.VALUES),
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
    b"INFO": Command(connection.info, batching=Batching.LOCAL),
    b"COMMAND": Command(connection.command, batching=Batching.LOCAL),
    b"CONFIG": Command(connection.config, batching=Batching.LOCAL),
    b"TIME": Command(connection.time, batching=Batching.LOCAL),
}


class Commands:
    """Executes the commands of all connections.

    Args:
        now_ms: the wall clock, for options that contain a time.
    """

    def __init__(
        self, db: "AsyncClient", metrics: GatewayMetrics, now_ms: Callable[[], int], random: Random | None = None
    ) -> None:
        self._db: Final = db
        self._metrics: Final = metrics
        self.now_ms: Final = now_ms
        self.started_ms: Final = now_ms()
        self._queues: Final = KeyQueues()
        self._cursors: Final = Cursors(random or Random())
        self._commit_ms = 0
        """Time from the snapshot to the commit of the last transaction. When a transaction keeps the expiry of a key,
        it subtracts this estimate from the remaining TTL. So the expiry does not drift over many transactions on one
        key."""

    async def execute(self, session: "Session", requests: Sequence[Request]) -> list[Reply]:
        """Execute one request, or several with the same batching. Returns their replies."""
        if len(requests) > 1 and batching_of(requests[0]) is Batching.READS:
            return await self._read_together(session, requests)
        if len(requests) > 1 and batching_of(requests[0]) is Batching.SETS:
            return await self._set_together(session, requests)
        return [await self._execute_alone(session, request, session.database) for request in requests]

    async def transaction(
        self, session: "Session", requests: Sequence[tuple[Request, Database]], watched: Mapping[bytes, KeyState]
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

    async def read_state(self, keys: Iterable[bytes]) -> dict[bytes, KeyState]:
        """The state of keys, for `transaction`.

        Raises:
            NokvError: the cluster does not answer.
        """
        distinct = dict.fromkeys(keys)
        return (await read_keys(self._db, distinct, distinct)).state(distinct)

    def count(self, name: bytes) -> None:
        """Count a command."""
        _count(self._metrics, name)

    async def _commit(
        self, session: "Session", requests: Sequence[tuple[Request, Database]], watched: Mapping[bytes, KeyState]
    ) -> Reply:
        """Execute requests in a transaction of the SDK, and retry after a conflict.

        Raises:
            NokvError: the transaction failed. Nothing was written, unless the error says otherwise.
        """
        keys, with_expiry = _keys_needed([request for request, _database in requests])
        keys |= dict.fromkeys(watched)
        with_expiry |= dict.fromkeys(watched)

        reply: Reply = None
        metrics = GatewayMetrics()

        async def attempt(tx: "AsyncTxn") -> "AsyncTxn":
            nonlocal reply, metrics
            session.timer.check()
            metrics = GatewayMetrics()
            store = await read_keys(self._db, keys, with_expiry, tx)
            if store.state(watched) != watched:
                reply = NO_LIST
                return tx
            reply = replies = []
            for request, database in requests:
                call = Call(store, session, database, self._cursors, self.now_ms())
                replies.append(await _run(call, request, metrics))
            await store.write(tx, self._commit_ms)
            return tx

        only_reads = all(batching_of(request) is Batching.READS for request, _database in requests)
        try:
            async with self._queues.at(() if only_reads else keys, session.timer.left_s()):
                tx = await self._db.run(attempt)
        except nokv.CommitUnknownError as error:
            await commit_ts_of(self._db, error)  # raises unless the transaction was committed
        else:
            if tx.commit_ts:
                commit_ms = physical_ms(Ts(tx.commit_ts)) - physical_ms(Ts(tx.start_ts))
                self._commit_ms = min(COMMIT_MS_MAX, max(0, commit_ms))
        self._metrics.commands += metrics.commands
        self._metrics.errors += metrics.errors
        return reply

    async def _execute_alone(self, session: "Session", request: Request, database: Database) -> Reply:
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

    async def _read_together(self, session: "Session", requests: Sequence[Request]) -> list[Reply]:
        """Execute consecutive reads at one timestamp: with separate requests, a later read could return older data than
        an earlier one.

        If some reads of a batch cannot be executed, all reads are executed separately.
        """
        try:
            store = await read_keys(self._db, *_keys_needed(requests))
        except (nokv.LimitError, nokv.UsageError):
            return [await self._execute_alone(session, request, session.database) for request in requests]
        except nokv.NokvError as error:
            for request in requests:
                self.count(request[0].upper())
            self._metrics.errors += len(requests)
            return [error_reply(error)] * len(requests)
        call = Call(store, session, session.database, self._cursors, self.now_ms())
        return [await _run(call, request, self._metrics) for request in requests]

    async def _set_together(self, session: "Session", requests: Sequence[Request]) -> list[Reply]:
        """Execute consecutive SETs together, or separately if some fail, so that each gets its own error."""
        try:
            puts = [strings.put_of(request, self.now_ms()) for request in requests]
            if all(ttl is None for _key, _value, ttl in puts):
                await self._db.put_many((key, value) for key, value, _ttl in puts)
            else:
                await self._db.run(_put_all, puts)
        except (CommandError, nokv.LimitError, nokv.UsageError):
            return [await self._execute_alone(session, request, session.database) for request in requests]
        except nokv.NokvError as error:
            self._metrics.errors += len(requests)
            reply: Reply = error_reply(error, can_repeat=True)
        else:
            reply = OK
        for request in requests:
            self.count(request[0].upper())
        return [reply] * len(requests)


async def _put_all(tx: "AsyncTxn", puts: Iterable[tuple[bytes, bytes, float | None]]) -> None:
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


async def _reply_after(db: "AsyncClient", request: Request, error: "nokv.NokvError") -> Reply:
    """The reply to a command that raised an error of the SDK."""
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
    if not database.prefix or entry is None:
        return request
    words = list(request)
    keys = entry.key_words(request)
    words[keys] = [database.prefix + key for key in words[keys]]
    return words


def error_reply(error: "nokv.NokvError", *, can_repeat: bool = False) -> ErrorReply:
    """The reply for an error of the SDK, with an error code that client libraries know.

    Client libraries may repeat a command after TRYAGAIN and CLUSTERDOWN. So a command that may have been applied gets
    ERR, unless repeating it has the same result (`can_repeat`).
    """
    if isinstance(error, nokv.WrongTypeError):
        return ErrorReply(f"ERR {str(error).rpartition(': ')[2]}")
    unknown = error.outcome == "unknown"
    text = f"{error}{' (it may have been applied)' if unknown else ''}"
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
    name, *arguments = (word[:SHOWN_BYTES_MAX].decode("utf-8", "replace") for word in request)
    shown = "".join(f"'{argument}' " for argument in arguments)[:SHOWN_BYTES_MAX]
    return f"ERR unknown command '{name}', with args beginning with: {shown}"
