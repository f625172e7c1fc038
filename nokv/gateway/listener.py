"""Accepts TCP connections, and performs their TLS handshakes if the gateway has a certificate.

The servers of asyncio are not sufficient: they keep one TLS context for ever, do not limit the connections that are in
their handshake, and do not report why a handshake has failed.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from typing import Final, NoReturn

from nokv.gateway.fairness.share import TOO_MANY_CONNECTIONS, Share
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.resp import ErrorReply, encode
from nokv.gateway.security.refusals import Refusals
from nokv.gateway.security.tls import Tls, reason_of
from nokv.runtime.ports import addresses_of

BACKLOG: Final = 511
"""Number of connections that may wait to be accepted, as in Redis."""
HANDSHAKE_S: Final = 10.0
"""A client that has not completed its TLS handshake after this time is disconnected."""
ACCEPT_RETRY_S: Final = 0.1
"""Pause after accept() has failed, for example for lack of memory."""
KEEPALIVE_S: Final = 300
"""Silence after which TCP checks whether the client is still there. The value is the default of Redis."""
_TOO_MANY: Final = encode(ErrorReply(TOO_MANY_CONNECTIONS), 2)


class Listener:
    """Gives each connection to a new protocol object, which closes its share when it has ended.

    Args:
        admit: returns the share for a new connection from a host, or None if there are too many connections.
        tls: the TLS context, or None if connections are not encrypted.
    """

    def __init__(
        self,
        admit: Callable[[str], Share | None],
        protocol: Callable[[Share], asyncio.Protocol],
        tls: Tls | None,
        metrics: GatewayMetrics,
    ) -> None:
        self._admit: Final = admit
        self._protocol: Final = protocol
        self._tls: Final = tls
        self._metrics: Final = metrics
        self._refusals: Final = Refusals()
        self._sockets: Final = ExitStack()
        self._tasks: Final[set[asyncio.Task[None]]] = set()

    async def start(self, host: str, port: int) -> int:
        """Listen on all addresses of a host. Returns the port.

        Raises:
            OSError: an address cannot be bound.
        """
        found = await asyncio.to_thread(addresses_of, host)
        listening = []
        with ExitStack() as opened:
            for family, address in found:
                bound = opened.enter_context(socket.create_server((address, port), family=family, backlog=BACKLOG))
                bound.setblocking(False)
                port = bound.getsockname()[1]
                listening.append(bound)
            self._sockets.enter_context(opened.pop_all())
        for bound in listening:
            self._spawn(self._accept(bound))
        if self._tls is not None:
            self._spawn(self._tls.follow())
        return port

    async def close(self) -> None:
        """Stop listening, and end the handshakes that are under way."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._sockets.close()

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self, listening: socket.socket) -> NoReturn:
        while True:
            try:
                connection, address = await asyncio.get_running_loop().sock_accept(listening)
            except OSError as error:
                self._refusals.add(f"a connection was not accepted: {error.strerror}", "unknown")
                await asyncio.sleep(ACCEPT_RETRY_S)
                continue
            if share := self._admit(address[0]):
                self._spawn(self._open(connection, share, f"{address[0]}:{address[1]}"))
            else:
                self._metrics.refused += 1
                with connection, suppress(OSError):
                    if self._tls is None:
                        connection.send(_TOO_MANY)
            await asyncio.sleep(0)  # let other tasks run, because sock_accept does not yield while connections wait

    async def _open(self, connection: socket.socket, share: Share, address: str) -> None:
        context, timeout_s = (None, None) if self._tls is None else (self._tls.context, HANDSHAKE_S)
        try:
            _set_options(connection)
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self._protocol(share), connection, ssl=context, ssl_handshake_timeout=timeout_s
            )
        except OSError as error:
            connection.close()
            share.close()
            # A reset does not count as a failure, because health checks connect and leave without a handshake.
            if context is not None and not isinstance(error, ConnectionResetError):
                self._metrics.handshake_failures += 1
                self._refusals.add(f"TLS handshake failed: {reason_of(error)}", address)


def _set_options(connection: socket.socket) -> None:
    """Send replies at once, and let TCP detect a client that no longer exists."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_KEEPIDLE", KEEPALIVE_S), ("TCP_KEEPINTVL", KEEPALIVE_S // 3), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, name):  # not every system has this option
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
