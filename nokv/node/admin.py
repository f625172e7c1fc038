"""A client for administrative requests to single nodes: status, directory, replica hashes. Calls block.

Status commands and checks must work while a cluster is half down, and must show each node's own state. So a request
goes to one address, with one deadline, and, unlike in `nokv.client`, is never retried or routed to another node.

- Each request has a result: the reply, or an `AdminError`. No call waits longer than its timeout.
- The error distinguishes a node that refuses the connection from one that is silent. A refused key ends a request at
  once.
"""

import itertools
import time
from collections.abc import Hashable, Mapping
from contextlib import ExitStack, suppress
from enum import Enum
from math import ceil
from typing import Final

import msgspec
import zmq
from msgspec import Struct
lazy from zmq.utils.monitor import parse_monitor_message

from nokv.proto import frame
from nokv.proto.access import is_denial
from nokv.proto.control import (
    ReplicaHashRequest,
    RoutesReply,
    RoutesRequest,
    StatusReply,
    StatusRequest,
)
from nokv.proto.errors import REMEDY, DeadlineExceeded, ErrorDetail, Remedy, ServerIsBusy, decode_error
from nokv.proto.frame import Kind
from nokv.proto.ids import GROUP_ZERO, RegionId, Ts
from nokv.runtime.io_threads import IO_THREADS, affinity_of
lazy from nokv.client.connections.zmq_socket import close_socket
lazy from nokv.runtime.ip_versions import connect_again, has_wrong_version, set_version
lazy from nokv.runtime.key_files import KeyPair, new_pair
lazy from nokv.runtime.socket_events import has_message

TIMEOUT_MS: Final = 1000
"""Default timeout of a request. A local node answers a status request from memory."""


class Address(Struct, frozen=True):
    """Address of a node for clients, as host:port, and its CURVE public key ("" without CURVE)."""

    host_port: str
    server_key: str = ""


class ConnectionFault(Enum):
    """Why a request could not be sent, although its node may run."""

    KEY_REFUSED = "does not accept the client's CURVE key"
    ONE_SIDED_CURVE = "refuses the connection, because only one side uses CURVE keys"
    NO_HANDSHAKE = "ends the handshake: the node has another server_key or is starting, or another program answers"
    NO_NAME = "has a host name that cannot be looked up"

    @property
    def is_final(self) -> bool:
        """Whether another connection with the same keys would fail too."""
        return self in (ConnectionFault.KEY_REFUSED, ConnectionFault.ONE_SIDED_CURVE)


