"""`python -m ops.bench.scrub`: the latency of small calls during a scrub, relative to that without one.

Three nodes run on this machine. Each round measures one client during a whole scrub, and then for as long without it.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from random import Random

import nokv
from nokv.cli.common.reach import Reach, address_of
from nokv.node.admin import AdminRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.replication.scrub import ScrubReply, ScrubRequest
from nokv.testing import LocalCluster

VALUE = bytes(200)
SLICE_S = 0.25
"""Time between two questions whether the scrub has ended."""
SLICES_MAX = 2400

Latencies = dict[str, list[float]]


def key_of(number: int) -> bytes:
    """A key of the loaded data."""
    return b"user:%010d" % number


def measure_slice(calls: dict[str, Callable[[], object]], latencies_ms: Latencies) -> None:
    """Make the calls in turns for SLICE_S."""
    end = time.perf_counter() + SLICE_S
    while time.perf_counter() < end:
        for name, call in calls.items():
            began = time.perf_counter()
            call()
            latencies_ms.setdefault(name, []).append((time.perf_counter() - began) * 1000)


def begin_scrub(url: str, request_id: int) -> None:
    """Ask all nodes for a scrub."""
    with Reach(url, "") as reach:
        for store in reach.need(timeout_ms=5000).stores:
            request = AdminRequest(address_of(store), Kind.SCRUB, encode_body(ScrubRequest(request_id)))
            reach.admin.request(request, ScrubReply, timeout_ms=5000)


def has_finished(cluster: LocalCluster, request_id: int) -> bool:
    """Whether all workers have finished a scrub."""
    scrubs = [worker.scrub for node in cluster.nodes for worker in cluster.status(node).node.workers]
    assert not any(scrub.differences or scrub.is_damaged for scrub in scrubs if scrub is not None)
    return all(scrub is not None and request_id in scrub.finished for scrub in scrubs)


def figures(latencies_ms: list[float]) -> dict[str, float]:
    """The mean and two percentiles."""
    percentiles = statistics.quantiles(latencies_ms, n=100)
    return {"mean": statistics.fmean(latencies_ms), "p50": percentiles[49], "p99": percentiles[98]}


def main() -> None:
    """Print the latencies and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    rng = Random(1)
    during: Latencies = {}
    without: Latencies = {}
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60) as db:
        db.loader((key_of(number), VALUE) for number in range(arguments.keys)).run()
        calls: dict[str, Callable[[], object]] = {
            "get": lambda: db.get(key_of(rng.randrange(arguments.keys))),
            "put": lambda: db.put(key_of(rng.randrange(arguments.keys)), VALUE),
        }
        for request_id in range(1, arguments.rounds + 1):
            begin_scrub(cluster.url, request_id)
            slices = 0
            while not has_finished(cluster, request_id):
                assert slices < SLICES_MAX, "the scrub does not end"
                measure_slice(calls, during)
                slices += 1
            print(f"scrub {request_id} took {slices * SLICE_S:.1f} s", flush=True)
            for _ in range(slices):
                measure_slice(calls, without)
    for name in calls:
        usual = figures(without[name])
        for figure, ms in figures(during[name]).items():
            print(
                f"{name} {figure}: {usual[figure]:.2f} ms, during a scrub {ms:.2f} ms, ratio {ms / usual[figure]:.2f}"
            )


if __name__ == "__main__":
    main()
