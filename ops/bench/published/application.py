"""The blocks about the calls of an application, which are compared with PostgreSQL."""

from typing import Final

from ops.bench.comparison.cases import APPLICATION_CALLS
from ops.bench.published.markdown import Block, failures, number, of_part, rate, table
from ops.bench.published.run import Report

POSTGRES: Final = "postgres"
SYSTEMS: Final = {"nokv": "NoKV", POSTGRES: "PostgreSQL"}
CLIENTS: Final = {"8b": "blocking", "8c": "asyncio"}


def calls(report: Report) -> str:
    """The rates and the CPU time of all calls with one number of nodes."""
    columns = [(f"{clients}-{_nodes(report)}n", system) for clients in CLIENTS for system in SYSTEMS]
    titles = [f"{clients}: {system}" for clients in CLIENTS.values() for system in SYSTEMS.values()]
    rates, times = (
        [
            (call, *(cell(report, f"{call}-{suffix}", system) for suffix, system in columns))
            for call in APPLICATION_CALLS
        ]
        for cell in (rate, cpu_time)
    )
    tables = table(("per second", *titles), rates), table(("CPU µs, clients + nodes", *titles), times)
    return "\n\n".join([*tables, failures(report)])


def _nodes(report: Report) -> int:
    return int(report["cases"][0]["layout"]["nodes"])


def cpu_time(report: Report, case: str, system: str) -> str:
    """The CPU time of a call in the clients and in the nodes."""
    cpu_us = report["medians"][case][system]["cpu_us"]
    return f"{number(cpu_us['client'])} + {number(sum(cpu_us.values()) - cpu_us['client'])}"


BLOCKS: Final[dict[str, Block]] = {
    "application-1": of_part("application-1", calls),
    "application-3": of_part("application-3", calls),
}
"""The blocks by the names in their markers."""
