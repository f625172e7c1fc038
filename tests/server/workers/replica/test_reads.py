"""The read queue, which decides when a read may be answered."""

from collections import deque
from itertools import count
from unittest.mock import Mock

import pytest

from nokv.proto.frame import Kind
from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.kv import GetReply, ReadMode
from nokv.workers.replica.lease import ROUND_LOST_MS, Lease
from nokv.workers.replica.reads import PendingRead, ReadQueue, evaluate_reads

TERM = Term(3)


def queue(length_ms: int = 800) -> tuple[Lease, ReadQueue]:
    lease = Lease(length_ms=length_ms)
    return lease, ReadQueue(lease)


def add(
    reads: ReadQueue, *, wait_index: int = 0, deadline_ms: int = 3000, mode: ReadMode = ReadMode.LEASE
) -> PendingRead:
    read = PendingRead(b"Cx", 1, Kind.KV_GET, None, deadline_ms, mode)
    reads.add(read, LogIndex(wait_index))
    return read


def confirm(lease: Lease, reads: ReadQueue, now_ms: int, index: int) -> None:
    context = lease.begin_round(TERM, now_ms)
    assert context is not None
    reads.confirm(context, LogIndex(index))


def test_without_lease_or_round_no_read_is_answered() -> None:
    _lease, reads = queue()
    add(reads)
    assert reads.take(TERM, LogIndex(9), 1000) == ([], [])
    assert reads.wants_round(TERM, 1000)


def test_a_round_that_began_after_the_read_proves_it() -> None:
    lease, reads = queue(length_ms=0)
    one = add(reads)
    confirm(lease, reads, 1000, index=5)
    assert reads.take(TERM, LogIndex(4), 1001) == ([], [])
    assert reads.take(TERM, LogIndex(5), 1001) == ([], [one])


def test_later_rounds_do_not_raise_the_index_of_a_proven_read() -> None:
    """If later rounds raised the index, a replica that always lags a little would never answer reads."""
    lease, reads = queue(length_ms=0)
    first = add(reads, mode=ReadMode.FOLLOWER)
    confirm(lease, reads, 1000, index=5)
    second = add(reads, mode=ReadMode.FOLLOWER)
    assert reads.wants_round(TERM, 1001)
    confirm(lease, reads, 1001, index=9)
    assert not reads.wants_round(TERM, 1002)
    assert reads.take(TERM, LogIndex(5), 1002) == ([], [first])
    assert reads.take(TERM, LogIndex(9), 1003) == ([], [second])


def test_a_round_that_began_before_the_read_does_not_prove_it() -> None:
    """The read index of the round may be below a write that was acknowledged after the round began and before the read
    arrived."""
    lease, reads = queue(length_ms=0)
    context = lease.begin_round(TERM, 1000)
    assert context is not None
    add(reads)
    reads.confirm(context, LogIndex(5))
    assert reads.take(TERM, LogIndex(9), 1001) == ([], [])


@pytest.mark.parametrize("length_ms", [800, 0])
def test_reads_are_answered_however_long_a_round_takes(length_ms: int) -> None:
    """With a round trip of 600 ms, the next round always begins before the response to the previous one arrives."""
    lease, reads = queue(length_ms)
    round_trip_ms, step_ms = 600, 50
    answers: deque[tuple[int, bytes]] = deque()
    for now_ms in range(1000, 10_000, step_ms):
        add(reads, deadline_ms=now_ms + ROUND_LOST_MS + round_trip_ms)
        while answers and answers[0][0] <= now_ms:
            reads.confirm(answers.popleft()[1], LogIndex(1))
        reads.take(TERM, LogIndex(1), now_ms)
        assert reads.expire(now_ms) == []
        context = lease.begin_round(TERM, now_ms) if reads.wants_round(TERM, now_ms) else None
        if context is not None:
            answers.append((now_ms + round_trip_ms, context))


