"""Executes requests: those on keys as jobs of a batch (batching/), and all others at once."""

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Final

import nokv
from nokv import AsyncClient
from nokv.gateway.arguments import CommandError
from nokv.gateway.batching.draining import growth_of
from nokv.gateway.batching.jobs import Access, Job
from nokv.gateway.batching.queues import Queues
from nokv.gateway.batching.transactions import Transactions
from nokv.gateway.call import Blocked, Call, Identity, Request, Scope, Services, SessionState
from nokv.gateway.clients.pipeline import can_repeat
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands.table import COMMANDS
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.key_counts import KeyCounts
from nokv.gateway.data.keyspace import Keyspace, Watched
from nokv.gateway.databases import Cursors, Database
from nokv.gateway.fairness.share import Buffer
from nokv.gateway.lua.cache import ScriptCache
from nokv.gateway.lua.pool import LuaPool
from nokv.gateway.metrics import OTHER, GatewayMetrics
from nokv.gateway.notes import Notes
from nokv.gateway.outcomes import error_reply
from nokv.gateway.patterns import NO_NAME
from nokv.gateway.progress import KEYS_PER_COMMAND
from nokv.gateway.requests import check_words
from nokv.gateway.resp import NO_LIST, ErrorReply, Reply, size_of
from nokv.gateway.types.strings import overwrites
from nokv.gateway.waiting.channels import Channels
from nokv.gateway.waiting.waiters import Waiters

CLOCK_SKEW_MS_MAX: Final = 5000
"""The largest tolerated difference between the oracle's clock and the wall clock.

Times since 1970 in commands usually refer to the oracle's clock, by which values expire. That clock may jump by this
much after a crash. If the difference is larger, the times refer to the wall clock.
"""
REPLY_BYTES_MAX: Final = 128 << 20
"""Maximum size of the replies of one job, in addition to the values that it has read."""

_METRIC_NAMES: Final = {name: name.decode().lower() for name in COMMAND_INFO}
_READS: Final = frozenset(
    name for name, command in COMMANDS.items() if command.scope is Scope.LOCAL or "readonly" in COMMAND_INFO[name].flags
)
_ON_ELEMENTS: Final = frozenset(
    name for name, info in COMMAND_INFO.items() if {"hash", "list", "set", "sortedset"} & {*info.categories}
)
_SCRIPTS: Final = frozenset(name for name in COMMANDS if name.startswith(b"EVAL"))
_COUNTERS: Final = frozenset({b"INCR", b"DECR", b"INCRBY", b"DECRBY"})
_GET: Final = frozenset({b"GET"})

Check = Callable[[], None]
"""A function that raises an error if a job must not start any more. `Job` takes it as `check`."""


