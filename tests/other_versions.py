"""Runs a part of the tests with other versions than those in .venv. `./run soak` runs each variant once.

    python -m tests.other_versions PYTHON   this interpreter, with the newest dependencies
    python -m tests.other_versions oldest   the oldest dependencies that pyproject.toml allows

Further arguments replace the choice of tests. If there is no package index, the exit code is SKIPPED.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from ops.cluster_tests.program import SKIPPED

ROOT = Path(__file__).parents[1]
INSTALL_S_MAX = 300
TEST_TOOLS = (
    "pytest",
    "pytest-xdist",
    "pytest-timeout",
    "pytest-asyncio",
    "hypothesis",
    "packaging",
    "redis",
    "pydantic",
)
TESTS = (
    "tests/client/connections",
    "tests/client/package/test_other_systems.py",
    "tests/client/spaces",
    "tests/client/conformance",
    "tests/client/test_cli.py",
    "tests/cli/top",
    "tests/server/storage/test_compaction.py",
    "tests/server/storage/test_engine_contract.py",
    "tests/server/storage/test_lmdb_engine.py",
    "tests/server/status/server/test_api.py",
)
"""Tests that use each dependency, signals, forks and real nodes."""


def oldest(requirement: str) -> str:
    """A requirement with its lower bound as the only version."""
    parsed = Requirement(requirement)
    (bound,) = (one.version for one in parsed.specifier if one.operator == ">=")
    return f"{parsed.name}=={bound}" + (f"; {parsed.marker}" if parsed.marker else "")


def installed_pythons() -> list[Path]:
    """The interpreters in PATH and those of pyenv, and $PYTHON."""
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    directories = [*map(Path, os.get_exec_path()), *sorted(pyenv.glob("versions/*/bin"))]
    found = [path for directory in directories for path in sorted(directory.glob("python3.[0-9][0-9]"))]
    return [Path(chosen), *found] if (chosen := os.environ.get("PYTHON")) else found


def other_pythons(candidates: Iterable[Path]) -> list[Path]:
    """One interpreter for each supported version besides the running one, the newest first."""
    code = "import ensurepip, sys; print(*sys.version_info[:3])"
    by_version: dict[tuple[int, ...], Path] = {}
    for python in filter(shutil.which, candidates):
        done = subprocess.run([python, "-c", code], capture_output=True, text=True, check=False)
        if done.returncode == 0:
            by_version.setdefault(tuple(map(int, done.stdout.split())), python)
    supported = SpecifierSet(project()["requires-python"])
    versions = sorted(by_version.keys() - {sys.version_info[:3]}, reverse=True)
    return [by_version[version] for version in versions if ".".join(map(str, version)) in supported]


def project() -> dict:
    """The table `project` of pyproject.toml."""
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def skip(reason: str) -> int:
    print(reason)
    return SKIPPED


def run(python: str, dependencies: list[str], tests: Iterable[str]) -> int:
    """Install NoKV with these dependencies into a temporary environment, and run the tests there."""
    with tempfile.TemporaryDirectory(prefix="nokv-versions-") as folder:
        subprocess.run([python, "-m", "venv", folder], check=True)
        inner = f"{folder}/bin/python"
        install = [inner, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--prefer-binary"]
        try:
            # The test tools do not depend on NoKV, so a failure to install them is no fault of NoKV.
            tools = subprocess.run([*install, "--retries=2", *TEST_TOOLS], timeout=INSTALL_S_MAX, check=False)
            if tools.returncode:
                return skip("the test tools cannot be installed from a package index")
            product = subprocess.run([*install, "--editable", ROOT, *dependencies], timeout=INSTALL_S_MAX, check=False)
        except subprocess.TimeoutExpired:
            return skip(f"the packages were not installed within {INSTALL_S_MAX} s")
        if product.returncode:
            return product.returncode
        options = ("-q", "-p", "no:cacheprovider", "--hypothesis-seed=0", "-m", "not soak")
        return subprocess.run([inner, "-m", "pytest", *options, *tests], cwd=ROOT, check=False).returncode


def main(variant: str = "", *tests: str) -> int:
    """Run the command line."""
    if variant == "oldest":
        if sys.version_info >= (3, 13):
            return skip("some of the oldest dependencies have no wheels for Python 3.13 and later")
        return run(sys.executable, [oldest(one) for one in project()["dependencies"]], tests or TESTS)
    if shutil.which(variant):
        return run(variant, [], tests or TESTS)
    sys.exit(__doc__)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
