"""Blocking commands and publish/subscribe, over sockets to two gateways of one store in memory."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack

import pytest

from nokv.gateway import server
from nokv.gateway.execution import Commands
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.resp import NO_LIST, OK, Push, Reply, Status, encode
from nokv.gateway.security.users import Users
from nokv.gateway.waiting import changes, handovers
from nokv.proto.access import Role
from nokv.testing import AsyncMemoryClient, MemoryStore
from tests.gateway.security.policies import apply

PATIENCE_S = 30


class Client:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer, self.protocol = reader, writer, 2

    async def send(self, line: str, *replies: Reply) -> None:
        """Send commands that are separated by semicolons, and check the next replies."""
        self.writer.write(b"".join(encode(one.encode().split(), 2) for one in line.split(";")))
        await self.gets(*replies)

    async def repeat(self, line: str, count: int) -> None:
        """Send a command until it returns this number."""
        async with asyncio.timeout(PATIENCE_S):
            await self.send(line)
            while await self.line() != encode(count, 2):
                await self.send(line)

    async def gets(self, *replies: Reply) -> None:
        for line in b"".join(encode(reply, self.protocol) for reply in replies).splitlines(keepends=True):
            assert await self.line() == line

    async def line(self) -> bytes:
        return await asyncio.wait_for(self.reader.readline(), PATIENCE_S)


class Gateways:
    def __init__(self, stack: AsyncExitStack) -> None:
        self.stack, self.users = stack, Users(lambda: 0.0)
        self.metrics = GatewayMetrics()
        self.ports: list[int] = []
        self.servers: list[server.Server] = []

    async def connect(self, gateway: int = 0) -> Client:
        client = Client(*await asyncio.open_connection("127.0.0.1", self.ports[gateway]))
        self.stack.callback(client.writer.close)
        return client

    async def blocked(self, line: str, *replies: Reply) -> Client:
        client, before = await self.connect(), self.metrics.blocked
        await client.send(line, *replies)
        await until(lambda: self.metrics.blocked > before)
        return client


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.001)


@pytest.fixture
async def gateways(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Gateways]:
    monkeypatch.setattr(handovers, "HANDOVER_S", 0)
    store = MemoryStore(regions=3)
    async with AsyncExitStack() as clients, AsyncExitStack() as servers:
        both = Gateways(clients)
        for _ in range(2):
            commands = Commands(await servers.enter_async_context(AsyncMemoryClient(store)), both.metrics, lambda: 0)
            await commands.services.db.connect()
            one = server.Server("127.0.0.1", 0, commands, both.metrics, users=both.users)
            both.ports.append(await one.start())
            both.servers.append(one)
            servers.push_async_callback(one.close)
        yield both
        monkeypatch.setattr(server, "CLOSED_S", 0.001)
    assert both.metrics.blocked == both.metrics.active == 0


@pytest.mark.parametrize(("gateway", "watches"), [(0, 8), (1, 8), (1, 0)], ids=["local", "watched", "polled"])
async def test_a_push_wakes_the_first_waiters_and_no_others(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch, gateway: int, watches: int
) -> None:
    monkeypatch.setattr(changes, "WATCHES_MAX", watches)
    waiters = [await gateways.blocked("SELECT 1; BLPOP other jobs 0", OK) for _ in range(6)]

    await (await gateways.connect(gateway)).send("SELECT 1; RPUSH jobs 0 1 2", OK, 3)

    for at in range(3):
        await waiters[at].gets([b"jobs", b"%d" % at])
    assert (gateways.metrics.blocked, gateways.metrics.commands["blpop"]) == (3, 6 + 3)


@pytest.mark.parametrize("watches", [8, 0], ids=["watched", "polled"])
async def test_another_gateway_wakes_the_waiter_of_a_long_name(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch, watches: int
) -> None:
    monkeypatch.setattr(changes, "WATCHES_MAX", watches)
    waiter = await gateways.blocked(f"BLPOP {'n' * 8192} 0")

    await (await gateways.connect(1)).send(f"RPUSH {'n' * 8192} job", 1)

    await waiter.gets([b"n" * 8192, b"job"])


async def test_a_client_that_disconnects_takes_no_element(gateways: Gateways) -> None:
    first, second = await gateways.blocked("BLPOP jobs 0"), await gateways.blocked("BLPOP jobs 0")
    first.writer.close()
    await until(lambda: gateways.metrics.blocked == 1)

    await (await gateways.connect()).send("RPUSH jobs a", 1)

    await second.gets([b"jobs", b"a"])


async def test_a_waiter_that_takes_nothing_does_not_delay_the_next(gateways: Gateways) -> None:
    await gateways.blocked("BZPOPMIN jobs 0")
    failing = await gateways.blocked("SET text 1; BRPOPLPUSH jobs text 0", OK)
    last = await gateways.blocked("BLPOP jobs 0")

    await (await gateways.connect()).send("RPUSH jobs a", 1)

    assert (await failing.line()).startswith(b"-WRONGTYPE")
    await last.gets([b"jobs", b"a"])


@pytest.mark.parametrize(
    ("pop", "push", "reply"),
    [
        ("BLPOP other jobs 0", "RPUSH jobs a", [b"jobs", b"a"]),
        ("BLMPOP 0 2 other jobs LEFT", "RPUSH jobs a", [b"jobs", [b"a"]]),
        ("BZPOPMIN other jobs 0", "ZADD jobs 1 a", [b"jobs", b"a", b"1"]),
        ("BZMPOP 0 2 other jobs MIN", "ZADD jobs 1 a", [b"jobs", [[b"a", b"1"]]]),
    ],
)
async def test_a_waiter_skips_a_key_that_got_another_type(
    gateways: Gateways, pop: str, push: str, reply: Reply
) -> None:
    waiter = await gateways.blocked(pop)

    await (await gateways.connect()).send(f"SET other text; {push}", OK, 1)

    await waiter.gets(reply)


async def test_a_read_after_a_push_sees_the_moves_of_the_waiters(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nokv.gateway.waiting.waiters.READ_DELAY_S_MAX", PATIENCE_S)
    await gateways.blocked("BLMOVE a b LEFT LEFT 0")
    await gateways.blocked("BRPOPLPUSH b c 0")
    client = await gateways.connect()

    await client.send("RPUSH a x; SELECT 0; LLEN a; SELECT 0; LLEN b; SELECT 0; LLEN c")  # SELECT separates batches

    await client.gets(1, OK, 0, OK, 0, OK, 1)


async def test_an_entry_reaches_all_readers_and_one_consumer_of_a_group(gateways: Gateways) -> None:
    writer = await gateways.connect(1)
    await writer.send("XGROUP CREATE log g $ MKSTREAM", OK)
    readers = [await gateways.blocked("XREAD BLOCK 0 STREAMS log $") for _ in range(4)]
    first, second = [await gateways.blocked(f"XREADGROUP GROUP g {name} BLOCK 0 STREAMS log >") for name in "ab"]

    await writer.send("XADD log 1-1 f v", b"1-1")

    for reader in readers:
        await reader.gets([[b"log", [[b"1-1", [b"f", b"v"]]]]])
    await first.gets([[b"log", [[b"1-1", [b"f", b"v"]]]]])
    await writer.send("DEL log", 1)
    assert (await second.line()).startswith(b"-UNBLOCKED")


async def test_a_wait_ends_with_its_timeout_or_with_client_unblock(gateways: Gateways) -> None:
    waiter = await gateways.blocked("CLIENT ID; BLPOP jobs 0; BLPOP jobs 0.01; GET a", 1)

    await (await gateways.connect()).send("CLIENT UNBLOCK 1 ERROR; CLIENT UNBLOCK 2", 1, 0)

    assert (await waiter.line()).startswith(b"-UNBLOCKED")
    await waiter.gets(NO_LIST, None)


async def test_messages_reach_another_gateway_once_and_in_order(gateways: Gateways) -> None:
    subscriber, publisher, queued = await gateways.connect(), await gateways.connect(1), Status("QUEUED")
    await subscriber.send("SUBSCRIBE news; PSUBSCRIBE n*", [b"subscribe", b"news", 1], [b"psubscribe", b"n*", 2])

    await publisher.repeat("PUBSUB NUMPAT", 1)
    await publisher.send("MULTI; PUBLISH news never; DISCARD", OK, queued, OK)
    await publisher.send("MULTI; SET a 1; PUBLISH news 0; EXEC", OK, queued, queued, [OK, 2])
    await publisher.send("PUBLISH news 1; PUBLISH other x; PUBLISH news 2", 2, 0, 2)

    for text in (b"0", b"1", b"2"):
        await subscriber.gets([b"message", b"news", text], [b"pmessage", b"n*", b"news", text])
    await subscriber.send("PING; GET a", [b"pong", b""])
    assert (await subscriber.line()).startswith(b"-ERR Can't execute 'get'")
    await subscriber.send("RESET; GET a; PUBSUB NUMPAT", Status("RESET"), b"1", 0)


async def test_a_message_that_exceeds_a_value_arrives_whole(gateways: Gateways) -> None:
    subscriber, publisher, text = await gateways.connect(), await gateways.connect(1), b"\xc1" * 2_200_000
    await subscriber.send("SUBSCRIBE news", [b"subscribe", b"news", 1])

    publisher.writer.write(b"".join(encode([b"PUBLISH", b"news", one], 2) for one in (text, b"next")))

    expected = b"".join(encode([b"message", b"news", one], 2) for one in (text, b"next"))
    assert await asyncio.wait_for(subscriber.reader.readexactly(len(expected)), PATIENCE_S) == expected


async def test_subscribers_count_on_other_gateways_until_their_gateway_stops(gateways: Gateways) -> None:
    client = await gateways.connect(1)
    for gateway in (0, 0, 1):
        await (await gateways.connect(gateway)).send("SUBSCRIBE news", [b"subscribe", b"news", 1])
    await (await gateways.connect()).send("PSUBSCRIBE x*", [b"psubscribe", b"x*", 1])
    await client.repeat("PUBSUB NUMPAT", 1)
    await client.send("PUBSUB NUMSUB news; PUBSUB CHANNELS; PUBLISH news a", [b"news", 3], [b"news"], 3)

    await gateways.servers[0].close()

    await client.send("PUBSUB NUMSUB news; PUBSUB NUMPAT", [b"news", 1], 0)


async def test_a_pattern_on_another_gateway_counts_only_for_readable_channels(gateways: Gateways) -> None:
    await apply(gateways.users, Role("root", write=(b"",)), Role("ada", write=(b"a:",)))
    subscriber, admin = await gateways.connect(), await gateways.connect(1)
    await subscriber.send("AUTH ada ada-secret; PSUBSCRIBE *", OK, [b"psubscribe", b"*", 1])
    await admin.send("AUTH root root-secret", OK)
    await admin.repeat("PUBSUB NUMPAT", 1)

    await admin.send("PUBLISH a:1 x; PUBLISH b x", 1, 0)


async def test_a_subscription_covers_exactly_the_messages_between_its_confirmations(gateways: Gateways) -> None:
    subscriber, publisher = await gateways.connect(), await gateways.connect()
    await subscriber.send("SUBSCRIBE other", [b"subscribe", b"other", 1])

    await publisher.send("PUBLISH news early", 0)
    await subscriber.send("SUBSCRIBE news", [b"subscribe", b"news", 2])
    await publisher.send("PUBSUB CHANNELS n*; PUBSUB NUMSUB news; PUBLISH news a", [b"news"], [b"news", 1], 1)

    await subscriber.send("UNSUBSCRIBE news", [b"message", b"news", b"a"], [b"unsubscribe", b"news", 1])


async def test_a_blocked_client_of_resp3_gets_pushes(gateways: Gateways) -> None:
    client = await gateways.blocked("HELLO 3; SUBSCRIBE news; BLPOP jobs 0")
    await client.reader.readuntil(b">3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n")
    client.protocol = 3

    await (await gateways.connect()).send("PUBLISH news a", 1)

    await client.gets(Push([b"message", b"news", b"a"]))


async def test_a_subscriber_that_never_reads_is_disconnected(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MESSAGES_BYTES_MAX", 1 << 20)
    subscriber, publisher = await gateways.connect(), await gateways.connect()
    for count in range(1, 65):
        await subscriber.send("PSUBSCRIBE " + "*" * count, [b"psubscribe", b"*" * count, count])

    await publisher.send("PUBLISH news " + "x" * 500_000, 64)

    await until(lambda: gateways.metrics.active == 1)
    await publisher.send("PUBSUB NUMPAT", 0)


async def test_channels_and_waits_follow_the_current_rights(gateways: Gateways) -> None:
    root, login = Role("root", write=(b"",)), "AUTH ada ada-secret"
    await apply(gateways.users, root, Role("ada", write=(b"a:",)))
    subscriber, admin = await gateways.connect(), await gateways.connect()
    waiter = await gateways.blocked(f"{login}; BLPOP a:jobs 0", OK)

    await subscriber.send(f"{login}; SUBSCRIBE a:1 b; PUBLISH b x", OK)
    assert [(await subscriber.line())[:7] for _ in range(2)] == [b"-NOPERM"] * 2
    await subscriber.send("PSUBSCRIBE *; SUBSCRIBE a:1", [b"psubscribe", b"*", 1], [b"subscribe", b"a:1", 2])
    await admin.send("AUTH root root-secret; PUBLISH b secret; PUBLISH a:2 x", OK, 0, 1)
    await subscriber.gets([b"pmessage", b"*", b"a:2", b"x"])

    await apply(gateways.users, root, Role("ada", write=(b"c:",)))
    await admin.send("PUBLISH a:1 x; RPUSH a:jobs x", 0, 1)
    assert await subscriber.line() == b""
    assert (await waiter.line()).startswith(b"-NOPERM")


async def test_a_stop_delivers_every_popped_element_to_a_client_that_still_sends(gateways: Gateways) -> None:
    worker, other = await gateways.connect(), await gateways.connect(1)
    await other.send("RPUSH jobs" + f" {'x' * 5000}" * 400, 400)
    await worker.send("LPOP jobs;PING;" * 400 + "PING")
    await until(lambda: gateways.metrics.commands.total() > 100)

    stop = asyncio.create_task(gateways.servers[0].close())
    worker.writer.write(b"PING\r\n" * 1_000_000)
    await worker.writer.drain()
    taken = (await worker.reader.read()).count(b"x\r\n")
    await stop

    assert 0 < taken < 400
    await other.send("LLEN jobs", 400 - taken)


async def test_a_stop_lets_a_worker_record_its_job_and_hands_out_no_other(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handovers, "HANDOVER_S", 600)
    worker, idle = await gateways.connect(), await gateways.blocked("BLPOP later 0")
    await worker.send("RPUSH jobs a b;BLPOP jobs 0", 2, [b"jobs", b"a"])

    stop = asyncio.create_task(gateways.servers[0].close())
    await (await gateways.connect()).send("HSET unacked a 1;RPUSH later c", 1, 1)
    await worker.send("BLPOP jobs 0")
    await asyncio.wait_for(stop, PATIENCE_S)

    assert await worker.line() == await idle.line() == b""
    await (await gateways.connect(1)).send("LPOP jobs;LPOP later", b"b", b"c")
