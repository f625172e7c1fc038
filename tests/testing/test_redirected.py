"""A client of a program uses a store in memory for a while, with everything that was made from it."""

import pytest

import nokv
from nokv.recipes import Queue
from nokv.testing import Harness, MemoryClient, MemoryStore, redirected

URL = "nokv://127.0.0.1:1"


def test_spaces_and_queues_follow_their_client_to_each_store() -> None:
    with nokv.Client(URL, isolation="serializable") as db:
        space, queue = db.space(b"n:", key=nokv.Utf8(), value=nokv.Int()), Queue(db, b"queue:", nokv.Int())
        for store in (MemoryStore(), MemoryStore()):
            with redirected(db, store), MemoryClient(store) as other:
                assert (len(space), queue.size(), db.run(lambda tx: tx.isolation)) == (0, 0, "serializable")
                space["a"] = 1
                queue.put(2)
                assert len(list(other.scan())) == 2
        assert repr(db) == f"<Client {URL} not connected>"


async def test_an_async_client_can_be_closed_while_it_is_redirected() -> None:
    db = nokv.AsyncClient(URL)
    for _ in range(2):
        with redirected(db, MemoryStore()):
            async with db:
                assert await db.add(b"n") == 1


@pytest.mark.parametrize("kind", [nokv.Client, nokv.AsyncClient])
def test_a_redirected_client_keeps_the_options_of_its_calls(kind: type[nokv.Client | nokv.AsyncClient]) -> None:
    db = kind(URL, txn_timeout=77, reserve_timeout=30, max_inflight=7, call_window=0)
    with redirected(db, MemoryStore()):
        config = db.config

    assert (config.txn_timeout, config.reserve_timeout, config.max_inflight, config.call_window) == (77, 30, 7, 0)


def test_only_a_client_can_be_redirected() -> None:
    with pytest.raises(TypeError, match="not str"), redirected(URL, MemoryStore()):
        pass


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.nokv_cluster(nodes=1)
def test_a_client_can_be_redirected_to_a_real_cluster(nokv_cluster: Harness) -> None:
    with nokv.Client(URL) as db:
        with redirected(db, nokv_cluster.url):
            db.put(b"k", b"v")

        assert nokv_cluster.client().get(b"k") == b"v"
        assert repr(db) == f"<Client {URL} not connected>"
