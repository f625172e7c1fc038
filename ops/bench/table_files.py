"""Measures what `nokv table import` and `nokv table export` cost beyond the calls that they are made of.

    python -m ops.bench.table_files [--records 1000000] [--rounds 1]

The table is that of `ops.bench.bulk`. Each step is a new process, and its cost is the CPU time of this process and of
one node, in µs for each record. Each load gets a new node. The program prints one JSON object with the medians, their
ratios, and the peak memory of each step.

    put_many                     1,000 records at a time; making the records is not counted
    scan                         a loop over all records
    import_csv, import_ndjson    compared with put_many
    export_csv, export_ndjson    with --app, compared with scan
    export_stored                NDJSON without --app, compared with scan
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds

ROOT: Final = Path(__file__).parents[2]
STORE: Final = """
import nokv
from ops.bench.bulk import Order, batches_of

indexes = {"number": nokv.Index("number", unique=True)}
orders = nokv.Table(nokv.Client(timeout=60, txn_timeout=60), "indexed", nokv.Json(Order), key="id", indexes=indexes)
"""
PUT_MANY: Final = """
import sys, time, store

began = time.process_time()
batches = store.batches_of(int(sys.argv[1]))
print(time.process_time() - began)
for batch in batches:
    store.orders.put_many(batch)
"""
SCAN: Final = "import store\nfor _ in store.orders.scan(): pass"
TABLE: Final = ("-m", "nokv.cli.data", "table")
APP: Final = ("--app", "store:orders")
BASELINES: Final = {"import": "put_many", "export": "scan"}


class Cost(NamedTuple):
    """The CPU time and the peak memory of a step."""

    seconds: float
    mebibytes: float


class Node:
    """Runs programs in `directory` against a node with the empty table."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self._pids = [process.pid for process in cluster.nodes[0].processes()]
        self._directory = directory
        self._environment = os.environ | {"NOKV_URL": cluster.url, "PYTHONPATH": str(ROOT)}

    def run(self, *arguments: str) -> Cost:
        """Run Python. A program may print a number of seconds that do not count."""
        before_s = sum(map(cpu_seconds, self._pids))
        command = [sys.executable, *arguments]
        with subprocess.Popen(command, cwd=self._directory, env=self._environment, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            uncounted_s = float(process.stdout.read() or 0)
            _pid, status, usage = os.wait4(process.pid, 0)
        if status:
            raise RuntimeError(f"{command} has failed")
        node_s = sum(map(cpu_seconds, self._pids)) - before_s
        return Cost(usage.ru_utime + usage.ru_stime - uncounted_s + node_s, usage.ru_maxrss / 1024)


@contextmanager
def new_node(directory: Path) -> Iterator[Node]:
    """A node on which the index and the records lie in different regions."""
    with LocalCluster(1, 1, regions=1) as cluster:
        with nokv.Client(cluster.url) as db:
            db.cluster.split(b"_table/indexed/r/")
        node = Node(cluster, directory)
        node.run("-c", "import store; store.orders.create()")
        yield node


def one_round(records: int, directory: Path) -> dict[str, Cost]:
    """The cost of each step."""
    costs = {}
    with new_node(directory) as node:
        costs["put_many"] = node.run("-c", PUT_MANY, str(records))
        node.run("-c", SCAN)  # the first read also resolves the last commits
        costs["scan"] = node.run("-c", SCAN)
        costs["export_stored"] = node.run(*TABLE, "export", "indexed", "stored.ndjson")
        for form in ("ndjson", "csv"):
            costs[f"export_{form}"] = node.run(*TABLE, "export", "indexed", f"orders.{form}", *APP)
    for form in ("ndjson", "csv"):
        with new_node(directory) as node:
            costs[f"import_{form}"] = node.run(*TABLE, "import", f"orders.{form}", *APP)
            node.run("-c", f"import store; assert store.orders.count() == {records}")
    return costs


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args(arguments)

    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "store.py").write_text(STORE)
        rounds = [one_round(options.records, Path(directory)) for _ in range(options.rounds)]

    us = {step: median(costs[step].seconds for costs in rounds) * 1e6 / options.records for step in rounds[0]}
    ratios = {step: us[step] / us[base] for step in us if (base := BASELINES.get(step.partition("_")[0]))}
    results = {
        "records": options.records,
        "rounds": options.rounds,
        "us_per_record": {step: round(cost, 1) for step, cost in us.items()},
        "ratios": {step: round(ratio, 2) for step, ratio in ratios.items()},
        "peak_mib": {step: round(max(costs[step].mebibytes for costs in rounds)) for step in ratios},
    }
    print(json.dumps(results))


if __name__ == "__main__":
    main()
