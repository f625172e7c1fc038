"""`./run bench --compare etcd`: compares NoKV with etcd on this machine, with the same work on the same disk.

Both have three nodes, and all writes are durable. Keys, value size and the number of requests in flight are equal, in a
closed loop. Both are measured in interleaved rounds. etcd is one Raft group, whatever the number of NoKV's regions. The
columns "rate", "p50" and "CPU" are medians of the ratios to etcd in the same round. Mixed requests are compared with
puts of etcd (50 % gets) or with gets (95 %). CPU time is that of one request (or key, where a request has many),
summed over the clients and all processes of three nodes.

Needs `etcd` on the PATH, and its own load generator `benchmark`: ops/bench/build_etcd builds both. Without `benchmark`,
`wrk` sends the requests through etcd's HTTP gateway.
"""

import argparse
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_USAGE
from ops.bench import etcd_peer
from ops.bench.comparison import results
from ops.bench.comparison.options import add_options, argument, finish
from ops.bench.comparison.plot import plot
from ops.bench.comparison.rounds import Peer, Period, measure_rounds
from ops.bench.etcd_load import find_generator, is_installed
from ops.bench.nokv_peer import NokvPeer, Version, parse_version


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the comparison. Exit code 0; 3 if a request failed; 2 if a program is missing."""
    options = parse(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl+C: `timeout` sends it
    generator = find_generator()
    if generator is None or not is_installed():
        print(
            "error: etcd or its load generator is not on the PATH: run ops/bench/build_etcd DIRECTORY", file=sys.stderr
        )
        return EXIT_USAGE
    peers: list[Peer] = [etcd_peer.EtcdPeer(generator), *map(NokvPeer, options.versions)]
    samples = measure_rounds(
        peers,
        options.cases,
        rounds=options.rounds,
        period=Period(options.seconds, options.warmup),
        folder=options.dir,
        log=lambda line: print(line, file=sys.stderr),
    )
    about = f"{etcd_peer.version()}, load by {generator.name}"
    if options.plot is not None:
        options.plot.write_text(plot(options.cases, samples, about))
    if options.as_json:
        document = results.document(options, samples, etcd_peer.NAME)
        emit_json("nokv.compare-etcd.v2", {"about": about, **document})
    else:
        print(f"{about}\n{results.render(options, samples, etcd_peer.NAME)}")
    return EXIT_DEGRADED if results.errors(samples) else EXIT_FINE


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """The options of a command line."""
    parser = argparse.ArgumentParser(
        prog="./run bench --compare etcd", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--nokv-python",
        dest="versions",
        action="append",
        type=argument(parse_version),
        metavar="NAME=PATH",
        help="a version of NoKV to measure, instead of this checkout: an interpreter or environment that has it "
        "installed, or another checkout; may be repeated",
    )
    add_options(parser)
    parser.add_argument("--plot", type=Path, metavar="FILE.svg", help="draw the CPU time of the requests")
    options = finish(parser, parser.parse_args(arguments))
    options.versions = options.versions or [Version("nokv")]
    if len({etcd_peer.NAME, *(version.name for version in options.versions)}) <= len(options.versions):
        parser.error("two systems have the same name: write --nokv-python NAME=PATH")
    return options


if __name__ == "__main__":
    sys.exit(main())
