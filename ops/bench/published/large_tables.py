"""The blocks about work on whole tables: moving a table, its files, and the proven size."""

from typing import Final

from ops.bench.published.markdown import Block, number, of_part, of_parts, paragraph, table, with_source
from ops.bench.published.run import Report

MOVEMENTS: Final = {
    "copy": ("copy to a second node", "regions add-peer", "pg_basebackup"),
    "scrub": ("check", "scrub", "pg_amcheck"),
    "backup": ("backup", "backup", "pg_dump"),
    "restore": ("restore", "restore", "pg_restore"),
}
"""For each step, its title and the commands of both systems."""
STEPS: Final = {
    "load": "load",
    "gets": "5,000 gets",
    "pages": "500 pages",
    "watch": "start and resume a watch",
    "continuous": "first base of a continuous backup",
    "count": "count",
    "restart": "kill and restart",
    "join": "a second node joins",
    "scrub": "scrub",
    "backup": "backup",
    "drop": "drop",
}
"""The titles of the steps of the proven size."""


def movement(nokv: Report, postgres: Report) -> str:
    """The costs of moving a table in both systems."""

    def costs(report: Report, step: str) -> tuple[str, str]:
        measured = report["steps"][step]
        return f"{number(measured['cpu_us_per_record'][0], 2)} µs", f"{number(measured['seconds'][0], 2)} s"

    def sizes(report: Report) -> tuple[str, str]:
        return number(report["disk_bytes_per_record"]), number(report["backup_bytes_per_record"], 2)

    rows = [
        (title, f"`{ours}`", *costs(nokv, step), f"`{theirs}`", *costs(postgres, step))
        for step, (title, ours, theirs) in MOVEMENTS.items()
    ]
    header = ("step", "NoKV", "CPU time", "duration", postgres["system"], "CPU time", "duration")
    disk, backup = sizes(nokv)
    text = (
        f"The table has {nokv['options']['records']:,} records of about {nokv['options']['value_bytes']} bytes of "
        f"JSON. A record takes {disk} bytes in NoKV's data file and {backup} in its backup, and "
        f"{' and '.join(sizes(postgres))} bytes with PostgreSQL."
    )
    return f"{table(header, rows)}\n\n{paragraph(text)}"


def table_files(report: Report) -> str:
    """The CPU time of imports and exports, as ratios to the calls that they are made of."""
    ratios = {step: f"{ratio:.2f}" for step, ratio in report["ratios"].items()}
    rows = [
        ("`nokv table import`, to `put_many`", ratios["import_csv"], ratios["import_ndjson"], ""),
        ("`nokv table export`, to `scan`", ratios["export_csv"], ratios["export_ndjson"], ratios["export_stored"]),
    ]
    return table((f"ratio of CPU time, {report['records']:,} records", "CSV", "NDJSON", "without `--app`"), rows)


def proven_size(report: Report) -> str:
    """The steps with one size, each wrong result, and each small call that has failed."""
    ((records, costs),) = report["costs"].items()
    text = f"The table has {int(records):,} records, and the node has {report['workers']} workers."
    if size := report["sizes"].get(records):
        text += f" After the load, its data files have {number(size['file_bytes'] / 1e9, 2)} GB."
    rows = [
        (STEPS[step], number(cost["seconds"]), f"{cost['memory_mib']:,}", number(cost["p99_ms"], 2))
        for step, cost in costs.items()
    ]
    findings = [paragraph(f"**A step has failed:** {_code(finding)}") for finding in report["findings"]]
    steps = table(("step", "s", "MiB", "p99, ms"), rows)
    return "\n\n".join([paragraph(text), steps, *findings, _failed_calls(report["failures"])])


def _failed_calls(failures: list[Report]) -> str:
    """One row for the calls of a step that have the same cause."""
    if not failures:
        return "No small call has failed."
    calls: dict[tuple[str, str], list[str]] = {}
    for one in failures:
        calls.setdefault((one["step"], one["cause"]), []).append(f"{one['call']} at {one['after_s']:,.1f} s")
    rows = [(STEPS.get(step, step), ", ".join(times), _code(cause)) for (step, cause), times in calls.items()]
    header = ("step", "failed calls, and when they began in the step", "cause")
    return f"**Failed small calls: {len(failures):,}.**\n\n{table(header, rows)}"


def _code(message: str) -> str:
    """A message as code that fits into a cell of a table."""
    line = " ".join(message.split()).replace("`", "'").replace("|", "\\|")
    return f"`{line}`"


BLOCKS: Final[dict[str, Block]] = {
    "movement": with_source("movement", of_parts(["movement", "movement-postgres"], movement)),
    "table-files": of_part("table-files", table_files),
    "proven-size": of_part("proven-size", proven_size),
}
"""The blocks by the names in their markers."""
