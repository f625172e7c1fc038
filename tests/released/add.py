"""Adds the data set of a release to tests/released, and replaces the list of public names by that of the release.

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
    return re.findall(r'__version__ = "(\d+\.\d+)', (root / "nokv/version.py").read_text())[0]


def newest_format(root: Path) -> int:
    """The data format of a new cluster of a release."""
    path = root / "nokv/proto/formats.py"
    return int(re.findall(r"NEWEST_FORMAT: Final = (\d+)", path.read_text())[0])


def add(commit: str, scratch: Path) -> list[Path]:
    """Write the files of a release. Returns their paths."""
    root = check_out(commit, scratch / "release")
    version = version_of(root)
    data_format = newest_format(root)
    data_set = HERE / "data" / f"{version}-format-{data_format}"
    if data_set.exists():
        sys.exit(f"error: {data_set} exists, and the data of a release are never written again")

    written = scratch / "data-set"
    written.mkdir()
    with closing(PortLease(2)) as lease:
        node = (scratch / "files", *lease.ports)
        run_with(root, "data.sample", *node, "--format", data_format, "--into", written)

    shutil.copytree(written, data_set)
    names = HERE / "names" / "public.txt"
    names.write_text(run_with(root, "names.listing"), encoding="utf-8")
    return [data_set, names]


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.released.add", description=__doc__)
    parser.add_argument("commit", help="the commit of the release")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="nokv-add-") as scratch:
        try:
            print(*add(options.commit, Path(scratch)), sep="\n")
        except (Skipped, subprocess.CalledProcessError) as reason:
            sys.exit(f"error: {reason}")


if __name__ == "__main__":
    main()
