"""A client for administrative requests to single nodes: status, directory, replica hashes. Calls block.

Status commands and checks must work while a cluster is half down, and must show each node's own state. So a request
goes to one address, with one deadline, and, unlike in `nokv.client`, is never retried or routed to another node.

- Each request has a result: the reply, or an `AdminError`. No call waits longer than its timeout.
"""

import itertools
import time
from collections.abc import Hashable, Mapping
from math import ceil
from typing import Final, TypeVar

import msgspec
import zmq
from msgspec import Struct

from nokv.proto import frame
from nokv.proto.access import is_denial
from nokv.proto.control import (
    ReplicaHashRequest,
    RoutesReply,
    RoutesRequest,
    StatusReply,
    StatusRequest,
)
from nokv.proto.errors import ErrorDetail, decode_error
from nokv.proto.frame import Kind
from nokv.proto.ids import GROUP_ZERO, RegionId, Ts
from nokv.router.curve import KeyPair, new_pair
from nokv.runtime.io_threads import IO_THREADS, affinity_of

TIMEOUT_MS: Final = 1000
"""Default timeout of a request. A local node answers a status request from memory."""

Reply = TypeVar("Reply", bound=Struct)
Key = TypeVar("Key", bound=Hashable)


class Address(Struct, frozen=True):
    """Address of a node for clients, as host:port, and its CURVE public key ("" without CURVE)."""

    host_port: str
    server_key: str = ""


class AdminError(Exception):
    """There is no usable reply. `detail` is the node's error; None if it did not answer."""

    def __init__(self, reason: str, detail: ErrorDetail | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.detail = detail


class AdminRequest(Struct, frozen=True):
    """A request to one node."""

    address: Address
    kind: Kind
    body: bytes
    region_id: RegionId = GROUP_ZERO


class AdminClient:
    """Sends requests and collects the replies. Use it from one thread, and close it."""

    def __init__(self, keys: KeyPair | None = None) -> None:
        self._keys = keys
        self._context = zmq.Context(io_threads=IO_THREADS)
        self._request_ids = itertools.count(1)

    def __enter__(self) -> "AdminClient":
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all sockets. May be called twice."""
        self._context.destroy(linger=0)

    def request_all(
        self, requests: Mapping[Key, AdminRequest], reply_type: type[Reply], *, timeout_ms: int = TIMEOUT_MS
    ) -> dict[Key, Reply | AdminError]:
        """Send all requests at once. Returns the result of each by its key, after `timeout_ms` at the latest."""
        poller = zmq.Poller()
        pending: dict[zmq.Socket[bytes], tuple[Key, int]] = {}
        answers: dict[Key, Reply | AdminError] = {}
        deadline = time.monotonic() + timeout_ms / 1000
        for key, request in requests.items():
            request_id = next(self._request_ids)
            socket = self._connect(request.address)
            socket.send(frame.encode(request.kind, request_id, request.region_id, request.body, deadline_ms=timeout_ms))
            pending[socket] = (key, request_id)
            poller.register(socket, zmq.POLLIN)
        while pending and (left := deadline - time.monotonic()) > 0:
            for socket, _event in poller.poll(ceil(left * 1000)):
                key, request_id = pending[socket]
                answer = _answer(socket.recv(), request_id, reply_type)
                if answer is None:
                    continue
                answers[key] = answer
                poller.unregister(socket)
                del pending[socket]
                socket.close(linger=0)
        for socket, (key, _request_id) in pending.items():
            socket.close(linger=0)
            answers[key] = AdminError(f"no answer from {requests[key].address.host_port} within {timeout_ms} ms")
        return answers

    def request(self, request: AdminRequest, reply_type: type[Reply], *, timeout_ms: int = TIMEOUT_MS) -> Reply:
        """Send one request.

        Raises:
            AdminError: there was no reply in time, or the node refused.
        """
        answer = self.request_all({0: request}, reply_type, timeout_ms=timeout_ms)[0]
        if isinstance(answer, AdminError):
            raise answer
        return answer

    # ---- common requests --------------------------------------------------------------------------------------------

    def status(self, address: Address, *, regions: bool = False, timeout_ms: int = TIMEOUT_MS) -> StatusReply:
        """Request the status of a node.

        Raises:
            AdminError: there was no reply in time, or the node refused.
        """
        return self.request(status_request(address, regions=regions), StatusReply, timeout_ms=timeout_ms)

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

    def _connect(self, address: Address) -> "zmq.Socket[bytes]":
        socket = self._context.socket(zmq.DEALER)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.AFFINITY, affinity_of(address.host_port))
        socket.setsockopt(zmq.MAXMSGSIZE, frame.FRAME_BYTES_MAX)
        socket.setsockopt(zmq.RECONNECT_IVL, 20)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 200)
        if address.server_key:
            keys = self._keys or new_pair()  # without keys, use a new pair: the node's list of allowed keys decides
            socket.setsockopt(zmq.CURVE_SERVERKEY, address.server_key.encode())
            socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
            socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
        socket.connect(f"tcp://{address.host_port}")
        return socket


def status_request(address: Address, *, regions: bool = False, summary: bool = False) -> AdminRequest:
    """A request for the status of a node. `summary`: include the rates of the last second."""
    return AdminRequest(address, Kind.STATUS, msgspec.msgpack.encode(StatusRequest(regions, summary)))


def hash_request(
    address: Address, region_id: RegionId, cursor: bytes = b"", *, ts: Ts | None = None, version: int = 0
) -> AdminRequest:
    """A request for the hash of one page of a replica's data. The reply is a ReplicaHashReply.

    With `ts` and `version`, the hash covers what a read at `ts` sees; see ReplicaHashRequest.
    """
    body = msgspec.msgpack.encode(ReplicaHashRequest(cursor, ts=ts or Ts(0), version=version))
    return AdminRequest(address, Kind.REPLICA_HASH, body, region_id)


def _answer(message: bytes, request_id: int, reply_type: type[Reply]) -> Reply | AdminError | None:
    """The result in a message; None if the message belongs to another request."""
    try:
        for part in frame.split(message):
            if part.request_id != request_id:
                continue
            if part.kind == Kind.OK:
                return msgspec.msgpack.decode(part.body, type=reply_type)
            if part.kind == Kind.ERROR:
                detail = decode_error(part.body)
                text = f"{detail.field}: {detail.reason}" if is_denial(detail) else f"refused: {detail}"
                return AdminError(text, detail)
    except (frame.FrameError, msgspec.DecodeError) as error:
        return AdminError(f"the reply is not in the NoKV protocol: {error}")
    return None
