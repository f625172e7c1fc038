"""A planned stop ends the connection of a client that is never silent, and loses no reply."""

import asyncio
import shutil
import socket
import time

import pytest
import uvloop

from nokv.gateway import server as server_module
from nokv.gateway.security.tls import Tls, TlsFiles
from tests.gateway.memory_gateway import MemoryGateway
from tests.gateway.security.certificates import Authority

NEEDS_OPENSSL = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
PATIENCE_S = 30


def send_until_the_end(client, unread_s):
    """Send commands without waiting for their replies, and begin to read after `unread_s`. Returns the replies."""
    received = bytearray()
    began_s = time.monotonic()
    while time.monotonic() < began_s + PATIENCE_S:
        client.sendall(b"INCR n\r\n")
        time.sleep(0.002)
        if time.monotonic() < began_s + unread_s:
            continue
        try:
            data = client.recv(1 << 20)
        except TimeoutError:
            continue
        if not data:
            return received
        received += data
    pytest.fail("the connection has not ended")


@pytest.mark.parametrize(
    "kind", ["plain", pytest.param("tls", marks=NEEDS_OPENSSL), pytest.param("tls in a sandbox", marks=NEEDS_OPENSSL)]
)
@pytest.mark.parametrize(("unread_s", "echoes"), [(0, 1), (1, 1), (1, 100)], ids=["reads", "reads late", "backlog"])
def test_a_busy_client_gets_all_replies_and_then_the_end(request, tmp_path, monkeypatch, kind, unread_s, echoes):
    if kind == "tls in a sandbox":
        request.getfixturevalue("sandbox")
    monkeypatch.setattr(server_module, "CLOSE_S", 600)
    authority = Authority(tmp_path, "authority") if kind != "plain" else None

    def connect(port):
        client = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)
        if authority:
            context = authority.client_context()
            client = context.wrap_socket(client, server_hostname="localhost", suppress_ragged_eofs=False)
        client.sendall(b"INCR n\r\nECHO %s\r\n" % (b"x" * 20_000) * echoes)
        client.settimeout(0.02)
        return client

    async def stop():
        gateway = MemoryGateway()
        tls = authority and Tls(TlsFiles(*authority.issue("gateway")))
        server = server_module.Server("127.0.0.1", 0, gateway.commands, gateway.metrics, tls=tls)
        async with gateway.db, asyncio.timeout(2 * PATIENCE_S):
            with await asyncio.to_thread(connect, await server.start()) as client:
                replies = asyncio.create_task(asyncio.to_thread(send_until_the_end, client, unread_s))
                while gateway.metrics.commands["incr"] <= echoes // 3:
                    await asyncio.sleep(0.005)

                await server.close()

                assert (await replies).count(b":") == int(await gateway.db.get(b"n"))

    uvloop.run(stop())
