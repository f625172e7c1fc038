"""Clients leave a wrong node, and learn of new nodes without a call."""

import asyncio
import threading
from contextlib import ExitStack

import pytest

import nokv
from nokv.client.connections.connection import Connection, Endpoint, Listener
from nokv.client.connections.link import WRONG_NODE_S
from nokv.client.routing import discovery
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.fake_nodes import FakeNodes
from tests.client.fakes.simulation import VirtualLoop, VirtualNet
from tests.processes.waiting import wait_until


class Names:
    """A network in which some addresses lead to other nodes."""

    def __init__(self, cluster: FakeCluster, leads_to: dict[str, str]) -> None:
        self.net = VirtualNet(cluster)
        self.leads_to = leads_to

    def __call__(self, endpoint: Endpoint, listener: Listener) -> Connection:
        return self.net(Endpoint(self.leads_to.get(endpoint.address, endpoint.address)), listener)


def test_a_client_resolves_a_name_again_that_has_led_to_the_wrong_node(cluster: FakeCluster) -> None:
    names = Names(cluster, {"store2:6658": "store3:6658"})

    async def scenario() -> bytes | None:
        async with nokv.AsyncClient("nokv://store2", dial=names) as db:
            asyncio.get_running_loop().call_later(1, names.leads_to.clear)
            await db.put(b"k", b"in the region of store 2")
            return await db.get(b"k")

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(scenario()) == b"in the region of store 2"


def test_no_request_is_lost_behind_a_proxy_that_always_leads_to_another_node() -> None:
    cluster = FakeCluster()
    names = Names(cluster, {"store1:6658": "store2:6658", "store2:6658": "store1:6658"})
    names.net.reply_s = 0.05

    async def ask(db: nokv.AsyncClient, after_s: float) -> int:
        await asyncio.sleep(after_s)
        sender = db._sender
        ctx = sender.context("hello", 1)
        answers = await sender.ask_stores(
            ctx, sender.cache.stores()[:1], Kind.HELLO, sender.session.hello(), ctx.deadline
        )
        return answers[0][1][0]

    async def scenario() -> list[int]:
        async with nokv.AsyncClient("nokv://store1", dial=names) as db:
            await db.connect()
            return await asyncio.gather(*(ask(db, WRONG_NODE_S * number / 100) for number in range(500)))

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert set(runner.run(scenario())) == {Kind.OK}
    assert 4 <= len(names.net.connections) <= 6


def test_a_client_keeps_its_connections_to_a_load_balancer_and_to_the_right_nodes(cluster: FakeCluster) -> None:
    names = Names(cluster, {"balancer:6658": "store3:6658"})

    async def scenario() -> None:
        async with nokv.AsyncClient("nokv://balancer", dial=names) as db:
            for key in [b"a", b"k", b"z"] * 3:
                await db.connect()
                await db.put(key, b"1")
                await asyncio.sleep(WRONG_NODE_S)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())
    assert len(names.net.connections) == 4


def test_idle_clients_share_the_search_for_new_nodes(
    cluster: FakeCluster, nodes: FakeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    joining = cluster.stores.pop(StoreId(3))
    threads = set(threading.enumerate())
    with ExitStack() as opened:
        clients = [opened.enter_context(nokv.Client(nodes.url)) for _ in range(20)]
        silent = opened.enter_context(nokv.Client(f"{nodes.url}&discover=0"))
        for db in (*clients, silent):
            db.connect()

        def knows(db: nokv.Client) -> bool:
            return Endpoint(joining.client_addr) in db._sender.cache.endpoints()

        requests = cluster.count(Kind.ROUTES)
        cluster.stores[joining.id] = joining
        monkeypatch.setattr(discovery, "SEVERAL_NODES_S", 1)
        wait_until(lambda: all(map(knows, clients)), "all clients know the new node")
        assert cluster.count(Kind.ROUTES) - requests < len(clients)
        assert not knows(silent)
        assert set(threading.enumerate()) <= threads, "a program may wait for all its threads"
