"""Gateways share cursors, answer as sentinels, and describe the store in INFO."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import MasterNotFoundError, Sentinel
from redis.backoff import NoBackoff
from redis.exceptions import BusyLoadingError

import nokv
from nokv.gateway.call import Identity
from nokv.gateway.data import key_counts
from nokv.gateway.execution import Commands
from nokv.gateway.notes import Notes
from nokv.gateway.resp import NO_LIST
from nokv.gateway.security.users import OUTDATED_S, Users
from nokv.gateway.server import Server
from nokv.proto.access import Role
from nokv.proto.notes import NOTES_BYTES_MAX, NoteReply, NoteRequest, NoteStore
from nokv.testing import ManualClock
from tests.client.fakes.full_store import FULL_DISK
from tests.gateway.memory_gateway import MemoryGateway, serving
from tests.gateway.security.policies import apply, codes


@pytest.mark.parametrize(
    ("add", "scan"),
    [("SET m{} 1", "SCAN"), ("HSET k m{} 1", "HSCAN k"), ("SADD k m{}", "SSCAN k"), ("ZADD k 1 m{}", "ZSCAN k")],
)
async def test_a_scan_continues_on_any_gateway_and_stores_nothing(add: str, scan: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        await gateway(*map(add.format, range(600)))
        stored, gateway.store.refusal = [pair async for pair in db.scan()], FULL_DISK
        cursor, pages = 0, list[list[bytes]]()
        while cursor or not pages:
            session = gateway.connect(Commands(db, gateway.metrics, lambda: 0))
            replies: Any = await gateway(f"{scan} {cursor} COUNT 100", session=session)
            cursor = int(replies[0][0])
            pages.append(replies[0][1])
        assert len(pages) > 2
        assert sorted(int(name[1:]) for page in pages for name in page if name != b"1") == list(range(600))
        assert [pair async for pair in db.scan()] == stored


def test_a_node_drops_expired_notes_and_the_oldest_beyond_its_memory() -> None:
    store = NoteStore()
    for now_ms, author in enumerate((b"a", b"b", b"a", b"c")):
        store.answer(NoteRequest(b"s", author, bytes(NOTES_BYTES_MAX // 3), 10), now_ms)
    found = [set(store.answer(NoteRequest(b"s", b""), now_ms).notes) for now_ms in (4, 12, 13)]
    assert found == [{b"a", b"c"}, {b"c"}, set()]


async def test_the_latest_note_is_found_while_any_one_node_hangs() -> None:
    stores, ended = [NoteStore() for _ in range(3)], asyncio.Event()

    async def exchange(node: NoteStore, request: NoteRequest, _timeout: float) -> NoteReply | None:
        if node is hanging:
            await ended.wait()
            return None
        return node.answer(request, 0)

    db: Any = SimpleNamespace(cluster=SimpleNamespace(known_nodes=lambda: stores, exchange_note=exchange))
    writer, reader = Notes(db), Notes(db)
    for at, value in enumerate((b"z", b"y", b"x")):
        hanging = stores[at]
        await writer.write(b"s", value, 1)
        hanging = stores[at - 1]
        assert await reader.read(b"s") == [value]
    ended.set()


@pytest.mark.parametrize("protocol", [2, 3])
async def test_redis_py_finds_the_first_gateway_with_a_quorum(protocol: int) -> None:
    clocks = ManualClock(), ManualClock()
    users = [Users(clock) for clock in clocks]
    for one in users:
        await apply(one, Role("ada", write=(b"a:",)))
    identity = Identity(sentinels=[("a.example", 7)])
    async with serving(users=users[0], identity=identity) as (first, _), serving(users=users[1]) as (second, _):
        login: Any = {"username": "ada", "password": "ada-secret", "protocol": protocol, "retry": Retry(NoBackoff(), 0)}
        addresses = [("127.0.0.1", first), ("127.0.0.1", second)]
        sentinel: Any = Sentinel(addresses, sentinel_kwargs=login, **login)  # type: ignore[no-untyped-call]
        async with sentinel.master_for("mymaster") as master, sentinel.slave_for("mymaster") as replica:
            assert await master.incr("a:1") == 1 and await replica.get("a:1") == b"1"
        clocks[0].advance(OUTDATED_S + 1)
        assert await sentinel.discover_master("mymaster") == addresses[1]
        await sentinel.sentinels[1].connection_pool.disconnect()
        with pytest.raises(BusyLoadingError):  # redis-py 6 skips a sentinel only after such a ConnectionError
            await sentinel.sentinels[1].ping()
        sentinel.sentinels.reverse()  # the isolated gateway is first again, and needs a new login
        assert await sentinel.discover_master("mymaster") == addresses[1]
        clocks[1].advance(OUTDATED_S + 1)
        with pytest.raises(MasterNotFoundError):
            await sentinel.discover_master("mymaster")
        for client in sentinel.sentinels:
            await client.aclose()


async def test_the_advertised_address_is_given_for_known_names_while_there_is_a_quorum() -> None:
    gateway, ask = MemoryGateway(), "SENTINEL get-master-addr-by-name"
    async with gateway.db as db:
        identity = Identity(["jobs"], ("a.example", 7))
        gateway.session = gateway.connect(Commands(db, gateway.metrics, lambda: 0, identity=identity))
        assert await gateway(f"{ask} jobs", f"{ask} other") == [[b"a.example", b"7"], NO_LIST]
        assert await gateway("SENTINEL MASTER other") == ["ERR No such master with that name"]
        assert await gateway("ROLE") == [[b"master", 0, []]]
        gateway.clock.advance(OUTDATED_S + 1)
        assert await gateway(f"{ask} jobs", "ROLE") == [NO_LIST, [b"slave", b"?", 0, b"connect", -1]]
        assert codes(await gateway("SENTINEL MASTER jobs")) == ["CLUSTERDOWN"]


async def test_a_gateway_lists_the_other_sentinels() -> None:
    gateway = MemoryGateway()
    async with gateway.db as db:
        identity = Identity(address=("a", 7), sentinels=[("a", 7), ("b", 8)])
        gateway.session = gateway.connect(Commands(db, gateway.metrics, lambda: 0, identity=identity))
        other = {b"name": b"b:8", b"ip": b"b", b"port": b"8", b"flags": b"sentinel"}
        assert await gateway("SENTINEL SENTINELS mymaster") == [[other]]


async def test_a_sentinel_client_that_is_never_silent_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nokv.gateway.server.CLOSE_S", 0.05)
    monkeypatch.setattr("nokv.gateway.server.CLOSED_S", 3600)  # no pause counts as silence
    gateway = MemoryGateway()
    server = Server("127.0.0.1", 0, gateway.commands, gateway.metrics, users=gateway.users)
    async with gateway.db, asyncio.timeout(30):
        reader, writer = await asyncio.open_connection("127.0.0.1", await server.start())
        writer.write(b"SENTINEL SENTINELS mymaster\r\n")
        await reader.readline()
        server.release_sentinel_clients(35)
        assert await reader.read() == b""
        writer.close()
        await server.close()


@pytest.mark.parametrize("line", [b"", b"BLPOP jobs 0\r\n", b"SUBSCRIBE news\r\n"])
async def test_a_long_outage_disconnects_only_the_hosts_of_sentinel_clients(line: bytes) -> None:
    async def fail() -> Any:
        raise nokv.TimeoutError("no quorum")

    gateway = MemoryGateway()
    server = Server("127.0.0.1", 0, gateway.commands, gateway.metrics, users=gateway.users)
    async with gateway.db, asyncio.timeout(30):
        port = await server.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        other_reader, other_writer = await asyncio.open_connection("127.0.0.1", port, local_addr=("127.0.0.2", 0))
        writer.write(b"SENTINEL MASTERS\r\n" + line)
        await reader.readline()
        server.release_sentinel_clients(30)
        assert not any(session.is_closing for session in server.sessions.values())
        gateway.clock.advance(35)
        following = asyncio.create_task(gateway.users.follow(fail, server.release_sentinel_clients))
        await reader.read()
        other_writer.write(b"PING\r\n")
        assert reader.at_eof() and await other_reader.readline() == b"+PONG\r\n"
        following.cancel()
        writer.close()
        other_writer.close()
        await server.close()


async def test_info_counts_keys_expiry_times_and_hits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_counts, "BURST_S", 30)
    monkeypatch.setattr(key_counts, "WAIT_S", 30)
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("MSET a 1 b 1 z 1", "SET c 1 EX 10", "SADD s 1 2 3", "EXPIRE s 30", "MGET a x y", "GET y")
        *_, text = await gateway("SELECT 11", "RPUSH l 1 2", "INFO")
        assert isinstance(text, bytes) and b"keyspace_hits:1\r\nkeyspace_misses:3\r\n" in text
        assert text.split()[-2:] == [b"db0:keys=5,expires=2,avg_ttl=20000", b"db11:keys=1,expires=0,avg_ttl=0"]
        assert (await gateway("FLUSHALL", "INFO keyspace"))[1] == b"# Keyspace\r\n"
