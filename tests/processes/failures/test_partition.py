"""A leader that is isolated from the others, and is asked directly: it may refuse requests, but never return a stale
value.

The client would use another leader, so these tests send requests to the port of the old one. There are three nodes with
one region. Nodes are isolated by fault injection or suspended with SIGSTOP.
"""

import threading
import time
from collections.abc import Iterator

import msgspec
import pytest

import nokv
from nokv.proto import errors
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import GetReply, GetRequest, Mutation, MutationOp, OnePhaseRequest
from nokv.proto.region import FIRST_EPOCH
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import isolated, kill_everything, suspended
from nokv.testing.local_node import LocalNode
from tests.processes.raw import RawClient, detail_of
from tests.processes.waiting import retry, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(180), pytest.mark.xdist_group("partition")]

KEY = b"watched"
REFUSES_S = 3.0
"""limits.read_timeout_ms and limits.command_timeout_ms: no request takes longer."""
SLACK_S = 1.5
"""Additional time for a busy machine."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Three nodes with one worker each and one region."""
    with LocalCluster(nodes=3, workers=1, regions=1, settings={"chaos.enabled": True}) as made:
        yield made


@pytest.fixture
def leader(cluster: LocalCluster) -> LocalNode:
    """The leader of the region, when all nodes are ready."""
    cluster.wait_ready()
    return leader_of(cluster)


def leader_of(cluster: LocalCluster) -> LocalNode:
    """The node that answers reads of the region. The directory may still name the leader of the previous test."""
    found: list[LocalNode] = []

    def somebody_answers() -> bool:
        for node in cluster.nodes:
            with RawClient(node.client_addr) as raw:
                if raw.ask(Kind.KV_GET, cluster.topology.regions[0].id, get_body()).kind == Kind.OK:
                    found.append(node)
                    return True
        return False

    wait_until(somebody_answers, "a leader that serves")
    return found[0]


def survivors_url(cluster: LocalCluster, without: LocalNode) -> str:
    return "nokv://" + ",".join(node.client_addr for node in cluster.nodes if node is not without)


def get_body() -> bytes:
    return encode_body(GetRequest(FIRST_EPOCH, KEY, LATEST))


def get_frame(cluster: LocalCluster, request_id: int, deadline_ms: int = 5000) -> bytes:
    region_id = cluster.topology.regions[0].id
    return encode(Kind.KV_GET, request_id, region_id, get_body(), deadline_ms=deadline_ms)


class Watcher(threading.Thread):
    """Reads the key from one node again and again. Records each answer and when the read began."""

    def __init__(self, cluster: LocalCluster, node: LocalNode) -> None:
        super().__init__(daemon=True)
        self._cluster = cluster
        self._node = node
        self.ended = threading.Event()

        self.values: list[tuple[float, bytes | None]] = []
        self.refusals: list[tuple[float, float, errors.ErrorDetail]] = []

    def run(self) -> None:
        with RawClient(self._node.client_addr) as raw:
            request_id = 0
            while not self.ended.is_set():
                request_id += 1
                asked = time.monotonic()
                raw.send(get_frame(self._cluster, request_id))
                frame = raw.answer_to(request_id)
                if frame.kind == Kind.OK:
                    self.values.append((asked, msgspec.msgpack.decode(frame.body, type=GetReply).value))
                else:
                    self.refusals.append((asked, time.monotonic() - asked, detail_of(frame)))

    def __enter__(self) -> Watcher:
        self.start()
        wait_until(lambda: self.values, "the first read")
        return self

    def __exit__(self, *_exc: object) -> None:
        self.ended.set()
        self.join(20)
        assert not self.is_alive()

    def old_answers(self, since: float, new: bytes) -> list[tuple[float, bytes | None]]:
        """Answers other than `new` to reads that began after `since`."""
        return [(asked - since, value) for asked, value in self.values if asked > since and value != new]

    def refused_since(self, since: float) -> list[tuple[float, float, errors.ErrorDetail]]:
        """Refusals of reads that began after `since`."""
        return [refusal for refusal in self.refusals if refusal[0] > since]


# ---- cut off --------------------------------------------------------------------------------------------------------


def test_an_isolated_leader_never_returns_a_stale_value(cluster: LocalCluster, leader: LocalNode) -> None:
    """No read that begins after a newer write was acknowledged returns the old value."""
    with nokv.Client(survivors_url(cluster, leader), timeout=30.0) as db:
        retry(lambda: db.put(KEY, b"old"))
        with Watcher(cluster, leader) as watcher:
            with isolated(cluster, leader):
                cut = time.monotonic()
                db.put(KEY, b"new")
                acknowledged = time.monotonic()
                wait_until(lambda: len(watcher.refused_since(acknowledged)) >= 3, "the old leader to refuse")
            healed = time.monotonic()
            wait_until(lambda: cluster.status(leader).node.regions_without_leader == 0, "the old leader to follow")
        assert watcher.old_answers(acknowledged, b"new") == []
        assert any(asked < cut for asked, _value in watcher.values), "it has answered before"
        refused = [(took, detail) for asked, took, detail in watcher.refused_since(acknowledged) if asked < healed]
        assert max(took for took, _detail in refused) < REFUSES_S + SLACK_S
        assert {type(detail) for _took, detail in refused} <= {errors.NotLeader, errors.DeadlineExceeded}


