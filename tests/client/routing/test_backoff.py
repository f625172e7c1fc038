"""Delays between attempts."""

from random import Random

from nokv.client.base.backoff import BACKOFF_S_MAX, BACKOFF_S_MIN, retry_backoff


def delays_of(seed: int, at_least_s: float = 0.0) -> list[float]:
    backoff = retry_backoff()
    random = Random(seed)
    return [backoff.next_random(random, at_least_s) for _ in range(12)]


def test_the_ceiling_of_the_delay_doubles_up_to_a_maximum() -> None:
    runs = [delays_of(seed) for seed in range(400)]
    for at in range(12):
        ceiling = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2**at)
        delays = [run[at] for run in runs]
        assert max(delays) <= ceiling
        assert max(delays) > 0.9 * ceiling
        assert min(delays) < 0.1 * ceiling, "jitter goes down to zero"


def test_the_delay_is_not_shorter_than_the_hint() -> None:
    assert delays_of(1, 3.0) == [3.0] * 12


def test_equal_seeds_give_equal_delays() -> None:
    assert delays_of(5) == delays_of(5)
