"""The arguments of a command's function: the request, the state of its connection, and the client or transaction with
which the function executes it."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from nokv import AsyncClient
from nokv.gateway.databases import DEFAULT, Cursors, Database
from nokv.gateway.fairness.share import PAGE_KEYS, Buffer, Share
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.security.login import Login
from nokv.gateway.transaction import KeyState, RedisTransaction, read_keys

Request: TypeAlias = Sequence[bytes]
"""A request: the name of the command and its arguments."""


class SessionState:
    """The state of one connection: its user, database, name, protocol version and transaction.

    Args:
        timer: limits the time of requests.
        sessions: all connections by their id, for CLIENT LIST. None: this is the only connection.
    """

    def __init__(
        self,
        metrics: GatewayMetrics,
        timer: RequestTimer,
        login: Login,
        share: Share,
        session_id: int,
        addresses: tuple[str, str],
        sessions: "Mapping[int, SessionState] | None",
        started_ms: int,
        server_started_ms: int,
    ) -> None:
        # These attributes never change
        self.metrics: Final = metrics
        self.timer: Final = timer
        self.login: Final = login
        self.share: Final = share
        self.id: Final = session_id
        self.sessions: Final = {session_id: self} if sessions is None else sessions
        self._addresses: Final = addresses
        self.server_started_ms: Final = server_started_ms
        self._started_ms: Final = started_ms

        # The client sets these attributes
        self.protocol = 2
        """The version of the protocol for the next reply, 2 or 3."""
        self.database = DEFAULT
        self.name = b""
        self.library = b""
        self.library_version = b""
        self.is_closing = False
        """Whether the client has sent QUIT. Requests after QUIT are ignored."""

        # The state of MULTI and WATCH
        self._queue: list[tuple[Request, Database]] | None = None
        """The requests that wait for EXEC. None if the client has not sent MULTI."""
        self._queue_bytes = 0
        self._queue_database = DEFAULT
        self._is_aborted = False
        self._watched: dict[bytes, KeyState] = {}
        self._watched_bytes = 0

    @property
    def state_bytes(self) -> int:
        """About the memory that the connection keeps between its requests."""
        names_bytes = len(self.name) + len(self.library) + len(self.library_version)
        return names_bytes + (self._queue_bytes if self._queue else 0) + (self._watched_bytes if self._watched else 0)

    @property
    def port(self) -> int:
        """The port of the gateway to which the client is connected."""
        return int(self._addresses[1].rpartition(":")[2] or 0)

    def description(self, now_ms: int) -> bytes:
        """The line of this connection in CLIENT LIST."""
        queued = -1 if self._queue is None else len(self._queue)
        fields: dict[str, object] = {
            "id": self.id,
            "addr": self._addresses[0],
            "laddr": self._addresses[1],
            "name": self.name.decode(),
            "age": max(0, now_ms - self._started_ms) // 1000,
            "flags": "N" if self._queue is None else "x",
            "db": self.database.number,
            "multi": queued,
            "watch": len(self._watched),
            "user": self.login.name,
            "resp": self.protocol,
            "lib-name": self.library.decode(),
            "lib-ver": self.library_version.decode(),
        }
        return " ".join(f"{name}={value}" for name, value in fields.items()).encode() + b"\n"


class Call(NamedTuple):
    """The execution of one command.

    `store` is the client, or the transaction of which the command is a part. Commands that need a transaction
    (`Command.needs_transaction`) always get one.
    """

    store: AsyncClient | RedisTransaction
    session: SessionState
    database: Database
    cursors: Cursors
    now_ms: int
    """The current time, for commands that take or return a time since 1970."""

    @property
    def transaction(self) -> RedisTransaction:
        """The transaction, for commands that need one."""
        assert isinstance(self.store, RedisTransaction), "the command needs a transaction"
        return self.store

    async def values_of(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """The values of the keys that exist, from one snapshot. See `read_keys` for the errors."""
        distinct = dict.fromkeys(keys)
        if isinstance(self.store, RedisTransaction):
            return await self.store.get_many(distinct)
        if len(distinct) > PAGE_KEYS:
            return await (await read_keys(self.store, self.session.share, distinct, ())).get_many(distinct)
        found = await self.store.get_many(distinct)
        self.session.share.hold(Buffer.VALUES, sum(map(len, found.values())))
        return found
