"""The two steps that the commands of all comparisons take after they have chosen their peers: measure and print."""

import argparse
import signal
import sys
from collections.abc import Sequence

from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.bench.comparison import results
from ops.bench.comparison.rounds import Peer, Period, Samples, measure_rounds


def measure(peers: Sequence[Peer], options: argparse.Namespace) -> Samples:
    """Measure the cases that the options name, and log the progress to stderr."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl+C: `timeout` sends it
    return measure_rounds(
        peers,
        options.cases,
        rounds=options.rounds,
        period=Period(options.seconds, options.warmup),
        folder=options.dir,
        log=lambda line: print(line, file=sys.stderr),
    )


def report(
    schema: str, options: argparse.Namespace, samples: Samples, base: str, about: str = "", missed: Sequence[str] = ()
) -> int:
    """Print the results with their ratios to `base`, and return the exit code.

    Args:
        about: the versions of the other system and its clients.
        missed: one line for each missed limit. Failed requests are added.
    """
    if errors := results.errors(samples):
        missed = [*missed, f"{errors:,} requests have failed or got a wrong answer"]
    if options.as_json:
        document = results.document(options, samples, base)
        emit_json(schema, {"about": about, **document, "missed": missed, "passed": not missed})
    else:
        lines = [about, results.render(options, samples, base), *(f"missed: {line}" for line in missed)]
        print("\n".join(filter(None, lines)))
    return EXIT_DEGRADED if missed else EXIT_FINE
