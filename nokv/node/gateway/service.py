"""Runs a Redis gateway with its clients, servers and background tasks. `nokv-node redis` and the gateway of a node
share this module, so the same rules protect both.

- An address outside loopback needs TLS, and either logins or client certificates. A metrics address outside loopback
  needs a token.
- If the cluster has keys, the gateway needs logins or client certificates too, unless the operator opens it.
- The gateway listens only after it has read the users. Before that, it does not know whether clients have to log in.
"""

import asyncio
import gc
import logging
import re
import signal
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from itertools import count
from typing import Final

import uvloop

import nokv
from nokv.config import PORT_MAX, NodeConfig, RedisSection, is_loopback
from nokv.events import serving
from nokv.events.writer import log_event
from nokv.gateway.call import Identity
from nokv.gateway.cluster_clock import ClusterClock
from nokv.gateway.execution import Commands
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.patterns import NO_NAME
from nokv.gateway.peers import Peers
from nokv.gateway.security.tls import Tls, TlsFileError, TlsFiles
from nokv.gateway.security.users import Users
from nokv.gateway.server import Server
from nokv.gateway.sweeping.sweeper import sweep_for_ever
from nokv.proto.access import AccessReply
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_PORT, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.runtime.installation import finish_imports
from nokv.runtime.process import ProcessRefused
from nokv.status.server.api import Response
from nokv.status.server.http import HttpServer
from nokv.status.server.tokens import TokenFileError, Tokens, read_tokens
from nokv.system import clocks, tcp
from nokv.system.processes import raise_descriptor_limit

log = logging.getLogger("nokv.gateway")

OPERATION_S: Final = 3.0
"""Timeout of one command including its retries."""
START_ATTEMPTS: Final = 3
"""How often a starting gateway asks for the users.

A request may fail because the control plane is electing a leader.
"""
RETRY_S: Final = 0.2
ATTEMPTS_PER_WARNING: Final = 10
_ANY_HOST: Final = ("0.0.0.0", "::", "*")


