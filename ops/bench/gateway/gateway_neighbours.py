"""`python ops/bench/gateway/gateway_neighbours.py`: measures how much busy connections delay the others in the Redis
gateway.

The program starts one node and a gateway. One connection sends a GET or a SET every 2 ms, first alone and then beside
each load. Exit code 0 if their medians grow at most `--ratio` times; else 3.
"""

import argparse
import asyncio
import multiprocessing
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

import redis
import uvloop
import zmq

import nokv
from nokv.gateway.security.passwords import hash_password
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation, MutationOp, PrewriteRequest
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.system.processes import raise_descriptor_limit
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease

KEYS: Final = [f"batch:{number:06}" for number in range(5000)]
PASSWORD: Final = "benchmark"
WARM_UP_S: Final = 1.0
INCREMENT_SCRIPT: Final = "f4a7da3e5d8ea3b46642af08427151cae0190400"
"""The script of `cache.incr` in django-redis."""


class Load(NamedTuple):
    """Each connection sends the commands, reads their replies, and repeats this. `#` stands for its number."""

    connections: int
    commands: list[str]
    user: str = "web"
    locked_key: bytes = b""


LOADS: Final = {
    "get": Load(1500, ["GET hot"]),
    "incr": Load(1500, ["INCR hot"]),
    "set-nx": Load(1500, ["SET hot 1 NX"]),
    "watch": Load(1500, ["WATCH hot", "MULTI", "INCR hot", "EXEC"]),
    "script": Load(1500, [f"EVALSHA {INCREMENT_SCRIPT} 1 hot 1"]),
    "locked": Load(1500, ["INCR locked"], locked_key=b"locked"),
    "other-user": Load(1500, ["INCR own:#"], user="batch"),
    "get-pipelines": Load(8, [f"GET {key}" for key in KEYS]),
    "set-pipelines": Load(8, [f"SET #{key} {'v' * 100}" for key in KEYS]),
    "mget": Load(8, ["MGET " + " ".join(KEYS)]),
    "mset": Load(8, ["MSET " + " ".join(f"#{key} {'v' * 100}" for key in KEYS)]),
    "keys": Load(8, ["KEYS batch:*"]),
    "scan": Load(8, ["SCAN 0 COUNT 5000"]),
}


def encoded(command: str) -> bytes:
    """A command as libraries send it."""
    words = command.encode().split()
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def run_load(port: int, load: Load, seconds: float, parent: Connection) -> None:
    """Tell the parent when the load has begun, and then its commands and errors per second."""
    answered = errors = 0

    async def repeat(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, data: bytes) -> None:
        nonlocal answered, errors
        while True:
            writer.write(data + b"PING\r\n")  # finding PONG takes less CPU time than parsing the replies
            replies = await reader.readuntil(b"+PONG\r\n")
            answered += len(load.commands)
            errors += (b"\n" + replies).count(b"\n-")

    async def run() -> None:
        connections = []
        for number in range(load.connections):
            reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 24)
            writer.write(encoded(f"AUTH {load.user} {PASSWORD}"))
            assert await reader.readline() == b"+OK\r\n"
            data = b"".join(encoded(command.replace("#", str(number))) for command in load.commands)
            connections.append((reader, writer, data))
        tasks = [asyncio.create_task(repeat(*connection)) for connection in connections]
        parent.send(None)
        failed, _running = await asyncio.wait(tasks, timeout=seconds)
        assert not failed, failed
        parent.send(((answered - errors) / seconds, errors / seconds))

    uvloop.run(run())


def lock(db: nokv.Client, url: str, key: bytes) -> None:
    """Leave the lock of an unfinished transaction on a key for 20 s."""
    region = next(route.region for route in db.cluster.regions() if route.region.covers(key))
    request = PrewriteRequest(region.epoch, (Mutation(MutationOp.PUT, key, b"1"),), key, Ts(db.now()), 20_000)
    with zmq.Context() as context, context.socket(zmq.DEALER) as node:
        node.connect(url.replace("nokv://", "tcp://").partition("?")[0])
        node.send(encode(Kind.KV_PREWRITE, 1, region.id, encode_body(request), deadline_ms=5000))
        assert node.poll(10_000)


@contextmanager
def gateway(url: str) -> Iterator[int]:
    """Run a gateway, and yield its port."""
    lease = PortLease(1)
    command = [sys.executable, "-m", "nokv.cli.node", "redis", "--url", url, "--require-auth", "--metrics-addr", ""]
    with subprocess.Popen([*command, "--addr", f"127.0.0.1:{lease.ports[0]}"], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None and process.stdout.readline()
            yield lease.ports[0]
        finally:
            process.terminate()
            lease.close()


def durations_ms(web: redis.Redis, seconds: float) -> tuple[list[float], list[float]]:
    """The durations of GET and of SET."""
    found: tuple[list[float], list[float]] = [], []
    calls: list[Callable[[], object]] = [lambda: web.get("web"), lambda: web.set("web", "1")]
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        for times_ms, call in zip(found, calls, strict=True):
            began_s = time.perf_counter()
            call()
            times_ms.append((time.perf_counter() - began_s) * 1000)
            time.sleep(0.002)
    return found


def measure(port: int, name: str, seconds: float) -> float:
    """Print the results beside one load, and return the larger ratio."""
    with redis.Redis("127.0.0.1", port, username="web", password=PASSWORD) as web:
        idle = durations_ms(web, seconds / 2)
        results, child = multiprocessing.Pipe()
        arguments = port, LOADS[name], WARM_UP_S + seconds, child
        process = multiprocessing.get_context("spawn").Process(target=run_load, args=arguments)
        process.start()
        child.close()
        results.recv()
        time.sleep(WARM_UP_S)
        busy = durations_ms(web, seconds)
        rate, errors = results.recv()
        process.join()
    line, worst = f"{name:14}{rate:8,.0f} commands/s {errors:5,.0f} errors/s", 0.0
    for command, idle_ms, busy_ms in zip(("GET", "SET"), idle, busy, strict=True):
        ratio = statistics.median(busy_ms) / statistics.median(idle_ms)
        line += f" | {command} {statistics.median(busy_ms):6.1f} ms, {ratio:5.1f} times, slowest {max(busy_ms):4.0f} ms"
        worst = max(worst, ratio)
    print(line, flush=True)
    return worst


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--loads", nargs="+", choices=list(LOADS), default=list(LOADS))
    parser.add_argument("--seconds", type=float, default=4.0, help="of each measurement")
    parser.add_argument("--ratio", type=float, default=5.0)
    arguments = parser.parse_args()
    raise_descriptor_limit()
    worst = 0.0
    with LocalCluster(nodes=1, workers=1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60.0) as db:
        db.put_many({b"hot": b"0"} | {key.encode(): b"v" * 100 for key in KEYS})
        db.access.add_role("all", write=[b""])
        for user in ("web", "batch"):
            db.access.add_user(user, roles=["all"])
            db.access.set_password_hash(user, hash_password(PASSWORD.encode()))
        for name in arguments.loads:
            with gateway(cluster.url) as port:
                if key := LOADS[name].locked_key:
                    lock(db, cluster.url, key)
                worst = max(worst, measure(port, name, arguments.seconds))
    return EXIT_FINE if worst <= arguments.ratio else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
