"""Runs Raft scenarios that are written as scripts, and compares their output:
`python -m tests.server.raft.conformance DIR`.

The program prints a unified diff for each directive with unexpected output, and finally the number of scripts that
passed and failed. A script passes if all its directives have the expected output. The exit status is 1 if a script
failed or if there was none. `--rewrite` writes the actual output into the scripts instead.
"""

import argparse
import sys
from pathlib import Path

from tests.server.raft.conformance.confchanges import ConfChangeScript
from tests.server.raft.conformance.interaction import InteractionScript
from tests.server.raft.conformance.quorums import run_quorum
from tests.server.raft.conformance.script import Area, Directive, ScriptCrashed, ScriptError, difference, rewritten, run

Results = list[tuple[Directive, str]]


def area_of(path: Path) -> Area | None:
    """The function that runs a script, according to the nearest folder with the name of an area. None if no folder has
    the name of an area."""
    for folder in reversed(path.parts[:-1]):
        if folder == "quorum":
            return run_quorum
        if folder == "confchange":
            return ConfChangeScript()
        if folder == "interaction":
            return InteractionScript()
    return None


def run_script(path: Path) -> Results:
    """Run a script. Returns each directive with its actual output.

    Raises:
        ScriptError: the script cannot be parsed.
        ScriptCrashed: a directive raised an exception.
    """
    area = area_of(path)
    if area is None:
        raise ScriptError(f"{path}: not below quorum/, confchange/ or interaction/")
    return run(path, area)


def differences(results: Results) -> str:
    """The diffs of all directives with unexpected output. The text is empty if all output is as expected."""
    return "".join(difference(directive, actual) for directive, actual in results)


def scripts_below(folder: Path) -> list[Path]:
    """Every script below a folder, in order."""
    return sorted(path for path in folder.resolve().rglob("*.txt") if area_of(path) is not None)


def check_script(path: Path, *, rewrite: bool) -> bool:
    """Run a script and print its differences, or rewrite it. Returns False if the script fails."""
    try:
        results = run_script(path)
    except (ScriptError, ScriptCrashed) as error:
        sys.stdout.write(f"{error}\n")
        return False
    if rewrite:
        path.write_text(rewritten(results), encoding="utf-8")
        return True
    wrong = differences(results)
    sys.stdout.write(wrong)
    return not wrong


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="tests.server.raft.conformance", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--rewrite", action="store_true", help="put what came out into the scripts")
    options = parser.parse_args()
    outcomes = [check_script(path, rewrite=options.rewrite) for path in scripts_below(options.folder)]
    passed = sum(outcomes)
    failed = len(outcomes) - passed
    sys.stdout.write(f"{passed} passed, {failed} failed\n")
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
