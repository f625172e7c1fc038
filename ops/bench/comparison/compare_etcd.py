"""`./run bench --compare etcd`: compares NoKV with etcd on this machine, with the same work on the same disk.

Both have three nodes with default settings, and all writes are durable. Keys, value size and the number of requests in
flight are equal, in a closed loop. Both are measured in interleaved rounds. etcd is one Raft group, whatever the number
of NoKV's regions. It is measured twice: "etcd-python" with the same Python processes as NoKV, and "etcd-generator" with
its own load generator.

The columns "rate", "p50" and "CPU" are medians of the ratios to the first of these in the same round. Mixed requests
are compared with puts of etcd (50 % gets) or with gets (95 %). CPU time is that of one request (or key, where a request
has many), summed over the clients and all processes of three nodes. The busiest thread is one of the nodes.

Needs `etcd` on the PATH, and its own load generator `benchmark`: ops/bench/build_etcd builds both. Without `benchmark`,
`wrk` sends the requests through etcd's HTTP gateway. The Python client of etcd is in the dependency group `bench`.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from nokv.runtime.exit_codes import EXIT_USAGE
from ops.bench.comparison import command
from ops.bench.comparison.options import add_options, finish
from ops.bench.comparison.plot import plot
from ops.bench.comparison.rounds import MissingError, Peer
from ops.bench.systems import etcd_peer
from ops.bench.systems.etcd_load import KINDS, find_generator
from ops.bench.systems.nokv_peer import NokvPeer, add_versions, chosen_versions


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the comparison. Exit code 0; 3 if a request failed; 2 if a program is missing."""
    options = parse(arguments)
    try:
        generators = {f"etcd-{kind}": find_generator(kind) for kind in options.etcd_load}
    except MissingError as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_USAGE
    peers: list[Peer] = [etcd_peer.EtcdPeer(name, generator) for name, generator in generators.items()]
    base = peers[0].name
    peers[1:1] = map(NokvPeer, options.versions)  # measured right after the base, or right before it
    samples = command.measure(peers, options)
    about = f"{etcd_peer.version()}, load by {' and by '.join(one.name for one in generators.values())}"
    if options.plot is not None:
        options.plot.write_text(plot(options.cases, samples, about))
    return command.report("nokv.compare-etcd.v3", options, samples, base, about)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """The options of a command line."""
    parser = argparse.ArgumentParser(
        prog="./run bench --compare etcd", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_versions(parser)
    parser.add_argument(
        "--etcd-load", nargs="+", choices=KINDS, default=KINDS, help="what sends the requests to etcd; default: both"
    )
    add_options(parser)
    parser.add_argument("--plot", type=Path, metavar="FILE.svg", help="draw the CPU time of the requests")
    options = finish(parser, parser.parse_args(arguments))
    options.versions = chosen_versions(parser, options, others=[f"etcd-{kind}" for kind in KINDS])
    return options


if __name__ == "__main__":
    sys.exit(main())
