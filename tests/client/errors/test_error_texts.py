"""The texts of errors: they name the method that was called, true times, and what to do."""

import asyncio
import datetime
from collections.abc import Awaitable, Callable

import pytest

import nokv
from nokv.proto.frame import Kind
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.client.fakes.fake_nodes import FakeNodes
from tests.client.fakes.simulation import Simulation

CALLS: dict[str, Callable[[nokv.AsyncClient], Awaitable[object]]] = {
    "put": lambda db: db.put(b"a", b"1"),
    "delete": lambda db: db.delete(b"a"),
    "add": lambda db: db.add(b"a"),
    "get_many": lambda db: db.get_many([b"%d" % number for number in range(2000)]),
    "put_many": lambda db: db.put_many({b"a": b"1", b"z": b"1"}),
    "scan": lambda db: anext(db.scan()),
}


def lose_timestamps(cluster: FakeCluster) -> None:
    """Every call waits for a timestamp, which is a call inside it, until its deadline."""
    cluster.rule(lambda received: Fault.LOSE_REQUEST if received.kind == Kind.TSO else None)


def test_a_timeout_names_the_called_method_and_its_time() -> None:
    sim = Simulation()
    lose_timestamps(sim.cluster)

    async def text_of(db: nokv.AsyncClient, name: str) -> str:
        with nokv.deadline(3), pytest.raises(nokv.TimeoutError) as caught:
            await CALLS[name](db)
        assert caught.value.elapsed == pytest.approx(3, abs=0.1)
        return str(caught.value).partition(";")[0]

    async def scenario() -> list[str]:
        async with sim.client() as db:
            await db.connect()
            return list(await asyncio.gather(*(text_of(db, name) for name in CALLS)))

    assert sim.run(scenario()) == [f"{name}: no answer within 3 s" for name in CALLS]


def test_a_timeout_of_the_blocking_client_names_the_called_method(nodes: FakeNodes, cluster: FakeCluster) -> None:
    with nokv.Client(nodes.url) as db:
        db.connect()
        lose_timestamps(cluster)
        for name, call in {"put": lambda: db.put(b"a", b"1"), "append": lambda: db.append(b"a", b"1")}.items():
            with nokv.deadline(0.1), pytest.raises(nokv.TimeoutError, match=rf"^{name}: no answer within 0\.\d+ s"):
                call()


def test_a_call_after_the_deadline_of_its_block_has_no_negative_time(kind: str, nodes: FakeNodes) -> None:
    from tests.client.fakes.any_client import AnyClient

    db = AnyClient(kind, nodes.url)
    for call in (lambda: db.get(b"a"), lambda: db.put(b"a", b"1"), lambda: db.get_many([b"a"])):
        with nokv.deadline(0), pytest.raises(nokv.TimeoutError, match="the deadline had already passed") as caught:
            call()
        assert caught.value.outcome == "not_applied"
    db.end()


def test_an_error_says_how_long_the_call_took(free_port: int) -> None:
    url = f"nokv://127.0.0.1:{free_port}?connect_timeout=700ms"
    with nokv.Client(url) as db, pytest.raises(nokv.ConnectError, match="`nokv-node start`") as caught:
        db.get(b"a")
    assert 0.6 < caught.value.elapsed < 20


@pytest.mark.parametrize("seconds", ["5", None, datetime.time(second=5)])
def test_a_time_of_a_wrong_type_is_a_clear_error(seconds: object) -> None:
    with pytest.raises(TypeError, match="a deadline must be a number of seconds"):
        nokv.deadline(seconds)  # type: ignore[arg-type]
