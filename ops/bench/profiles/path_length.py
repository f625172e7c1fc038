"""`python -m ops.bench.profiles.path_length [--top N]`: counts the calls of Python functions that an operation of one
client causes in each process of a node. They take most of the CPU time, and unlike times they do not depend on the
machine.

Each repetition of each request is counted separately. Timers add calls to some repetitions, and to more of them on a
busy machine. So the result is the repetition at the lower quartile. Compiled modules are not counted.
"""

import argparse
import json
import os
import tempfile
import time
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

import nokv
from nokv.proto.formats import NEWEST_FORMAT
from nokv.recipes import Queue
from nokv.testing.cluster import LocalCluster
from ops.bench.profiles.call_recorder import sitecustomize as recorder

WARM_UPS: Final = 20
REPETITIONS: Final = 40
SETTINGS: Final = {"raft.tick_ms": 200, "raft.hibernate_ticks": 0}
"""Most requests run between two ticks, even on a busy machine. Hibernation would make the path depend on the time."""
TIMEOUT_S: Final = 60
POLL_S: Final = 0.0002

Operation = Callable[[int], Iterator[None]]
"""Gets the number of the repetition, and yields after each request."""


@dataclass
class Book:
    """The record of the operations."""

    id: int
    isbn: str
    author: str
    year: int
    title: str


def operations(db: nokv.Client) -> dict[str, Operation]:
    """Insert a record with two indexes, read it by its key, and put, take and finish a job."""
    indexes = {"isbn": nokv.Index("isbn", unique=True), "author": nokv.Index("author", "year")}
    books = nokv.Table(db, "books", nokv.Json(Book), key="id", indexes=indexes)
    books.create()
    jobs = Queue(db, b"jobs:", value=nokv.Json(dict))

    def insert(number: int) -> Iterator[None]:
        books.insert(Book(number, f"isbn {number}", f"author {number % 7}", 1900 + number, "title " * 16))
        yield

    def get(number: int) -> Iterator[None]:
        assert books.get(number) is not None
        yield

    def job(number: int) -> Iterator[None]:
        jobs.put({"book": number})
        yield
        taken = jobs.get(timeout=TIMEOUT_S)
        assert taken is not None
        with taken:
            yield
        yield

    return {"insert": insert, "get": get, "job": job}


def measure() -> dict[str, dict[str, Counter[str]]]:
    """Run all operations on a new node. Returns operation -> process -> function -> calls."""
    with tempfile.TemporaryDirectory(prefix="nokv-calls-") as directory:
        cluster = LocalCluster(nodes=1, workers=1, settings=SETTINGS)
        (node,) = cluster.nodes
        paths = filter(None, (str(Path(recorder.__file__).parent), os.environ.get("PYTHONPATH")))
        node.environ |= {"PYTHONPATH": os.pathsep.join(paths), recorder.DIRECTORY_VARIABLE: directory}
        with cluster, nokv.Client(cluster.url, timeout=TIMEOUT_S) as db:
            # A new node is ready a few ticks earlier, and a client would use older requests for a while.
            _wait_until(lambda: cluster.status(node).node.formats.cluster == NEWEST_FORMAT, "has the newest format")
            processes = {kind: node.children(kind)[0] for kind in ("router", "manifest", "worker")}
            return {name: _count(operation, processes, Path(directory)) for name, operation in operations(db).items()}


def _count(operation: Operation, processes: Mapping[str, psutil.Process], directory: Path) -> dict[str, Counter[str]]:
    for number in range(WARM_UPS):
        requests = len(list(operation(number)))
    with _recording(processes, directory) as recorded:
        bounds_ns = [time.monotonic_ns()]
        for number in range(WARM_UPS, WARM_UPS + REPETITIONS):
            for _ in operation(number):
                # A pass continues after its reply, and the rest belongs to this request.
                _wait_until(lambda: all(one.status() == psutil.STATUS_SLEEPING for one in processes.values()), "sleeps")
                bounds_ns.append(time.monotonic_ns())
    return {name: typical_calls(calls, bounds_ns, requests) for name, calls in recorded.items()}


def typical_calls(calls: recorder.Calls, bounds_ns: Sequence[int], requests: int) -> Counter[str]:
    """The calls of an operation with this number of requests. Each request lies between two adjacent bounds."""
    periods = [Counter[str]() for _ in range(len(bounds_ns) + 1)]
    for at_ns, function in calls:
        periods[bisect(bounds_ns, at_ns)][function] += 1
    typical = Counter[str]()
    for request in range(requests):
        repetitions = sorted(periods[1 + request : -1 : requests], key=Counter.total)
        typical += repetitions[len(repetitions) // 4]
    return typical


@contextmanager
def _recording(processes: Mapping[str, psutil.Process], directory: Path) -> Iterator[dict[str, recorder.Calls]]:
    """Record this process and those of the node. The dictionary is filled at the end."""
    recorded: dict[str, recorder.Calls] = {}
    for process in processes.values():
        _switch(process, directory)
    recorder.start()
    try:
        yield recorded
    finally:
        recorded["client"] = recorder.stop()
    recorded |= {name: _switch(process, directory) for name, process in processes.items()}


def _switch(process: psutil.Process, directory: Path) -> recorder.Calls:
    path = directory / str(process.pid)
    path.unlink(missing_ok=True)
    process.send_signal(recorder.SWITCH)
    _wait_until(path.exists, "writes its calls")
    calls: recorder.Calls = json.loads(path.read_text())
    return calls


def _wait_until(holds: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_S} s in vain until the node {what}")
        time.sleep(POLL_S)


def main() -> None:
    """Print the counts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--top", type=int, default=0, metavar="N", help="name the N most called functions of a process")
    top = parser.parse_args().top
    for operation, counted in measure().items():
        print(f"{operation}: " + ", ".join(f"{process} {calls.total()}" for process, calls in counted.items()))
        for process, calls in counted.items():
            for function, count in calls.most_common(top):
                print(f"{count:6}  {process:9} {function}")


if __name__ == "__main__":
    main()
