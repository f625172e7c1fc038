"""The blocking client over function calls, with connections that are lost, refused or do not answer."""

import threading
import time
from collections.abc import Callable

import pytest

import nokv
from nokv.client.batching.write_ids import BLOCK_SIZE
from nokv.client.connections.connection import Endpoint
from nokv.client.limits import EXPIRY_TS_AGE_S_MAX
from nokv.proto.frame import Kind
from nokv.proto.ids import TS_STEP
from tests.client.fakes.fake_cluster import FakeCluster, Fault
from tests.processes.waiting import wait_until

Answer = Callable[[int, bytes], bytes]


class Wire:
    """Opens connections that fail as the test demands."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.down: set[str] = set()
        self.silent: set[str] = set()
        self.dialled: list[str] = []
        self.closed = 0

    def __call__(self, endpoint: Endpoint) -> Line:
        self.dialled.append(endpoint.address)
        if endpoint.address in self.down:
            raise ConnectionRefusedError("nobody listens there")
        return Line(self, endpoint.address)


class Line:
    def __init__(self, wire: Wire, address: str) -> None:
        self.wire = wire
        self.address = address
        self.store = next(store.id for store in wire.cluster.stores.values() if store.client_addr == address)

    def exchange(self, message: bytes) -> bytes:
        if self.address in self.wire.down:
            raise ConnectionResetError("the node is gone")
        reply = self.wire.cluster.receive(self.store, message)
        return b"" if self.address in self.wire.silent else reply

    def close(self) -> None:
        self.wire.closed += 1


@pytest.fixture
def wire() -> Wire:
    return Wire(FakeCluster(cuts=(b"h", b"p")))


def client(wire: Wire, **options: float) -> nokv.Client:
    return nokv.Client("nokv://store1:6658,store2:6658,store3:6658", dial=wire, **options)  # type: ignore[arg-type]


def test_calls_reach_every_node(wire: Wire) -> None:
    with client(wire) as db:
        for key in (b"a", b"k", b"z"):
            db.put(key, b"v" + key)
        assert db.get_many([b"z", b"a", b"k"]) == {b"z": b"vz", b"a": b"va", b"k": b"vk"}
        assert len(list(db.scan())) == 3
    assert sorted(wire.dialled) == ["store1:6658", "store2:6658", "store3:6658"]
    assert wire.closed == 3


def test_the_client_connects_again_after_a_node_has_restarted(wire: Wire) -> None:
    with client(wire) as db:
        db.put(b"a", b"1")
        wire.down.add("store1:6658")
        for region in (0, 1):
            wire.cluster.set_leader(region, 2)
        db.put(b"a", b"2")
        wire.down.clear()
        for region in (0, 1):
            wire.cluster.set_leader(region, 1)
        assert db.get(b"a") == b"2"
    assert wire.dialled.count("store1:6658") >= 2


def test_a_call_fails_if_no_node_listens(wire: Wire) -> None:
    wire.down.update(store.client_addr for store in wire.cluster.stores.values())
    with client(wire, connect_timeout=0.05) as db, pytest.raises(nokv.ConnectError, match="nobody listens"):
        db.get(b"a")


def test_a_missing_answer_ends_the_attempt(wire: Wire) -> None:
    with client(wire) as db:
        db.put(b"a", b"1")
        wire.silent.update(store.client_addr for store in wire.cluster.stores.values())
        began = time.monotonic()
        with nokv.deadline(0.2), pytest.raises(nokv.TimeoutError):
            db.get(b"a")
        assert 0.19 < time.monotonic() - began < 5


def test_the_ttl_begins_after_the_wait_for_a_free_slot(wire: Wire) -> None:
    """If the TTL began before the wait, a lease could expire before its holder gets it, and two
    clients would hold it."""
    with client(wire, max_inflight=1) as db:
        thread = threading.Thread(target=db.cas, args=(b"a", None, b"me"), kwargs={"ttl": 10})
        slot = db._net._slots.get()
        thread.start()
        time.sleep(5 * EXPIRY_TS_AGE_S_MAX)
        db._net._slots.put(slot)
        thread.join()
        assert db.get(b"a") == b"me"
    (request,) = wire.cluster.requests(Kind.KV_ATOMIC)
    assert request.start_ts == wire.cluster.first_ts + (2 + BLOCK_SIZE) * TS_STEP  # type: ignore[attr-defined]


def test_a_node_of_another_cluster_is_refused(wire: Wire) -> None:
    with client(wire, cluster_id=5) as db, pytest.raises(nokv.ProtocolError, match="cluster"):
        db.get(b"a")


def test_closing_the_client_wakes_a_waiting_thread(wire: Wire) -> None:
    """The write of the waiting thread was applied, but not answered."""
    db = client(wire)
    wire.cluster.fail_next(Kind.KV_ATOMIC, *[Fault.LOSE_REPLY] * 100)
    ended: list[nokv.NokvError] = []

    def wait() -> None:
        try:
            db.add(b"a")
        except nokv.NokvError as error:
            ended.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    wait_until(lambda: wire.cluster.count(Kind.KV_ATOMIC) > 0, "the write asked for")
    db.close(timeout=0)
    thread.join(10)
    assert [(type(error), error.outcome) for error in ended] == [(nokv.ClientClosedError, "unknown")]
