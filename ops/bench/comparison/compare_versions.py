"""`./run bench --compare versions NAME=PATH NAME=PATH ...`: compares versions of NoKV on this machine.

PATH is a checkout, which runs with the present interpreter, or an interpreter or environment that has NoKV installed.
All versions are measured in interleaved rounds. The columns "rate" and "CPU" are medians of the ratios to the first
version in the same round, which vary less than the results themselves. CPU time is that of one request (or key,
where a request has many), summed over the clients and all processes of all nodes.
"""

import argparse
import sys
from collections.abc import Sequence

from ops.bench.comparison import command
from ops.bench.comparison.options import add_options, argument, finish
from ops.bench.systems.nokv_peer import NokvPeer, parse_version


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the comparison. Exit code 0; 3 if a request failed."""
    options = parse(arguments)
    samples = command.measure([NokvPeer(version) for version in options.versions], options)
    return command.report("nokv.compare-versions.v1", options, samples, options.versions[0].name)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """The options of a command line."""
    parser = argparse.ArgumentParser(
        prog="./run bench --compare versions",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("versions", nargs="+", type=argument(parse_version), metavar="NAME=PATH")
    add_options(parser)
    options = finish(parser, parser.parse_args(arguments))
    if len({version.name for version in options.versions}) < len(options.versions):
        parser.error("two versions have the same name: write NAME=PATH")
    return options


if __name__ == "__main__":
    sys.exit(main())
