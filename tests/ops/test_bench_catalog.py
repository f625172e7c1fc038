"""`./run bench --list` has every benchmark, and released names of benchmarks still work."""

from importlib.util import find_spec
from pathlib import Path

from ops.bench.catalog import BENCHMARKS
from ops.cluster_tests.__main__ import PROGRAMS

ROOT = Path(__file__).parents[2]
ENTRIES = [entry.split() for questions in BENCHMARKS.values() for entry in questions]
BEHIND_RUN = {
    *(f"ops.bench.comparison.compare_{other}" for other in ("django", "etcd", "postgres", "versions")),
    "ops.bench.published.measure",
    "tests.server.raft.bench",
}
NO_BENCHMARKS = {
    "ops.bench.catalog",
    "ops.bench.published.render",
    "ops.bench.systems.python_clients",
    "ops.bench.systems.version_process",
}


def test_the_list_has_every_program_and_only_existing_ones() -> None:
    paths = [*ROOT.glob("ops/bench/**/*.py"), *ROOT.glob("tests/**/bench.py")]
    programs = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__")
        for path in paths
        if '__name__ == "__main__"' in path.read_text()
    }
    listed = {words[0] for words in ENTRIES} - {"./run"}

    assert programs - listed == BEHIND_RUN | NO_BENCHMARKS
    assert [module for module in listed if find_spec(module) is None] == []
    assert {words[1] for words in ENTRIES if words[0] == "ops.cluster_tests"} <= PROGRAMS.keys()
