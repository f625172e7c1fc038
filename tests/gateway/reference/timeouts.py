"""A client that times out and repeats its requests, beside a client that sends the same requests. Both use sockets."""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from io import BufferedIOBase

import pytest

from nokv.gateway.resp import encode
from nokv.gateway.server import Server
from nokv.proto import kv
from nokv.proto.frame import Frame, Kind, split
from nokv.proto.ids import Ts
from tests.gateway.memory_gateway import MemoryGateway
from tests.gateway.reference.grammar import Request
from tests.gateway.reference.replies import Parsed, read_reply


class Client:
    """A connection of redis-py that gets no push messages, with the protocol and database of the gateway's session."""

    def __init__(self, port: int, gateway: MemoryGateway) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=20)
        self._stream: BufferedIOBase = self._socket.makefile("rb")
        self.send(
            [
                [b"HELLO", b"%d" % gateway.session.protocol],
                [b"CLIENT", b"SETINFO", b"LIB-NAME", b"redis-py"],
                [b"SELECT", b"%d" % gateway.session.database.number],
            ]
        )

    def send(self, requests: Sequence[Request]) -> None:
        self._count = len(requests)
        self._socket.sendall(b"".join(encode(request, 2) for request in requests))

    async def replies(self) -> list[Parsed]:
        """The replies to the last requests."""
        return await asyncio.to_thread(lambda: [read_reply(self._stream) for _ in range(self._count)])

    def close(self) -> None:
        self._stream.close()
        self._socket.close()


async def time_out_and_repeat(
    gateway: MemoryGateway, server: Server, port: int, requests: Sequence[Request], patience: int
) -> tuple[bool, list[list[Parsed]]]:
    """Send requests, and disconnect after `patience` iterations of the event loop. At that moment, two other
    connections send the same requests.

    Returns whether the gateway had sent the request that decides the first commit when it noticed the disconnect, and
    the replies of the two other connections.
    """
    receive, is_decided = gateway.store.receive, False
    first, *others = clients = [Client(port, gateway) for _ in range(3)]
    noticed = asyncio.Event()
    decides = partial(_decides, primaries=set())

    def receive_and_note(message: bytes) -> bytes:
        nonlocal is_decided
        reply = receive(message)
        is_decided |= not noticed.is_set() and any(map(decides, split(message), split(reply), strict=False))
        return reply

    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        for client in clients:
            stack.callback(client.close)
            await client.replies()
        presence = server.sessions[max(server.sessions) - len(others)].presence
        # A request takes one iteration in the client's send buffer, and one on its way to the store.
        call_soon = asyncio.get_running_loop().call_soon
        presence.on_change.append(partial(call_soon, call_soon, noticed.set))
        patch.setattr(gateway.store, "receive", receive_and_note)
        counted = gateway.metrics.commands.total()
        first.send(requests)
        for _ in range(patience):
            if not is_decided and gateway.metrics.commands.total() < counted + len(requests):
                await asyncio.sleep(0)
        first.close()
        for other in others:
            other.send(requests)
        replies = [await other.replies() for other in others]
    return is_decided, replies


def _decides(request: Frame, reply: Frame, primaries: set[tuple[Ts, bytes]]) -> bool:
    """Whether a request decides a commit. Adds the start and the primary key of each prewrite to `primaries`, because
    an earlier transaction may still commit its other keys in the background."""
    decoder = kv.WRITE_DECODERS.get(kv.PLAIN_KINDS.get(request.kind, request.kind))
    body = decoder and decoder.decode(request.body)
    if isinstance(body, kv.PrewriteRequest):
        primaries.add((body.start_ts, body.primary))
    if isinstance(body, kv.CommitRequest) and primaries.isdisjoint((body.start_ts, key) for key in body.keys):
        return False
    return reply.kind == Kind.OK and isinstance(body, kv.OnePhaseRequest | kv.DecidingRequest)
