"""Sends the same requests to Redis and to a gateway in memory, and asserts that they behave alike."""

import asyncio
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from io import BytesIO
from typing import Final

from nokv.gateway.data.chunks import CHUNKS, chunks_of
from nokv.gateway.data.layout import GENERATION_BYTES, MARK, SWEEPS, decode_metadata
from nokv.gateway.resp import encode
from nokv.gateway.server import Server
from nokv.gateway.sweeping.sweeper import sweep
from nokv.gateway.sweeping.usage import checked_collections
from tests.gateway.memory_gateway import MemoryGateway, answers
from tests.gateway.reference.grammar import Request
from tests.gateway.reference.replies import Parsed, comparable, read_reply
from tests.gateway.reference.timeouts import time_out_and_repeat

CALLS: Final = [
    b"return redis.call(unpack(ARGV))",
    b"return redis.pcall(unpack(ARGV))",
    b"redis.setresp(3) return redis.pcall(unpack(ARGV))",
]
"""Scripts that execute one request."""
CONTENTS: Final = {
    b"+string": [b"GET %b"],
    b"+hash": [b"HGETALL %b", b"HLEN %b"],
    b"+list": [b"LRANGE %b 0 -1", b"LLEN %b"],
    b"+set": [b"SMEMBERS %b", b"SCARD %b"],
    b"+zset": [b"ZRANGE %b 0 -1 WITHSCORES", b"ZCARD %b"],
    b"+stream": [b"XINFO STREAM %b FULL COUNT 0"],
}


@contextmanager
def running_redis(program: str, *options: str) -> Iterator[str]:
    """Run Redis, and yield the path of its socket."""
    with tempfile.TemporaryDirectory() as directory:
        path = f"{directory}/socket"
        command = [program, "--port", "0", "--unixsocket", path, "--save", "", "--hz", "500"]  # for short timeouts
        command += options
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, env={"LC_ALL": "C"}) as process:
            try:
                assert any(b"ready to accept" in line.lower() for line in process.stdout or ())
                yield path
            finally:
                process.kill()


