"""Medians and ratios of the samples of a comparison, and their table."""

import argparse
import os
import platform
import statistics
import subprocess
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct, structs

from nokv.cli.common.output import table
from ops.bench.comparison.cases import Case
from ops.bench.comparison.cpu_time import CLIENT
from ops.bench.comparison.rounds import Sample, Samples

KINDS: Final = (CLIENT, "router", "worker", "manifest", "etcd", "postgres")
"""Kinds of processes with a column of their own in tables."""


class Ratios(Struct, frozen=True):
    """Medians of the ratios of two systems in the same rounds."""

    rate: float
    p50: float
    cpu: float


def median(samples: Sequence[Sample]) -> Sample:
    """The median of each result, and the sum of the errors."""
    threads = sorted({name for sample in samples for name in sample.thread_us})
    return Sample(
        statistics.median(sample.per_s for sample in samples),
        statistics.median(sample.p50_ms for sample in samples),
        statistics.median(sample.p99_ms for sample in samples),
        sum(sample.errors for sample in samples),
        {kind: statistics.median(sample.cpu_us[kind] for sample in samples) for kind in samples[0].cpu_us},
        {name: statistics.median(sample.thread_us.get(name, 0.0) for sample in samples) for name in threads},
    )


def cpu_us(sample: Sample) -> float:
    """The CPU time of a request, summed over all processes."""
    return sum(sample.cpu_us.values())


def busiest_thread(sample: Sample) -> tuple[str, float]:
    """The name of the busiest thread of the nodes, and its CPU time for a request."""
    return max(sample.thread_us.items(), key=lambda thread: thread[1], default=("", 0.0))


def ratio(samples: Iterable[Sample], others: Iterable[Sample], figure: Callable[[Sample], float]) -> float:
    """The median of the ratios of a result in the same rounds, `samples` to `others`."""
    pairs = zip(samples, others, strict=True)
    return statistics.median(figure(one) / max(figure(other), 1e-9) for one, other in pairs)


def rounds(samples: Samples) -> int:
    """The number of rounds."""
    return max(len(found) for of_case in samples.values() for found in of_case.values())


def errors(samples: Samples) -> int:
    """The number of failed requests and wrong answers."""
    return sum(sample.errors for of_case in samples.values() for found in of_case.values() for sample in found)


def compare(case: Case, samples: Samples, base: str) -> dict[str, Ratios]:
    """The ratios of each system to `base` in one case.

    If `base` has not run this case, its results in the similar case `case.counterpart` are used.
    """
    of_base = samples[case.name].get(base) or samples.get(case.counterpart, {}).get(base)
    if not of_base:
        return {}
    return {
        name: Ratios(
            ratio(found, of_base, lambda sample: sample.per_s),
            ratio(found, of_base, lambda sample: sample.p50_ms),
            ratio(found, of_base, cpu_us),
        )
        for name, found in samples[case.name].items()
        if name != base
    }


def document(options: argparse.Namespace, samples: Samples, base: str) -> dict[str, object]:
    """A JSON object with every round, all medians, and the ratios to `base`."""
    return {
        "host": host(options.dir),
        "rounds": rounds(samples),
        "seconds": options.seconds,
        "warmup_s": options.warmup,
        "cases": options.cases,
        "samples": samples,
        "medians": {case: {name: median(found) for name, found in of.items()} for case, of in samples.items()},
        "base": base,
        "ratios": {case.name: compare(case, samples, base) for case in options.cases},
    }


def render(options: argparse.Namespace, samples: Samples, base: str) -> str:
    """A table of all medians, with the ratios to `base`."""
    kinds = [kind for kind in KINDS if any(kind in found[0].cpu_us for of in samples.values() for found in of.values())]
    rows = []
    for case in options.cases:
        ratios = compare(case, samples, base)
        for name, found in samples[case.name].items():
            middle = median(found)
            cpu = middle.cpu_us
            figures = (middle.per_s, middle.p50_ms, middle.p99_ms, cpu_us(middle))
            rest = sum(value for kind, value in cpu.items() if kind not in kinds)
            thread, thread_us = busiest_thread(middle)
            compared = [f"{value:.2f} x" for value in structs.astuple(ratios[name])] if name in ratios else [""] * 3
            rows.append(
                (
                    case.name,
                    name,
                    *(f"{figure:,.{digits}f}" for figure, digits in zip(figures, (0, 2, 2, 1), strict=True)),
                    *(f"{cpu[kind]:.1f}" if kind in cpu else "" for kind in kinds),
                    f"{rest:.1f}",
                    *compared,
                    f"{thread_us:.1f} {thread}",
                    middle.errors or "",
                )
            )
    columns = ("per s", "p50 ms", "p99 ms", "CPU us", *kinds, "other", "rate", "p50", "CPU", "busiest thread us")
    names = ("case", "system", *columns, "errors")
    nodes = " and ".join(map(str, sorted({case.layout.nodes for case in options.cases})))
    title = f"nodes: {nodes}, median of {rounds(samples)} rounds x {options.seconds:g} s"
    return f"{title}, ratios to {base}   {host(options.dir)}\n{table(names, rows)}"


def file_system(directory: Path) -> str:
    """The type of the file system that contains `directory`."""
    found = subprocess.run(["df", "--output=fstype", str(directory)], capture_output=True, text=True, check=False)
    return found.stdout.split()[-1] if found.returncode == 0 else "unknown"


def host(folder: Path) -> str:
    """The machine of a comparison with its data below `folder`."""
    machine = f"{os.cpu_count()} cpus, {platform.release()}, {file_system(folder)}, python {platform.python_version()}"
    return f"host: {machine}, load {os.getloadavg()[0]:.2f}"
