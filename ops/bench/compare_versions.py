"""`./run bench --compare versions NAME=PATH NAME=PATH ...`: compares versions of NoKV on this machine.

PATH is a checkout, which runs with the present interpreter, or an interpreter or environment that has NoKV installed.
All versions are measured in interleaved rounds. The columns "rate" and "CPU" are medians of the ratios to the first
version in the same round, which vary less than the results themselves. CPU time is that of one request (or key,
where a request has many), summed over the clients and all processes of three nodes.
"""

import argparse
import signal
import sys
from collections.abc import Sequence

from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.bench.comparison import results
from ops.bench.comparison.options import add_options, argument, finish
from ops.bench.comparison.rounds import Period, measure_rounds
from ops.bench.nokv_peer import NokvPeer, parse_version


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the comparison. Exit code 0; 3 if a request failed."""
    options = parse(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl+C: `timeout` sends it
    samples = measure_rounds(
        [NokvPeer(version) for version in options.versions],
        options.cases,
        rounds=options.rounds,
        period=Period(options.seconds, options.warmup),
        folder=options.dir,
        log=lambda line: print(line, file=sys.stderr),
    )
    base = options.versions[0].name
    if options.as_json:
        emit_json("nokv.compare-versions.v1", results.document(options, samples, base))
    else:
        print(results.render(options, samples, base))
    return EXIT_DEGRADED if results.errors(samples) else EXIT_FINE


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
