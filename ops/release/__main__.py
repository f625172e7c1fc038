"""The steps of a release. None of them commits, tags or uploads anything."""

import argparse
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

from nokv.runtime.exit_codes import EXIT_FINE, EXIT_UNEXPECTED
from ops.release import files, versions
from ops.release.versions import ROOT, ReleaseError


def prepare(_options: argparse.Namespace) -> None:
    """Remove ".dev0" from the version, and date its section of the changelog."""
    version = versions.prepare(ROOT, datetime.now(UTC).date())
    print(f"prepared {version}: commit the changes, and then run ./run release build --tag v{version}")


def build(options: argparse.Namespace) -> None:
    """Build all files of the present commit, and try each in a new environment."""
    versions.clean_commit(ROOT)
    if options.tag is not None:
        versions.check_tag(ROOT, options.tag)
    print(*files.build(options.directory.absolute(), options.compiled), sep="\n")
    print("not built: the container image, which needs Docker (docs/operate/cluster-setup.md)", file=sys.stderr)


def begin_next(_options: argparse.Namespace) -> None:
    """After the release: store its data set and its public names, and begin the next version."""
    versions.clean_commit(ROOT)
    commit = versions.released_commit(ROOT)
    subprocess.run([sys.executable, "-m", "tests.released.add", commit], cwd=ROOT, check=True)
    print(f"began {versions.begin_next(ROOT, commit)}: commit all changed and new files")


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="./run release", description=__doc__)
    steps = parser.add_subparsers(required=True, metavar="STEP")
    for name, step in {"prepare": prepare, "build": build, "next": begin_next}.items():
        steps.add_parser(name, help=step.__doc__, description=step.__doc__).set_defaults(step=step)
    add = steps.choices["build"].add_argument
    add("directory", nargs="?", type=Path, default=Path("dist"), help="a new or empty directory [default: dist]")
    add("--tag", help="refuse unless the commit is the prepared release of this tag, such as v0.10.0")
    add("--compiled", nargs="+", default=[], metavar="PYTHON", help="also build a compiled wheel for each interpreter")
    options = parser.parse_args()
    try:
        options.step(options)
    except (ReleaseError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_UNEXPECTED
    return EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
