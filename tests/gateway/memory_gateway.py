"""A gateway to a store in memory, for tests: without sockets, and as a server on a port."""

import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random

from nokv import AsyncClient
from nokv.client.hooks import Hooks
from nokv.config import RedisSection
from nokv.gateway.call import Identity
from nokv.gateway.execution import Commands
from nokv.gateway.fairness.share import Resources, Share
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.resp import Reply, Requests
from nokv.gateway.security.login import Login, Logins
from nokv.gateway.security.users import Users
from nokv.gateway.server import Server
from nokv.gateway.session import Session
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryStore
from tests.client.fakes.full_store import FullStore


class MemoryGateway:
    """Commands on a store whose clock stands still. Calls use one connection."""

    def __init__(self, *hooks: Hooks, regions: int = 3, db: AsyncClient | None = None) -> None:
        """`db`: a client of another store."""
        self.clock = ManualClock()
        self.store = FullStore(regions=regions, clock=self.clock)
        self.db = db or AsyncMemoryClient(self.store, hooks=hooks)
        self.metrics = GatewayMetrics()
        self.sessions: dict[int, Session] = {}
        self.commands = self.other_gateway()
        self.users = Users(self.clock)
        self.logins = Logins(self.users, self.metrics)
        self.resources = Resources(10_000)
        self.session = self.connect()

    def other_gateway(self) -> Commands:
        """A gateway that shares only the client with the earlier ones."""
        worker_keys = re.compile(RedisSection().worker_keys.encode())
        return Commands(self.db, self.metrics, lambda: int(self.clock() * 1000), Random(1), worker_keys=worker_keys)

    def connect(self, commands: Commands | None = None) -> Session:
        """A new connection, by default to the first gateway."""
        number, login = len(self.sessions) + 1, Login(self.logins, "192.0.2.1:5000")
        timer = RequestTimer(lambda: 0.0)
        session = Session(
            commands or self.commands,
            self.metrics,
            timer,
            login=login,
            share=Share(self.resources),
            session_id=number,
            sessions=self.sessions,
        )
        self.sessions[number] = session
        return session

    async def __call__(self, *lines: str, session: Session | None = None) -> list[Reply]:
        """The replies to commands that arrive together."""
        return await answers(session or self.session, [words_of(line) for line in lines])


async def answers(session: Session, requests: Sequence[Sequence[bytes]]) -> list[Reply]:
    """The replies to requests that arrive together."""
    return [reply async for replies in session.answer(requests) for reply in replies]


def words_of(line: str) -> list[bytes]:
    """The words of an inline command."""
    requests = Requests()
    requests.feed(line.encode() + b"\r\n")
    words = requests.next()
    assert words is not None
    return words


@asynccontextmanager
async def serving(*, identity: Identity | None = None, **options) -> AsyncIterator[tuple[int, GatewayMetrics]]:
    """A server for a store in memory: its port and its counters."""
    metrics = GatewayMetrics()
    async with AsyncMemoryClient(MemoryStore(regions=3)) as db:
        commands = Commands(db, metrics, lambda: 1_000_000, identity=identity)
        server = Server("127.0.0.1", 0, commands, metrics, **options)
        yield await server.start(), metrics
        await server.close()
        assert metrics.active == 0
