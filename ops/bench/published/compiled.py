"""The comparison of pure and compiled modules with PostgreSQL and etcd: the build, and the tables."""

import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Final

from ops.bench.comparison.rounds import MissingError
from ops.bench.published.markdown import Block, failures, of_part, rate, rate_ratio, table
from ops.bench.published.run import ROOT, Report

BUILD: Final = Path("build/published/compiled")
"""It is relative to the checkout, because the command is published."""


def install() -> str:
    """Compile a copy of the package, and return its path. Raises MissingError."""
    shutil.rmtree(ROOT / BUILD, ignore_errors=True)
    shutil.copytree(ROOT / "nokv", ROOT / BUILD / "nokv")
    try:
        subprocess.run([sys.executable, "-m", "ops.wheel.compiler", BUILD], cwd=ROOT, check=True)
    except subprocess.CalledProcessError as error:
        raise MissingError(f"the modules cannot be compiled: {error}") from None
    return str(BUILD)


def rates(other_title: str, report: Report) -> str:
    """The throughput of the compiled modules. Other blocks have that of pure Python and of the other system."""
    rows = [
        (_title(case), rate(report, case["name"], "compiled"), rate_ratio(report, case["name"], "compiled", "nokv"))
        for case in report["cases"]
    ]
    header = ("compiled", f"per second (ratio to {other_title})", "ratio to pure Python")
    return f"{table(header, rows)}\n\n{failures(report)}"


def _title(case: Report) -> str:
    regions = case["layout"]["regions"]
    title = f"{case['workload']}, {'blocking' if case['blocking'] else 'asyncio'}"
    return title if regions == 1 else f"{title}, {regions} regions"


BLOCKS: Final[dict[str, Block]] = {
    "compiled-postgres": of_part("compiled-postgres", partial(rates, "PostgreSQL")),
    "compiled-etcd": of_part("compiled-etcd", partial(rates, "etcd")),
}
"""The blocks by the names in their markers."""
