"""Gateways tell Sentinel clients which other gateways are alive."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from nokv.gateway.call import Identity
from nokv.gateway.execution import Commands
from nokv.gateway.peers import ROUND_S, SILENT_ROUNDS, Peers
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.security.users import OUTDATED_S, Users
from nokv.gateway.session import Session
from nokv.gateway.waiting.channels import Outlet
from nokv.testing import ManualClock
from tests.gateway.memory_gateway import MemoryGateway, answers, words_of
from tests.gateway.security.policies import apply

ADDRESSES = [("a", 7), ("b", 7), ("old", 7)]
"""The third gateway writes no notes, like version 0.5."""
UP, DOWN = (b"+slave", b"slave b:7 b 7 @ mymaster a 7"), (b"+sdown", b"slave b:7 b 7 @ mymaster a 7")


class Gateway:
    """A gateway with one connection that has subscribed to all events."""

    def __init__(self, store: MemoryGateway, host: str) -> None:
        self.store, self.clock, self.events = store, ManualClock(), list[Any]()
        self.commands = Commands(store.db, store.metrics, lambda: 0, identity=Identity(sentinels=ADDRESSES))
        self.users = Users(self.clock)
        outlet = Outlet(lambda push: self.events.append(tuple(push[2:])), lambda: None)
        timer, addresses = RequestTimer(lambda: 0.0), ("client:1", f"{host}:7")
        self.session = Session(self.commands, store.metrics, timer, addresses=addresses, outlet=outlet)
        self.session.protocol = 3
        self.peers = Peers(self.commands.services, self.users, {1: self.session}, (host, 7))

    async def ask(self, line: str) -> Any:
        return (await answers(self.session, [words_of(line)]))[0]

    async def replicas(self) -> list[bytes]:
        return [one[b"name"] for one in await self.ask("SENTINEL REPLICAS mymaster")]

    async def run(self, *others: Gateway, rounds: int = 2 * SILENT_ROUNDS) -> None:
        for _ in range(rounds):
            self.store.clock.advance(ROUND_S)
            for gateway in (*others, self):
                await gateway.peers.exchange()


@pytest.fixture
async def gateways() -> AsyncIterator[tuple[Gateway, Gateway]]:
    store = MemoryGateway()
    async with store.db:
        await store.db.connect()
        a, b = Gateway(store, "a"), Gateway(store, "b")
        await a.ask("PSUBSCRIBE +*")
        yield a, b
        await a.commands.services.channels.close()


async def test_a_silent_master_is_announced_once(gateways):
    a, b = gateways
    await b.ask("SENTINEL MASTERS")
    await a.run(b)
    assert a.events == [UP]
    await a.run()
    assert a.events == [UP, DOWN, (b"+switch-master", b"mymaster b 7 a 7")]


async def test_a_silent_gateway_without_sentinel_clients_switches_no_master(gateways):
    a, b = gateways
    await a.run(b)
    await a.run()
    assert a.events == [UP, DOWN]


async def test_a_gateway_that_loses_its_quorum_is_announced(gateways):
    a, b = gateways
    await a.run(b)
    b.clock.advance(OUTDATED_S + 1)
    await a.run(b)
    assert a.events == [UP, DOWN]


async def test_an_outage_of_the_cluster_announces_nothing(gateways):
    a, b = gateways
    await b.ask("SENTINEL MASTERS")
    await a.run(b)
    await a.run(rounds=SILENT_ROUNDS)
    a.clock.advance(OUTDATED_S + 1)
    await a.run()
    await apply(a.users, enabled=False)
    await a.run(rounds=SILENT_ROUNDS - 1)
    await a.run(b)
    assert set(a.events) == {UP}


async def test_a_planned_stop_announces_nothing(gateways):
    a, b = gateways
    await b.ask("SENTINEL MASTERS")
    await a.run(b)
    following = asyncio.create_task(b.peers.follow())
    await a.run(rounds=1)
    following.cancel()
    await asyncio.wait([following])
    await a.run()
    assert a.events == [UP]


async def test_the_replicas_are_the_living_sentinels_or_else_the_gateway_itself(gateways):
    a, b = gateways
    await a.run(b, Gateway(a.store, "unlisted"))
    assert await a.replicas() == [b"b:7"]
    await a.run()
    assert await a.replicas() == [b"a:7"]


async def test_only_the_ready_check_of_ioredis_with_sentinels_gets_no_role(gateways):
    a, b = gateways
    for ask in (a.ask, a.store):
        await ask("CLIENT SETINFO LIB-NAME ioredis")
    replies = [await a.ask("INFO"), await a.ask("INFO"), await b.ask("INFO"), *await a.store("INFO")]
    assert [b"role:master" in reply for reply in replies] == [False, True, True, True]
