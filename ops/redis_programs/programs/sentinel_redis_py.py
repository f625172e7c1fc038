"""redis-py as a Sentinel client that writes and reads. With the argument `redis-py-replica`, it reads from replicas."""

import sys

import journal
from redis.sentinel import Sentinel

addresses = [("127.0.0.1", int(url.rpartition(":")[2])) for url in journal.URL.split(";")]
sentinel = Sentinel(addresses, socket_timeout=5)
master = sentinel.master_for("mymaster")
reader = sentinel.slave_for("mymaster") if sys.argv[1].endswith("replica") else master


def step(number: int) -> None:
    master.set(sys.argv[1], number)
    assert reader.get(sys.argv[1]) == b"%d" % number


if __name__ == "__main__":
    journal.repeat(step)