class Commands:
    """Executes the commands of all connections. Their keys already have the prefix of their database.

    Args:
        now_ms: the time since 1970 (ClusterClock).
        bulk_db: a second client for large transactions and for commands on all keys.
        worker_keys: matches the keys in which the workers of job queues record their jobs (batching/draining.py).
    """

    def __init__(
        self,
        db: AsyncClient,
        metrics: GatewayMetrics,
        now_ms: Callable[[], int],
        random: Random | None = None,
        *,
        bulk_db: AsyncClient | None = None,
        identity: Identity | None = None,
        worker_keys: re.Pattern[bytes] = NO_NAME,
    ) -> None:
        random = random or Random()
        bulk_db = bulk_db or db
        self._metrics: Final = metrics
        self.now_ms: Final = now_ms
        self.waiters: Final = Waiters(db)
        self._queues: Final = Queues(Transactions(db, bulk_db, now_ms, _prefetch, self.waiters.committed, worker_keys))
        self.services: Final = Services(
            db=bulk_db,
            cursors=Cursors(random, Notes(db)),
            key_counts=KeyCounts(bulk_db),
            identity=identity or Identity(),
            worker_keys=worker_keys,
            started_ms=now_ms(),
            scripts=ScriptCache(db),
            lua=LuaPool(),
            prefetch=_prefetch,
            channels=Channels(db),
            flushes=defaultdict(asyncio.Lock),
            run=_load_and_run,
            execute=self._execute_one,
        )

    async def execute(self, session: SessionState, requests: Sequence[Request], check: Check) -> list[Reply] | None:
        """Execute valid requests of Scope.KEYS together. Returns their replies.

        Returns None if several requests have failed together without an effect. The caller must then execute them one
        by one, so that each request gets its own error.
        """
        run = partial(self._run_all, session, requests, None)
        keys, access = _needs(session, requests)
        if access is Access.READ:
            await self.waiters.wait_for_woken(keys)
        try:
            replies = await self._queues.submit(Job(session, requests, keys, access, check, run))
        except nokv.NokvError as error:
            if len(requests) > 1 and error.outcome == "not_applied" and not error.retryable:
                return None
            session.pipeline.failed(keys)
            replies = [error_reply(error, can_repeat=all(map(can_repeat, requests)))] * len(requests)
        return self.counted(requests, replies)

    async def _execute_one(self, session: SessionState, request: Request) -> Reply:
        run = partial(self._run_all, session, [request], None)
        job = Job(session, [request], *_needs(session, [request]), session.presence.check_start, run)
        return (await self._queues.submit(job))[0]

    async def execute_directly(self, session: SessionState, request: Request) -> Reply:
        """Execute a request whose scope is not Scope.KEYS, or refuse an invalid one."""
        try:
            check_words(request)
            call = Call(None, session, session.database, self.services, self.now_ms())
            reply = await COMMANDS[request[0].upper()].run(call, request)
        except CommandError as error:
            reply = ErrorReply(error)
        except nokv.NokvError as error:
            reply = error_reply(error, can_repeat=can_repeat(request))
        return self.counted([request], [reply])[0]

    async def transaction(
        self,
        session: SessionState,
        queue: Sequence[tuple[Request, Database]],
        watched: Mapping[bytes, Watched],
        check: Check,
    ) -> Reply:
        """Execute a MULTI block. Returns its replies, or the error if no request had an effect.

        If a `watched` key has changed, the reply is NO_LIST.
        """
        requests = [request for request, _ in queue]
        databases = [database for _, database in queue]
        is_direct = len(queue) < 2 and all(COMMANDS[one[0].upper()].scope is not Scope.KEYS for one in requests)

        async def run(store: Keyspace) -> list[Reply]:
            if await store.has_changed(watched):
                return [NO_LIST]
            return [await self._run_all(session, requests, databases, store)]

        keys: list[bytes] = []
        try:
            check()
            if is_direct and not watched:
                return [await self.execute_directly(session, request) for request in requests]
            await self.waiters.wait_for_woken(list(watched))
            keys, access = _needs(session, requests, watched)
            job = Job(session, requests, keys, access, check, run, is_block=True)
            [reply] = await self._queues.submit(job)
        except nokv.NokvError as error:
            self._metrics.errors += 1
            session.pipeline.failed(keys)
            return error_reply(error)
        return self.counted(requests, reply) if isinstance(reply, list) else reply

    async def watch(self, session: SessionState, keys: Sequence[bytes]) -> dict[bytes, Watched]:
        """Begin to watch keys, for `transaction`.

        Raises:
            NokvError: the cluster does not answer.
        """
        watched: dict[bytes, Watched] = {}

        async def run(store: Keyspace) -> list[Reply]:
            watched.update(await store.watch(keys))
            return []

        await self._queues.submit(Job(session, (), keys, Access.READ, session.presence.check_start, run))
        return watched

    async def _run_all(
        self, session: SessionState, requests: Sequence[Request], databases: Sequence[Database] | None, store: Keyspace
    ) -> list[Reply]:
        """Run the requests of a job. For a MULTI block, `databases` has the database of each request.

        Raises:
            NokvError: the transaction exceeds a limit or its deadline.
        """
        wall_ms = self.now_ms()
        now_ms = store.now_ms if abs(store.now_ms - wall_ms) <= CLOCK_SKEW_MS_MAX else wall_ms
        call = Call(store, session, session.database, self.services, now_ms, databases is None)
        replies: list[Reply] = []
        reply_bytes = 0
        time_slice = session.share.time_slice()
        for request in requests:
            if replies and time_slice.is_over:
                await time_slice.pause()
                if not session.timer.left_s():
                    raise nokv.TimeoutError(f"the deadline passed after {len(replies)} of {len(requests)} commands")
            if databases is not None and databases[len(replies)] is not call.database:
                call = call._replace(database=databases[len(replies)])
            name = request[0].upper()
            try:
                reply = await COMMANDS[name].run(call, request)
            except CommandError as error:
                reply = ErrorReply(error)
            replies.append(reply)
            if isinstance(reply, Blocked):
                await store.start()
                reply.read_ts = store.tx.start_ts
            # The replies of GET and MGET are not counted, because they share their memory with the values that were
            # read.
            if not isinstance(reply, (int, str)) and name not in (b"GET", b"MGET"):
                reply_bytes += size_of(reply)
                if reply_bytes > REPLY_BYTES_MAX + store.read_bytes:
                    raise nokv.LimitError("exec_reply_bytes_max", REPLY_BYTES_MAX + store.read_bytes, reply_bytes)
                session.share.hold(Buffer.REPLIES, reply_bytes)
        return replies

    def count(self, name: bytes) -> None:
        """Count a command."""
        self._metrics.commands[_METRIC_NAMES.get(name, OTHER)] += 1

    def counted(self, requests: Sequence[Request], replies: list[Reply]) -> list[Reply]:
        """Count requests that were executed together, and return their replies."""
        commands = self._metrics.commands
        for at, reply in enumerate(replies):
            commands[name := _METRIC_NAMES.get(requests[at][0].upper(), OTHER)] += 1
            if isinstance(reply, ErrorReply):
                self._metrics.errors += 1
            elif name in ("get", "mget"):
                read_values = reply if name == "mget" and isinstance(reply, list) else (reply,)
                for value in read_values:
                    self._metrics.lookups[value is not None] += 1
        return replies


