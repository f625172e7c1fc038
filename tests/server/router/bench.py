"""Measures the CPU cost of the router, for the dispatcher alone and with real sockets:
`python -m tests.server.router.bench`.

The benchmark with real sockets starts a router process, echo workers and one process that sends requests. On a machine
with few cores they compete for CPU time. So compare the router's CPU time, which is printed for its main thread and in
total.
"""

import multiprocessing
import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.synchronize import Event
from pathlib import Path

import psutil
import zmq

from nokv.config import link_path, to_json
from nokv.proto.frame import Kind, encode, split
from tests.server.router.rig import LinkEnd, Socket, node_config
from tests.server.router.wire import dispatcher, get, peer_hello, raft, routing, routing_message

REGIONS, BODY, SECONDS = 64, b"x" * 150, 3.0


def best_us(work: Callable[[], object], repeat: int = 300) -> float:
    """The shortest duration of many runs, in microseconds. Other processes may have delayed the slower runs."""
    best = float("inf")
    for _ in range(repeat):
        began = time.perf_counter()
        work()
        best = min(best, time.perf_counter() - began)
    return best * 1e6


def micro(workers: int = 4) -> None:
    d = dispatcher(routing({i + 1: i % workers for i in range(REGIONS)}))
    spread = b"".join(get(i, i % REGIONS + 1, BODY) for i in range(64))
    one_run = b"".join(get(i, workers * (i % 8) + 1, BODY) for i in range(64))
    peers = peer_hello() + b"".join(raft(i % REGIONS + 1, BODY) for i in range(64))
    ok = encode(Kind.OK, 1, 1, BODY)
    many = [b"w0", *(part for i in range(64) for part in (b"C\0" + bytes((i,)), ok))]

    def requests(message: bytes, count: int) -> Callable[[], object]:
        def work() -> None:
            for _ in range(count):
                d.from_client(b"\0abcd", message)
            d.take_links(0)

        return work

    def from_peers() -> None:
        d.from_peer(peers)
        d.take_links(0)

    def replies() -> None:
        d.from_link(many)
        d.take_replies(0)

    cases: list[tuple[str, Callable[[], object], int]] = [
        ("one request a message", requests(get(1, 1, BODY), 64), 64),
        ("64 requests a message, one worker", requests(one_run, 1), 64),
        ("64 requests a message, four workers", requests(spread, 1), 64),
        ("64 Raft frames a message, four workers", from_peers, 64),
        ("replies to 64 clients", replies, 64),
    ]
    for name, work, frames in cases:
        print(f"dispatch  {name:42} {best_us(work) / frames:6.2f} us a frame")


def serve(path: str, index: int, stop: Event) -> None:
    """Run an echo worker. The process with index -1 plays the manifest, which sends the routing table."""
    name = b"m" if index < 0 else b"w%d" % index
    link = LinkEnd(path, name, waiting_max=1024)
    workers = int(os.environ["BENCH_WORKERS"])
    push = routing_message(routing({i + 1: i % workers for i in range(REGIONS)}))[1:]
    while not stop.is_set():
        link.links.reconnect()
        if index < 0:
            link.send(push)
        out: list[bytes] = []
        while len(out) < 256 and select.select([link.fd], [], [], 0 if out else 0.2)[0]:
            for parts in link.receive(256):
                for address, frames in zip(parts[::2], parts[1::2], strict=False):
                    if address[:1] == b"C":
                        out += (address, frames.replace(b"NK\1" + bytes((Kind.KV_GET,)), b"NK\1" + bytes((Kind.OK,))))
        if out:
            link.send(out)
    link.close()


def load(address: str, clients: int, batch: int, began: Event, results: multiprocessing.Queue[float]) -> None:
    """Send requests from many clients. Each client waits for the replies to one message with `batch` requests before
    it sends the next one."""
    context, poller = zmq.Context[Socket](), zmq.Poller()
    sockets = [context.socket(zmq.DEALER) for _ in range(clients)]
    for socket in sockets:
        socket.connect(f"tcp://{address}")
        poller.register(socket, zmq.POLLIN)
    messages = [b"".join(get(i, (i + k) % REGIONS + 1, BODY) for i in range(batch)) for k in range(REGIONS)]
    for at, socket in enumerate(sockets):
        socket.send(messages[at % REGIONS])
    waiting = dict.fromkeys(sockets, batch)
    began.set()
    done, end = 0, time.monotonic() + SECONDS
    while time.monotonic() < end:
        for socket, _events in poller.poll(1000):
            answers = sum(1 for _ in split(socket.recv()))
            done += answers
            waiting[socket] -= answers
            if not waiting[socket]:
                waiting[socket] = batch
                socket.send(messages[done % REGIONS])
    results.put(done / SECONDS)
    context.destroy(linger=0)


def live(workers: int, clients: int, batch: int) -> None:
    os.environ["BENCH_WORKERS"] = str(workers)
    with tempfile.TemporaryDirectory(prefix="nokv-bench-", dir="/tmp") as run_dir:
        config = node_config(run_dir)
        path = Path(run_dir) / "effective.json"
        path.write_bytes(to_json(config))
        router = subprocess.Popen(
            [sys.executable, "-m", "nokv.router", "--config", str(path)], stderr=subprocess.DEVNULL
        )
        stop, began = multiprocessing.Event(), multiprocessing.Event()
        results: multiprocessing.Queue[float] = multiprocessing.Queue()
        link = link_path(config)
        processes = [multiprocessing.Process(target=serve, args=(link, i, stop)) for i in range(-1, workers)]
        for process in processes:
            process.start()
        time.sleep(1)  # wait until all clients are connected and the router has its routing table
        loader = multiprocessing.Process(target=load, args=(config.listen.client, clients, batch, began, results))
        loader.start()
        began.wait()
        watched = psutil.Process(router.pid)
        before, main_before = cpu_s(watched)
        time.sleep(SECONDS - 0.5)
        after, main_after = cpu_s(watched)
        rate = results.get()
        served = rate * (SECONDS - 0.5) / 1e6
        shape = f"{workers} workers, {clients:3} clients x {batch:2} requests a message"
        main_us, all_us = (main_after - main_before) / served, (after - before) / served
        print(f"live      {shape}: {rate:8,.0f}/s, router {main_us:6.2f} us a request, {all_us:6.2f} with I/O")
        stop.set()
        router.terminate()
        for ending in (*processes, loader):
            ending.join()
        router.wait()


def cpu_s(process: psutil.Process) -> tuple[float, float]:
    """CPU seconds that a process has used so far, in total and in its main thread."""
    times = {thread.id: thread.user_time + thread.system_time for thread in process.threads()}
    return sum(times.values()), times[process.pid]


if __name__ == "__main__":
    micro()
    for shape in ((1, 1, 1), (2, 16, 1), (2, 64, 1), (2, 16, 8), (2, 4, 64)):
        live(*shape)
