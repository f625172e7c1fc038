"""A gateway or a node dies in the middle of a Redis command whose commit has many windows."""

import signal
import socket
from contextlib import closing

import pytest
import redis

import nokv
from nokv.node.admin import AdminError, AdminRequest
from nokv.proto.errors import KeyIsLocked
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
from nokv.proto.kv import ScanReply, ScanRequest
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(900)]

PAGE = 2000
ONE_REGION = {"schedule.split_by_load": False, "schedule.split_by_size": False}


def first_lock(cluster: LocalCluster, db: nokv.Client) -> KeyIsLocked | None:
    """Find a lock without resolving it."""
    region, now, page = cluster.routes()[0].region, Ts(db.now()), ScanReply((), more=True)
    while page.more:
        body = encode_body(ScanRequest(region.epoch, page.resume, b"", 10_000, now, False, True))
        try:
            request = AdminRequest(cluster.nodes[0].address, Kind.KV_SCAN, body, region.id)
            page = cluster.admin.request(request, ScanReply)
        except AdminError as error:
            if isinstance(error.detail, KeyIsLocked):
                return error.detail
            raise
    return None


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize(
    ("victim", "state", "count"),
    [
        *[(victim, state, 20_000) for victim in ("gateway", "node") for state in ("alive", "committed")],
        ("gateway", "committed", 250_000),
    ],
)
def test_an_interrupted_rename_leaves_all_or_nothing_and_no_locks(victim: str, state: str, count: int) -> None:
    members = [(b"job-%07d" % number, float(number)) for number in range(count)]
    with (
        closing(PortLease(1)) as lease,
        LocalCluster(
            nodes=1, workers=1, regions=1, settings={"listen.redis": f"127.0.0.1:{lease.ports[0]}", **ONE_REGION}
        ) as cluster,
        nokv.Client(cluster.url, timeout=30.0) as db,
        redis.Redis("127.0.0.1", lease.ports[0], socket_timeout=60) as client,
    ):
        node, port, found = cluster.nodes[0], lease.ports[0], []
        wait_until(lambda: is_listening(port), "the gateway")
        for at in range(0, count, PAGE):
            client.zadd("old", dict(members[at : at + PAGE]))
        wait_until(lambda: not first_lock(cluster, db), "the end of the last commit")

        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"RENAME old new\r\n")
            poll_s = 5.0 if count > 100_000 else 0.02  # each search reads the whole set
            wait_until(lambda: found.append(first_lock(cluster, db)) or found[-1], "a lock", 240, every_s=poll_s)
            txn = found[-1].primary, found[-1].start_ts
            wait_until(lambda: db.locks.status(*txn).state in (state, "committed"), f"the state {state}", 240)
            if victim == "gateway":
                node.signal_child("gateway", signal.SIGKILL)
            else:
                node.kill()
                cluster.start()
                cluster.wait_ready()

        took_s = wait_until(lambda: not first_lock(cluster, db), "the leader's cleanup", 30 + count / 1000, every_s=3)
        print(f"the locks of {found[-1].txn_size} keys were gone after {took_s:.0f} s")
        wait_until(lambda: is_listening(port), "the new gateway")
        kept, gone = ("new", "old") if db.locks.outcome(*txn) else ("old", "new")
        print(f"the set has the {kept} name")
        assert kept == "new" or state == "alive"
        assert (client.zcard(kept), client.exists(gone)) == (count, 0)
        for at in range(0, count, PAGE):
            names, scores = zip(*members[at : at + PAGE], strict=True)
            assert client.zrangebyscore(kept, scores[0], scores[-1]) == list(names)
            assert client.zmscore(kept, list(names)) == list(scores)
        assert not cluster.complaints()
