"""The leader lease: how long it is valid, and which events end it."""

from nokv.proto.ids import Term
from nokv.workers.replica.lease import ROUND_LOST_MS, ROUNDS_MAX, Lease

TERM = Term(7)


def leased(length_ms: int = 800, at_ms: int = 1000) -> Lease:
    """A lease that was confirmed by a round that began at `at_ms`."""
    lease = Lease(length_ms=length_ms)
    context = lease.begin_round(TERM, at_ms)
    assert context is not None
    assert lease.confirmed(context) == 1
    return lease


def test_there_is_no_lease_before_a_quorum_has_answered() -> None:
    lease = Lease(length_ms=800)
    assert lease.begin_round(TERM, 1000) is not None
    assert not lease.valid(TERM, 1000)


def test_the_lease_counts_from_the_start_of_the_round_not_from_its_answer() -> None:
    lease = Lease(length_ms=800)
    context = lease.begin_round(TERM, 1000)
    assert context is not None
    lease.confirmed(context)  # the time of the response does not matter
    assert lease.valid(TERM, 1799)
    assert not lease.valid(TERM, 1800)


def test_another_term_has_no_lease() -> None:
    assert not leased().valid(Term(8), 1001)
    assert not leased().valid(Term(6), 1001)


def test_a_transfer_voids_the_lease_for_the_rest_of_the_term() -> None:
    """The successor may receive the request to campaign late. So rounds that are confirmed after the transfer give no
    lease either."""
    lease = leased()
    lease.void(TERM)
    assert not lease.valid(TERM, 1001)
    context = lease.begin_round(TERM, 1100)
    assert context is not None
    assert lease.confirmed(context) == 2
    assert not lease.valid(TERM, 1101)


def test_a_later_term_has_leases_again_after_a_transfer() -> None:
    lease = leased()
    lease.void(TERM)
    lease.drop()
    context = lease.begin_round(Term(9), 5000)
    assert context is not None
    lease.confirmed(context)
    assert lease.valid(Term(9), 5001)


def test_a_suspended_process_finds_its_lease_expired() -> None:
    """After a suspension of five seconds (SIGSTOP), the clock has advanced."""
    assert not leased().valid(TERM, 6000)


def test_lost_leadership_drops_the_lease() -> None:
    lease = leased()
    lease.drop()
    assert not lease.valid(TERM, 1001)


def rounds(lease: Lease, number: int) -> list[bytes]:
    """Contexts of rounds from 1000 ms on. Each round begins when the previous one may be lost."""
    found = [lease.begin_round(TERM, 1000 + at * ROUND_LOST_MS) for at in range(number)]
    return [context for context in found if context is not None]


def test_a_late_answer_counts_from_the_start_of_its_own_round() -> None:
    """A response to an earlier round must still count, because the later rounds may have been lost."""
    lease = Lease(length_ms=800)
    first, second = rounds(lease, 2)
    assert lease.confirmed(first) == 1
    assert lease.valid(TERM, 1799)
    assert not lease.valid(TERM, 1800)
    assert lease.confirmed(second) == 2
    assert lease.valid(TERM, 1799 + ROUND_LOST_MS)
    assert not lease.valid(TERM, 1800 + ROUND_LOST_MS)


def test_an_older_round_proves_nothing_after_a_newer_one() -> None:
    lease = Lease(length_ms=800)
    first, second = rounds(lease, 2)
    assert lease.confirmed(second) == 2
    assert lease.confirmed(first) == lease.confirmed(second) == 0
    assert not lease.valid(TERM, 1800 + ROUND_LOST_MS)


def test_late_answers_give_no_lease_after_a_transfer_or_lost_leadership() -> None:
    lease = Lease(length_ms=800)
    first, second = rounds(lease, 2)
    lease.void(TERM)
    assert lease.confirmed(first) == 1
    assert not lease.valid(TERM, 1001)
    lease.drop()
    assert lease.confirmed(second) == 0


def test_the_oldest_of_too_many_rounds_is_forgotten() -> None:
    lease = Lease(length_ms=800)
    first, second, *_others = rounds(lease, ROUNDS_MAX + 1)
    assert lease.confirmed(first) == 0
    assert lease.confirmed(second) == 2


def test_a_second_round_begins_only_if_the_first_may_be_lost() -> None:
    lease = Lease(length_ms=800)
    assert lease.begin_round(TERM, 1000) is not None
    assert lease.begin_round(TERM, 1000 + ROUND_LOST_MS - 1) is None
    assert lease.begin_round(TERM, 1000 + ROUND_LOST_MS) is not None


def test_a_round_of_an_older_term_does_not_delay_a_new_one() -> None:
    lease = Lease(length_ms=800)
    old = lease.begin_round(TERM, 1000)
    new = lease.begin_round(Term(8), 1001)
    assert old is not None and new is not None
    assert lease.confirmed(old) == 0


def test_a_lease_is_renewed_in_its_second_half() -> None:
    lease = leased()
    assert not lease.wants_renewal(TERM, 1399)
    assert lease.wants_renewal(TERM, 1400)


def test_with_length_zero_there_is_never_a_lease() -> None:
    assert not leased(length_ms=0).valid(TERM, 1000)
