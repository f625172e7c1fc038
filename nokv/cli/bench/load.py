"""One client process of `nokv-node bench`: it runs its share of the load and prints its measurements as JSON.

`python -m nokv.cli.bench.load SPEC`, where SPEC is a LoadSpec as JSON. When the process is ready, it prints READY and
reads from stdin when to start, as a time of the machine's monotonic clock. So all processes of a run start together,
however long it takes to launch them.

Closed loop: each client sends its next request after the answer to the previous one, and the latency is the service
time. Open loop: requests are due at fixed intervals, and the latency counts from the time when a request was due. So a
stall adds to the latency of every request that it delayed.

ops/bench runs this program with other versions of NoKV, too. So it uses only the public names of `nokv`, and helper
modules that depend on no other part of NoKV.
"""

import asyncio
import random
import sys
import time
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import BinaryIO

import msgspec
import uvloop
from msgspec import Struct, field

import nokv
from nokv.cli.bench.histogram import Histogram
from nokv.cli.bench.ycsb import MIXES, SCAN_LENGTH_MAX, Records
from nokv.testing.lost_writes import writers

SIMPLE = ("put", "get", "mixed", "txn")
"""Workloads whose requests have one key, or two in a transaction."""
BATCHES = ("scan", "get-many", "put-many")
"""Workloads whose requests have many keys."""
READY = b"ready\n"
LATE_TASKS_MAX = 20_000
"""Maximum number of requests in flight in an open loop. Further requests are not sent, and the run counts as
overloaded."""
FILL_IN_FLIGHT = 128
KEYS_KEPT = 1 << 17
"""Number of generated keys that a process caches. The cache saves CPU time, which the process shares with the nodes."""

KEYS_CHECKED = 64
"""The workload txn checks this number of keys, and requires that they lie in at least two regions."""
key_of = lru_cache(KEYS_KEPT)(writers.key_of)


class LoadSpec(Struct, frozen=True):
    """The load that one process generates. `rate` is in requests per second; 0 means a closed loop with `clients`
    requests in flight."""

    url: str
    workload: str
    keys: int
    value_bytes: int
    clients: int
    rate: float
    start_at_s: float
    warmup_s: float
    duration_s: float
    seed: int
    fill_from: int = 0
    fill_to: int = 0
    """The keys with numbers from `fill_from` up to `fill_to` are written before the load starts. Writing them is timed
    separately."""
    process: int = 0
    processes: int = 1
    """`process` is the index of this process among `processes`. The index ensures that no two processes insert the same
    record."""
    reads: float = 0.5
    """The share of gets in the workload mixed."""
    batch: int = 100
    """The number of keys in each request of the workloads in BATCHES."""


class LoadResult(Struct):
    """The measurements of one process, without the warm-up. `overloaded` counts requests that were due but not sent."""

    latency: Histogram = field(default_factory=Histogram)
    service: Histogram = field(default_factory=Histogram)
    errors: int = 0
    error_samples: list[str] = []
    wrong: int = 0
    overloaded: int = 0
    fill_s: float = 0.0
    cpu_share: float = 0.0
    late_start_s: float = 0.0
    written: set[bytes] = set()
    """The keys that were written, also during the warm-up."""
    keys: int = 0
    """The number of keys that were read or written."""


