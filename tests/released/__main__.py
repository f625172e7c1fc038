"""Runs the tests of the public interface and the manual's examples from released commits against the current package.

Further options go to pytest; write them as --maxfail=1. Exit code: 0 if all tests pass, 77 without the git history.
"""

import argparse
import gc
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from ops.cluster_tests.program import SKIPPED, Skipped
from ops.cluster_tests.upgrade.rolling import extract
from ops.release.commits import RELEASES
from tests.released.interface import GATEWAY_MODULE, Interface
from tests.released.selection import Selection, Verdict, read_amendments, read_exclusions
from tests.released.sources import Sources

ROOT = Path(__file__).parents[2]


def parse() -> tuple[argparse.Namespace, list[str]]:
    """The options of the command line, and those for pytest."""
    parser = argparse.ArgumentParser(prog="python -m tests.released", description=__doc__, allow_abbrev=False)
    add = parser.add_argument
    add("words", nargs="*", metavar="WORD", help="only tests whose path::name contains one of these")
    add("--release", action="append", choices=RELEASES, help="only this release; may be repeated")
    add("--list", action="store_true", help="run nothing, and print each test with its verdict and the reason")
    return parser.parse_known_args()


def run(root: Path, sources: Sources, chosen: Sequence[Verdict], pytest_options: Sequence[str]) -> bool:
    """Run tests in the directory of their release, with the current package. Returns whether all have passed."""
    sources.keep_only({statement for verdict in chosen for statement in verdict.statements})
    shutil.rmtree(root / "nokv")
    (root / "nokv").symlink_to(ROOT / "nokv")
    shutil.copy(ROOT / "pyproject.toml", root)
    shutil.copy(ROOT / "tests/conftest.py", root / "tests")
    gateway = (ROOT / "tests/gateway/memory_gateway.py").read_text()
    (root / f"{GATEWAY_MODULE}.py").write_text(re.sub(r"(?m)^from tests\..*", "", gateway))  # `serving` needs none
    files = sorted({verdict.test.partition("::")[0] for verdict in chosen})
    command = [sys.executable, "-m", "pytest", "-q", "--hypothesis-seed=0", "--tb=short", *pytest_options, *files]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("NOKV_")}
    return subprocess.run(command, cwd=root, env=environment, check=False).returncode == 0


def main() -> int:
    """Run the command line."""
    options, pytest_options = parse()
    gc.disable()  # it would visit the syntax trees again and again
    selection, passed = Selection(read_exclusions(), options.words), {}
    with tempfile.TemporaryDirectory(prefix="nokv-released-") as directory:
        roots = {release: Path(directory, release) for release in RELEASES}
        try:
            for release, root in roots.items():
                root.mkdir()
                extract(RELEASES[release], root, ".")
        except Skipped as reason:
            print(reason)
            return SKIPPED
        interface = Interface(next(iter(roots.values())))
        for release in (one for one in RELEASES if one in (options.release or RELEASES)):
            amended = [line for one in read_amendments() for line in one.apply(release, roots[release])]
            sources = Sources(roots[release], interface)
            verdicts = list(selection.verdicts(release, sources))
            counts = sorted(Counter(verdict.kind for verdict in verdicts).items())
            print(f"release {release}: {', '.join(f'{kind} {n}' for kind, n in counts) or 'no tests'}", flush=True)
            if options.list:
                print(*(f"{release}\t{one.test}\t{one.kind}\t{one.reason}" for one in verdicts), *amended, sep="\n")
            elif chosen := [verdict for verdict in verdicts if verdict.kind == "runs"]:
                passed[release] = run(roots[release], sources, chosen, pytest_options)
    if not passed and not options.list:
        sys.exit("error: no test was chosen; --list shows the tests and their verdicts")
    for release, has_passed in passed.items():
        print(f"{'ok    ' if has_passed else 'FAILED'} release {release}")
    return 0 if all(passed.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
