"""Runs a cluster of 5 nodes with 8 workers each under a heavy load, with default settings and no faults.

The cluster begins with one region. Beside the usual workload, a crowd reads and writes keys in one of several
patterns, and needs about half of the CPU time of all workers.

1. The schedulers must come to rest.
2. Then no worker may use more than 1.3 times the mean, unless a single key makes that impossible.
3. When the load has ended, the regions must be merged again.

Simulating each of a real cluster's requests would take hours. So a call is charged a thousand times its real CPU time.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import accumulate
from random import Random
from typing import Final

from msgspec import structs

from nokv import AsyncClient
from nokv.config import NodeConfig
from nokv.proto.ids import GROUP_ZERO
from nokv.proto.region import Region
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.process import LoopProcess
from tests.sim.options import MS, Options, draw
from tests.sim.watch import Broken
from tests.sim.world import World

LOADS: Final = ("uniform", "zipf", "moving", "sequential")
KEYS: Final = 20_000
ROUND_S: Final = 0.4
READS_PER_WORKER: Final = 15
WORKERS_PER_WRITE: Final = 2
"""The calls of the crowd in each round, in proportion to the workers of the cluster."""
CALL_US: Final = 10_000
CROWD_SEAT: Final = 98
RESTS_FOR_US: Final = 60 * US_PER_S
"""Time without a new operation after which the schedulers count as resting. The loads are measured in this time."""
RESTS_WITHIN_US: Final = 600 * US_PER_S
MERGED_WITHIN_US: Final = 1200 * US_PER_S
EVENTS_MAX: Final = 40_000_000
ABOVE_MEAN_MAX: Final = 1.3
HOT_KEY_SHARE: Final = 0.6
"""A worker may exceed the limit if one key causes this share of its load."""
REGIONS_PER_WORKER_MAX: Final = 3


def draw_cluster(seed: int, *, stores: int = 5, workers: int = 8) -> Options:
    """The options of a seed: default settings, one region, and one client of the usual workload."""
    return structs.replace(
        draw(seed, kinds=(), workload="registers"),
        stores=stores,
        workers=(workers,) * stores,
        regions=1,
        replicas=min(3, stores),
        clients=1,
        think_us=500 * MS,
        base_us=200,
        turn_us=(500,) * stores,
        sync_us=(1 * MS,) * stores,
        drift_ppm=(0,) * stores,
        config=NodeConfig(),
        patient=0,
        call_us=CALL_US,
    )


class Crowd:
    """Chooses the keys of a load."""

    def __init__(self, load: str, rng: Random) -> None:
        assert load in LOADS, f"{load!r} is none of {', '.join(LOADS)}"
        self._load: Final = load
        self._rng: Final = rng
        self._ranked: Final = rng.sample(range(KEYS), KEYS)
        self._zipf: Final = list(accumulate(1 / rank**0.99 for rank in range(1, KEYS + 1)))
        self._next = 0
        self.first = 0
        """The start of the busy third of the keys, for the load `moving`."""

    def keys(self, count: int) -> list[bytes]:
        """The keys of the next calls."""
        match self._load:
            case "uniform":
                numbers = self._rng.choices(range(KEYS), k=count)
            case "zipf":
                numbers = self._rng.choices(self._ranked, cum_weights=self._zipf, k=count)
            case "moving":
                numbers = self._rng.choices(range(self.first, self.first + KEYS // 3), k=count)
            case _:
                numbers = list(range(self._next, self._next + count))
                self._next += count
        return [b"user:%08d" % number for number in numbers]


class ScalingWorld(World):
    """A world whose crowd takes the place of the faults."""

    compare_every_us = 10 * US_PER_S
    """A comparison reads all data, which here takes as long as simulating a third of a second."""

    def __init__(self, options: Options, load: str, out: Callable[[str], None] | None = None) -> None:
        super().__init__(options, out)
        self.loop.events_max = EVENTS_MAX
        self._load: Final = load
        self._crowd: Final = Crowd(load, Random(f"crowd {options.seed}"))
        self._reads: Final = Counter[bytes]()
        self._is_loaded = True

    def _run_faults(self) -> None:
        work = self.loop.create_task(self._work(self.clients.connect(CROWD_SEAT)))
        self._spread()
        if self._load == "moving":
            self._crowd.first = KEYS // 4
            self._spread()
        self._is_loaded, began_us = False, self.loop.now_us
        self.loop.run_until(work.done, until_us=began_us + 10 * US_PER_S)
        work.result()
        for node in self.cluster.nodes.values():
            node.call_us = CALL_US // 1000  # the usual workload continues, and is no load at its real cost
        while (count := len(self._regions())) > 1:
            if self.loop.now_us - began_us > MERGED_WITHIN_US:
                raise Broken(f"{MERGED_WITHIN_US // US_PER_S} s after the load there are {count} regions")
            self.loop.run_for(5 * US_PER_S)
        self.results.append(f"one region after {(self.loop.now_us - began_us) // US_PER_S} s")

    async def _work(self, client: AsyncClient) -> None:
        """Make the calls of the crowd. A failed call fails the run."""
        workers = sum(self.options.workers)
        while self._is_loaded:
            keys = self._crowd.keys(READS_PER_WORKER * workers)
            counts = Counter(keys)
            self._reads.update(counts)
            # A request names each key once, so a key that is drawn three times is in three requests.
            layers = ([key for key, count in counts.items() if count > at] for at in range(max(counts.values())))
            puts = (client.put(key, b"v") for key in self._crowd.keys(workers // WORKERS_PER_WRITE))
            gets = (client.get_many(layer) for layer in layers)
            await asyncio.gather(asyncio.sleep(ROUND_S), *gets, *puts)
        await client.close()

    def _spread(self) -> None:
        """Wait until the schedulers rest, and check the result."""
        loop = self.loop
        began_us = changed_us = loop.now_us
        layout, before = self._layout(), self._cpu_us()
        while loop.now_us - changed_us < RESTS_FOR_US:
            loop.run_for(US_PER_S)
            if layout != (layout := self._layout()):
                changed_us, before = loop.now_us, self._cpu_us()
                self._reads.clear()
            if changed_us - began_us > RESTS_WITHIN_US:
                raise Broken(f"the schedulers still work after {RESTS_WITHIN_US // US_PER_S} s of steady load")
        used = {worker: cpu_us - before[worker] for worker, cpu_us in self._cpu_us().items()}
        regions, mean = len(self._regions()), sum(used.values()) / len(used)
        if regions > (1 if self._load == "sequential" else REGIONS_PER_WORKER_MAX * len(used)):
            raise Broken(f"{regions} regions for the load {self._load} on {len(used)} workers")
        rest = f"{self._load}: at rest after {(changed_us - began_us) // US_PER_S} s with {regions} regions"
        if self._load == "sequential":  # all calls go to the last region
            self.results.append(rest)
            return
        limited = {worker for worker in used if self._hottest_key_us(worker) >= HOT_KEY_SHARE * used[worker]}
        busiest = max(used.keys() - limited, key=used.__getitem__)
        self.results.append(f"{rest}, busiest worker {used[busiest] / mean:.2f} x mean, {len(limited)} with a hot key")
        if used[busiest] > ABOVE_MEAN_MAX * mean:
            raise Broken(self.results[-1])

    def _workers(self) -> dict[tuple[int, str], LoopProcess]:
        return {
            (store_id, process.name): process
            for store_id, node in self.cluster.nodes.items()
            for process in node.processes()
            if process.name.startswith("worker")
        }

    def _cpu_us(self) -> dict[tuple[int, str], int]:
        return {worker: process.core.host.meter.cpu_us_total for worker, process in self._workers().items()}

    def _layout(self) -> set[tuple[object, ...]]:
        """Everything that an operation changes."""
        return {
            (worker, replica.region_id, replica.region.epoch, replica.leads)
            for worker, process in self._workers().items()
            for replica in process.core.host.replicas.values()
        }

    def _regions(self) -> dict[int, Region]:
        found = self.watch.replicas().items()
        return {id_: replicas[0][2].region for id_, replicas in found if id_ != GROUP_ZERO and replicas}

    def _hottest_key_us(self, worker: tuple[int, str]) -> int:
        """The CPU time for the reads of the key that a worker has served most often."""
        led = [one.region for one in self._workers()[worker].core.host.replicas.values() if one.leads]
        counts = (count for key, count in self._reads.most_common(100) if any(one.covers(key) for one in led))
        return next(counts, 0) * CALL_US
