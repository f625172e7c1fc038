"""The router limits large requests and replies in bytes."""

import msgspec
import pytest

from nokv.config import MIB, NodeConfig, NodeSection
from nokv.proto.frame import Kind, encode, split
from nokv.proto.replication.link import TO_ROUTER
from nokv.proto.replication.memory import NO_MEMORY, UnreadReplies
from nokv.router.unread import UnreadBytes
from tests.server.router.rig import Rig, receive, receive_link, wait_until
from tests.server.router.wire import dispatcher, get, links, peer_hello, raft, replies


def test_large_writes_leave_space_for_raft_and_for_other_requests():
    router = dispatcher(worker_queue_bytes_max=4 * MIB)
    for request_id in range(1, 6):
        router.from_client(b"a", encode(Kind.KV_PREWRITE, request_id, 1, bytes(MIB)))
    router.from_client(b"a", encode(Kind.KV_COMMIT, 6, 1, bytes(MIB)) + get(7, 1))
    router.from_peer(peer_hello() + raft(1))

    forwarded = [frame.kind for _address, frames in links(router)[b"w0"] for frame in split(frames)]

    assert forwarded == [Kind.KV_PREWRITE, Kind.KV_PREWRITE, Kind.KV_COMMIT, Kind.KV_GET, Kind.RAFT]
    assert [detail.reason for _id, _region, detail in replies(router)[b"a"]] == [NO_MEMORY] * 3


def test_a_full_buffer_still_takes_a_reply_for_a_client_that_reads():
    unread = UnreadBytes(NodeConfig(node=NodeSection(buffer_bytes=MIB)), 0, lambda: None)
    message = unread.counted(b"stalled", bytes(MIB))

    assert [unread.accepts(b"stalled"), unread.accepts(b"reading")] == [False, True]
    assert unread.update({}) == UnreadReplies(0, frozenset({b"C\0stalled"}), is_full=True)
    del message
    wait_until(lambda: unread.update({}) == UnreadReplies(0), "the message is released")


@pytest.mark.slow
def test_the_workers_learn_when_a_client_falls_behind_and_when_it_has_caught_up():
    def next_report():
        address, frames = receive_link(worker)[-1]
        assert address == TO_ROUTER
        return msgspec.msgpack.decode(next(split(frames)).body, type=UnreadReplies)

    with Rig() as rig:
        rig.manifest()
        worker = rig.worker(0)
        client = rig.client(rcvhwm=1, rcvbuf=4096)
        client.send(get(1, 1))
        ((address, _request),) = receive_link(worker)

        for _ in range(8):
            worker.send(address, encode(Kind.OK, 1, 1, bytes(3 * MIB)))
        # The client catches up for a moment if its socket takes the first replies before the others have arrived.
        wait_until(lambda: next_report().behind == {address}, "the client is behind")

        for _ in range(8):
            receive(client)
        wait_until(lambda: not next_report().behind, "the client has caught up")
