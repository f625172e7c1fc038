"""Three nodes with two workers run under the memory limit that docs/operate/sizing.md gives, and the kernel must kill
nothing. Values have 1 MiB. The program reports the highest memory of any node in each phase, without mapped files.

It needs the right to create control groups below its own, and disk space for five times the data.
"""

import asyncio
import os
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import Final

import zmq
from msgspec import Struct

import nokv
from nokv.config import MIB
from nokv.node import memory
from nokv.node.supervision.children import module_command
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import LATEST
from nokv.proto.kv import GetRequest
from nokv.system import cgroups
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.program import Log, Program, Skipped

WORKERS: Final = 2
CLIENTS: Final = 4
STALLED_CLIENTS: Final = 12
LIMIT_BYTES: Final = memory.needed_bytes(WORKERS, CLIENTS + STALLED_CLIENTS)
LARGEST_MIB: Final = 15
"""The size of the requests in the last phase, which has a higher limit."""
VALUE: Final = os.urandom(MIB)
TIMEOUT_S: Final = 1200
SAMPLE_S: Final = 0.05


class Options(Struct, frozen=True):
    """`data_factor`: the size of the data, in multiples of the limit. `calls`: concurrent gets, and as many puts."""

    data_factor: float = 5.0
    calls: int = 1000


class Report(Struct, frozen=True):
    """The results. A call or a command that fails ends the program."""

    limit_mib: int
    data_mib: int
    peaks_mib: dict[str, int]
    kills: int

    @property
    def passed(self) -> bool:
        """Whether the kernel has killed nothing."""
        return not self.kills


