"""The limits of the router's queues, without the dispatcher."""

import random

from nokv.config import RouterSection
from nokv.router.queues import DUE_CLIENTS_MAX, LinkQueue, SlowClients


def test_a_link_queue_counts_its_frames_and_bytes() -> None:
    queue = LinkQueue(b"w0", RouterSection(worker_queue_frames_max=10, flush_bytes=50), {})
    assert queue.take() == []
    for _ in range(9):
        queue.add(b"P", b"x" * 20, 1)
    assert (queue.full, queue.waiting_bytes, queue.waiting_frames) == (False, 180, 9)
    queue.add(b"P", b"x", 1)
    assert (queue.full, queue.waiting_frames) == (False, 10), (
        "a queue counts as full only after the pipe has refused a message"
    )
    batches = queue.take()
    assert (queue.full, queue.waiting_frames) == (False, 0)
    assert [batch.bytes for batch in batches] == [60, 60, 60, 1]
    assert queue.put_back(batches, 0) == []
    assert (queue.full, queue.waiting_frames) == (True, 10)


def test_an_empty_queue_accepts_one_message_above_the_limit() -> None:
    queue = LinkQueue(b"w0", RouterSection(worker_queue_bytes_max=10), {})
    queue.add(b"P", b"x" * 1000, 1)
    assert (queue.full, queue.waiting_bytes) == (True, 1000)


def test_slow_clients_get_all_replies_that_fit_into_their_queues() -> None:
    """The test compares the queues with a simple model, which has one list for each client."""
    rng = random.Random(3)
    slow = SlowClients(RouterSection(flush_bytes=30, client_queue_bytes_max=500, clients_queue_bytes_max=5000))
    expected: dict[bytes, bytes] = {}
    got: dict[bytes, bytes] = {}
    now_ms = 0
    for step in range(2000):
        name = bytes((rng.randrange(20),))
        message = b"%d;" % step
        if name in slow.identities:
            if not slow.add(name, message):
                expected[name] = expected.get(name, b"") + message
        elif not slow.put_back(name, message, now_ms):
            expected[name] = expected.get(name, b"") + message
        now_ms += rng.randrange(3)
        for identity, taken in slow.take_due(now_ms):
            if rng.random() < 0.5:
                assert not slow.put_back(identity, taken, now_ms)
            else:
                got[identity] = got.get(identity, b"") + taken
    while len(slow.identities):
        now_ms += 100
        for identity, taken in slow.take_due(now_ms):
            got[identity] = got.get(identity, b"") + taken
    assert got == expected and slow.bytes == 0


def test_stalled_clients_lose_their_newest_replies_to_make_space_for_other_clients() -> None:
    slow = SlowClients(RouterSection(client_queue_bytes_max=100, clients_queue_bytes_max=100))
    old, new, short = b"o" * 40, b"n" * 30, b"s" * 30
    assert slow.put_back(b"stalled", old, 0) + slow.add(b"stalled", new) + slow.put_back(b"behind", short, 0) == []
    assert slow.put_back(b"healthy", b"reply", 0) == [new]
    assert slow.add(b"behind", short) == [short], "now this client has the longest queue"
    assert dict(slow.take_due(1)) == {b"stalled": old, b"behind": short, b"healthy": b"reply"} and slow.bytes == 0


def test_one_pass_tries_a_bounded_number_of_slow_clients() -> None:
    slow = SlowClients(RouterSection())
    for i in range(500):
        slow.put_back(b"%d" % i, b"m", 0)
    assert len(slow.identities) == 500
    seen = 0
    for _ in range(20):
        taken = slow.take_due(1)
        assert len(taken) <= DUE_CLIENTS_MAX
        seen += len(taken)
    assert seen == 500


def test_a_client_is_no_longer_slow_once_it_reads() -> None:
    slow = SlowClients(RouterSection())
    slow.put_back(b"a", b"m", 0)
    assert slow.take_due(1) == [(b"a", b"m")] and b"a" in slow.identities
    assert slow.take_due(2) == [] and b"a" not in slow.identities and slow.next_due_ms() is None


def test_dropping_a_client_returns_its_waiting_replies() -> None:
    slow = SlowClients(RouterSection())
    slow.put_back(b"a", b"1", 0)
    slow.add(b"a", b"2")
    assert slow.drop(b"a") == [b"1", b"2"] and slow.bytes == 0 and slow.drop(b"a") == []
    assert slow.take_due(100) == []
