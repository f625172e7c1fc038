"""Python processes that put or get random keys in a closed loop, through the client of NoKV or of etcd.

Both systems get their requests from this one program, so they differ only in the client library. A process is either
blocking, with one call at a time, or runs several asyncio tasks. The client of etcd is aetcd; blocking processes use
its generated gRPC stubs.

`run` starts the program, which imports the library once and forks the clients, so that a measurement starts quickly.
The program prints a `Started` and a `Load`, and ends when its standard input is closed.
"""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from importlib import import_module
from multiprocessing.connection import Connection
from random import Random
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import uvloop
from msgspec import Struct

import nokv
from nokv.cli.bench.clients import Watch
from nokv.cli.bench.histogram import Histogram
from nokv.cli.bench.load import KEYS_KEPT, key_of
from ops.bench.comparison.cases import Case
from ops.bench.comparison.rounds import Load, Period

ETCD_CLIENT: Final = "aetcd"
TIMEOUT_S: Final = 10.0
GRACE_S: Final = 60.0
"""Time in which a client must connect, and must report after the end of the measurement."""


class Spec(Struct, frozen=True):
    """One measurement. A URL that begins with "http" is that of etcd."""

    url: str
    case: Case
    period: Period
    seed: int

    @property
    def is_etcd(self) -> bool:
        """Whether the requests go to etcd."""
        return self.url.startswith("http")


class Started(Struct, frozen=True):
    """The client processes, and the begin of the measured time on the monotonic clock."""

    pids: list[int]
    begin_s: float


def run(command: Sequence[str], environ: Mapping[str, str], spec: Spec, watch: Watch) -> Load:
    """Run this program with `command`, and `watch` beside it.

    Raises:
        RuntimeError: the program has failed.
    """
    arguments = (*command, msgspec.json.encode(spec).decode())
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | environ) as child:
        assert child.stdout is not None
        try:
            started = msgspec.json.decode(child.stdout.readline(), type=Started)
            watch(started.pids, started.begin_s, started.begin_s + spec.period.seconds)
            return msgspec.json.decode(child.stdout.readline(), type=Load)
        except msgspec.DecodeError:
            raise RuntimeError(f"the clients of {spec.case.name} have failed; their error is printed above") from None


