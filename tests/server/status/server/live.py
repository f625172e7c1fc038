"""A real cluster with status pages, and conditions that tests wait for."""

import json
import time
from collections.abc import Callable, Iterable
from typing import Any
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from nokv.testing.local_node import LocalNode

GENEROUS_S = 30.0
"""Long enough for a machine that is several times overloaded."""


def fetch(node: LocalNode, path: str, *, timeout_s: float = 5.0) -> bytes:
    """The body of the reply to a GET."""
    with urlopen(f"http://{node.http_addr}{path}", timeout=timeout_s) as answer:
        body: bytes = answer.read()
        return body


def document(node: LocalNode, name: str) -> Any:
    """A document of the API."""
    return json.loads(fetch(node, f"/api/v1/{name}"))


def metrics(node: LocalNode) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    """All samples of the metrics by name and labels."""
    text = fetch(node, "/metrics").decode()
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def total(samples: dict[tuple[str, frozenset[tuple[str, str]]], float], name: str, **labels: str) -> float:
    """The sum of the samples of a metric with these labels."""
    wanted = set(labels.items())
    return sum(value for (found, has), value in samples.items() if found == name and wanted <= has)


def settle(nodes: Iterable[LocalNode]) -> None:
    """Wait until the pages include everything that was done before this call.

    A page can be one status and one update behind. So each process must be seen with two new statuses, which show more
    CPU time: the second one was written after the first one was read.
    """
    nodes = list(nodes)

    def reports() -> dict[tuple[int, frozenset[tuple[str, str]]], float]:
        return {
            (at, labels): value
            for at, node in enumerate(nodes)
            for (name, labels), value in metrics(node).items()
            if name == "nokv_process_cpu_seconds_total"
        }

    seen = reports()
    news = dict.fromkeys(seen, 0)

    def all_reported_twice() -> bool:
        for process, used in reports().items():
            if used != seen.get(process):
                seen[process] = used
                news[process] = news.get(process, 0) + 1
        return min(news.values()) >= 2

    wait_for("two reports of every process", all_reported_twice)


def wait_for(what: str, condition: Callable[[], bool], timeout_s: float = GENEROUS_S) -> float:
    """Wait for a condition and return the seconds it took. Connection errors mean that it does not hold yet."""
    began = time.monotonic()
    while True:
        try:
            if condition():
                return time.monotonic() - began
        except OSError:
            pass
        assert time.monotonic() - began < timeout_s, f"{what}: not within {timeout_s:g} s"
        time.sleep(0.05)
