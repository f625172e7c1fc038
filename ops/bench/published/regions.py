"""The blocks about application calls on tables in several regions."""

from math import ceil
from typing import Final

from ops.bench.comparison.cases import SPREAD_CALLS, TABLE_CALLS
from ops.bench.published.application import cpu_time
from ops.bench.published.markdown import Block, number, of_parts, paragraph, rate, table
from ops.bench.published.run import Report
from ops.bench.published.sizing import CPU_SHARE, NODES, about

LAYOUTS: Final = {"1n": "one node, 1 region", "1n-8r": "one node, 8 regions", "3n-8r": "three nodes, 8 regions"}
SUMMARY: Final = {"get": "read by key", "find": "read by index", "insert": "insert", "update": "read, then update"}
EXAMPLE_PER_S: Final = {"get": 5000, "find": 5000, "page": 1000, "insert": 1000, "update": 500, "order": 500}


def summary(report: Report) -> str:
    """For the README: the rates of table calls, with titles that need no further page."""
    cases = {"8c-1n": f"{LAYOUTS['1n']}, 8 processes x 8 tasks"}
    cases |= {f"8b-{layout}": f"{name}, 8 blocking processes" for layout, name in LAYOUTS.items()}
    rows = [(name, *(rate(report, f"{call}-{case}", "nokv") for call in SUMMARY)) for case, name in cases.items()]
    return table(("records of a table, compared with PostgreSQL", *SUMMARY.values()), rows)


def rates(report: Report) -> str:
    """The calls per second in each layout."""
    rows = [
        (name, *(rate(report, f"{call}-8b-{layout}", "nokv") for call in TABLE_CALLS))
        for layout, name in LAYOUTS.items()
    ]
    return table(("per second (ratio to PostgreSQL)", *TABLE_CALLS), rows)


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


def example(report: Report) -> str:
    """The cores for an application whose tables have several regions."""
    factor = max(1.0, *(_cpu_us(report, call, "1n-8r-4w") / _cpu_us(report, call, "1n-8r") for call in SPREAD_CALLS))
    cores = {
        call: [per_s * _cpu_us(report, call, "3n-8r", kind) * factor / 1e6 for kind in ("worker", "router")]
        for call, per_s in EXAMPLE_PER_S.items()
    }
    sums = [sum(column) for column in zip(*cores.values(), strict=True)]
    rows = [
        *((f"{call}, {EXAMPLE_PER_S[call]:,} per second", *map(about, used)) for call, used in cores.items()),
        ("the cluster uses", *map(about, sums)),
        ("each node needs", *(ceil(used / (NODES - 1) / CPU_SHARE) for used in sums)),
    ]
    task = (
        f"Blocking processes make these calls on {NODES} nodes. The CPU times of three nodes with eight regions are "
        f"multiplied by {factor:.2f}, the largest measured increase from one worker to four. After the loss of a node, "
        f"the others should use at most {CPU_SHARE * 100:.0f} % of their cores."
    )
    return f"{paragraph(task)}\n\n{table(('calculated', 'cores of workers', 'cores of routers'), rows)}"


def _cpu_us(report: Report, call: str, layout: str, kind: str = "worker") -> float:
    return float(report["medians"][f"{call}-8b-{layout}"]["nokv"]["cpu_us"][kind])


BLOCKS: Final[dict[str, Block]] = {
    "regions-summary": of_parts(["application-1"], summary),
    "application-regions": of_parts(["application-1"], calls),
    "sizing-tables": of_parts(["application-1"], example),
}
"""The blocks by the names in their markers."""