def test_an_isolated_leader_never_acknowledges_a_write(cluster: LocalCluster, leader: LocalNode) -> None:
    """The leader reports an unknown outcome after a limited time, before the timeout of the client."""
    region = cluster.topology.regions[0]
    with nokv.Client(survivors_url(cluster, leader), timeout=30.0) as db:
        ts = Ts(db.now())
        with isolated(cluster, leader), RawClient(leader.client_addr) as raw:
            mutation = Mutation(MutationOp.PUT, b"into-the-void", b"x")
            body = encode_body(OnePhaseRequest(FIRST_EPOCH, (mutation,), ts, blind=True))
            began = time.monotonic()
            detail = raw.refusal(Kind.KV_ONE_PHASE, region.id, body, deadline_ms=20_000)
            assert time.monotonic() - began < REFUSES_S + SLACK_S
            assert isinstance(detail, errors.OutcomeUnknown | errors.NotLeader)
            db.put(b"through-the-others", b"y")
        retry(lambda: db.get(KEY))
        assert db.get(b"through-the-others") == b"y"
        assert db.get(b"into-the-void") in (None, b"x"), "with an unknown outcome both values are valid"


def test_no_read_hangs_during_an_election(cluster: LocalCluster, leader: LocalNode) -> None:
    """None takes longer than its timeout."""
    with RawClient(leader.client_addr) as raw, isolated(cluster, leader):
        began = time.monotonic()
        raw.send(b"".join(get_frame(cluster, at + 1, deadline_ms=30_000) for at in range(300)))
        answers = raw.answers(300)
        assert time.monotonic() - began < REFUSES_S + SLACK_S
        raw.send(b"".join(get_frame(cluster, at + 1001, deadline_ms=30_000) for at in range(300)))
        later = time.monotonic()
        answers += raw.answers(300)
        assert time.monotonic() - later < REFUSES_S + SLACK_S
    assert {frame.request_id for frame in answers} == {*range(1, 301), *range(1001, 1301)}


# ---- stopped and continued ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("what", ["worker", "node"])
def test_a_leader_returns_no_stale_value_after_it_was_suspended(
    cluster: LocalCluster, leader: LocalNode, what: str
) -> None:
    """When it continues, five seconds and one election later, reads are waiting in its sockets, but its lease has
    expired."""
    processes = leader.children("worker")
    if what == "node":
        processes = [child for kind in ("worker", "router", "manifest") for child in leader.children(kind)]
    with nokv.Client(survivors_url(cluster, leader), timeout=30.0) as db, RawClient(leader.client_addr) as raw:
        retry(lambda: db.put(KEY, b"old"))
        raw.send(get_frame(cluster, 1))
        assert raw.answer_to(1).kind == Kind.OK
        with suspended(*processes):
            stopped = time.monotonic()
            retry(lambda: db.put(KEY, b"new"))
            raw.send(b"".join(get_frame(cluster, at, deadline_ms=20_000) for at in range(100, 200)))
            time.sleep(max(0.0, stopped + 5.0 - time.monotonic()))  # the length of the pause is the fault itself
        answers = raw.answers(100)
        values = {msgspec.msgpack.decode(frame.body, type=GetReply).value for frame in answers if frame.kind == Kind.OK}
        assert values <= {b"new"}
        assert len(answers) == 100
        retry(lambda: db.put(KEY, b"after"))
        assert db.get(KEY) == b"after"


# ---- a majority gone, one gone --------------------------------------------------------------------------------------


def test_without_a_majority_requests_are_refused_in_time(cluster: LocalCluster) -> None:
    """Two of three nodes die. Requests fail after about three seconds, until one of the two returns."""
    survivor = leader_of(cluster)
    dead = [node for node in cluster.nodes if node is not survivor]
    with nokv.Client(cluster.url, timeout=30.0) as db:
        retry(lambda: db.put(KEY, b"kept"))
        kill_everything(dead)
        died = time.monotonic()
        with RawClient(survivor.client_addr) as raw:
            while True:  # until its lease ends, the remaining node may answer reads alone
                began = time.monotonic()
                answer = raw.ask(Kind.KV_GET, cluster.topology.regions[0].id, get_body(), deadline_ms=30_000)
                assert time.monotonic() - began < REFUSES_S + SLACK_S
                if answer.kind != Kind.OK:
                    break
                assert msgspec.msgpack.decode(answer.body, type=GetReply).value == b"kept"
                assert began - died < 2.0, "leases are shorter"
            assert isinstance(detail_of(answer), errors.NotLeader | errors.DeadlineExceeded)
        with nokv.deadline(4.0), pytest.raises(nokv.NokvError):
            db.put(KEY, b"lost?")
        dead[0].start()
        retry(lambda: db.put(KEY, b"back"))
        assert db.get(KEY) == b"back"
        dead[1].start()
        cluster.wait_ready()


def test_a_dead_follower_delays_no_write_and_causes_no_election(cluster: LocalCluster, leader: LocalNode) -> None:
    """The leader never waits for a node that is gone."""
    follower = next(node for node in cluster.nodes if node is not leader)
    with nokv.Client(cluster.url, timeout=30.0) as db:
        retry(lambda: db.put(KEY, b"0"))
        control = cluster.status(leader).node.control_leader
        if control == follower.store_id:  # otherwise timestamps would pause for their own election
            follower = next(node for node in cluster.nodes if node not in (leader, follower))
        term = cluster.status(leader).regions[0].term
        follower.kill()
        slowest = 0.0
        for number in range(150):
            began = time.monotonic()
            db.put(KEY, b"%d" % number)
            slowest = max(slowest, time.monotonic() - began)
        assert slowest < 0.9, "there was an election"
        assert cluster.status(leader).regions[0].term == term
        follower.start()
        cluster.wait_ready()
        assert db.get(KEY) == b"149"
