"""Measures how the throughput of a table grows while the schedulers spread it over the workers of a node.

    python -m ops.bench.scaling.schedulers [--seconds 180] [--load owned]

The method is that of ops.bench.scaling.workers. The table begins in one region. Afterwards, the same load runs on a
table with manual cuts. The program prints one JSON object, and exits with 1 if the schedulers end far below these.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from statistics import mean

from ops.bench.scaling.workers import FACTORS_MIN, OF_MANUAL_MIN, WARM_UP_S, WINDOW_S, under_load


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether the limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--load", choices=list(FACTORS_MIN), default="owned")
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--share", type=float, default=0.06, help="of a core for each worker; below 1 it needs root")
    parser.add_argument("--seconds", type=float, default=180, help="that the schedulers get")
    options = parser.parse_args(arguments)
    windows = range(1, max(1, round(options.seconds / WINDOW_S)) + 1)

    with under_load(options.load, options.workers, options.share, automatic=True) as measure:
        periods = [measure(WINDOW_S) for _ in windows]
    with under_load(options.load, options.workers, options.share) as measure:
        manual = measure(WINDOW_S)

    last_per_s = mean(period.per_s for period in periods[-2:])
    of_manual = last_per_s / manual.per_s
    missed = [f"the schedulers reach only {of_manual:.2f} of manual cuts"] if of_manual < OF_MANUAL_MIN else []
    report = {
        "workers": options.workers,
        "share": options.share,
        "after_s": [WARM_UP_S + WINDOW_S * window for window in windows],
        "per_s": [period.per_s for period in periods],
        "regions": periods[-1].regions,
        "last_per_s": last_per_s,
        "manual_per_s": manual.per_s,
        "of_manual": of_manual,
    }
    print(json.dumps({**report, "passed": not missed, "missed": missed}))
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
