"""What all programs share: options, report and exit code.

A program is a function from options to a report. This module makes the command line from the fields of the options,
logs to stderr, and prints the report as one JSON object to stdout.
"""

import argparse
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct, structs

from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_UNEXPECTED
from nokv.testing.cluster import ClusterError

Log = Callable[[str], None]

EXIT_CODES: Final = """\
Prints one JSON object to stdout. Exit code: 0 if the run has passed, 3 if not, 1 if the cluster did not start or did
not recover, 77 if the run was skipped. A program that only measures passes with any result."""
SKIPPED: Final = 77
"""The exit code of a skipped test in Automake and Meson."""


class Skipped(Exception):
    """The program needs something that this machine or checkout does not have."""


class Program(Struct, frozen=True):
    """A program. Its report is a Struct, which has the attribute `passed` unless the program only measures.

    A report whose results are published also has `missed`, with one line for each missed limit.
    """

    schema: str
    """Name of the JSON object."""
    options: type[Struct]
    run: Callable[..., Any]
    """Called with the options and a function that logs a line, `log`."""
    description: str | None
    arguments: Mapping[str, Mapping[str, Any]] = {}
    """Further arguments of `add_argument` for single options, such as `help`. `flags`: instead of the field's name."""
    only_measures: bool = False
    """The program has no limits. Every other program must run in `./run soak`, so that its limits keep holding."""


def execute(name: str, program: Program, arguments: Sequence[str]) -> int:
    """Run a program with the arguments of its command line. Returns the exit code."""
    options = parse(name, program, arguments)
    try:
        report = program.run(options, log=log_to_stderr)
    except ClusterError as error:
        log_to_stderr(f"error: {error}")
        return EXIT_UNEXPECTED
    except Skipped as reason:
        log_to_stderr(f"skipped: {reason}")
        return SKIPPED
    passed = program.only_measures or report.passed
    missed = {"missed": report.missed} if hasattr(report, "missed") else {}
    emit_json(program.schema, {**structs.asdict(report), **missed, "passed": passed})
    return EXIT_FINE if passed else EXIT_DEGRADED


def parse(name: str, program: Program, arguments: Sequence[str]) -> Any:
    """The options of a program from its command line: one for each field, with the field's type and default."""
    parser = argparse.ArgumentParser(
        prog=name,
        description=program.description,
        epilog=EXIT_CODES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
    )
    for field, default in structs.asdict(program.options()).items():
        kind = type(default) if isinstance(default, int | float) else str
        parsing = {"action": "store_true"} if default is False else {"type": kind}
        further = {**parsing, "help": "", **program.arguments.get(field, {})}
        flags = further.pop("flags", (f"--{field.replace('_', '-')}",))
        if default not in ("", ()) and default is not False:
            further["help"] = f"{further['help']} [default: {default}]".strip()
        parser.add_argument(*flags, dest=field, **further)
    try:
        return msgspec.convert(vars(parser.parse_args(arguments)), program.options)
    except msgspec.ValidationError as error:
        parser.error(str(error))


def settings_of(texts: Iterable[str]) -> dict[str, object]:
    """The node settings in texts such as "raft.tick_ms=50"."""
    return {name: value for name, _, value in (text.partition("=") for text in texts)}


SETTINGS: Final[Mapping[str, Any]] = {
    "flags": ("--set", "--settings"),
    "action": "extend",
    "nargs": "+",
    "metavar": "NAME=VALUE",
    "help": "settings of all nodes",
}
"""The command-line option of a field with node settings."""


def log_to_stderr(text: str) -> None:
    """Log a line for people."""
    print(text, file=sys.stderr, flush=True)
