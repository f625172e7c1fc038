"""`./run bench --list` has every benchmark, and released names of benchmarks still work."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from ops.bench.catalog import BENCHMARKS
from ops.cluster_tests.__main__ import PROGRAMS

ROOT = Path(__file__).parents[2]
ENTRIES = [entry.split() for questions in BENCHMARKS.values() for entry in questions]
BEHIND_RUN = {
    *(f"ops.bench.comparison.compare_{other}" for other in ("etcd", "postgres", "versions")),
    "ops.bench.published.measure",
    "tests.server.raft.bench",
}
NO_BENCHMARKS = {
    "ops.bench.catalog",
    "ops.bench.published.render",
    "ops.bench.scaling",
    "ops.bench.systems.python_clients",
    "ops.bench.systems.version_process",
}
LINKS = sorted(path.stem for path in ROOT.glob("ops/bench/*.py") if path.is_symlink())


def test_the_list_has_every_program_and_only_existing_ones() -> None:
    paths = [*ROOT.glob("ops/bench/**/*.py"), *ROOT.glob("tests/**/bench.py")]
    programs = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__")
        for path in paths
        if not path.is_symlink() and '__name__ == "__main__"' in path.read_text()
    }
    listed = {words[0] for words in ENTRIES} - {"./run"}

    assert programs - listed == BEHIND_RUN | NO_BENCHMARKS
    assert [module for module in listed if find_spec(module) is None] == []
    assert {words[1] for words in ENTRIES if words[0] == "ops.cluster_tests"} <= PROGRAMS.keys()


@pytest.mark.slow
def test_the_link_with_the_name_of_a_package_runs_its_program() -> None:
    command = [sys.executable, "-m", "ops.bench.scaling", "--help"]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 0 and "--own-clients" in done.stdout


def test_every_link_leads_to_a_program() -> None:
    assert [name for name in LINKS if '"__main__"' not in (ROOT / f"ops/bench/{name}.py").read_text()] == []
