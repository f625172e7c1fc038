"""dramatiq: messages, delays and results."""

from contextlib import suppress

import dramatiq
import journal
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results, ResultTimeout
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=journal.URL)
broker.add_middleware(Results(backend=RedisBackend(url=journal.URL)))
dramatiq.set_broker(broker)
square = dramatiq.actor(journal.execute, store_results=True)


def enqueue(number: int) -> dramatiq.Message:
    delay_ms = journal.DELAY_S * 1000 if journal.is_delayed(number) else None
    return square.send_with_options(args=(number,), delay=delay_ms)


def result_of(message: dramatiq.Message) -> int:
    """Wait for a result, in steps that are shorter than the timeout of redis-py."""
    while True:
        with suppress(ResultTimeout):
            return message.get_result(block=True, timeout=1000)


if __name__ == "__main__":
    for number, message in journal.repeat(enqueue).items():
        assert result_of(message) == number * number
