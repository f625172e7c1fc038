"""Sends nearly all requests to one region of a node with four workers, and checks that schedulers distribute the load.

The schedulers split the region by load and move the parts to other workers. The program logs the busiest worker's share
of the requests every few seconds, and at the end all operations.

The run passes if this share fell from more than 70 % to less than 40 %, and no region was moved more than twice.
"""

import threading
import time
from collections import Counter
from random import Random
from typing import Final

from msgspec import Struct

import nokv
from nokv.proto.placement.scheduling import OperationKind, OperationStatus
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.program import Log, Program

SETTINGS: Final = {
    "schedule.balance_workers": True,
    "schedule.split_by_load": True,
    "schedule.split_requests_per_s": 150.0,
    "schedule.worker_busy_min": 0.02,
}
"""Limits far below the defaults, so that a busy machine with few cores reaches them, too."""

KEYS: Final = 4000
HOT: Final = slice(200, 700)
"""An eighth of the keys, all in the first region."""
HOT_SHARE: Final = 0.9
CLIENTS: Final = 8
POLL_S: Final = 4.0
FIRST_SHARE_MIN: Final = 0.7
LAST_SHARE_MAX: Final = 0.4
MOVES_MAX: Final = 2
"""Moves of one region: one from the worker that split it, and one correction."""


class Options(Struct, frozen=True):
    """Options of a run."""

    seconds: float = 120.0


class Report(Struct):
    """The result of a run. `shares`: the busiest worker's share of the requests, measured every POLL_S seconds."""

    shares: list[float]
    moves_of_one_region: int

    @property
    def passed(self) -> bool:
        """Whether the load was distributed without needless moves."""
        distributed = self.shares[0] > FIRST_SHARE_MIN and self.shares[-1] < LAST_SHARE_MAX
        return distributed and self.moves_of_one_region <= MOVES_MAX


class Load:
    """Clients that read and write, mostly in one range."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(seed,)) for seed in range(CLIENTS)]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _run(self, seed: int) -> None:
        rng = Random(seed)
        keys = [b"%016x" % (number * (1 << 64) // KEYS) for number in range(KEYS)]
        with nokv.Client(self._url, timeout=30) as db:
            while not self._stop.is_set():
                key = rng.choice(keys[HOT] if rng.random() < HOT_SHARE else keys)
                if rng.random() < 0.5:
                    db.put(key, b"v" * 64)
                else:
                    db.get(key)


def requests(cluster: LocalCluster) -> Counter[int]:
    """The number of requests of each worker since it started."""
    status = cluster.status(cluster.nodes[0]).node
    return Counter({worker.worker_id: worker.stats.requests for worker in status.workers})


def busiest_share(before: Counter[int], after: Counter[int]) -> float:
    """The busiest worker's share of the requests between two readings."""
    done = [after[worker] - before[worker] for worker in after]
    return max(done) / max(1, sum(done))


def moves_of_one_region(operations: tuple[OperationStatus, ...]) -> int:
    """The number of moves of the region that was moved most often."""
    moves = Counter(one.region_id for one in operations if one.kind is OperationKind.MOVE_WORKER)
    return max(moves.values(), default=0)


def run(options: Options, *, log: Log) -> Report:
    """Load a new cluster until the busiest worker's share has been low twice in a row, or the time is over.

    The schedulers are switched on after the first measurement.
    """
    shares: list[float] = []
    schedulers = ("split-by-load", "balance-workers")
    with (
        LocalCluster(nodes=1, workers=4, regions=4, settings=SETTINGS) as cluster,
        Load(cluster.url),
        nokv.Client(cluster.url, timeout=30) as db,
    ):
        for name in schedulers:
            db.cluster.switch_scheduler(name, on=False)
        ends, before = time.monotonic() + options.seconds, requests(cluster)
        while time.monotonic() < ends and not (len(shares) > 2 and max(shares[-2:]) < LAST_SHARE_MAX):
            time.sleep(POLL_S)
            after = requests(cluster)
            shares.append(busiest_share(before, after))
            per_s = sum((after - before).values()) / POLL_S
            log(f"busiest worker {shares[-1]:.0%} of {per_s:.0f} requests/s, {len(cluster.routes())} regions")
            before = after
            if len(shares) == 1:
                for name in schedulers:
                    db.cluster.switch_scheduler(name, on=True)
        operations = db.cluster.operations(history=200).operations
    for one in reversed(operations):
        log(f"{one.kind.name:12} region {one.region_id:<4} {one.state.name:9} {'; '.join(one.plan)} ({one.why})")
    return Report(shares, moves_of_one_region(operations))


PROGRAM: Final = Program("nokv.hot-region.v1", Options, run, __doc__, {"seconds": {"help": "longest time under load"}})
