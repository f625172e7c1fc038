"""The comparison with the last release and with the oldest supported Python: their installation, and the table."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec

from ops.bench.comparison.results import ratio
from ops.bench.comparison.rounds import MissingError, Sample
from ops.bench.published.markdown import Block, failed_calls, number, of_part, table
from ops.bench.published.run import ROOT, Report
from ops.bench.published.tables import SINGLE_KEYS
from ops.cluster_tests.program import Skipped
from ops.cluster_tests.upgrade.rolling import LAST_RELEASE, extract

OLDEST_PYTHON: Final = "3.11"
NEWEST_PYTHON: Final = "3.14"
RELEASE: Final = Path("build/published/last-release")
ENVIRONMENT: Final = Path("build/published/oldest-python")
"""RELEASE and ENVIRONMENT are relative to the checkout, because the command is published."""


def release_of(checkout: Path) -> str:
    """The release that a checkout has or prepares, such as "0.7"."""
    paths = [checkout / "nokv" / name for name in ("version.py", "__init__.py")]  # the second until 0.8
    source = next(filter(Path.exists, paths)).read_text(encoding="utf-8")
    return str(re.findall(r'^__version__ = "(\d+\.\d+)', source, re.MULTILINE)[0])


def has_version(python: str, version: str) -> bool:
    """Whether an interpreter exists and has a version such as "3.11"."""
    if shutil.which(python) is None:
        return False
    printed = subprocess.run([python, "--version"], capture_output=True, text=True, check=False).stdout
    return printed.startswith(f"Python {version}.")


def install(oldest_python: str) -> str:
    """Install both other versions, and return the arguments of `compare_versions` that name them.

    Raises:
        MissingError: an interpreter has the wrong version, or an installation has failed.
    """
    if not has_version(oldest_python, OLDEST_PYTHON):
        raise MissingError(f"{oldest_python} is not Python {OLDEST_PYTHON}: name it with --oldest-python")
    if not has_version(sys.executable, NEWEST_PYTHON):
        raise MissingError(f"this is not Python {NEWEST_PYTHON}: remove .venv, and set PYTHON=python{NEWEST_PYTHON}")
    shutil.rmtree(ROOT / RELEASE, ignore_errors=True)
    (ROOT / RELEASE).mkdir(parents=True)
    pip = [ROOT / ENVIRONMENT / "bin" / "python", "-m", "pip", "--quiet", "--disable-pip-version-check"]
    try:
        extract(LAST_RELEASE, ROOT / RELEASE)
        subprocess.run([oldest_python, "-m", "venv", "--clear", ROOT / ENVIRONMENT], check=True)
        subprocess.run([*pip, "install", "--editable", ROOT], check=True)
    except (Skipped, subprocess.CalledProcessError) as error:
        raise MissingError(f"the other versions cannot be installed: {error}") from None
    return f"nokv=. NoKV-{release_of(ROOT / RELEASE)}={RELEASE} Python-{OLDEST_PYTHON}={ENVIRONMENT}"


def gains(report: Report) -> str:
    """The rates of all versions, and the ratios of this checkout to each other version."""
    samples = msgspec.convert(report["samples"], dict[str, dict[str, list[Sample]]])
    others = sorted({name for of_case in samples.values() for name in of_case} - {"nokv"})
    header = ["per second", "this release"]
    for name in others:
        title = name.replace("-", " ")
        header += [title, f"ratio to {title}"]
    rows = []
    for case in report["cases"]:
        medians = report["medians"][case["name"]]
        rounds = samples[case["name"]]
        row = [_title(case), number(medians["nokv"]["per_s"])]
        for name in others:
            gain = ratio(rounds["nokv"], rounds[name], lambda sample: sample.per_s)
            row += [number(medians[name]["per_s"]), f"{gain:.2f}"]
        rows.append(row)
    return f"{table(header, rows)}\n\n{failed_calls(report)}"


def _title(case: Report) -> str:
    if case["name"] in SINGLE_KEYS:
        return f"single keys: {SINGLE_KEYS[case['name']]}"
    return f"application: {case['workload']}, {'blocking' if case['blocking'] else 'asyncio'}"


BLOCKS: Final[dict[str, Block]] = {"versions": of_part("versions", gains)}
"""The blocks by the names in their markers."""
