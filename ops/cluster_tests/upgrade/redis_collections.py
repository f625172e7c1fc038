"""Lets a Redis gateway of each version change the same collections during a rolling upgrade.

Each turn adds its name to a collection of every type in one transaction, and moves the oldest waiting name to another
list. So all collections have the same names at any moment, whichever gateway reads them.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from typing import Final

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from nokv.testing.cluster import ClusterError
from ops.cluster_tests.load import SHOWN, WAIT_S

PAUSE_S: Final = 0.1
"""Between two turns, so that the other clients keep most of the CPU time."""


def connect(port: int) -> redis.Redis:
    """A client that repeats no command."""
    return redis.Redis("127.0.0.1", port, socket_timeout=WAIT_S, retry=Retry(NoBackoff(), 0))


def take_turn(gateway: redis.Redis, name: str) -> None:
    """Raises RedisError."""
    block = gateway.pipeline()
    block.hset("redis:hash", name, name)
    block.sadd("redis:set", name)
    block.zadd("redis:sorted", {name: 1})
    block.xadd("redis:stream", {"name": name})
    block.lmove("redis:waiting", "redis:moved", "LEFT", "RIGHT")
    block.rpush("redis:waiting", name)
    block.incr("redis:turns")
    block.execute()


def compare(gateway: redis.Redis, names: Sequence[str]) -> None:
    """Raises ClusterError unless each collection has each of these names once."""
    block = gateway.pipeline()
    block.hvals("redis:hash")
    block.smembers("redis:set")
    block.zrange("redis:sorted", 0, -1)
    block.xrange("redis:stream")
    block.lrange("redis:moved", 0, -1)
    block.lrange("redis:waiting", 0, -1)
    block.get("redis:turns")
    fields, members, ranked, entries, moved, waiting, turns = block.execute()
    stream, wanted = [entry[b"name"] for _id, entry in entries], sorted(map(str.encode, names))
    for kind, found in {"hash": fields, "set": members, "sorted set": ranked, "stream": stream}.items():
        if sorted(found) != wanted:
            wrong = sorted({*found} ^ {*wanted})[:SHOWN]
            raise ClusterError(f"the Redis {kind} has {len(found)} of {len(wanted)} names, and differs in {wrong}")
    if moved + waiting != stream or int(turns) != len(wanted):
        raise ClusterError(f"the Redis lists or the counter ({turns}) differ from the {len(wanted)} stream entries")


@contextmanager
def changing(gateways: Sequence[redis.Redis]) -> Iterator[list[str]]:
    """Take turns through all gateways during the block, and then compare. Yields the acknowledged names."""
    names, ended = list[str](), Event()

    def write(number: int) -> None:
        is_last = False
        while not is_last:
            is_last = ended.wait(PAUSE_S)
            take_turn(gateways[number], name := f"{number} {len(names)}")
            names.append(name)

    with ThreadPoolExecutor(len(gateways)) as threads:
        writers = [threads.submit(write, number) for number in range(len(gateways))]
        try:
            yield names
        finally:
            ended.set()
    for number, writer in enumerate(writers):
        if error := writer.exception():
            raise ClusterError(f"a command of Redis gateway {number} has failed: {error!r}") from error
    for gateway in gateways:
        compare(gateway, names)
