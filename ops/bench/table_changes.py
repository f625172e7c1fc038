"""Measures `plan`, the first `create` and `migrate` of a release, compared with a scan and a `put_many` of the table.

    python -m ops.bench.table_changes [--records 200000] [--rounds 3] [FORM...]

The table has two indexes and lies on one node. Times are the CPU time of the client and the node together. The exit
code is 1 if a limit is missed.

    declared      a reversible migration of a field without an index, with `changes`
    undeclared    the same without `changes`
    indexed       a migration with `changes` that has no downgrade, and changes the field of a unique index
"""

import argparse
import json
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any, Final

import psutil

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds

PLAN_TO_SCAN_MAX: Final = 5.0
MIGRATE_TO_PUT_MAX: Final = 3.0
INDEXES: Final[dict[str, nokv.Index[Any]]] = {
    "email": nokv.Index("email", unique=True),
    "state": nokv.Index("state", "id"),
}


@dataclass
class Order:
    """The record of both releases. A migration changes the unit of `price`."""

    id: int
    email: str
    state: str
    price: int
    note: str = "n" * 100


def _to_cents(order: dict[str, Any]) -> None:
    order["price"] *= 100


def _to_euros(order: dict[str, Any]) -> None:
    order["price"] //= 100


FORMS: Final = {
    "declared": nokv.Migration(_to_cents, _to_euros, changes=("price",)),
    "undeclared": nokv.Migration(_to_cents, _to_euros),
    "indexed": nokv.Migration(lambda order: order.update(email=order["email"].lower()), changes=("email",)),
}


def one_round(migration: nokv.Migration, records: int) -> dict[str, float]:
    """The CPU time of each call on a new node, in µs for each record."""
    with LocalCluster(1, 1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60, txn_timeout=60) as db:
        node = psutil.Process(cluster.status(cluster.nodes[0]).node.workers[0].pid).parent()
        assert node is not None
        pids = [child.pid for child in node.children()]
        old = nokv.Table[int, Order](db, "t", nokv.Json(Order), key="id", indexes=INDEXES)
        new = nokv.Table[int, Order](db, "t", nokv.Json(Order), key="id", indexes=INDEXES, migrations={2: migration})

        def put_all() -> None:
            for first in range(0, records, 1000):
                ids = range(first, min(records, first + 1000))
                old.put_many(Order(id_, f"User{id_ * 7919 % 1_000_003}@example.com", f"s{id_ % 5}", 7) for id_ in ids)

        def cost_us(call: Callable[[], object]) -> float:
            before_s = time.process_time() + sum(map(cpu_seconds, pids))
            call()
            return (time.process_time() + sum(map(cpu_seconds, pids)) - before_s) * 1e6 / records

        old.create()
        create = partial(new.create, require_unique=False)  # the form `indexed` changes the field of a unique index
        calls = {"put_many": put_all, "scan": old.scan().all, "plan": new.plan, "create": create}
        costs = {name: cost_us(call) for name, call in (calls | {"migrate": new.migrate}).items()}
        assert new.check().ok
        return costs


def main(arguments: Sequence[str] | None = None) -> bool:
    """Run the command. Returns whether a limit was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("forms", nargs="*", metavar="FORM", help="default: all")
    parser.add_argument("--records", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="end with one report of all results")
    options = parser.parse_args(arguments)
    if unknown := set(options.forms) - FORMS.keys():
        parser.error(f"unknown forms: {', '.join(sorted(unknown))}; choose from {', '.join(FORMS)}")
    results = []
    is_missed = False
    for form in options.forms or FORMS:
        rounds = [one_round(FORMS[form], options.records) for _ in range(options.rounds)]
        cpu_us = {name: median(one[name] for one in rounds) for name in rounds[0]}
        costs = ", ".join(f"{name} {cost:.1f}" for name, cost in cpu_us.items())
        plan = median(one["plan"] / one["scan"] for one in rounds)
        migrate = median(one["migrate"] / one["put_many"] for one in rounds)
        print(f"{form}: µs per record: {costs}")
        print(f"  plan / scan {plan:.1f} (limit {PLAN_TO_SCAN_MAX:g})", end=", ")
        print(f"migrate / put_many {migrate:.1f} (limit {MIGRATE_TO_PUT_MAX:g})", flush=True)
        is_missed |= plan > PLAN_TO_SCAN_MAX or migrate > MIGRATE_TO_PUT_MAX
        results.append({"form": form, "cpu_us": cpu_us, "ratios": {"plan": plan, "migrate": migrate}})
    if options.json:
        print(json.dumps({"rounds": options.rounds, "results": results, "passed": not is_missed}))
    return is_missed


if __name__ == "__main__":
    sys.exit(main())
