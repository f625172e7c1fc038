"""The command-line options that the comparisons have in common."""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec import structs

from ops.bench.comparison.cases import CATALOG, Case, Catalog, choose

QUICK_DEFAULTS: Final = {"rounds": 2, "seconds": 2.0, "warmup": 0.5}
DEFAULTS: Final = {"rounds": 3, "seconds": 3.0, "warmup": 1.0}


def argument[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """A type for argparse that reports the text of a ValueError."""

    def convert(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


def add_options(parser: argparse.ArgumentParser, catalog: Catalog = CATALOG) -> None:
    """Add the common options."""
    usual, by_name = (", ".join(case.name for case in cases) for cases in (catalog.usual, catalog.by_name))
    parser.add_argument(
        "--cases",
        type=argument(lambda text: choose(text.split(","), catalog)),
        metavar="PATTERN,...",
        help=f"for example 'get-*'. Cases: {usual}" + (f"; only if named in full: {by_name}" if by_name else ""),
    )
    parser.add_argument("--quick", action="store_true", help="few cases and short rounds: about two minutes")
    parser.add_argument("--rounds", type=int, help="default 3, with --quick 2")
    parser.add_argument("--seconds", type=float, help="of each case in each round: default 3, with --quick 2")
    parser.add_argument("--warmup", type=float, help="seconds before each of them: default 1, with --quick 0.5")
    for name, what in {
        "in-flight": "requests that asyncio tasks have in flight in total",
        "procs": "client processes",
        "keys": "keys or users in the store",
        "value": "bytes of each value",
    }.items():
        parser.add_argument(f"--{name}", type=int, metavar="N", help=f"{what}, instead of the number of each case")
    parser.add_argument("--dir", type=Path, default=Path.cwd(), help="all data are below this directory until the end")
    parser.add_argument("--json", dest="as_json", action="store_true", help="print one JSON object with all rounds")


def finish(
    parser: argparse.ArgumentParser, options: argparse.Namespace, catalog: Catalog = CATALOG
) -> argparse.Namespace:
    """Check the common options and set those that were not given."""
    if options.cases is None:
        options.cases = choose(catalog.quick, catalog) if options.quick else catalog.usual
    for name, value in (QUICK_DEFAULTS if options.quick else DEFAULTS).items():
        if getattr(options, name) is None:
            setattr(options, name, value)
    for name in ("rounds", "seconds", "in_flight", "procs", "keys"):
        if (value := getattr(options, name)) is not None and value <= 0:
            parser.error(f"--{name.replace('_', '-')} {value} is too low: give more than 0")
    if options.warmup < 0:
        parser.error(f"--warmup {options.warmup} is negative: give at least 0")
    options.cases = tuple(changed(case, options) for case in options.cases)
    if not options.dir.is_dir():
        parser.error(f"--dir {options.dir}: there is no such directory")
    return options


def changed(case: Case, options: argparse.Namespace) -> Case:
    """A case with the numbers that the options replace."""
    data = {"keys": options.keys, "value_bytes": options.value}
    layout = structs.replace(case.layout, **{name: value for name, value in data.items() if value is not None})
    load = {"in_flight": options.in_flight, "processes": options.procs}
    if case.blocking:
        load["in_flight"] = options.procs
    return structs.replace(case, layout=layout, **{name: value for name, value in load.items() if value is not None})
