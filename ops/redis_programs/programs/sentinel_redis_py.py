"""redis-py as a Sentinel client that writes and reads. With the argument `redis-py-replica`, it reads from replicas."""

import sys

import journal
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

addresses = [("127.0.0.1", int(url.rpartition(":")[2])) for url in journal.URL.split(";")]
# With its default retries, redis-py asks a silent sentinel many times before it asks the next.
sentinel = Sentinel(addresses, socket_timeout=5, sentinel_kwargs={"socket_timeout": 2, "retry": Retry(NoBackoff(), 0)})
master = sentinel.master_for("mymaster")
reader = sentinel.slave_for("mymaster") if sys.argv[1].endswith("replica") else master


def step(number: int) -> None:
    master.set(sys.argv[1], number)
    assert reader.get(sys.argv[1]) == b"%d" % number


if __name__ == "__main__":
    journal.repeat(step)
