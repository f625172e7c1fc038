"""limits with each strategy: an exhausted limit stays exhausted."""

import journal
from limits import parse
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

LIMIT = parse("2/day")
storage = storage_from_string(journal.URL)
limiters = [strategy(storage) for strategy in STRATEGIES.values()]


def exhaust(number: int) -> None:
    limiter = limiters[number % len(limiters)]
    assert [limiter.hit(LIMIT, str(number)) for _ in range(3)] == [True, True, False]


if __name__ == "__main__":
    for number in journal.repeat(exhaust):
        assert limiters[number % len(limiters)].get_window_stats(LIMIT, str(number)).remaining == 0
    assert storage.reset()
    exhaust(1)
