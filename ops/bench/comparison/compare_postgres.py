"""`./run bench --compare postgres`: compares the calls of an application on NoKV and on PostgreSQL, on this machine.

    get      read a record by its primary key
    find     read a record by a unique index
    page     read 20 records by a second index
    insert   insert a record into a table with these two indexes
    update   read a record and write it back, in a transaction
    order    in a serializable transaction, read a user, take an item from the stock and insert an order
    job      add a job to a queue, take a job and finish it
    lock     acquire and release a lock that is free

A case is named after the call, the clients and the nodes: "find-8b-1n" has 8 blocking processes and one node, and
"find-8c-3n" has 8 processes with 8 asyncio tasks each and three nodes. With three nodes, PostgreSQL has two standbys
and waits for one. Both systems have default settings, sync every commit, and are measured in interleaved rounds.
With "-8r", the tables of NoKV are cut into eight fixed regions, and with "-4w" these are spread over four workers.

The columns "rate", "p50" and "CPU" are medians of the ratios to PostgreSQL in the same round. CPU time is that of one
call, summed over the clients and all processes of all nodes. The client of PostgreSQL is plain psycopg. --orm adds
the system "sqlalchemy", which makes the same calls through SQLAlchemy's ORM; ratios and limits still refer to psycopg.

Needs PostgreSQL's server programs (apt install postgresql), and the libraries of the extra `bench`.
"""

import argparse
import sys
from collections.abc import Sequence
from typing import Final

from nokv.runtime.exit_codes import EXIT_USAGE
from ops.bench.comparison import command, results
from ops.bench.comparison.cases import APPLICATION_CATALOG, Case, Layout
from ops.bench.comparison.options import add_options, finish
from ops.bench.comparison.rounds import MissingError, Samples
from ops.bench.systems.nokv_peer import NokvPeer, add_versions, chosen_versions
from ops.bench.systems.postgres_peer import OrmPeer, PostgresPeer

RATE_RATIO_MIN: Final = {
    "get": 0.45,
    "find": 0.35,
    "page": 0.25,
    "insert": 0.27,
    "update": 0.22,
    "order": 0.33,
    "job": 0.25,
    "lock": 0.25,
}
"""The limits for blocking processes: the ratios to PostgreSQL that follow from the round trips which a call needs."""
SHARDED_RATE_RATIO_MIN: Final = {"find": 0.2, "page": 0.15, "insert": 0.13, "update": 0.14, "order": 0.17}
"""The same for eight regions on one node with one worker."""
SPREAD_CPU_RATIO_MAX: Final = {"find": 2.0, "insert": 2.2}
"""The limits for the CPU time of the workers: eight regions on four workers, as a ratio to one region."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the comparison. Exit code 0; 3 if a call failed or a limit is missed; 2 if a program is missing."""
    options = parse(arguments)
    try:
        postgres = PostgresPeer()
        orms = [OrmPeer()] if options.orm else []
    except MissingError as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_USAGE
    samples = command.measure([postgres, *map(NokvPeer, options.versions), *orms], options)
    limited = without(samples, [orm.name for orm in orms])
    missed = low_rates(options.cases, limited) + high_costs(limited)
    about = ", and with ".join(peer.about() for peer in (postgres, *orms))
    return command.report("nokv.compare-postgres.v1", options, samples, postgres.name, about, missed)


def without(samples: Samples, names: Sequence[str]) -> Samples:
    """The samples of all other systems."""
    return {case: {name: of[name] for name in of if name not in names} for case, of in samples.items()}


def low_rates(cases: Sequence[Case], samples: Samples) -> list[str]:
    """One line for each rate that is below its limit."""
    return [
        f"{case.name}: {name} has {ratios.rate:.3f} times the rate of PostgreSQL, less than {limit:g}"
        for case in cases
        if case.blocking and (limit := _rate_limits(case.layout).get(case.workload))
        for name, ratios in results.compare(case, samples, PostgresPeer.name).items()
        if ratios.rate < limit
    ]


def _rate_limits(layout: Layout) -> dict[str, float]:
    if layout.regions == 1:
        return RATE_RATIO_MIN
    return SHARDED_RATE_RATIO_MIN if layout.nodes == layout.workers == 1 else {}


def high_costs(samples: Samples) -> list[str]:
    """One line for each call that costs four workers too much, if it was also measured with one region."""
    found = []
    for call, limit in SPREAD_CPU_RATIO_MAX.items():
        one, spread = samples.get(f"{call}-8b-1n", {}), samples.get(case := f"{call}-8b-1n-8r-4w", {})
        for name in sorted((one.keys() & spread.keys()) - {PostgresPeer.name}):
            ratio = results.median(spread[name]).cpu_us["worker"] / results.median(one[name]).cpu_us["worker"]
            if ratio > limit:
                found.append(
                    f"{case}: {name} has {ratio:.2f} times the workers' CPU time of one region, above {limit:g}"
                )
    return found


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """The options of a command line."""
    parser = argparse.ArgumentParser(
        prog="./run bench --compare postgres", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_versions(parser)
    parser.add_argument("--orm", action="store_true", help="also measure PostgreSQL through SQLAlchemy's ORM")
    add_options(parser, APPLICATION_CATALOG)
    options = finish(parser, parser.parse_args(arguments), APPLICATION_CATALOG)
    others = [PostgresPeer.name, OrmPeer.name] if options.orm else [PostgresPeer.name]
    options.versions = chosen_versions(parser, options, others=others)
    return options


if __name__ == "__main__":
    sys.exit(main())
