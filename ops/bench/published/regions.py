"""The blocks about application calls on tables in several regions."""

from typing import Final

from ops.bench.comparison.cases import TABLE_CALLS
from ops.bench.published.application import cpu_time, per_second, throughput
from ops.bench.published.markdown import Block, number, of_part, table
from ops.bench.published.run import Report

LAYOUTS: Final = {"1n-8r": "one node, 8 regions", "3n-8r": "three nodes, 8 regions"}


def rates(report: Report) -> str:
    """The calls per second in each layout."""
    rows = [
        (name, *(throughput(report, f"{call}-8b-{layout}", "nokv") for call in TABLE_CALLS))
        for layout, name in LAYOUTS.items()
    ]
    return table((per_second(report), *TABLE_CALLS), rows)


def calls(report: Report) -> str:
    """The rates, the CPU time of all processes, and that of the workers."""
    times = [
        (name, *(cpu_time(report, f"{call}-8b-{layout}", "nokv") for call in TABLE_CALLS))
        for layout, name in LAYOUTS.items()
    ]

    def of_workers(call: str, layout: str) -> str:
        if f"{call}-8b-{layout}" not in report["medians"]:
            return ""
        cpu_us = _cpu_us(report, call, layout)
        return f"{number(cpu_us)} ({cpu_us / _cpu_us(report, call, '1n'):.2f})"

    layouts = {"1n": "1 region", "1n-8r": "8 regions on one worker", "1n-8r-4w": "8 regions on four workers"}
    workers = [(name, *(of_workers(call, layout) for call in TABLE_CALLS)) for layout, name in layouts.items()]
    return "\n\n".join(
        [
            rates(report),
            table(("CPU µs, clients + nodes", *TABLE_CALLS), times),
            table(("CPU µs of the workers of one node (ratio to 1 region)", *TABLE_CALLS), workers),
        ]
    )


def _cpu_us(report: Report, call: str, layout: str) -> float:
    return float(report["medians"][f"{call}-8b-{layout}"]["nokv"]["cpu_us"]["worker"])


BLOCKS: Final[dict[str, Block]] = {
    "application-regions": of_part("application-1", calls),
}
"""The blocks by the names in their markers."""
