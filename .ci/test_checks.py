"""The checks of continuous integration besides the tests: lint, types, and compatibility with the last release. The
checks are written as tests, so that they run in parallel with the other tests and appear in the same summary. The
longest come first, so that each begins at once in a process of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.client.package.imports import client_imports

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
RELEASED = ROOT.parent / "shared" / "compat"
"""Larger checks than those of tests/released, which compare a checkout with the releases. They are optional, and not
part of the repository."""
NEEDS_RELEASED = pytest.mark.skipif(
    not RELEASED.is_dir(), reason=f"there is no directory {RELEASED}; tests/released checks the same promises"
)


def check(*command: str | Path) -> None:
    """Run a command in the project. The command must exit with 0."""
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@NEEDS_RELEASED
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("released")
@pytest.mark.parametrize("program", ["program.sh", "open_data.sh"])
def test_programs_and_data_of_the_last_release_work(program: str) -> None:
    check(RELEASED / program, ROOT)


@NEEDS_RELEASED
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("released")
def test_the_released_interface_is_still_complete() -> None:
    check(sys.executable, RELEASED / "surface.py", ROOT, "--compare", RELEASED / "surface.json")


@pytest.mark.parametrize(
    "command",
    ["mypy", "mypy --platform darwin --cache-dir .mypy_cache/darwin -p nokv", "ruff check .", "ruff format --check ."],
)
def test_the_sources_pass_lint_and_type_checks(command: str) -> None:
    check(sys.executable, "-m", *command.split())


def test_the_client_and_its_command_pass_the_type_checks_of_windows() -> None:
    """Modules that only a type checker reaches, such as LocalCluster, need Linux, so their errors are not reported."""
    options = "--platform=win32", "--follow-imports=silent", "--no-warn-unreachable", "--cache-dir=.mypy_cache/win32"
    check(sys.executable, "-m", "mypy", *options, *client_imports(), "ops/windows/app.py", "ops/windows/checks.py")