class AdminError(Exception):
    """A request has got no usable reply.

    `detail` is the error that the node has sent, or None if the node did not answer. `fault` says why the request could
    not be sent, if that is known.
    """

    def __init__(self, reason: str, detail: ErrorDetail | None = None, fault: ConnectionFault | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.detail = detail
        self.fault = fault

    @property
    def is_final(self) -> bool:
        """Whether it is useless to repeat the request."""
        if self.detail is not None:
            return REMEDY[type(self.detail)] is Remedy.FAIL and not isinstance(self.detail, DeadlineExceeded)
        return self.fault is not None and self.fault.is_final


class StalledHandshakeError(AdminError):
    """The connection was accepted, but its handshake has not ended.

    A node that has not loaded the users yet stalls the handshake of an unknown key in this way. Sometimes such a node
    closes the connection instead. If an earlier attempt has ended in that way, `fault` may be set too.
    """


class AdminRequest(Struct, frozen=True):
    """A request to one node."""

    address: Address
    kind: Kind
    body: bytes
    region_id: RegionId = GROUP_ZERO


_MONITORED: Final = (
    zmq.EVENT_CONNECT_DELAYED
    | zmq.EVENT_CONNECTED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)


class _Connection:
    """The socket of one request, and what its monitor has reported about the last attempt to connect."""

    def __init__(self, socket: zmq.Socket[bytes], host_port: str, request_id: int) -> None:
        self.socket: Final = socket
        self.monitor: Final = socket.get_monitor_socket(_MONITORED, f"inproc://monitor-{request_id}")
        self.host_port: Final = host_port
        self.request_id: Final = request_id
        self._message = b""
        self._last_event = 0
        self._fault: ConnectionFault | None = None

    def send(self, message: bytes) -> None:
        """Queue the request."""
        self._message = message
        with suppress(zmq.Again):  # the connection is refused already, and the monitor has the reason
            self.socket.send(message, zmq.NOBLOCK)

    def result[Reply: Struct](self, reply_type: type[Reply]) -> Reply | AdminError | None:
        """Read all that has arrived. Returns None if the request has no result yet."""
        while has_message(self.socket):
            if (answer := _answer(self.socket.recv(), self.request_id, reply_type)) is not None:
                return answer
        while has_message(self.monitor):
            message = parse_monitor_message(self.monitor.recv_multipart())
            self._note(message["event"], message["value"])
            if self._fault is not None and self._fault.is_final:
                return self.failure()
        is_unresolved = self._fault is ConnectionFault.NO_NAME and self._last_event == zmq.EVENT_CONNECT_RETRIED
        if is_unresolved and has_wrong_version(self.socket, self.host_port):
            self._fault = None
            connect_again(self.socket, self.host_port)
            self.send(self._message)
        return None

    def failure(self) -> AdminError | None:
        """The error for the fault of the connection, if it has one."""
        return self._fault and AdminError(f"{self.host_port} {self._fault.value}", fault=self._fault)

    def timeout(self, timeout_ms: int) -> AdminError:
        """The error for a request whose time is over."""
        kind = StalledHandshakeError if self._last_event == zmq.EVENT_CONNECTED else AdminError
        if failure := self.failure():
            return kind(failure.reason, fault=failure.fault)
        return kind(f"no answer from {self.host_port} within {timeout_ms} ms")

    def _note(self, event: int, value: int) -> None:
        before = self._last_event
        self._last_event = event
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self._fault = ConnectionFault.KEY_REFUSED
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL and value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
            self._fault = ConnectionFault.ONE_SIDED_CURVE
        elif event == zmq.EVENT_DISCONNECTED and before != zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._fault = ConnectionFault.NO_HANDSHAKE
        # ZeroMQ has no monitor event for a failed lookup of the host name. The failure shows only as a retry that no
        # other event precedes.
        elif event == zmq.EVENT_CONNECT_RETRIED and not before:
            self._fault = ConnectionFault.NO_NAME
        elif event in (zmq.EVENT_CLOSED, zmq.EVENT_HANDSHAKE_SUCCEEDED):
            self._fault = None


class AdminClient:
    """Sends requests and collects the replies. Use it from one thread, and close it."""

    def __init__(self, keys: KeyPair | None = None) -> None:
        self._keys = keys
        self._context = zmq.Context(io_threads=IO_THREADS)
        self._request_ids = itertools.count(1)

    def __enter__(self) -> AdminClient:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all sockets. May be called twice."""
        self._context.destroy(linger=0)

    def request_all[Reply: Struct, Key: Hashable](
        self, requests: Mapping[Key, AdminRequest], reply_type: type[Reply], *, timeout_ms: int = TIMEOUT_MS
    ) -> dict[Key, Reply | AdminError]:
        """Send all requests at once. Returns the result of each by its key, after `timeout_ms` at the latest."""
        poller = zmq.Poller()
        pending: dict[Key, _Connection] = {}
        answers: dict[Key, Reply | AdminError] = {}
        deadline = time.monotonic() + timeout_ms / 1000
        with ExitStack() as opened:
            for key, request in requests.items():
                one = pending[key] = self._connect(request.address, opened)
                kind = request.kind
                region_id = request.region_id
                one.send(frame.encode(kind, one.request_id, region_id, request.body, deadline_ms=timeout_ms))
                poller.register(one.socket, zmq.POLLIN)
                poller.register(one.monitor, zmq.POLLIN)
            while pending and (left := deadline - time.monotonic()) > 0:
                poller.poll(ceil(left * 1000))
                for key, one in list(pending.items()):
                    if (answer := one.result(reply_type)) is not None:
                        answers[key] = answer
                        del pending[key]
                        poller.unregister(one.socket)
                        poller.unregister(one.monitor)
        for key, one in pending.items():
            answers[key] = one.timeout(timeout_ms)
        return answers

    def request[Reply: Struct](
        self, request: AdminRequest, reply_type: type[Reply], *, timeout_ms: int = TIMEOUT_MS
    ) -> Reply:
        """Send one request.

        Raises:
            AdminError: there was no reply in time, or the node refused.
        """
        answer = self.request_all({0: request}, reply_type, timeout_ms=timeout_ms)[0]
        if isinstance(answer, AdminError):
            raise answer
        return answer

    # ---- common requests --------------------------------------------------------------------------------------------

    def status(
        self, address: Address, *, regions: bool = False, summary: bool = False, timeout_ms: int = TIMEOUT_MS
    ) -> StatusReply:
        """Request the status of a node.

        Raises:
            AdminError: there was no reply in time, or the node refused.
        """
        return self.request(
            status_request(address, regions=regions, summary=summary), StatusReply, timeout_ms=timeout_ms
        )

    def routes(self, address: Address, *, timeout_ms: int = TIMEOUT_MS) -> RoutesReply:
        """Request the whole directory of regions, as the node knows it.

        Raises:
            AdminError: there was no reply in time, or the node refused.
        """
        start = b""
        pages: list[RoutesReply] = []
        while True:
            body = msgspec.msgpack.encode(RoutesRequest(start))
            page = self.request(AdminRequest(address, Kind.ROUTES, body), RoutesReply, timeout_ms=timeout_ms)
            pages.append(page)
            if not page.more or not page.regions:
                break
            start = page.regions[-1].region.end
        regions = tuple(route for page in pages for route in page.regions)
        return RoutesReply(pages[-1].cluster_id, pages[-1].stores, regions)

    def _connect(self, address: Address, opened: ExitStack) -> _Connection:
        socket = self._context.socket(zmq.DEALER)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.AFFINITY, affinity_of(address.host_port))
        socket.setsockopt(zmq.MAXMSGSIZE, frame.FRAME_BYTES_MAX)
        socket.setsockopt(zmq.RECONNECT_IVL, 20)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 200)
        if address.server_key:
            # CURVE needs a key pair, so a client without keys makes one up. The node decides whether to accept it.
            keys = self._keys or new_pair()
            socket.setsockopt(zmq.CURVE_SERVERKEY, address.server_key.encode())
            socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
            socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
        connection = _Connection(socket, address.host_port, next(self._request_ids))
        opened.callback(close_socket, socket, connection.monitor)
        set_version(socket, address.host_port)
        socket.connect(f"tcp://{address.host_port}")
        return connection


def status_request(address: Address, *, regions: bool = False, summary: bool = False) -> AdminRequest:
    """A request for the status of a node. With `summary`, the reply includes the rates of the last second."""
    return AdminRequest(address, Kind.STATUS, msgspec.msgpack.encode(StatusRequest(regions, summary)))


def hash_request(
    address: Address, region_id: RegionId, cursor: bytes = b"", *, ts: Ts | None = None, version: int = 0
) -> AdminRequest:
    """A request for the hash of one page of a replica's data. The reply is a ReplicaHashReply.

    With `ts` and `version`, the hash covers what a read at `ts` sees; see ReplicaHashRequest.
    """
    body = msgspec.msgpack.encode(ReplicaHashRequest(cursor, ts=ts or Ts(0), version=version))
    return AdminRequest(address, Kind.REPLICA_HASH, body, region_id)


def _answer[Reply: Struct](message: bytes, request_id: int, reply_type: type[Reply]) -> Reply | AdminError | None:
    """The result in a message; None if the message belongs to another request."""
    try:
        for part in frame.split(message):
            if part.request_id != request_id:
                continue
            if part.kind == Kind.OK:
                return msgspec.msgpack.decode(part.body, type=reply_type)
            if part.kind == Kind.ERROR:
                detail = decode_error(part.body)
                if is_denial(detail):
                    return AdminError(f"{detail.field}: {detail.reason}", detail)
                return AdminError(f"refused: {detail.reason if isinstance(detail, ServerIsBusy) else detail}", detail)
    except (frame.FrameError, msgspec.DecodeError) as error:
        return AdminError(f"the reply is not in the NoKV protocol: {error}")
    return None