class Groups:
    """One control group for each node, and the peaks of their memory."""

    def __init__(self, log: Log) -> None:
        self._log: Final = log
        found = cgroups.directories(cgroups.PROC_SELF, "memory")
        own = next((one for one in found if (one / "memory.stat").exists()), None)
        if own is None or not os.access(own, os.W_OK):
            raise Skipped("this process cannot create control groups for memory")
        self._own: Final = own
        self._groups: Final[list[Path]] = []
        self.peaks_mib: Final = Counter[str]()

    def start(self, start_node: Callable[[], object], limit_bytes: int = LIMIT_BYTES) -> None:
        """Start a node in a new group, which it inherits from this process."""
        group = self._own / f"nokv-memory-{os.getpid()}-{len(self._groups)}"
        group.mkdir()
        self._groups.append(group)
        limits = [file for file in (group / "memory.max", group / "memory.limit_in_bytes") if file.exists()]
        if not limits:
            raise Skipped(f"the children of {self._own} have no memory controller")
        limits[0].write_text(str(limit_bytes))
        (group / "cgroup.procs").write_text("0")
        try:
            start_node()
        finally:
            (self._own / "cgroup.procs").write_text("0")

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Measure the memory during the block."""
        has_ended = threading.Event()
        began_s = time.monotonic()

        def sample() -> None:
            while not has_ended.wait(SAMPLE_S):
                used_bytes = max(memory.read_unmapped_bytes(_members(group)) for group in self._groups)
                self.peaks_mib[name] = max(self.peaks_mib[name], used_bytes // MIB)

        sampler = threading.Thread(target=sample)
        sampler.start()
        try:
            yield
        finally:
            has_ended.set()
            sampler.join()
            self._log(f"{name}: {self.peaks_mib[name]} MiB, {time.monotonic() - began_s:.0f} s, {self.kills()} kills")

    def kills(self) -> int:
        """The processes that the kernel has killed so far."""
        return sum(memory.kills_in(group) or 0 for group in self._groups)

    def close(self) -> None:
        """Remove the groups, when the killed processes have left them."""
        deadline = time.monotonic() + 60
        for group in self._groups:
            while _members(group) and time.monotonic() < deadline:
                time.sleep(SAMPLE_S)
            group.rmdir()


def _members(group: Path) -> list[int]:
    return [int(pid) for pid in (group / "cgroup.procs").read_text().split()]


def key_of(number: int) -> bytes:
    """Consecutive numbers give keys in different regions."""
    return bytes([32 + number * 37 % 192]) + b":%d" % number


async def call_at_once(url: str, puts: Iterable[int], gets: Iterable[int], *, watches: bool = False) -> None:
    """Start all calls together. `watches`: each client also watches all keys, and reads only the first change."""

    async def check(db: nokv.AsyncClient, number: int) -> None:
        assert await db.get(key_of(number)) == VALUE

    async with AsyncExitStack() as opened:
        clients = [await opened.enter_async_context(nokv.AsyncClient(url, timeout=TIMEOUT_S)) for _ in range(CLIENTS)]
        watchers = [await opened.enter_async_context(db.watch(prefix=b"")) for db in clients if watches]
        await asyncio.gather(
            *(anext(watcher) for watcher in watchers),
            *(clients[number % CLIENTS].put(key_of(number), VALUE) for number in puts),
            *(check(clients[number % CLIENTS], number) for number in gets),
        )


async def make_largest_calls(url: str, first: int) -> None:
    """Write and read requests of nearly the largest size, in several regions at once."""
    async with nokv.AsyncClient(url, timeout=TIMEOUT_S, txn_timeout=TIMEOUT_S) as db:
        batches = [{key_of(first + at) + bytes([part]): VALUE for part in range(LARGEST_MIB)} for at in range(4)]
        await asyncio.gather(*map(db.put_many, batches))
        await asyncio.gather(*(db.get_many(list(batch)) for batch in batches))


async def largest_calls(url: str) -> None:
    """The same in all clients."""
    await asyncio.gather(*(make_largest_calls(url, 4 * client) for client in range(CLIENTS)))


@contextmanager
def stalled_clients(cluster: LocalCluster, numbers: Iterable[int]) -> Iterator[None]:
    """Connections to all nodes that ask for values, and never read the replies."""
    regions = [route.region for route in cluster.routes()]
    frames = []
    for request_id, key in enumerate(map(key_of, numbers), 1):
        region = next(one for one in regions if one.covers(key))
        body = encode_body(GetRequest(region.epoch, key, LATEST))
        frames.append(encode(Kind.KV_GET, request_id, region.id, body, deadline_ms=60_000))
    with zmq.Context() as context, ExitStack() as opened:
        for node in list(cluster.nodes) * STALLED_CLIENTS:
            socket = opened.enter_context(context.socket(zmq.DEALER))
            socket.linger = 0
            socket.rcvhwm = 1
            socket.connect(f"tcp://{node.client_addr}")
            socket.send(b"".join(frames))
        yield


@contextmanager
def limited_cluster(groups: Groups, limit_bytes: int = LIMIT_BYTES) -> Iterator[LocalCluster]:
    """A new cluster that is ready."""
    cluster = LocalCluster(3, WORKERS, regions=12)
    for node in cluster.nodes:
        groups.start(node.start, limit_bytes)
    with cluster:
        yield cluster


def command(cluster: LocalCluster, *arguments: str) -> None:
    """Run a command of `nokv-node`."""
    words = module_command("nokv.cli.node", *arguments, "--url", cluster.url)
    subprocess.run(words, check=True, timeout=TIMEOUT_S, stdout=subprocess.DEVNULL)


def run(options: Options, log: Log) -> Report:
    """Run all phases."""
    values = max(1, int(options.data_factor * LIMIT_BYTES) // MIB)
    called = [number % values for number in range(options.calls)]
    few = called[: options.calls // 10]
    groups = Groups(log)
    with ExitStack() as opened:
        opened.callback(groups.close)
        backup = opened.enter_context(tempfile.TemporaryDirectory()) + "/backup"
        with limited_cluster(groups) as cluster:
            with groups.phase("loading"):
                asyncio.run(call_at_once(cluster.url, range(values), ()))
            with groups.phase("gets and puts"):
                asyncio.run(call_at_once(cluster.url, called, called))
            with groups.phase("clients that never read"), stalled_clients(cluster, called):
                asyncio.run(call_at_once(cluster.url, few, called))
            with groups.phase("slow watchers"):
                asyncio.run(call_at_once(cluster.url, few, (), watches=True))
            with groups.phase("backup"):
                command(cluster, "backup", backup)
            groups.start(cluster.join)
            with groups.phase("new replicas"):
                command(cluster, "decommission", "3", "--wait", "--timeout", str(TIMEOUT_S))
        with limited_cluster(groups) as cluster, groups.phase("restore"):
            command(cluster, "restore", backup)
            asyncio.run(call_at_once(cluster.url, (), few))
        limit_bytes = memory.needed_bytes(WORKERS, CLIENTS, request_bytes=LARGEST_MIB * MIB)
        with limited_cluster(groups, limit_bytes) as cluster, groups.phase("largest requests"):
            asyncio.run(largest_calls(cluster.url))
        return Report(LIMIT_BYTES // MIB, values, dict(groups.peaks_mib), groups.kills())


PROGRAM: Final = Program("nokv.memory.v1", Options, run, __doc__)
