"""The blocks about the calls of an application, which are compared with PostgreSQL, and the README's table."""

from typing import Final

from ops.bench.comparison.cases import APPLICATION_CALLS
from ops.bench.published.markdown import (
    Block,
    failures,
    number,
    of_part,
    of_parts,
    paragraph,
    rate,
    rate_ratio,
    rounds,
    table,
)
from ops.bench.published.run import Report

POSTGRES: Final = "postgres"
ORM: Final = "sqlalchemy"
SYSTEMS: Final = {"nokv": "NoKV", POSTGRES: "PostgreSQL"}
SYSTEMS_WITH_ORM: Final = {"nokv": "NoKV", POSTGRES: "psycopg", ORM: "ORM"}
CLIENTS: Final = {"8b": "blocking", "8c": "asyncio"}
SUMMARY_CALLS: Final = {
    "get": "read by key",
    "find": "read by index",
    "page": "read a page of 20 records",
    "insert": "insert",
    "update": "read, then update",
    "job": "add, take and finish a job",
}


def calls(report: Report) -> str:
    """The rates and the CPU time of all calls with one number of nodes."""
    systems = SYSTEMS_WITH_ORM if _has_orm(report) else SYSTEMS
    columns = [(f"{clients}-{_nodes(report)}n", system) for clients in CLIENTS for system in systems]
    titles = [f"{clients}: {system}" for clients in CLIENTS.values() for system in systems.values()]
    rates, times = (
        [
            (call, *(cell(report, f"{call}-{suffix}", system) for suffix, system in columns))
            for call in APPLICATION_CALLS
        ]
        for cell in (throughput, cpu_time)
    )
    tables = table((per_second(report), *titles), rates), table(("CPU µs, clients + nodes", *titles), times)
    return "\n\n".join([*tables, failures(report)])


def throughput(report: Report, case: str, system: str) -> str:
    """The calls per second. NoKV also has its ratio to plain psycopg, and then that to the ORM if it was measured."""
    text = rate(report, case, system)
    if system != "nokv" or not _has_orm(report):
        return text
    return f"{text.removesuffix(')')}; {rate_ratio(report, case, system, ORM)})"


def per_second(report: Report) -> str:
    """The title of a table of `throughput`."""
    others = "PostgreSQL with psycopg; with an ORM" if _has_orm(report) else "PostgreSQL"
    return f"calls per second (ratio to {others})"


def _has_orm(report: Report) -> bool:
    return any(ORM in of_case for of_case in report["medians"].values())


def summary(one_node: Report, three_nodes: Report) -> str:
    """For the README: the throughput of the main calls, with titles that need no further page."""
    columns = {
        "1 node, asyncio": (one_node, "8c-1n"),
        "1 node, blocking": (one_node, "8b-1n"),
        "3 nodes, asyncio": (three_nodes, "8c-3n"),
        "3 nodes, blocking": (three_nodes, "8b-3n"),
        "3 nodes, blocking, data in 8 shards": (one_node, "8b-3n-8r"),
    }

    def cell(report: Report, case: str) -> str:
        return throughput(report, case, "nokv") if case in report["medians"] else "not measured"

    rows = [
        (title, *(cell(report, f"{call}-{suffix}") for report, suffix in columns.values()))
        for call, title in SUMMARY_CALLS.items()
    ]
    text = f"Medians of {rounds(one_node)}, compared with {one_node['about']}. Above 1, NoKV is faster."
    return f"{table((per_second(one_node), *columns), rows)}\n\n{paragraph(text)}"


def _nodes(report: Report) -> int:
    return int(report["cases"][0]["layout"]["nodes"])


def cpu_time(report: Report, case: str, system: str) -> str:
    """The CPU time of a call in the clients and in the nodes."""
    cpu_us = report["medians"][case][system]["cpu_us"]
    return f"{number(cpu_us['client'])} + {number(sum(cpu_us.values()) - cpu_us['client'])}"


BLOCKS: Final[dict[str, Block]] = {
    "application-1": of_part("application-1", calls),
    "application-3": of_part("application-3", calls),
    "regions-summary": of_parts(["application-1", "application-3"], summary),
}
"""The blocks by the names in their markers."""