class Load:
    """The running load of one process."""

    def __init__(self, spec: LoadSpec, db: nokv.AsyncClient) -> None:
        self._spec = spec
        self._db = db
        self._random = random.Random(spec.seed)
        self._value = bytes(self._random.randrange(256) for _ in range(spec.value_bytes))
        self.start_at(spec.start_at_s)

        self._records = (
            Records(spec.workload, spec.keys, spec.process, spec.processes) if spec.workload in MIXES else None
        )

        self._boundaries: list[bytes] = []
        self._batches = 0
        self._result = LoadResult()

    def start_at(self, start_s: float) -> None:
        """Set the start of the load on the monotonic clock."""
        self._start = start_s
        self._measure_from = start_s + self._spec.warmup_s
        self._end = self._measure_from + self._spec.duration_s

    async def prepare(self) -> None:
        """Make connections and learn routes before the first measured request.

        Raises:
            ValueError: the workload txn needs two regions, but its keys lie in a single region.
        """
        await self._db.get(key_of(0))
        if self._spec.workload == "txn":
            self._boundaries = [route.region.start for route in await self._db.cluster.regions()]
            if len({self._region_of(key_of(number)) for number in range(min(self._spec.keys, KEYS_CHECKED))}) < 2:
                raise ValueError("the keys of the workload txn are in a single region: raise --keys")

    async def fill(self) -> float:
        """Write this process's share of the keys. Returns the duration in seconds."""
        began = time.monotonic()
        numbers = iter(range(self._spec.fill_from, self._spec.fill_to))

        async def write() -> None:
            for number in numbers:
                await self._db.put(key_of(number), self._value)

        await asyncio.gather(*(write() for _ in range(FILL_IN_FLIGHT)))
        return time.monotonic() - began

    async def run(self) -> LoadResult:
        """Run the load from its start to its end, and return the measurements."""
        self._result.late_start_s = max(0.0, time.monotonic() - self._start)
        await asyncio.sleep(max(0.0, self._start - time.monotonic()))
        cpu_began = time.process_time()
        began = time.monotonic()
        if self._spec.rate > 0:
            await self._open_loop()
        else:
            await asyncio.gather(*(self._closed_loop() for _ in range(self._spec.clients)))
        self._result.cpu_share = (time.process_time() - cpu_began) / (time.monotonic() - began)
        return self._result

    async def _closed_loop(self) -> None:
        while (now := time.monotonic()) < self._end:
            await self._one(now)

    async def _open_loop(self) -> None:
        distance_s = 1 / self._spec.rate
        due = self._start
        tasks: set[asyncio.Task[None]] = set()
        while due < self._end:
            now = time.monotonic()
            if due > now:
                await asyncio.sleep(due - now)
                continue
            if len(tasks) < LATE_TASKS_MAX:
                task = asyncio.create_task(self._one(due))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
            elif due >= self._measure_from:
                self._result.overloaded += 1
            due += distance_s
        if tasks:
            await asyncio.gather(*tasks)

    async def _one(self, due: float) -> None:
        """One request, counted if it was due after the warm-up."""
        operation = self._operation()
        began = time.monotonic()
        try:
            keys = await operation()
        except nokv.NokvError as error:
            if due >= self._measure_from:
                self._result.errors += 1
                if len(self._result.error_samples) < 3:
                    self._result.error_samples.append(f"{type(error).__name__}: {error}")
            return
        ended = time.monotonic()
        if due < self._measure_from:
            return
        self._result.latency.record(int((ended - due) * 1e6))
        self._result.service.record(int((ended - began) * 1e6))
        self._result.wrong += not keys
        self._result.keys += keys

    def _operation(self) -> Callable[[], Awaitable[int]]:
        """The next request. Its result is the number of keys that it has read or written, 0 if the answer was wrong."""
        if self._records is not None:
            return self._ycsb_operation(self._records)
        key = self._any_key()
        workload = self._spec.workload
        if workload == "mixed":
            workload = "get" if self._random.random() < self._spec.reads else "put"
        if workload == "get":
            return lambda: self._get(key)
        if workload == "put":
            return lambda: self._put(key)
        if workload == "txn":
            other = key
            region = self._region_of(key)
            while self._region_of(other) == region:
                other = self._any_key()
            return lambda: self._db.run(self._two_puts, key, other)
        if workload == "scan":
            return lambda: self._scan(key, self._spec.batch)
        keys = self._next_keys()
        if workload == "get-many":
            return lambda: self._get_many(keys)
        assert workload == "put-many"
        return lambda: self._put_many(keys)

    def _ycsb_operation(self, records: Records) -> Callable[[], Awaitable[int]]:
        operation = records.operation(self._random)
        if operation == "insert":
            number = records.new()
            return lambda: self._insert(records, number)
        key = key_of(records.existing(self._random))
        if operation == "read":
            return lambda: self._get(key)
        if operation == "update":
            return lambda: self._put(key)
        if operation == "modify":
            return lambda: self._db.run(self._modify, key)
        length = self._random.randint(1, SCAN_LENGTH_MAX)
        return lambda: self._scan(key, length)

    async def _insert(self, records: Records, number: int) -> int:
        await self._put(key_of(number))
        records.inserted(number)
        return 1

    async def _modify(self, tx: nokv.AsyncTxn, key: bytes) -> int:
        value = await tx.get(key)
        self._result.written.add(key)
        await tx.put(key, self._value)
        return int(value is not None and len(value) == len(self._value))

    async def _get(self, key: bytes) -> int:
        value = await self._db.get(key)
        return int(value is not None and len(value) == len(self._value))

    async def _put(self, key: bytes) -> int:
        self._result.written.add(key)
        await self._db.put(key, self._value)
        return 1

    async def _two_puts(self, tx: nokv.AsyncTxn, one: bytes, other: bytes) -> int:
        self._result.written.update((one, other))
        await tx.put(one, self._value)
        await tx.put(other, self._value)
        return 2

    async def _get_many(self, keys: set[bytes]) -> int:
        found = await self._db.get_many(keys)
        right = len(found) == len(keys) and all(len(value) == len(self._value) for value in found.values())
        return len(keys) if right else 0

    async def _put_many(self, keys: set[bytes]) -> int:
        self._result.written |= keys
        await self._db.put_many(dict.fromkeys(keys, self._value))
        return len(keys)

    async def _scan(self, start: bytes, limit: int) -> int:
        last = b""
        count = 0
        async for pair in self._db.scan(start, limit=limit):
            if pair.key <= last:
                return 0  # only the order is checked, because the scan may return other programs' values
            last = pair.key
            count += 1
        return count if last >= start else 0

    def _any_key(self) -> bytes:
        return key_of(int(self._random.random() * self._spec.keys))

    def _next_keys(self) -> set[bytes]:
        """The keys of the next request with many keys.

        Each process walks through its share of the keys, so that requests in flight seldom have keys in common.
        """
        spec = self._spec
        first = spec.keys * spec.process // spec.processes
        share = max(1, spec.keys * (spec.process + 1) // spec.processes - first)
        begin = first + self._batches * spec.batch % share
        self._batches += 1
        return {key_of((begin + at) % spec.keys) for at in range(spec.batch)}

    def _region_of(self, key: bytes) -> int:
        return bisect_right(self._boundaries, key)


async def main_async(spec: LoadSpec, out: BinaryIO) -> LoadResult:
    """Write the initial keys, or run the load at the start time that the parent process sends."""
    async with nokv.AsyncClient(spec.url, timeout=10.0, max_inflight=LATE_TASKS_MAX) as db:
        load = Load(spec, db)
        if spec.fill_to > spec.fill_from:
            return LoadResult(fill_s=await load.fill())
        await load.prepare()
        out.write(READY)
        out.flush()
        load.start_at(float(await asyncio.to_thread(sys.stdin.readline)))
        return await load.run()


def main() -> int:
    """Run the load that the first argument describes (a `LoadSpec` as JSON), and print the result."""
    spec = msgspec.json.decode(sys.argv[1], type=LoadSpec)
    # Unlike sys.stdout, this stream is buffered even with PYTHONUNBUFFERED.
    with open(sys.stdout.fileno(), "wb", closefd=False) as out:
        out.write(msgspec.json.encode(uvloop.run(main_async(spec, out))))
    return 0


if __name__ == "__main__":
    sys.exit(main())
