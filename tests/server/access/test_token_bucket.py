"""The rate limit distributes work evenly, and work continues even at the lowest rate."""

from itertools import pairwise

import pytest

from nokv.access.rates import EVEN_BURST_MS, TokenBucket

KIB = 1024
CATCH_UP_MS = 20


def done(limit: TokenBucket, size: int, from_ms: int, until_ms: int, *, every_ms: int = 1) -> list[int]:
    """The times at which pieces of a size are processed, if there is an attempt every `every_ms`."""
    times = []
    for now_ms in range(from_ms, until_ms, every_ms):
        if now_ms >= limit.due_ms:
            limit.charge(size, now_ms)
            times.append(now_ms)
    return times


def test_pieces_are_distributed_evenly() -> None:
    limit = TokenBucket(1000 * KIB, EVEN_BURST_MS, charge_ms_max=100)
    times = done(limit, 10 * KIB, 5000, 6000)
    gaps = [after - before for before, after in pairwise(times[5:])]
    assert set(gaps) == {10}


@pytest.mark.parametrize("every_ms", [1, 3, 7])
def test_late_attempts_do_not_lower_the_rate(every_ms: int) -> None:
    limit = TokenBucket(1000 * KIB, EVEN_BURST_MS, charge_ms_max=100)
    times = done(limit, 10 * KIB, 5000, 15_000, every_ms=every_ms)
    assert 1000 <= len(times) <= 1000 + CATCH_UP_MS // 10 + 1


def test_a_long_pause_is_not_followed_by_a_burst() -> None:
    limit = TokenBucket(1000 * KIB, EVEN_BURST_MS, charge_ms_max=100)
    done(limit, 10 * KIB, 0, 1000)
    burst = done(limit, 10 * KIB, 5000, 5005)
    assert len(burst) <= CATCH_UP_MS // 10 + 1


def test_the_pause_after_a_large_piece_is_limited() -> None:
    limit = TokenBucket(1, EVEN_BURST_MS, charge_ms_max=100)
    first = 1000 + 100 - CATCH_UP_MS
    assert done(limit, 10 * KIB, 1000, 1300) == [1000, first, first + 100, first + 200]


def test_a_changed_rate_applies_to_the_next_piece() -> None:
    limit = TokenBucket(100 * KIB, EVEN_BURST_MS, charge_ms_max=1000)
    limit.charge(10 * KIB, 1000)
    limit.per_s = 1000 * KIB
    limit.charge(10 * KIB, limit.due_ms)
    assert limit.due_ms == 1000 - CATCH_UP_MS + 100 + 10
