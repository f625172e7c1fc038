"""The costs of each minute, and the comparison of the last minutes with earlier ones."""

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Final

import psutil
from msgspec import Struct

MIB: Final = 1 << 20
WINDOW_MINUTES: Final = 10
REFERENCE: Final = slice(20, 20 + WINDOW_MINUTES)
"""By then, garbage collection has removed old versions for a while."""
LAST: Final = slice(-WINDOW_MINUTES, None)
MINUTES_MIN: Final = REFERENCE.stop + WINDOW_MINUTES
RATIO_MAX: Final = 1.2
SERVERS: Final = "servers"
"""The sum of the nodes and the gateway."""
CLIENTS: Final = ("client", "celery")


class Minute(Struct, frozen=True):
    """One minute. `delivered` is the share of each load's planned calls that were made."""

    calls: int
    cores: float
    delivered: dict[str, float]
    costs: dict[str, dict[str, float]]
    """By resource, and by kind of process or directory."""

    def describe(self) -> str:
        """One line with all values."""
        delivered = " ".join(f"{name} {share:.0%}" for name, share in self.delivered.items())
        costs = [
            f"{resource}: {' '.join(f'{kind} {value:.1f}' for kind, value in values.items())}"
            for resource, values in self.costs.items()
        ]
        return " | ".join([f"{self.calls} calls ({delivered}), {self.cores:.2f} cores", *costs])


def with_sum(values: Mapping[str, float]) -> dict[str, float]:
    """The values of all kinds, after the sum of the servers."""
    return {SERVERS: sum(value for kind, value in values.items() if kind not in CLIENTS), **values}


def memory_mib(processes: Mapping[str, Sequence[int]]) -> dict[str, float]:
    """The resident memory of each kind of process."""
    return {kind: sum(psutil.Process(pid).memory_info().rss for pid in pids) / MIB for kind, pids in processes.items()}


def disk_mib(data_root: Path) -> dict[str, float]:
    """The allocated space in the data directories of all nodes, by kinds such as "worker/wal"."""
    sizes: Counter[str] = Counter()
    for path in data_root.glob("node-*/**/*"):
        _node, part, *below = path.relative_to(data_root).parts
        kind = f"{part.partition('-')[0]}/{below[0]}" if len(below) > 1 else "other"
        with suppress(FileNotFoundError):  # the node has just removed it
            sizes[kind] += path.stat().st_blocks * 512
    return {kind: size / MIB for kind, size in sorted(sizes.items())}


def ratios_of(minutes: Sequence[Minute]) -> dict[str, dict[str, float]]:
    """The mean costs of the last minutes as ratios to the reference. A run below MINUTES_MIN has no ratios."""
    if len(minutes) < MINUTES_MIN:
        return {}

    def mean(window: slice, resource: str, kind: str) -> float:
        return fmean(minute.costs[resource].get(kind, 0.0) for minute in minutes[window])

    return {
        resource: {
            kind: mean(LAST, resource, kind) / before for kind in kinds if (before := mean(REFERENCE, resource, kind))
        }
        for resource, kinds in minutes[-1].costs.items()
    }


def missed_limits(minutes: Sequence[Minute], delivered_min: float) -> list[str]:
    """One line for each cost that has grown too much, and for each load that was not delivered."""
    missed = [
        f"{resource} has grown to {ratios[SERVERS]:.3f} times that of the reference, more than {RATIO_MAX:g}"
        for resource, ratios in ratios_of(minutes).items()
        if ratios[SERVERS] > RATIO_MAX
    ]
    for when, window in {"reference": minutes[REFERENCE], "last minutes": minutes[LAST]}.items():
        missed += [
            f"{name} made {share:.1%} of its calls in the {when}, less than {delivered_min:.0%}"
            for name in (window[0].delivered if window else ())
            if (share := fmean(minute.delivered[name] for minute in window)) < delivered_min
        ]
    return missed
