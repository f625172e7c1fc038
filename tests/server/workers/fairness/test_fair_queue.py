"""The order in which the requests of users and connections are served, and the limits of the queue."""

from collections import Counter
from random import Random

import pytest

from nokv.proto.frame import Frame, Kind
from nokv.workers.fairness.fair_queue import FULL, POSITION_COST_MAX, QUEUE_BYTES_MAX, WAITED, FairQueue, Queued


class Queue:
    """The first byte of an address is its user."""

    def __init__(self):
        self.refused, self.served, self.costs = [], [], {}
        self.queue = FairQueue(
            lambda address: address[:1], lambda _, frame, why: self.refused.append((frame.trace, why))
        )

    def add(self, address, *, cost=1, now_ms=0, call=0, size=100):
        call = call or len(self.costs) + 1
        self.costs[call] = cost
        self.queue.add(Queued(address, Frame(b"", 0, size, Kind.KV_GET, 1000, 1, 1, call), now_ms), now_ms)
        return call

    def serve(self, count, now_ms=0):
        def serve(request, _now_ms):
            self.served.append((request.address, request.frame.trace))
            return self.costs[request.frame.trace]

        before = len(self.served)
        for _ in range(count):
            self.queue.serve_next(serve, now_ms)
        return self.served[before:]


def test_users_get_equal_work_whatever_the_size_of_their_requests_and_the_number_of_their_connections():
    queue = Queue()
    for _ in range(400):
        for address, cost in ((b"a1", 1), (b"a2", 2), (b"a3", 1), (b"b", 10), (b"c", 1)):
            queue.add(address, cost=cost)
    work = Counter()
    for address, call in queue.serve(580):
        work[address] += queue.costs[call]
    assert work == {b"a1": 100, b"a2": 100, b"a3": 100, b"b": 300, b"c": 300}


def test_a_connection_that_sends_little_passes_the_backlog_of_its_own_user():
    queue = Queue()
    for _ in range(100):
        queue.add(b"a1")
    queue.serve(10)
    call = queue.add(b"a2")
    assert queue.serve(1) == [(b"a2", call)]


def test_a_user_cannot_fill_the_queue():
    queue = Queue()
    for number in range(16):
        queue.add(b"a%d" % number, size=QUEUE_BYTES_MAX // 16)
    queue.add(b"b", size=QUEUE_BYTES_MAX // 16)
    assert queue.refused == [(call, FULL) for call in range(9, 17)]


def test_a_call_that_was_refused_after_half_of_its_time_keeps_its_position():
    queue = Queue()
    first, second = queue.add(b"a"), queue.add(b"a", now_ms=400)
    queue.queue.expire(501)
    assert queue.refused == [(first, WAITED)]
    queue.add(b"a", now_ms=510, call=first)
    assert queue.serve(2, 510) == [(b"a", first), (b"a", second)]


def test_a_refused_call_of_many_rounds_does_not_starve_a_later_call():
    queue = Queue()
    long = queue.add(b"a")
    later = queue.add(b"a", now_ms=400)
    queue.queue.expire(501)

    for now_ms in (510, 520, 530):
        queue.add(b"a", cost=POSITION_COST_MAX // 2, now_ms=now_ms, call=long)
        queue.serve(1, now_ms)

    assert [call for _, call in queue.served] == [long, long, later]


@pytest.mark.parametrize("seed", range(5))
def test_each_request_ends_once_and_in_the_order_of_its_connection(seed):
    random, queue, now_ms, addresses = Random(seed), Queue(), 0, (b"a1", b"a2", b"b", b"c")
    for _ in range(1000):
        now_ms += 3000 if random.random() < 0.01 else random.randrange(30)
        if (step := random.random()) < 0.55:
            queue.add(
                random.choice(addresses), cost=random.randint(1, 50), now_ms=now_ms, size=1 << random.randrange(26)
            )
        elif step < 0.9:
            queue.serve(min(1, queue.queue.count), now_ms)
        else:
            queue.queue.expire(now_ms)
    queue.serve(queue.queue.count, now_ms)
    assert sorted([call for _, call in queue.served] + [call for call, _ in queue.refused]) == list(queue.costs)
    for address in addresses:
        own = [one for one in queue.served if one[0] == address]
        assert own and own == sorted(own)