def _needs(
    session: SessionState, requests: Sequence[Request], watched: Iterable[bytes] | None = None
) -> tuple[list[bytes], Access]:
    """The distinct keys of requests, and what the requests do with them. The function also adjusts the connection's
    timer, and sets `session.job_keys`. `watched` is None outside a MULTI block."""
    keys = list(watched or ())
    names = set()
    for request in requests:
        names.add(name := request[0].upper())
        keys += COMMAND_INFO[name].keys_of(request)
    session.timer.allow_time_for(names)
    session.job_keys = keys[:KEYS_PER_COMMAND]
    access = _ACCESS_OF[name] if len(names) == 1 else _access_of(names)
    if watched is not None and access is Access.GET:
        access = Access.READ
    elif access is Access.UPDATE and not watched and all(map(overwrites, requests)):
        access = Access.OVERWRITE
    return list(dict.fromkeys(keys)) if len(keys) > 1 else keys, access


def _access_of(names: set[bytes]) -> Access:
    """What commands do with their keys, whatever their arguments."""
    if not names.isdisjoint(_SCRIPTS):
        return Access.SCRIPT
    if names <= _READS:
        return Access.GET if names == _GET else Access.READ
    if names <= _ON_ELEMENTS:
        return Access.ELEMENTS
    return Access.COUNTERS if names <= _COUNTERS else Access.UPDATE


_ACCESS_OF: Final = {name: _access_of({name}) for name in COMMAND_INFO}


async def _prefetch(store: Keyspace, requests: Iterable[Request]) -> None:
    """Read the elements that requests on loaded keys will probably need."""
    grouped: dict[tuple[bytes, Collection], list[Request]] = {}
    for request in requests:
        if COMMANDS[name := request[0].upper()].prefetch is not None:
            for key in COMMAND_INFO[name].keys_of(request):
                if isinstance(collection := store.value(key), Collection):
                    grouped.setdefault((name, collection), []).append(request)
    if grouped:
        await store.prefetch(
            (collection, prefetch(collection, own))
            for (name, collection), own in grouped.items()
            if (prefetch := COMMANDS[name].prefetch) is not None
        )


async def _load_and_run(call: Call, request: Request) -> Reply:
    """Load the keys of a checked request, and run the request in the call's transaction. This is `Services.run`."""
    name = request[0].upper()
    call.session.timer.allow_time_for((name,))
    call.session.script_growths.add(growth_of(request, call.services.worker_keys))
    await call.store.load(COMMAND_INFO[name].keys_of(request))
    try:
        return await COMMANDS[name].run(call, request)
    except CommandError as error:
        return ErrorReply(error)
