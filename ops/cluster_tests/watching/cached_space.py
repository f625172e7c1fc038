"""A CachedSpace follows `--keys` keys while they are written and the cluster is damaged, for `--seconds`.

In each round, regions are split, merged and moved, and a node that leads is killed, paused or isolated, or loses a
process. Then the writers stop, and the copy is compared with the store, so later writes cannot hide a lost change.

The run passes if the copy has equalled the store each time, and no log contains a traceback. The report also has the
time of a read from the copy and from a dict.
"""

import asyncio
import itertools
import time
import timeit
from collections.abc import Mapping
from random import Random
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.recipes import CachedSpace
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.writers import PAUSE_AFTER_ERROR_S, key_of
from ops.cluster_tests.load import SHOWN, WAIT_S
from ops.cluster_tests.program import Log, Program
from ops.cluster_tests.watching.damage import NODE_FAULTS, REGIONS, Damage, new_cluster

PREFIX: Final = b"cached:"
TTL_S: Final = 3.0
READ_REPEATS: Final = 50


class Options(Struct, frozen=True):
    """Options of a run."""

    seconds: float = 600.0
    keys: int = 10_000
    writers: int = 8
    seed: int = 1


class Report(Struct):
    """The result of a run."""

    seconds: float = 0.0
    writes: int = 0
    faults: dict[str, int] = {}
    comparisons: int = 0
    keys: int = 0
    """Keys that had a value at the end."""
    read_ns: dict[str, float] = {}
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


async def write(db: nokv.AsyncClient, keys: list[bytes], random: Random, stop: asyncio.Event) -> int:
    """Write values that differ from all others, and delete some. Returns the number of acknowledged calls."""
    done = 0
    while not stop.is_set():
        key, value, choice = random.choice(keys), random.randbytes(16), random.random()
        try:
            if choice < 0.02:
                await db.delete(key)
            elif choice < 0.04:
                await db.put(key, value, ttl=TTL_S)
            elif choice < 0.3:
                await db.put_many(dict.fromkeys(random.choices(keys, k=3), value))
            else:
                await db.put(key, value)
            done += 1
        except nokv.NokvError:
            await asyncio.sleep(PAUSE_AFTER_ERROR_S)
    return done


def differences(space: nokv.Space[bytes, bytes], cache: CachedSpace[bytes, bytes]) -> list[str]:
    """Describe the keys that differ between the copy and the store.

    Values still expire, and a write without an answer may still arrive. A key that changes during the comparison may
    have either value.
    """
    before = dict(space.items())
    cache.refresh()
    copy = cache.copy()
    after = dict(space.items())
    return [
        f"{key.hex()}: the copy has {copy.get(key)!r}, the store {after.get(key)!r}"
        for key in sorted(copy.keys() | after.keys())
        if copy.get(key) not in (before.get(key), after.get(key))
    ]


def read_times_ns(cache: CachedSpace[bytes, bytes]) -> dict[str, float]:
    """The time of one read in a loop over all keys: the fastest of several loops, since other work only adds time."""
    plain = cache.copy()
    pairs: dict[str, Mapping[bytes, bytes]] = {"cache": cache, "dict": plain}
    times: dict[str, float] = {}
    for _, read, name in itertools.product(range(READ_REPEATS), ("{}[key]", "{}.get(key)", "key in {}"), pairs):
        text = read.format(name)
        seconds = timeit.timeit(f"for key in keys: {text}", number=1, globals={**pairs, "keys": list(plain)})
        times[text] = min(times.get(text, seconds), seconds)
    return {text: round(seconds * 1e9 / max(1, len(plain)), 1) for text, seconds in times.items()}


async def follow_under_faults(cluster: LocalCluster, options: Options, log: Log) -> Report:
    """Fill the store, and compare the copy with it after each fault."""
    report, random, began = Report(), Random(options.seed), time.monotonic()
    keys = [PREFIX + key_of(number) for number in range(options.keys)]
    kinds = itertools.cycle(random.sample(NODE_FAULTS, len(NODE_FAULTS)))
    async with nokv.AsyncClient(cluster.url) as db:
        damage = Damage(cluster, db, options.seed, log, prefix=PREFIX)
        for key in keys[: REGIONS - 1]:
            await db.cluster.split(key)
        with nokv.Client(cluster.url, timeout=WAIT_S) as reader:
            reader.put_many(dict.fromkeys(keys, b"first"))
            space = reader.space(PREFIX, key=nokv.Raw(), value=nokv.Raw())
            with CachedSpace(space) as cache:
                while not report.findings and (not report.comparisons or time.monotonic() < began + options.seconds):
                    stop = asyncio.Event()
                    writing = asyncio.gather(*(write(db, keys, random, stop) for _ in range(options.writers)))
                    try:
                        await damage.change_regions()
                        await damage.hurt(next(kinds))
                    finally:
                        stop.set()
                    report.writes += sum(await writing)
                    report.findings += (await asyncio.to_thread(differences, space, cache))[:SHOWN]
                    report.comparisons += 1
    report.seconds, report.faults = round(time.monotonic() - began, 1), damage.done
    report.keys, report.read_ns = len(cache), read_times_ns(cache)
    report.findings += cluster.complaints()[:SHOWN]
    return report


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    with new_cluster() as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(follow_under_faults(cluster, options, log))


PROGRAM: Final = Program("nokv.cached-space.v1", Options, run, __doc__)
