"""A small HTTP/1.1 server for GET, HEAD and one event stream. Every resource that a client uses is limited.

The server must not disturb the manifest process, and a web site in the operator's browser must not reach the node
through it. So the server checks the Host header, forbids embedding in other pages, and has no method that changes
anything.

- A web site can make its own host name resolve to this server (DNS rebinding), but it cannot do so with localhost or an
  IP address. So the Host header may contain localhost or an IP address with any port, because a tunnel can change the
  port. Other host names must be configured or be the host of the listen address.
- With tokens, a request without a valid token gets only the status code of a health probe.
- At most CONNECTIONS_MAX connections are open, STREAMS_MAX of them for event streams.
- A request with its headers has at most HEAD_BYTES_MAX bytes.
- Clients that are silent for IDLE_S or read too slowly are disconnected.
- An error ends only its own connection.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final

import h11

from nokv.runtime.ports import addresses_of
from nokv.status.server.api import PROBE_PATHS, STREAM_PATH, Response
from nokv.status.server.tokens import Tokens

CONNECTIONS_MAX: Final = 64
"""Maximum number of open connections: enough for some browsers with six connections each, and monitoring systems."""
STREAMS_MAX: Final = 16
"""Maximum number of open event streams."""
HEAD_BYTES_MAX: Final = 16 << 10
"""Maximum size of the request line and the headers."""
BODY_BYTES_MAX: Final = 16 << 10
"""Maximum size of a request's body. Bodies are read and ignored, and a longer body ends the connection."""
IDLE_S: Final = 30.0
WRITE_S: Final = 10.0
"""Longest time to send a reply."""
STREAM_BUFFER_BYTES_MAX: Final = 1 << 20
"""Maximum number of unsent bytes of an event stream. If a client reads too slowly, the stream is closed, and its
browser reconnects."""
READ_BYTES: Final = 16 << 10

_HEADERS: Final = [
    ("Content-Security-Policy", "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"),
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "DENY"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
]
_TEXT: Final = "text/plain; charset=utf-8"
_PRIVATE: Final = Response(
    403,
    _TEXT,
    b"this page shows keys of the data, and this node admits only known clients: "
    b"set listen.http_token_file on this node, and use the token\n",
)
_NEEDS_TOKEN: Final = Response(401, _TEXT, b"send the token as a bearer token, or as the password of any user name\n")


