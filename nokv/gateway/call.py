"""The arguments of a command's function: the request, the state of its connection, and the transaction with
which the function executes it."""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from nokv import AsyncClient
from nokv.gateway.clients.libraries import Library
from nokv.gateway.clients.pipeline import Pipeline
from nokv.gateway.clients.presence import CONNECTED, Presence
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.key_counts import KeyCounts
from nokv.gateway.data.keyspace import Keyspace, Watched
from nokv.gateway.data.layout import Kind
from nokv.gateway.databases import DEFAULT, Cursors, Database
from nokv.gateway.fairness.share import Share
from nokv.gateway.lua.cache import ScriptCache
from nokv.gateway.lua.pool import LuaPool
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.resp import NoList, Reply
from nokv.gateway.security.login import Login
from nokv.gateway.waiting.channels import Channels, Outlet, Subscriber

type Request = Sequence[bytes]
"""A request: the name of the command and its arguments."""


@dataclass(slots=True)
class MultiBlock:
    """The requests that a connection has sent since MULTI, which wait for EXEC."""

    database: Database
    """The database of the next request. A queued SELECT changes it."""
    requests: list[tuple[Request, Database]] = field(default_factory=list)
    size_bytes: int = 0
    """The size of all valid requests, including those that an aborted block has dropped."""
    is_aborted: bool = False

    def add(self, request: Request) -> None:
        """Keep a request, unless the block is aborted."""
        if not self.is_aborted:
            self.requests.append((request, self.database))

    def abort(self) -> None:
        """Drop the requests after a refusal. The block stays open, and its EXEC fails."""
        self.requests = []
        self.is_aborted = True


class SessionState:
    """The state of one connection: its user, database, name, protocol version and transaction.

    Args:
        timer: limits the time of requests.
        sessions: all connections by their id, for CLIENT LIST. It is None if this is the only connection.
    """

    def __init__(
        self,
        metrics: GatewayMetrics,
        timer: RequestTimer,
        presence: Presence,
        login: Login,
        share: Share,
        session_id: int,
        addresses: tuple[str, str],
        sessions: Mapping[int, SessionState] | None,
        started_ms: int,
        outlet: Outlet,
    ) -> None:
        # These attributes never change
        self.metrics: Final = metrics
        self.timer: Final = timer
        self.presence: Final = presence
        self.pipeline: Final = Pipeline()
        self.client_host: Final = addresses[0].rpartition(":")[0]
        self.login: Final = login
        self.share: Final = share
        self.id: Final = session_id
        self.sessions: Final = {session_id: self} if sessions is None else sessions
        self._addresses: Final = addresses
        self._started_ms: Final = started_ms
        self.subscriber: Final = Subscriber(login, share, outlet)

        self.job_keys: Sequence[bytes] = ()
        """A sample of the keys of the last job. While the job waits, progress.py probes the regions of these keys."""
        self.script_growths: Final[set[int]] = set()
        """The results of `growth_of` for the commands that the scripts of the current job have called."""
        self.unblock: Callable[[Reply], None] | None = None
        """A function that ends the blocked command with a given reply. It is None while no command is blocked."""

        # The client sets these attributes
        self.protocol = 2
        """The version of the protocol for the next reply, 2 or 3."""
        self.database = DEFAULT
        self.name = b""
        self.library = Library()
        self.library_name = b""
        self.library_version = b""
        self.wants_notices = False
        """Whether the client has asked for maintenance notices."""
        self.has_subscribed = self.has_sent_info = False
        self.is_closing = False
        """Whether the client has sent QUIT. Requests after QUIT are ignored."""

        # The state of MULTI and WATCH
        self.multi: MultiBlock | None = None
        """The open block. None if the client has not sent MULTI."""
        self.watched: dict[bytes, Watched] = {}
        self._watched_bytes = 0

    @property
    def state_bytes(self) -> int:
        """The approximate memory that the connection keeps between its requests."""
        names_bytes = len(self.name) + len(self.library_name) + len(self.library_version) + self.subscriber.size_bytes
        queued_bytes = self.multi.size_bytes if self.multi is not None and self.multi.requests else 0
        return names_bytes + queued_bytes + (self._watched_bytes if self.watched else 0)

    @property
    def server_address(self) -> tuple[str, int]:
        """Host and port of the gateway to which the client is connected."""
        host, _, port = self._addresses[1].rpartition(":")
        return host, int(port or 0)

    @property
    def ignores_pushes(self) -> bool:
        """Whether the client skips unknown push messages. A client that does not skip them may mistake them for
        replies."""
        return self.library.skips_pushes and self.protocol == 3 and not self.has_subscribed

    @property
    def takes_notices(self) -> bool:
        """Whether maintenance notices keep the client from timing out (clients/signs.py)."""
        return self.wants_notices and self.library.takes_notices and self.ignores_pushes

    def end_transaction(self) -> None:
        """Forget the MULTI block and the watched keys."""
        self.multi = None
        self.watched = {}

    def extend_time(self) -> None:
        """Restart the timer of the request, unless the client has closed the connection."""
        if self.presence.state in CONNECTED:
            self.timer.resumed()

    def description(self, now_ms: int) -> bytes:
        """The line of this connection in CLIENT LIST."""
        queued = -1 if self.multi is None else len(self.multi.requests)
        topics = self.subscriber.topics
        patterns = sum(topic.is_pattern for topic in topics)
        fields: dict[str, object] = {
            "id": self.id,
            "addr": self._addresses[0],
            "laddr": self._addresses[1],
            "name": self.name.decode(),
            "age": max(0, now_ms - self._started_ms) // 1000,
            "flags": "P" * bool(topics) + "x" * (queued >= 0) + "b" * (self.unblock is not None) or "N",
            "db": self.database.number,
            "sub": len(topics) - patterns,
            "psub": patterns,
            "multi": queued,
            "watch": len(self.watched),
            # redis-py 5 cannot parse a line without these fields
            **dict.fromkeys(("idle", "qbuf", "qbuf-free", "argv-mem", "obl", "oll", "omem", "tot-mem"), 0),
            "user": self.login.name,
            "resp": self.protocol,
            "lib-name": self.library_name.decode(),
            "lib-ver": self.library_version.decode(),
        }
        return " ".join(f"{name}={value}" for name, value in fields.items()).encode() + b"\n"