def test_a_late_round_proves_only_earlier_reads() -> None:
    lease, reads = queue(length_ms=0)
    early = add(reads)
    first = lease.begin_round(TERM, 1000)
    late = add(reads)
    second = lease.begin_round(TERM, 1000 + ROUND_LOST_MS)
    assert first is not None and second is not None
    reads.confirm(first, LogIndex(5))
    assert reads.take(TERM, LogIndex(9), 1600) == ([], [early])
    reads.confirm(second, LogIndex(7))
    assert reads.take(TERM, LogIndex(9), 2100) == ([], [late])


def test_a_read_also_waits_for_its_own_index() -> None:
    lease, reads = queue()
    confirm(lease, reads, 1000, index=1)
    one = add(reads, wait_index=7)
    assert reads.take(TERM, LogIndex(6), 1001) == ([], [])
    assert reads.take(TERM, LogIndex(7), 1001) == ([one], [])


@pytest.mark.pure_python
def test_reads_without_an_answer_keep_their_order() -> None:
    """A pass that answers thousands of reads would delay heartbeats, and the lease would expire before the replies are
    sent."""
    lease, reads = queue()
    confirm(lease, reads, 1000, index=1)
    added = [add(reads) for _ in range(5)]
    leased, _indexed = reads.take(TERM, LogIndex(1), 1001)
    clock = count(1001, 10)
    frames = evaluate_reads(
        leased, Mock(read=lambda _request: GetReply(None)), RegionId(1), Mock(is_used=False), lambda: next(clock), 1021
    )
    assert len(frames) == 3
    reads.put_back(leased, frames)
    assert reads.take(TERM, LogIndex(1), 1031) == (added[3:], [])


def test_a_read_is_queued_again_if_the_lease_ends_during_its_evaluation() -> None:
    """The process was suspended between reading the clock and evaluating the read. A second reading of the clock
    reveals the suspension."""
    lease, reads = queue()
    confirm(lease, reads, 1000, index=1)
    one = add(reads)
    leased, _ = reads.take(TERM, LogIndex(1), 1001)
    assert leased == [one]
    assert not reads.lease_held(leased, TERM, lambda: 6000)
    assert len(reads) == 1
    assert reads.wants_round(TERM, 6000)
    # only a round that begins after the lease has ended may answer the read
    confirm(lease, reads, 6000, index=2)
    assert reads.take(TERM, LogIndex(2), 6001)[1] == [one]


def test_expired_reads_leave_the_queue() -> None:
    _lease, reads = queue()
    early, _late = add(reads, deadline_ms=100), add(reads, deadline_ms=200)
    assert reads.expire(100) == [early]
    assert reads.expire(100) == []
    assert len(reads) == 1


def test_lost_leadership_returns_all_reads_and_forgets_the_rounds() -> None:
    lease, reads = queue(length_ms=0)
    confirm(lease, reads, 1000, index=1)
    add(reads)
    assert len(reads.abandon()) == 1
    add(reads).round = 1
    assert reads.take(TERM, LogIndex(9), 1001) == ([], [])


def test_a_read_without_lease_mode_needs_a_round_even_under_a_valid_lease() -> None:
    lease, reads = queue()
    confirm(lease, reads, 1000, index=1)
    one, other = add(reads), add(reads, mode=ReadMode.READ_INDEX)
    assert reads.take(TERM, LogIndex(1), 1001) == ([one], [])
    assert reads.wants_round(TERM, 1001)
    confirm(lease, reads, 1001, index=2)
    assert reads.take(TERM, LogIndex(1), 1002) == ([], [])
    assert reads.take(TERM, LogIndex(2), 1002) == ([], [other])


def test_a_followers_round_gives_no_lease() -> None:
    """The round that the leader has confirmed proves earlier reads of the follower, and no later reads."""
    lease, reads = queue()
    one = add(reads, mode=ReadMode.FOLLOWER)
    context = lease.begin_round(TERM, 1000, asker=b"7.1.")
    assert context is not None
    assert context.startswith(b"7.1.")
    reads.confirm(context, LogIndex(4))
    assert not lease.valid(TERM, 1001)
    later = add(reads, mode=ReadMode.FOLLOWER)
    assert reads.take(TERM, LogIndex(4), 1001) == ([], [one])
    assert reads.wants_round(TERM, 1001)
    assert reads.abandon() == [later]