class Servers:
    """A connection to each server. Both begin without data."""

    def __init__(self, redis_path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(redis_path)
        self._stream = self._socket.makefile("rb")
        self._runner = asyncio.Runner()
        self._gateway = MemoryGateway()
        self._runner.run(self._gateway.db.connect())
        self._other = self._gateway.other_gateway()
        self._server = Server("127.0.0.1", 0, self._gateway.commands, self._gateway.metrics)
        self._port = self._runner.run(self._server.start())
        self.ask_redis([b"FLUSHALL"])

    def close(self) -> None:
        """End the connections."""
        self._stream.close()
        self._socket.close()
        self._runner.run(self._server.close())
        self._runner.close()

    def ask_redis(self, *requests: Request) -> list[Parsed]:
        """The replies of Redis to a pipeline."""
        self._socket.sendall(b"".join(encode(request, 2) for request in requests))
        return [read_reply(self._stream) for _ in requests]

    def ask_gateway(self, *requests: Request) -> list[Parsed]:
        """The replies of the gateway to a pipeline."""
        session = self._gateway.session
        replies = self._runner.get_loop().run_until_complete(answers(session, requests))
        return [read_reply(BytesIO(encode(reply, session.protocol))) for reply in replies]

    def send(self, *requests: Request) -> list[Parsed]:
        """Compare the replies to a pipeline, and return them."""
        expected = self.ask_redis(*requests)
        self._compare(requests, self.ask_gateway(*requests), expected)
        return expected

    def send_transaction(self, *requests: Request) -> None:
        """Compare the replies to a MULTI block."""
        self.send([b"MULTI"], *requests)
        [found], [expected] = self.ask_gateway([b"EXEC"]), self.ask_redis([b"EXEC"])
        if isinstance(found, list) and isinstance(expected, list):
            self._compare(requests, found[1:], expected[1:])
        else:
            self._compare([[b"EXEC"]], [found], [expected])

    def send_with_timeout(self, patience: int, *requests: Request) -> None:
        """Compare requests that are one transaction, whose client times out (timeouts.py). They take effect once for
        the repetition and once for the other client, and once more only if their commit was decided in time."""
        is_decided, found = self._runner.run(
            time_out_and_repeat(self._gateway, self._server, self._port, requests, patience)
        )
        expected = [self.ask_redis(*requests) for _ in range(2 + is_decided)][-2:]
        if requests[0] == [b"MULTI"] and isinstance(expected[0][-1], list):
            found, expected = ([replies[-1][1:] for replies in both] for both in (found, expected))
            requests = requests[1:-1]
        try:
            self._compare(requests * 2, found[0] + found[1], expected[0] + expected[1])
        except AssertionError:  # either client may come first
            self._compare(requests * 2, found[1] + found[0], expected[0] + expected[1])

    def _compare(self, requests: Sequence[Request], found: list[Parsed], expected: list[Parsed]) -> None:
        for request, own, other in zip(requests, found, expected, strict=True):
            inner = request[3:] if len(request) > 3 and request[1] in CALLS else request
            gateway, redis = comparable(inner, own, self._gateway.clock()), comparable(inner, other, time.time())
            assert gateway == redis, f"{request}\n  gateway {gateway}\n  Redis   {redis}"

    def switch_gateway(self) -> None:
        """Let the other of two gateways serve the connection. It has missed the last changes."""
        session = vars(self._gateway.session)
        session["commands"], self._other = self._other, session["commands"]

    def use_protocol(self, version: int) -> None:
        """Switch both connections to a version of RESP."""
        for ask in (self.ask_gateway, self.ask_redis):
            assert b":%d" % version in ask([b"HELLO", b"%d" % version])[0]

    def let_expire(self, key: bytes) -> None:
        """Let a key expire in the gateway. Redis, whose clock cannot be moved, deletes the key."""
        assert self.ask_gateway([b"PEXPIRE", key, b"500"]) == self.ask_redis([b"DEL", key])
        self._gateway.clock.advance(1)

    def compare_contents(self) -> None:
        """Compare the type, value and expiry of all keys, and select database 0."""
        for database in (b"1", b"0"):
            keys = sorted(key[1:] for key in self.send([b"SELECT", database], [b"KEYS", b"*"])[1][1:])
            self.send(
                *(
                    [key if word == b"%b" else word for word in line.split()]
                    for key, kind in zip(keys, self.ask_redis(*([b"TYPE", key] for key in keys)), strict=True)
                    for line in (b"TYPE %b", b"PTTL %b", *CONTENTS[kind])
                )
            )

    def check_sweep(self) -> None:
        """Run the sweeper, and assert that all remaining elements belong to a collection that exists, all chunks to
        an element, and that none are missing."""
        stored = self._runner.run(self._swept())
        used = {chunk for key, value in stored.items() for chunk in chunks_of(key, value)}
        assert used == {key for key in stored if key.partition(MARK)[2].startswith(CHUNKS, GENERATION_BYTES)}
        for key in stored:
            name, mark, rest = key.partition(MARK)
            if mark and not key.startswith(SWEEPS):
                assert name + MARK in stored, f"{key!r} has no collection"
                metadata = decode_metadata(stored[name + MARK])
                assert stored.get(metadata.name(name)) == metadata.placeholder, f"{key!r} is hidden"
                assert rest[:GENERATION_BYTES] in (b"", metadata.generation), f"{key!r} is of a former collection"
                assert not metadata.has_expired(int(self._gateway.clock() * 1000)), f"{key!r} has expired"

    async def _swept(self) -> dict[bytes, bytes]:
        await sweep(self._gateway.db)
        async with self._gateway.db.snapshot() as snapshot:
            assert [name async for name, is_complete in checked_collections(snapshot) if not is_complete] == []
        return {pair.key: pair.value async for pair in self._gateway.db.scan()}