class GatewayService:
    """A gateway whose settings were checked.

    `has_keys` says that the cluster accepts only clients with keys. `in_node` says that the gateway is part of a node.
    Such a gateway waits for its cluster, and its errors name settings instead of flags.

    Raises:
        ProcessRefused: a setting or a file is invalid, an address lacks protection, or the system is not Linux.
    """

    def __init__(
        self, addr: str, settings: RedisSection, *, insecure_bind: bool, has_keys: bool, in_node: bool = False
    ) -> None:
        if not tcp.REPORTS_STATE:
            raise ProcessRefused(
                "the Redis gateway needs Linux: use the Python client, or run the gateway in a container or a virtual "
                "machine",
                EXIT_CONFIG,
            )
        self._in_node: Final = in_node
        self._host, self._port = _place(addr)
        self._tls: Final = self._load_tls(TlsFiles(settings.tls_cert, settings.tls_key, settings.tls_client_ca))
        is_exposed = not is_loopback(self._host) and not insecure_bind
        if is_exposed and self._tls is None:
            raise _unprotected(self._host, f"{self._name('tls_cert')} and {self._name('tls_key')}")
        would_bypass_keys = has_keys and settings.require_auth == "auto"
        needs_login = settings.require_auth is True or (
            (is_exposed or would_bypass_keys) and not settings.tls_client_ca
        )
        self._users: Final = Users(lambda: clocks.boot_ms() / 1000, always_required=needs_login)
        self._finishes_abandoned: Final = settings.finish_abandoned
        self._fails_fast: Final = settings.fail_fast
        self._holds_pipelines: Final = settings.hold_pipelines
        self._identity: Final = self._identity_of(settings)
        try:
            self._worker_keys: Final = re.compile(settings.worker_keys.encode()) if settings.worker_keys else NO_NAME
        except re.error as error:
            raise ProcessRefused(f"{self._name('worker_keys')} is invalid: {error}", EXIT_CONFIG) from error
        if self._worker_keys.search(b""):
            log_event(log, serving.GATEWAY_PATTERN_TOO_WIDE, setting=self._name("worker_keys"))
        self.metrics: Final = GatewayMetrics()
        self._page: Final = self._page_of(settings, insecure_bind=insecure_bind) if settings.metrics_addr else None

    @classmethod
    def of_node(cls, config: NodeConfig) -> GatewayService:
        """The gateway of a node with `listen.redis`."""
        listen = config.listen
        has_keys = bool(config.curve.dir)
        return cls(listen.redis, config.redis, insecure_bind=listen.insecure_bind, has_keys=has_keys, in_node=True)

    @property
    def lacks_passwords(self) -> bool:
        """Whether connections must log in, but no user can."""
        return self._users.lacks_passwords

    def run(self, url: str, topology: str, on_listening: Callable[[str], Awaitable[None]]) -> None:
        """Serve until SIGINT or SIGTERM. `on_listening` gets the bound address, and may run as long as the gateway.

        Raises:
            ProcessRefused: the URL is invalid, the cluster cannot be used, or an address cannot be bound.
        """
        try:
            # `call_window=0` switches off the client's queueing of calls, because the gateway queues its commands
            # itself.
            db, bulk_db = (
                nokv.AsyncClient(url, timeout=OPERATION_S, topology=topology or None, call_window=0) for _ in range(2)
            )
        except nokv.UsageError as error:
            raise ProcessRefused(str(error), EXIT_USAGE) from error
        finish_imports()
        raise_descriptor_limit()  # each client connection needs a file descriptor
        # This logger would report every attempt to reach a node that is down.
        logging.getLogger("nokv.net").setLevel(logging.WARNING)
        # Exclude the existing objects from Python's garbage collector. Otherwise each full collection would visit the
        # objects of all modules, and delay all connections.
        gc.freeze()
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(self._serve_until_signal(db, bulk_db, on_listening))

    async def _serve_until_signal(
        self, db: nokv.AsyncClient, bulk_db: nokv.AsyncClient, on_listening: Callable[[str], Awaitable[None]]
    ) -> None:
        clock = ClusterClock(db, clocks.wall_ms, clocks.boot_ms)
        commands = Commands(
            db, self.metrics, clock.now_ms, bulk_db=bulk_db, identity=self._identity, worker_keys=self._worker_keys
        )
        server = Server(
            self._host,
            self._port,
            commands,
            self.metrics,
            tls=self._tls,
            users=self._users,
            finishes_abandoned=self._finishes_abandoned,
            fails_fast=self._fails_fast,
            holds_pipelines=self._holds_pipelines,
        )

        async def read_users() -> AccessReply:
            reply = await db.access.read()
            server.stalls.answered()
            return reply

        async def serve(stack: AsyncExitStack) -> None:
            await self._connect(db)
            await clock.measure()
            port = await self._listen(stack, server)
            host = socket.gethostname() if self._host.strip("[]") in _ANY_HOST else self._host.strip("[]")
            async with asyncio.TaskGroup() as tasks:  # a bug in a task must end the gateway
                server.stalls.answered()
                tasks.create_task(server.notice_pauses())
                tasks.create_task(self._users.follow(read_users, server.release_sentinel_clients))
                tasks.create_task(clock.follow())
                tasks.create_task(sweep_for_ever(bulk_db))
                tasks.create_task(Peers(commands.services, self._users, server.sessions, (host, port)).follow())
                await on_listening(f"{self._host}:{port}")

        async with db, bulk_db, AsyncExitStack() as stack:
            serving = asyncio.create_task(serve(stack))
            ended = asyncio.Event()
            serving.add_done_callback(lambda _task: ended.set())
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, ended.set)
            await ended.wait()
            # Close the servers first, because their last requests need the task that keeps the users up to date.
            await stack.aclose()
            serving.cancel()
            with suppress(asyncio.CancelledError):
                await serving

    async def _connect(self, db: nokv.AsyncClient) -> None:
        for attempt in count(1):
            try:
                await self._read_users(db)
                return
            except nokv.NokvError as error:
                if not self._in_node:
                    is_denied = isinstance(error, nokv.PermissionDeniedError)
                    raise ProcessRefused(str(error), EXIT_CONFIG if is_denied else EXIT_UNREACHABLE) from error
                if attempt % ATTEMPTS_PER_WARNING == START_ATTEMPTS:
                    log_event(log, serving.GATEWAY_WAITS, cause=error)
            await asyncio.sleep(min(OPERATION_S, attempt * RETRY_S))

    async def _read_users(self, db: nokv.AsyncClient) -> None:
        await db.connect()
        for _ in range(START_ATTEMPTS - 1):
            with suppress(nokv.UnreachableError):
                await self._users.refresh(db.access.read)
                return
        await self._users.refresh(db.access.read)

    async def _listen(self, stack: AsyncExitStack, server: Server) -> int:
        """Start the servers, which `stack` then closes. Returns the port for Redis clients."""
        try:
            port = await server.start()
            stack.push_async_callback(server.close)
            if self._page is not None:
                await self._page.start()
                stack.push_async_callback(self._page.close)
        except OSError as error:
            names = f"{'listen.redis' if self._in_node else '--addr'} or {self._name('metrics_addr')}"
            raise ProcessRefused(f"{error.strerror or error}: change {names}", EXIT_PORT) from error
        return port

    def _load_tls(self, files: TlsFiles) -> Tls | None:
        if not any(files):
            return None
        if not files.certificate or not files.key:
            text = f"TLS needs both {self._name('tls_cert')} and {self._name('tls_key')}"
            raise ProcessRefused(text, EXIT_CONFIG if self._in_node else EXIT_USAGE)
        try:
            return Tls(files)
        except TlsFileError as error:
            raise ProcessRefused(str(error), EXIT_CONFIG) from error

    def _page_of(self, settings: RedisSection, *, insecure_bind: bool) -> HttpServer:
        host = _place(settings.metrics_addr)[0]
        tokens = None
        if path := settings.metrics_token_file:
            try:
                read_tokens(path)
            except TokenFileError as error:
                raise ProcessRefused(str(error), EXIT_CONFIG) from error
            tokens = Tokens(path, clocks.boot_ms)
        elif not is_loopback(host) and not insecure_bind:
            raise _unprotected(host, self._name("metrics_token_file"))
        hosts = settings.metrics_hosts
        name = self._name("metrics_hosts")
        return HttpServer(settings.metrics_addr, hosts, self._respond, hosts_setting=name, tokens=tokens)

    def _respond(self, path: str, query: str) -> Response:
        if path != "/readyz":
            return self.metrics.page(path, query)
        status, text = (200, b"ok\n") if self._users.reaches_quorum else (503, b"the gateway reaches no quorum\n")
        return Response(status, "text/plain; charset=utf-8", text)

    def _identity_of(self, settings: RedisSection) -> Identity:
        names = [name.strip() for name in settings.sentinel_names.split(",")]
        address = self._reachable("advertise", settings.advertise) if settings.advertise else None
        if not all(names):
            raise ProcessRefused(f"{self._name('sentinel_names')} contains an empty name", EXIT_CONFIG)
        sentinels = settings.sentinels.split(",") if settings.sentinels else []
        return Identity(names, address, [self._reachable("sentinels", text.strip()) for text in sentinels])

    def _reachable(self, setting: str, text: str) -> tuple[str, int]:
        host, port = _place(text)
        if host.strip("[]") in _ANY_HOST or not port:
            raise ProcessRefused(f"{self._name(setting)}: no client can reach {text}", EXIT_CONFIG)
        if re.search(r"[;\s]", host):
            log_event(log, serving.GATEWAY_HOST_DOUBTFUL, setting=self._name(setting), host=host)
        return host.strip("[]"), port

    def _name(self, setting: str) -> str:
        return f"redis.{setting}" if self._in_node else f"--{setting.replace('_', '-')}"


def _unprotected(host: str, remedy: str) -> ProcessRefused:
    return ProcessRefused(f"{host} is not loopback: give {remedy}, or --insecure-bind", EXIT_CONFIG)


def _place(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or int(port) > PORT_MAX:
        raise ProcessRefused(f"{text!r:.80} is not an address: give HOST:PORT", EXIT_USAGE)
    return host, int(port)
