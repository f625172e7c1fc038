"""Runs a part of the tests with other versions than those in .venv. `./run soak` runs both variants once.

    python -m tests.other_versions newest   the newest Python of this machine, with the newest dependencies
    python -m tests.other_versions oldest   the oldest dependencies that pyproject.toml allows

Further arguments replace the choice of tests. `newest` looks for python3.N in PATH, and considers $PYTHON, too.
If there is no newer Python than that of .venv, or no package index, the exit code is SKIPPED.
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


def newest_python(candidates: Iterable[str]) -> str | None:
    """The newest of these interpreters that works, if it is newer than the running one."""
    best, best_minor = None, sys.version_info.minor
    for python in filter(None, map(shutil.which, candidates)):
        code = "import ensurepip, sys; print(sys.version_info.minor)"
        done = subprocess.run([python, "-c", code], capture_output=True, text=True, check=False)
        if done.returncode == 0 and int(done.stdout) > best_minor:
            best, best_minor = python, int(done.stdout)
    return best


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
        dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
        if sys.version_info >= (3, 13):
            return skip("some of the oldest dependencies have no wheels for Python 3.13 and later")
        return run(sys.executable, [oldest(one) for one in dependencies], tests or TESTS)
    if variant == "newest":
        names = [f"python3.{minor}" for minor in range(sys.version_info.minor + 1, 30)]
        python = newest_python([os.environ.get("PYTHON", ""), *names])
        if python is None:
            return skip(f"no Python newer than 3.{sys.version_info.minor} is in PATH or in $PYTHON")
        return run(python, [], tests or TESTS)
    sys.exit(__doc__)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
