"""Measures what bulk work costs for each record, in NoKV and in PostgreSQL.

    python -m ops.bench.bulk [--records 100000] [--rounds 3] [--without-postgres]

Times are the CPU time of one blocking client and of all processes of one node or server. The table has a unique index
with scattered values. In NoKV, the index and the records lie in different regions, as in every large table. The later
collection of garbage is not counted. The systems take turns, and the program prints one JSON object with the medians.

    load          `put_many` of 1,000 records at a time        COPY of as many rows
    count         `count()`                                    SELECT count(*)
    delete_range  `delete_range` of plain keys                 DELETE of a range, in a table without the index
    build_index   `create()` with a new index                  CREATE UNIQUE INDEX CONCURRENTLY
    drop          `drop()`                                     DROP TABLE
"""

import argparse
import json
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.cpu_time import children_seconds, cpu_seconds
from ops.bench.comparison.rounds import MissingError
from ops.bench.systems.postgres_cluster import PostgresCluster, find_programs
from ops.bench.systems.postgres_peer import PostgresPeer

BATCH_RECORDS: Final = 1000
CALLS: Final = ("load", "count", "delete_range", "build_index", "drop")


@dataclass
class Order:
    """A record of about 150 bytes."""

    id: int
    number: str
    note: str = "n" * 100


Batches = Sequence[list[Order]]


def batches_of(records: int) -> Batches:
    """The records in the order of their ids."""
    orders = [Order(id_, f"n{id_ * 7919 % 1_000_003}.{id_}") for id_ in range(records)]
    return [orders[first : first + BATCH_RECORDS] for first in range(0, records, BATCH_RECORDS)]


class Costs:
    """The CPU time of each call, in µs for each record."""

    def __init__(self, server_seconds: Callable[[], float], records: int) -> None:
        self._server_seconds = server_seconds
        self._records = records
        self.us: Final[dict[str, float]] = {}

    def measure(self, name: str, call: Callable[[], Any]) -> Any:
        """Make a call, and return its result."""
        before_s = time.process_time() + self._server_seconds()
        result = call()
        self.us[name] = (time.process_time() + self._server_seconds() - before_s) * 1e6 / self._records
        return result


def on_nokv(batches: Batches, records: int) -> dict[str, float]:
    """One round on a new node."""
    with LocalCluster(1, 1, regions=1) as cluster, nokv.Client(cluster.url, timeout=60, txn_timeout=60) as db:
        pids = [process.pid for process in cluster.nodes[0].processes()]
        costs = Costs(lambda: sum(map(cpu_seconds, pids)), records)
        db.cluster.split(b"_table/indexed/r/", b"_table/plain/r/")

        def table(name: str, *, is_indexed: bool) -> nokv.Table[int, Order]:
            indexes: dict[str, nokv.Index[Order]] = {"number": nokv.Index("number", unique=True)} if is_indexed else {}
            return nokv.Table(db, name, nokv.Json(Order), key="id", indexes=indexes)

        def load(into: nokv.Table[int, Order]) -> None:
            into.create()
            for batch in batches:
                into.put_many(batch)
            assert into.get(records - 1)  # waits for the last commit in the background

        indexed = table("indexed", is_indexed=True)
        costs.measure("load", lambda: load(indexed))
        assert costs.measure("count", indexed.count) == records

        db.loader((b"key/%012d" % order.id, order.note.encode()) for batch in batches for order in batch).run()
        assert costs.measure("delete_range", lambda: db.delete_range(prefix=b"key/")) == records

        load(table("plain", is_indexed=False))
        costs.measure("build_index", table("plain", is_indexed=True).create)
        assert costs.measure("drop", indexed.drop)
        return costs.us


def on_postgres(batches: Batches, records: int) -> dict[str, float]:
    """One round on a new server."""
    import psycopg

    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        cluster = PostgresCluster(find_programs(), Path(directory), 1)
        try:
            cluster.start()
            with psycopg.connect(cluster.url, autocommit=True) as db:
                (pid,) = cluster.pids
                costs = Costs(lambda: cpu_seconds(pid) + children_seconds(pid), records)

                def load(table: str, constraint: str = "") -> None:
                    db.execute(f"CREATE TABLE {table} (id bigint PRIMARY KEY, number text {constraint}, note text)")
                    for batch in batches:
                        with db.cursor().copy(f"COPY {table} FROM STDIN") as copy:
                            for order in batch:
                                copy.write_row((order.id, order.number, order.note))

                costs.measure("load", lambda: load("indexed", "UNIQUE"))
                counted = costs.measure("count", lambda: db.execute("SELECT count(*) FROM indexed").fetchall())
                assert counted == [(records,)]

                load("keys")
                deleted = costs.measure("delete_range", lambda: db.execute("DELETE FROM keys WHERE id >= 0").rowcount)
                assert deleted == records

                load("plain")
                costs.measure("build_index", lambda: db.execute("CREATE UNIQUE INDEX CONCURRENTLY ON plain (number)"))
                costs.measure("drop", lambda: db.execute("DROP TABLE indexed"))
                return costs.us
        finally:
            cluster.stop()


def medians(rounds: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """The median cost of each call."""
    return {call: median(costs[call] for costs in rounds) for call in CALLS}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--records", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--without-postgres", action="store_true")
    options = parser.parse_args(arguments)
    if min(options.records, options.rounds) < 1:
        parser.error("--records and --rounds must be at least 1")
    try:
        about = "" if options.without_postgres else PostgresPeer().about()
    except MissingError as error:
        parser.error(str(error))

    systems = {"nokv": on_nokv} if options.without_postgres else {"nokv": on_nokv, "postgres": on_postgres}
    batches = batches_of(options.records)
    rounds = [{name: run(batches, options.records) for name, run in systems.items()} for _ in range(options.rounds)]
    cpu_us = {name: medians([costs[name] for costs in rounds]) for name in systems}
    print(json.dumps({"rounds": options.rounds, "records": options.records, "about": about, "cpu_us": cpu_us}))


if __name__ == "__main__":
    main()
