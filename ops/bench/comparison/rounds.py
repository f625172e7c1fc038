"""Measures several systems in interleaved rounds, so that changes in the speed of the machine concern all of them.

In a round, all systems run at the same time, and each case is measured on one after the other, while the others are
idle. The order changes with each round. Every round starts with new clusters, since the places of leaders matter. The
data of each cluster are checked after its last case.
"""

import shutil
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from ops.bench.comparison.cases import Case, Layout
from ops.bench.comparison.cpu_time import CpuTime


class Load(Struct, frozen=True):
    """What the clients report of one measurement. `count` and `per_s` count keys if a request has many."""

    count: int
    per_s: float
    p50_ms: float
    p99_ms: float
    errors: int


class Sample(Struct, frozen=True):
    """One measurement. Times are milliseconds."""

    per_s: float
    """Requests; for requests with many keys, keys."""
    p50_ms: float
    p99_ms: float
    errors: int
    """Failed requests and wrong answers."""
    cpu_us: dict[str, float]
    """Microseconds of CPU time for each request or key, by kind of process."""
    thread_us: dict[str, float] = {}
    """The same for the busiest thread of each name in the nodes."""


def sample_of(load: Load, meter: CpuTime) -> Sample:
    """The sample of a load that ran while `meter` measured."""
    cpu_us, thread_us = (
        {name: round(seconds * 1e6 / max(1, load.count), 2) for name, seconds in times.items()}
        for times in (meter.seconds, meter.busiest)
    )
    return Sample(load.per_s, load.p50_ms, load.p99_ms, load.errors, cpu_us, thread_us)


class Period(Struct, frozen=True):
    """How long each measurement takes."""

    seconds: float
    warmup_s: float


class MissingError(Exception):
    """A program or library that a peer needs is not installed. The message says how to install it."""


class Peer(Protocol):
    """A system that is compared with others."""

    @property
    def name(self) -> str:
        """Its name in the results."""
        ...

    def has(self, case: Case) -> bool:
        """Whether it can be measured in this case."""
        ...

    def start(self, layout: Layout, folder: Path) -> object:
        """Start a new cluster with its data in `folder`, and fill it."""
        ...

    def measure(self, case: Case, period: Period, seed: int) -> Sample:
        """Measure one case."""
        ...

    def check(self, layout: Layout) -> None:
        """Raise RuntimeError if the data of the cluster are damaged."""
        ...

    def stop(self) -> None:
        """Stop the cluster, if it runs."""
        ...


Samples = dict[str, dict[str, list[Sample]]]
"""The samples of all rounds, by the names of case and peer."""


def measure_rounds(
    peers: Sequence[Peer],
    cases: Sequence[Case],
    *,
    rounds: int,
    period: Period,
    folder: Path,
    log: Callable[[str], None],
) -> Samples:
    """Measure all cases on all peers in each round. The data are below `folder` until the end of a round.

    After an interrupt (Ctrl+C), the samples are those of the rounds that are complete.

    Raises:
        KeyboardInterrupt: no round is complete.
    """
    samples: Samples = {case.name: {peer.name: [] for peer in peers if peer.has(case)} for case in cases}
    for number in range(rounds):
        try:
            found = _measure_round(peers if number % 2 == 0 else peers[::-1], cases, period, folder, number + 1, log)
        except KeyboardInterrupt:
            if number == 0:
                raise
            log(f"interrupted after {number} of {rounds} rounds")
            break
        for (case, peer), sample in found.items():
            samples[case][peer].append(sample)
        log(f"round {number + 1} of {rounds} done")
    return samples


def _measure_round(
    peers: Sequence[Peer], cases: Sequence[Case], period: Period, folder: Path, seed: int, log: Callable[[str], None]
) -> dict[tuple[str, str], Sample]:
    """The samples of one round, by the names of case and peer."""
    found = {}
    for layout in sorted({case.layout for case in cases}):
        with ExitStack() as running:
            for peer in peers:
                data = Path(tempfile.mkdtemp(prefix=f".bench-{peer.name}-", dir=folder))
                running.callback(shutil.rmtree, data, ignore_errors=True)
                running.callback(peer.stop)
                peer.start(layout, data)
            for case in (case for case in cases if case.layout == layout):
                for peer in peers:
                    if peer.has(case):
                        sample = found[case.name, peer.name] = peer.measure(case, period, seed)
                        log(f"{case.name:<14} {peer.name:<15} {sample.per_s:9,.0f} per s, {sample.errors} errors")
            for peer in peers:
                peer.check(layout)
    return found