@dataclass(frozen=True)
class Identity:
    """How a gateway describes itself. Without `address`, a client learns the address that it has connected to."""

    sentinel_names: Sequence[str] = ("mymaster",)
    address: tuple[str, int] | None = None
    sentinels: Sequence[tuple[str, int]] = ()
    """The addresses of all gateways, which are listed to Sentinel clients.

    The list must be complete, because node-redis 5 forgets each address that a sentinel does not list.
    """
    run_id: str = field(default_factory=lambda: os.urandom(20).hex())
    sentinel_hosts: set[str] = field(default_factory=set)
    """The hosts that have found this gateway with SENTINEL, and so can find another gateway."""
    replicas: list[tuple[str, int]] = field(default_factory=list)
    """The other `sentinels` that are alive (peers.py)."""

    def address_for(self, session: SessionState) -> tuple[str, int]:
        """The address of this gateway for a client."""
        return self.address or session.server_address


@dataclass(frozen=True)
class Services:
    """What the commands of all connections share."""

    db: AsyncClient
    cursors: Cursors
    key_counts: KeyCounts
    identity: Identity
    worker_keys: re.Pattern[bytes]
    started_ms: int
    scripts: ScriptCache
    lua: LuaPool
    prefetch: Callable[[Keyspace, Iterable[Request]], Awaitable[None]]
    """Reads the elements that requests on loaded keys will probably need."""
    channels: Channels
    flushes: Mapping[str, asyncio.Lock]
    run: Callable[[Call, Request], Awaitable[Reply]]
    """Loads the keys of a checked request, and runs it as a part of the call's transaction."""
    execute: Callable[[SessionState, Request], Awaitable[Reply]]
    """Executes a checked request in a transaction of its own."""


class Call(NamedTuple):
    """The execution of one command. It may be repeated after a conflict."""

    keyspace: Keyspace | None
    """The transaction of the command. It may be None only if the command's scope is not Scope.KEYS."""
    session: SessionState
    database: Database
    services: Services
    now_ms: int
    """The current time, for commands that take or return a time since 1970."""
    may_block: bool = False
    """Whether a blocking command may wait for an element. Waiting is not allowed between MULTI and EXEC, or in a
    script."""

    @property
    def store(self) -> Keyspace:
        """The transaction, which has loaded the keys of the request."""
        assert self.keyspace is not None, "the command needs a transaction"
        return self.keyspace

    def keys_to_try(self, request: Request, keys: Sequence[bytes], kind: Kind) -> Sequence[bytes]:
        """The keys that a blocking command should try.

        After the command has blocked, only keys of the type `kind` count.
        """
        return [key for key in keys if self.store.kind(key) is kind] if isinstance(request, Resumed) else keys


class Resumed(list[bytes]):
    """A request that is repeated after its client has blocked.

    Commands must recognise such a request, because Redis checks the types of the keys only before a command blocks.
    """


class Blocked(NoList):
    """The result of a blocking command that has found nothing.

    The session waits until one of the keys changes, and then executes `request`. After `timeout_s`, the reply is a
    missing array. A timeout of 0 means no limit.
    """

    def __init__(self, keys: Sequence[bytes], timeout_s: float, request: Request) -> None:
        self.keys: Final = keys
        self.timeout_s: Final = timeout_s
        self.request: Final = Resumed(request)
        self.read_ts = 0
        """The snapshot in which the command has found nothing. It is set when the command has returned."""


class Scope(Enum):
    """What a command works on, which decides how it is executed."""

    LOCAL = "it does not use the cluster"
    KEYS = "it runs in a transaction, which it may share with other commands"
    CLUSTER = "it makes its own calls, such as one for each page of all keys"


class Command(NamedTuple):
    """How to execute a command. COMMAND_INFO has the number of its words and the positions of its keys."""

    run: Callable[[Call, Request], Awaitable[Reply]]
    """Executes the command. It may raise CommandError only before it has changed anything."""
    prefetch: Callable[[Collection, Sequence[Request]], Iterable[bytes]] | None = None
    """Returns the subkeys that these requests will probably read from a collection that they name.

    The subkeys for a whole batch are read in one round trip. The collection may have any type, and the arguments may be
    invalid.
    """
    scope: Scope = Scope.KEYS