class HttpServer:
    """Serves the replies of `get` and the event stream. Use it in one event loop."""

    def __init__(
        self,
        address: str,
        more_hosts: str,
        get: Callable[[str, str], Response],
        *,
        hosts_setting: str = "listen.http_hosts",
        tokens: Tokens | None = None,
        is_private: Callable[[bytes], bool] = lambda _path: False,
    ) -> None:
        """Create the server. `start` binds its address.

        Args:
            address: where to listen, as host:port.
            more_hosts: further names that the Host header may have, separated by commas.
            get: returns the reply to a path and query.
            hosts_setting: the setting with these names, for error messages.
            tokens: requests need one of these tokens. With None, requests need no token.
            is_private: whether a server without tokens must now refuse a path. A probe then gets only its status.
        """
        self._host, _, port = address.rpartition(":")
        self._port: Final = int(port)
        self._get: Final = get
        self._hosts_setting: Final = hosts_setting
        self._tokens: Final = tokens
        self._is_private: Final = is_private
        names = ["localhost", self._host, *more_hosts.split(",")]
        self._names: Final = frozenset(_without_port(name.strip()) for name in names if name.strip())

        self._server: asyncio.Server | None = None
        self._connections: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}
        self._streams: dict[asyncio.StreamWriter, h11.Request] = {}
        self._hello: bytes = b""

    @property
    def streams(self) -> int:
        """Number of open event streams."""
        return len(self._streams)

    async def start(self) -> None:
        """Bind the address and serve.

        Raises:
            OSError: the address cannot be bound.
        """
        hosts = [address for _family, address in await asyncio.to_thread(addresses_of, self._host)]
        self._server = await asyncio.start_server(self._serve, hosts, self._port, limit=READ_BYTES)

    async def close(self) -> None:
        """Stop the server and close all connections."""
        if self._server is not None:
            self._server.close()
        for writer in list(self._connections):
            writer.transport.abort()
        await asyncio.gather(*self._connections.values())
        if self._server is not None:
            await self._server.wait_closed()

    def publish(self, message: bytes) -> None:
        """Send an event to all streams. New streams get the last event first. Never waits.

        A stream whose token is no longer valid is closed instead.
        """
        event = b"data: " + message + b"\n\n"
        self._hello = event
        for writer, request in list(self._streams.items()):
            if writer.transport.get_write_buffer_size() > STREAM_BUFFER_BYTES_MAX or not self._has_token(request):
                writer.transport.abort()
            elif not writer.is_closing():
                writer.write(event)

    # ---- connections ------------------------------------------------------------------------------------------------

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            writer.transport.abort()
            return
        task = asyncio.current_task()
        assert task is not None
        self._connections[writer] = task
        try:
            await self._serve_requests(reader, writer)
        except ConnectionError, TimeoutError, asyncio.IncompleteReadError:
            pass  # the client has left or was too slow
        finally:
            self._streams.pop(writer, None)
            if not self._streams:
                # Forget the event that new streams get first. It would become outdated, because nothing is published
                # while no stream is open.
                self._hello = b""
            await close_connection(writer, WRITE_S)
            # Remove the connection from the table last, because the connection counts towards CONNECTIONS_MAX while it
            # has a file descriptor.
            del self._connections[writer]

    async def _serve_requests(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        while True:
            try:
                request = await _next_request(connection, reader)
            except h11.RemoteProtocolError as error:
                refusal = Response(error.error_status_hint, _TEXT, b"invalid request\n")
                if connection.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                    await self._send(connection, writer, refusal, head_only=False, close=True)
                return
            if request is None:
                return
            method = request.method.decode("ascii")
            target = request.target.decode("ascii", "replace")
            path, _, query = target.partition("?")
            if path == STREAM_PATH and method == "GET" and self._host_is_allowed(request) and self._has_token(request):
                await self._stream(connection, request, reader, writer)
                return
            response = self._respond(request, method, path, query)
            await self._send(connection, writer, response, head_only=method == "HEAD")
            if connection.our_state is h11.MUST_CLOSE or connection.their_state is not h11.DONE:
                return
            connection.start_next_cycle()

    def _host_is_allowed(self, request: h11.Request) -> bool:
        hosts = [value for name, value in request.headers if name == b"host"]
        if len(hosts) != 1:
            return False
        host = _without_port(hosts[0].decode("latin-1"))
        return host in self._names or _is_address(host)

    def _has_token(self, request: h11.Request) -> bool:
        """Whether the request has a valid token, or needs none."""
        if self._tokens is None:
            return not self._is_private(request.target.partition(b"?")[0])
        values = [value for name, value in request.headers if name == b"authorization"]
        return len(values) == 1 and self._tokens.accepts(values[0])

    def _respond(self, request: h11.Request, method: str, path: str, query: str) -> Response:
        if not self._host_is_allowed(request):
            return Response(421, _TEXT, f"unknown Host header: add the host to {self._hosts_setting}\n".encode())
        if method not in ("GET", "HEAD"):
            return Response(405, _TEXT, b"GET only\n")
        if not self._has_token(request):
            if path not in PROBE_PATHS:
                return _PRIVATE if self._tokens is None else _NEEDS_TOKEN
            reply = self._get(path, query)
            if reply.status == HTTPStatus.BAD_REQUEST:  # describes only the request
                return reply
            return Response(reply.status, _TEXT, b"ok\n" if reply.status == HTTPStatus.OK else b"not ok\n")
        response = self._get(path, query)
        known = b",".join(value for name, value in request.headers if name == b"if-none-match").decode("latin-1")
        # A proxy that compresses replies adds W/ to their ETags, so the comparison ignores this prefix.
        if response.etag and response.etag in (tag.strip().removeprefix("W/") for tag in known.split(",")):
            return Response(304, response.content_type, b"", response.etag)
        return response

    async def _send(
        self,
        connection: h11.Connection,
        writer: asyncio.StreamWriter,
        response: Response,
        *,
        head_only: bool,
        close: bool = False,
    ) -> None:
        headers = [*_HEADERS, ("Cache-Control", "no-cache" if response.etag else "no-store")]
        if response.status != 304:  # in a 304, these headers would describe the client's cached file
            headers += [("Content-Type", response.content_type), ("Content-Length", str(len(response.body)))]
        if response.etag:
            headers.append(("ETag", response.etag))
        if response.status == 401:
            headers += [("WWW-Authenticate", f'{scheme} realm="NoKV"') for scheme in ("Basic", "Bearer")]
        if response.status == 405:
            headers.append(("Allow", "GET, HEAD"))
        if close:
            headers.append(("Connection", "close"))
        reason = HTTPStatus(response.status).phrase
        writer.write(connection.send(h11.Response(status_code=response.status, headers=headers, reason=reason)) or b"")
        if response.body and not head_only:
            writer.write(connection.send(h11.Data(data=response.body)) or b"")
        writer.write(connection.send(h11.EndOfMessage()) or b"")
        await asyncio.wait_for(writer.drain(), WRITE_S)

    async def _stream(
        self,
        connection: h11.Connection,
        request: h11.Request,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        """Send events until the client leaves. The connection is closed after that, so the body needs no length."""
        if len(self._streams) >= STREAMS_MAX:
            await self._send(connection, writer, Response(503, _TEXT, b"too many streams\n"), head_only=False)
            return
        headers = [
            *_HEADERS,
            ("Content-Type", "text/event-stream"),
            ("Cache-Control", "no-store"),
            ("Connection", "close"),
        ]
        head = "HTTP/1.1 200 OK\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers) + "\r\n"
        writer.write(head.encode("ascii") + b"retry: 1000\n\n" + self._hello)
        self._streams[writer] = request
        await asyncio.wait_for(writer.drain(), WRITE_S)
        while await reader.read(READ_BYTES):
            continue  # the client sends nothing more; this waits for the end of the connection


async def close_connection(writer: asyncio.StreamWriter, patience_s: float) -> None:
    """Close a connection and return when its descriptor is free.

    Unsent data are dropped after `patience_s`. Otherwise a client that does not read would keep the connection for
    ever.
    """
    writer.close()
    giving_up = asyncio.get_running_loop().call_later(patience_s, writer.transport.abort)
    try:
        with suppress(OSError):  # the connection is closed in any case
            await writer.wait_closed()
    finally:
        giving_up.cancel()


def _without_port(host: str) -> str:
    """The name or address in a Host header, in lower case."""
    name, colon, port = host.lower().rpartition(":")
    return name if colon and port.isdigit() else host.lower()


def _is_address(host: str) -> bool:
    try:
        ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


async def _next_request(connection: h11.Connection, reader: asyncio.StreamReader) -> h11.Request | None:
    """The next request, after its body was read and ignored; None if the client has left."""
    request: h11.Request | None = None
    body_bytes = 0
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            data = await asyncio.wait_for(reader.read(READ_BYTES), IDLE_S)
            connection.receive_data(data)
        elif isinstance(event, h11.Request):
            request = event
        elif isinstance(event, h11.Data):
            body_bytes += len(event.data)
            if body_bytes > BODY_BYTES_MAX:
                raise h11.RemoteProtocolError(f"the body is longer than {BODY_BYTES_MAX} bytes", error_status_hint=413)
        elif isinstance(event, h11.EndOfMessage):
            return request
        else:
            return None
