"""One large region is copied, moved, scrubbed, backed up and split, while clients read and write all over its keys.

Three nodes with two workers each hold the region, and `schedule.split_bytes` is its size. The steps use the commands of
an operator, with their default timeouts:

    copy       a fourth node joins, and takes the place of a follower
    move       the leader's replica moves to the other worker
    backup     all keys are saved
    scrub      all files are checked, and the replicas are compared
    split      `schedule.split_by_size` is switched on, and divides the region

The run passes if each step ends, the first snapshot suffices, no call fails and no write is lost. It needs free disk
space of about ten times the region's size. `--set raft.snapshot_bytes_per_s=1M` lets a small region take as long to
copy as a large one. The scrub takes longest, and is shorter with a larger --value-bytes.
"""

import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from msgspec import Struct

import nokv
from nokv.config import MIB
from nokv.node.supervision.children import module_command
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.cluster_tests.growth.data import PAIR_BYTES, key_of, value_of, wrong_in_sample
from ops.cluster_tests.growth.steady_load import Latency, SteadyLoad, latency_of
from ops.cluster_tests.program import SETTINGS, Log, Program, settings_of

STEP_S_MAX: Final = 7200.0
SPLIT_S_MAX: Final = 120.0
CALL_TIMEOUT_S: Final = 10.0
POLL_S: Final = 0.2
FILLERS: Final = 3
SHOWN: Final = 5
"""Failed calls of each step that are logged."""


class Options(Struct, frozen=True):
    """Options of a run."""

    mebibytes: int = 2048
    value_bytes: int = 16_000
    rate: float = 200.0
    settings: tuple[str, ...] = ()


class Step(Struct, frozen=True):
    """A step that has ended, and the calls during it. `file_bytes`: the largest data file afterwards."""

    seconds: float
    latency: Latency
    failed_calls: int
    file_bytes: int


class Report(Struct, frozen=True):
    """The result of a run."""

    steps: dict[str, Step]
    snapshots: int
    failed_calls: int
    lost_keys: int

    @property
    def passed(self) -> bool:
        """Whether the region was copied once, and clients have noticed nothing."""
        return self.snapshots == 1 and not self.failed_calls and not self.lost_keys


class Operator:
    """The steps. Each raises ClusterError if it fails."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    def copy(self) -> None:
        """Replace a follower by a new node."""
        new = self._cluster.join()
        (route,) = self._cluster.routes()
        old = next(peer.store_id for peer in route.region.peers if peer.store_id != route.leader_store)
        self._command("regions", "replace", route.region.id, "--from", old, "--to", new.store_id)

    def move(self) -> None:
        """Move the leader to the other worker."""
        (route,) = self._cluster.routes()
        (replica,) = self._cluster.status(self._cluster.node(route.leader_store)).regions
        other = 1 - replica.worker_id
        self._command("regions", "move", route.region.id, "--store", route.leader_store, "--worker", other)

    def scrub(self) -> None:
        """Check the files and compare the replicas."""
        self._command("scrub", "--wait")

    def backup(self) -> None:
        """Save all keys."""
        self._command("backup", self._cluster.data_root / "backup")

    def split(self) -> None:
        """Let the scheduler split the region."""
        self._command("config", "set", "--cluster", "schedule.split_by_size", "true")
        deadline = time.monotonic() + SPLIT_S_MAX
        while len(self._cluster.routes()) < 2:
            if time.monotonic() >= deadline:
                raise ClusterError(f"the region was not split within {SPLIT_S_MAX:g} s")
            time.sleep(POLL_S)

    def _command(self, *arguments: object) -> None:
        words = module_command("nokv.cli.node", *map(str, arguments), "--url", self._cluster.url)
        done = subprocess.run(words, check=False, timeout=STEP_S_MAX, capture_output=True, text=True)
        if done.returncode:
            raise ClusterError(f"{arguments} has failed: {done.stdout}{done.stderr}\n{self._cluster.log_tails()}")


def fill(db: nokv.Client, options: Options) -> int:
    """Write the keys that the load reads, each with a large neighbour. Returns their number."""
    keys = options.mebibytes * MIB // (PAIR_BYTES + options.value_bytes) + 1
    batch = max(1, MIB // (PAIR_BYTES + options.value_bytes))

    def write(first: int) -> None:
        pairs = {}
        for number in range(first, min(first + batch, keys)):
            pairs[key_of(number)] = value_of(number)
            pairs[key_of(number) + b"+"] = value_of(number).ljust(options.value_bytes)
        db.put_many(pairs)

    with ThreadPoolExecutor(FILLERS) as threads:
        list(threads.map(write, range(0, keys, batch)))
    return keys


def measure(act: Callable[[], None], cluster: LocalCluster, load: SteadyLoad, log: Log) -> Step:
    """Take one step."""
    began = time.monotonic()
    act()
    seconds = round(time.monotonic() - began, 1)
    calls = load.collect()
    failures = [call.failure for call in calls if call.failure]
    for failure in failures[:SHOWN]:
        log(f"failed     {failure}")
    workers = [worker for node in cluster.nodes for worker in cluster.status(node).node.workers]
    step = Step(seconds, latency_of(calls), len(failures), max(worker.stats.file_bytes for worker in workers))
    log(f"{act.__name__:<11}{seconds} s, {len(failures)} of {len(calls)} calls failed, p99 {step.latency.p99_ms} ms")
    return step


def run(options: Options, *, log: Log) -> Report:
    """Run all steps on a new cluster. Raises ClusterError."""
    settings = {"schedule.split_bytes": options.mebibytes * MIB, **settings_of(options.settings)}
    with (
        LocalCluster(nodes=3, workers=2, regions=1, settings=settings) as cluster,
        nokv.Client(cluster.url, timeout=60) as db,
    ):
        keys = fill(db, options)
        log(f"filled     {options.mebibytes} MiB in {2 * keys:,} keys")
        operator = Operator(cluster)
        with SteadyLoad(cluster.url, keys, options.rate, CALL_TIMEOUT_S) as load:
            load.collect()  # waits until the load runs
            acts = (operator.copy, operator.move, operator.backup, operator.scrub, operator.split)
            steps = {act.__name__: measure(act, cluster, load, log) for act in acts}
            lost = load.finish() + wrong_in_sample(db, keys)
        snapshots = sum(worker.stats.snapshots_taken for worker in cluster.status(cluster.nodes[-1]).node.workers)
        return Report(steps, snapshots, sum(bool(call.failure) for call in load.calls), lost)


PROGRAM: Final = Program(
    "nokv.large_region.v1",
    Options,
    run,
    __doc__,
    {
        "mebibytes": {"help": "size of the region"},
        "value_bytes": {"help": "size of every second value; the others are small"},
        "rate": {"help": "calls per second, half of them puts"},
        "settings": SETTINGS,
    },
)
