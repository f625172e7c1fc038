"""The cases that the comparisons measure: a workload, the clients that send it, and the regions of the cluster.

A case has 64 requests in flight in total, which asyncio tasks send. A blocking process has one request in flight, and
so have the cases that measure the latency of a single client and those whose requests have 1,000 keys each.
"""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

from msgspec import Struct

IN_FLIGHT: Final = 64
BATCH_KEYS: Final = 1000


class Layout(Struct, frozen=True, order=True):
    """The initial regions of a cluster, the workers of each of its nodes, and the data."""

    regions: int
    workers: int
    value_bytes: int = 128
    keys: int = 10_000
    nodes: int = 3
    application: bool = False
    """The data are the tables of the application calls, with `keys` users, instead of plain keys."""


class Case(Struct, frozen=True):
    """One case. `processes` are those of the clients."""

    name: str
    workload: str
    processes: int
    layout: Layout
    in_flight: int = IN_FLIGHT
    reads: float = 0.5
    """The share of gets in the workload "mixed"."""
    batch: int = 1
    """Keys of each request."""
    counterpart: str = ""
    """The case in whose place other systems are measured; empty: this one."""
    blocking: bool = False
    """Each process makes one call at a time with a blocking client."""

    @property
    def is_single(self) -> bool:
        """Whether all requests are puts of one key, or all are gets of one key."""
        return self.workload in ("put", "get") and not self.layout.application


class Catalog(Struct, frozen=True):
    """The cases that a comparison offers."""

    usual: tuple[Case, ...]
    quick: tuple[str, ...]
    """The patterns of a short run."""
    by_name: tuple[Case, ...] = ()
    """Cases that are only measured if their full names are given."""


LAYOUTS: Final = (Layout(1, 1), Layout(8, 2))
"""A cluster with one region has default settings, so it may split the region. More regions stay as they are."""
BATCH_LAYOUT: Final = Layout(8, 2, value_bytes=100)
PROCESSES: Final = (1, 8)
BLOCKING_PROCESSES: Final = (1, 16)


def _cases() -> tuple[Case, ...]:
    found = []
    for layout in LAYOUTS:
        for processes in PROCESSES:
            place = f"{processes}c-{layout.regions}r"
            found += [Case(f"{workload}-{place}", workload, processes, layout) for workload in ("put", "get")]
            for name, reads, counterpart in (("mixed", 0.5, "put"), ("mixed95", 0.95, "get")):
                other = f"{counterpart}-{place}"
                found.append(Case(f"{name}-{place}", "mixed", processes, layout, reads=reads, counterpart=other))
            if layout.regions > 1:
                found.append(Case(f"txn-{place}", "txn", processes, layout))
        found += [
            Case(f"{workload}-{count}b-{layout.regions}r", workload, count, layout, in_flight=count, blocking=True)
            for count in BLOCKING_PROCESSES
            for workload in ("put", "get")
        ]
    found += [Case(f"{workload}-latency", workload, 1, LAYOUTS[0], in_flight=1) for workload in ("put", "get")]
    for workload in ("scan", "get-many", "put-many"):
        found.append(Case(workload, workload, 1, BATCH_LAYOUT, in_flight=1, batch=BATCH_KEYS))
    return tuple(found)


CASES: Final = _cases()
"""Named after the workload, the number of asyncio (c) or blocking (b) processes, and the number of regions (r)."""
LARGE: Final = (
    Case("put-8c-1000r", "put", 8, Layout(1000, 2)),
    Case("put-100k-keys", "put", 8, Layout(8, 2, keys=100_000)),
    Case("put-10m-keys", "put", 8, Layout(8, 2, keys=10_000_000)),
)
"""Cases that take minutes to prepare."""
APPLICATION_CALLS: Final = ("get", "find", "page", "insert", "update", "order", "job", "lock")
APPLICATION: Final = tuple(
    Case(f"{call}-8{kind}-{nodes}n", call, 8, Layout(1, 1, 100, 20_000, nodes, True), in_flight, blocking=kind == "b")
    for nodes in (1, 3)
    for call in APPLICATION_CALLS
    for kind, in_flight in (("b", 8), ("c", IN_FLIGHT))
)
"""Named after the call, the number of blocking (b) or asyncio (c) processes, and the number of nodes (n)."""
TABLE_CALLS: Final = APPLICATION_CALLS[:6]
SPREAD_CALLS: Final = ("find", "insert")
SHARDED: Final = tuple(
    Case(f"{call}-8b-{nodes}n-8r{suffix}", call, 8, Layout(8, workers, 100, 20_000, nodes, True), 8, blocking=True)
    for nodes, workers, suffix, calls in ((1, 1, "", TABLE_CALLS), (1, 4, "-4w", SPREAD_CALLS), (3, 1, "", TABLE_CALLS))
    for call in calls
)
"""The tables are cut into eight regions (r) of equal size, which are spread evenly over the workers (w)."""

CATALOG: Final = Catalog(
    CASES, ("put-8c-1r", "get-8c-1r", "put-1b-1r", "put-16b-1r", "get-16b-1r"), (*LARGE, *APPLICATION, *SHARDED)
)
APPLICATION_CATALOG: Final = Catalog((*APPLICATION, *SHARDED), ("*-8b-1n",))


def choose(patterns: Sequence[str], catalog: Catalog = CATALOG) -> tuple[Case, ...]:
    """The cases that match any of `patterns`, such as "put-*", in the order of the catalog.

    Raises:
        ValueError: a pattern matches no case.
    """
    offered = (*catalog.usual, *catalog.by_name)
    found = [
        [
            case
            for case in offered
            if case.name == pattern or (case in catalog.usual and fnmatchcase(case.name, pattern))
        ]
        for pattern in patterns
    ]
    if not all(found):
        names = ", ".join(case.name for case in offered)
        raise ValueError(f"no case is called {patterns[found.index([])]!r}; there are: {names}")
    return tuple(case for case in offered if any(case in matching for matching in found))
