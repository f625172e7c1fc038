"""Adds the data set and the list of public names of a release to tests/released.

The release's own package writes both, so that they never follow a mistake of the current code.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

from nokv.testing.ports import PortLease
from ops.cluster_tests.program import Skipped
from ops.cluster_tests.upgrade.rolling import extract

HERE: Final = Path(__file__).resolve().parent
FIRST_WITH_NAMES: Final = (0, 7)
"""The names of this release include those of the earlier releases."""


def check_out(commit: str, root: Path) -> Path:
    """Write the files of a commit into a new directory, with the current `tests.released` instead of its tests."""
    root.mkdir()
    extract(commit, root, ".")
    shutil.rmtree(root / "tests")
    shutil.copytree(HERE, root / "tests" / "released")
    (root / "tests" / "__init__.py").touch()
    return root


def run_with(root: Path, module: str, *arguments: object) -> str:
    """Run a module of `tests.released` with the release in a directory. Returns its output."""
    command = [sys.executable, "-m", f"tests.released.{module}", *map(str, arguments)]
    environment = {"PYTHONPATH": str(root)}  # also for the nodes, and without the caller's NOKV_ variables
    return subprocess.run(command, cwd=root, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


def version_of(root: Path) -> str:
    """The version of a release, such as "0.7"."""
    paths = root / "nokv/version.py", root / "nokv/__init__.py"  # the second until 0.8
    return re.findall(r'__version__ = "(\d+\.\d+)', next(filter(Path.exists, paths)).read_text())[0]


def newest_format(root: Path) -> int:
    """The data format of a new cluster of a release. 0.1 has no module for formats."""
    path = root / "nokv/proto/formats.py"
    return int(re.findall(r"NEWEST_FORMAT: Final = (\d+)", path.read_text())[0]) if path.exists() else 1


def add(commit: str, created_by: str | None, data_format: int | None, scratch: Path) -> list[Path]:
    """Write the files of a release. Returns their paths."""
    root = check_out(commit, scratch / "release")
    version = version_of(root)
    data_format = data_format or newest_format(root)
    data_set = HERE / "data" / f"{version}-format-{data_format}"
    if data_set.exists():
        sys.exit(f"error: {data_set} exists, and the data of a release are never written again")

    written = scratch / "data-set"
    written.mkdir()
    with closing(PortLease(2)) as lease:
        node = (scratch / "files", *lease.ports)
        if created_by:
            run_with(check_out(created_by, scratch / "creator"), "data.sample", *node)
        run_with(root, "data.sample", *node, "--format", data_format, "--into", written)

    added = [data_set]
    if tuple(map(int, version.split("."))) >= FIRST_WITH_NAMES:
        names = HERE / "names" / f"{version}.txt"
        names.write_text(run_with(root, "names.listing"), encoding="utf-8")
        added.append(names)
    shutil.copytree(written, data_set)
    return added


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.released.add", description=__doc__)
    parser.add_argument("commit", help="the commit of the release")
    older = parser.add_argument_group("a data format that is not the newest of its release")
    older.add_argument("--created-by", metavar="COMMIT", help="an older release, which creates the empty cluster")
    older.add_argument("--format", type=int, help="the format to which the sample raises this cluster")
    options = parser.parse_args()
    if (options.created_by is None) != (options.format is None):
        parser.error("only one of --created-by and --format is given; use both")

    with tempfile.TemporaryDirectory(prefix="nokv-add-") as scratch:
        try:
            print(*add(options.commit, options.created_by, options.format, Path(scratch)), sep="\n")
        except (Skipped, subprocess.CalledProcessError) as reason:
            sys.exit(f"error: {reason}")


if __name__ == "__main__":
    main()