class Client:
    """One client process. Calls count if they begin in the measured time."""

    def __init__(self, spec: Spec, index: int, parent: Connection) -> None:
        self._spec = spec
        self._parent = parent
        self._random = Random(spec.seed * 1000 + index)
        self._value = self._random.randbytes(spec.case.layout.value_bytes)
        self._tasks = len(range(index, spec.case.in_flight, spec.case.processes))
        self._is_put = spec.case.workload == "put"
        self._begin_s = self._end_s = 0.0
        self._times = Histogram()
        self._errors = 0

    def run(self) -> None:
        """Connect, make calls, and send the result to the parent, which ends the process afterwards."""
        if self._spec.case.blocking:
            (self._etcd_blocking if self._spec.is_etcd else self._nokv_blocking)()
        else:
            uvloop.run(self._etcd_tasks() if self._spec.is_etcd else self._nokv_tasks())

    # A call returns the value that it has read or written.

    def _nokv_blocking(self) -> None:
        def put(key: bytes) -> bytes:
            db.put(key, self._value)
            return self._value

        with nokv.Client(self._spec.url, timeout=TIMEOUT_S) as db:
            self._run_blocking(put if self._is_put else db.get, nokv.NokvError)

    async def _nokv_tasks(self) -> None:
        async def put(key: bytes) -> bytes:
            await db.put(key, self._value)
            return self._value

        async with nokv.AsyncClient(self._spec.url, timeout=TIMEOUT_S) as db:
            await self._run_tasks(put if self._is_put else db.get, nokv.NokvError)

    def _etcd_blocking(self) -> None:
        def put(key: bytes) -> bytes:
            stub.Put(rpc.PutRequest(key=key, value=self._value))
            return self._value

        def get(key: bytes) -> Any:
            pairs = stub.Range(rpc.RangeRequest(key=key)).kvs
            return pairs[0].value if pairs else None

        grpc, rpc = import_module("grpc"), import_module(f"{ETCD_CLIENT}.rpc")
        with grpc.insecure_channel(urlsplit(self._spec.url).netloc) as channel:
            stub = rpc.KVStub(channel)
            self._run_blocking(put if self._is_put else get, grpc.RpcError)

    async def _etcd_tasks(self) -> None:
        async def put(key: bytes) -> bytes:
            await db.put(key, self._value)
            return self._value

        async def get(key: bytes) -> Any:
            pair = await db.get(key)
            return None if pair is None else pair.value

        aetcd, address = import_module(ETCD_CLIENT), urlsplit(self._spec.url)
        async with aetcd.Client(address.hostname, address.port) as db:
            await self._run_tasks(put if self._is_put else get, aetcd.ClientError)

    def _run_blocking(self, call: Callable[[bytes], bytes | None], failure: type[Exception]) -> None:
        call(self._any_key())
        self._wait_for_start()
        while (began_s := time.monotonic()) < self._end_s:
            try:
                self._count(began_s, call(self._any_key()))
            except failure:
                self._errors += 1
        self._report()

    async def _run_tasks(self, call: Callable[[bytes], Awaitable[bytes | None]], failure: type[Exception]) -> None:
        async def repeat() -> None:
            while (began_s := time.monotonic()) < self._end_s:
                try:
                    self._count(began_s, await call(self._any_key()))
                except failure:
                    self._errors += 1

        await call(self._any_key())
        self._wait_for_start()
        await asyncio.gather(*(repeat() for _ in range(self._tasks)))
        self._report()

    def _any_key(self) -> bytes:
        return key_of(int(self._random.random() * self._spec.case.layout.keys))

    def _count(self, began_s: float, value: bytes | None) -> None:
        if value is None or len(value) != len(self._value):
            self._errors += 1
        elif began_s >= self._begin_s:
            self._times.record(int((time.monotonic() - began_s) * 1e6))

    def _wait_for_start(self) -> None:
        self._parent.send(None)
        self._begin_s = self._parent.recv()
        self._end_s = self._begin_s + self._spec.period.seconds

    def _report(self) -> None:
        """The process stays alive afterwards, because its CPU time can only be read while it runs."""
        self._parent.send((self._times.pack(), self._errors))
        self._parent.poll(GRACE_S)


def _receive(client: Connection, timeout_s: float) -> Any:
    if not client.poll(timeout_s):
        raise TimeoutError(f"a client process has not answered for {timeout_s:g} s")
    return client.recv()


def _print(message: Struct) -> None:
    print(msgspec.json.encode(message).decode(), flush=True)


def main() -> int:
    """Run the measurement that the first argument describes (a `Spec` as JSON)."""
    spec = msgspec.json.decode(sys.argv[1], type=Spec)
    import_module(ETCD_CLIENT if spec.is_etcd else nokv.Client.__module__)
    for number in range(min(spec.case.layout.keys, KEYS_KEPT)):
        key_of(number)  # fills the cache for all clients
    context = multiprocessing.get_context("fork")
    clients, pids = [], []
    for index in range(min(spec.case.processes, spec.case.in_flight)):
        ours, theirs = context.Pipe()
        process = context.Process(target=Client(spec, index, theirs).run, daemon=True)
        process.start()
        theirs.close()
        clients.append(ours)
        pids.append(process.pid or 0)
    for client in clients:
        _receive(client, GRACE_S)
    begin_s = time.monotonic() + spec.period.warmup_s
    _print(Started(pids, begin_s))
    for client in clients:
        client.send(begin_s)
    times, errors = Histogram(), 0
    for client in clients:
        packed, failed = _receive(client, spec.period.warmup_s + spec.period.seconds + GRACE_S)
        times.add(Histogram.unpack(packed))
        errors += failed
    p50_ms, p99_ms = times.percentile(50) / 1000, times.percentile(99) / 1000
    _print(Load(times.count, times.count / spec.period.seconds, p50_ms, p99_ms, errors))
    sys.stdin.read()
    return 0


if __name__ == "__main__":
    sys.exit(main())
