"""Runs programs with unmodified Redis libraries against three nodes and a gateway, and kills the leader meanwhile.

A program passes if every acknowledged job was executed, its results are correct, its worker still runs, and no call has
failed. The first run installs the newest libraries with pip and npm. They have their default settings, except for one
timeout of Django Channels, those of celery-acks-late and, with --outage-s, the timeouts of huey and dramatiq.

Exit code: 0 if all programs have passed, 3 if not, 77 if a tool is missing.
"""

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.cluster_tests.program import SKIPPED, Skipped
from ops.redis_programs import failover, servers
from ops.redis_programs.catalog import PROGRAMS
from ops.redis_programs.libraries import CACHE

DATABASES = 16


def parse() -> argparse.Namespace:
    """The options of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m ops.redis_programs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help=f"default: all of {', '.join(PROGRAMS)}")
    add("--cache", type=Path, default=CACHE, help="directory of the libraries; delete it to update them (%(default)s)")
    add("--together", type=int, default=6, metavar="N", help="programs that share a cluster and a kill (%(default)s)")
    add("--timeout-s", type=float, default=120, help="limit for each phase of a run (%(default)s)")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--redis-server", action="store_true", help="test the programs themselves: use Redis, and kill nothing")
    add("--outage-s", type=float, default=0, help="delay the election by suspending a second node; calls may then fail")
    add("--restarts", type=int, default=0, metavar="N", help="restart a node with its gateway instead; calls may fail")
    add("--sentinel", action="store_true", help="use Sentinel URLs, and kill the gateway with its node; calls may fail")
    options = parser.parse_args()
    if options.sentinel and options.names != ["celery-acks-late"]:
        parser.error("--sentinel works only with the program celery-acks-late")
    if unknown := [name for name in options.names if name not in PROGRAMS]:
        parser.error(f"there is no program {unknown[0]!r}; choose from {', '.join(PROGRAMS)}")
    if not 1 <= options.together <= DATABASES:
        parser.error(f"--together is {options.together}; use 1 to {DATABASES}, since each program needs a database")
    if options.outage_s < 0:
        parser.error(f"--outage-s is negative: {options.outage_s:g}")
    if options.restarts < 0:
        parser.error(f"--restarts is negative: {options.restarts}")
    return options


def run_together(names: list[str], options: argparse.Namespace) -> bool:
    """Run programs on one new server and print their results. Returns whether all have passed."""
    environments = {name: PROGRAMS[name].libraries.install(options.cache.absolute()) for name in names}
    directory = Path(tempfile.mkdtemp(prefix="nokv-programs-"))
    passed, calls_may_fail = False, bool(options.outage_s or options.restarts or options.sentinel)
    try:
        if options.redis_server:
            starting = servers.redis(directory)
        elif options.sentinel:
            starting = servers.sentinels(directory)
        elif options.restarts:
            starting = servers.restarting_node(directory, options.restarts)
        else:
            starting = servers.cluster(directory, options.outage_s)
        with starting as server:
            results = failover.run(environments, server, directory, options.timeout_s)
        for result in results:
            print(result.text(calls_may_fail=calls_may_fail), flush=True)
        broken = [log.name for log in directory.glob("*.log") if b"Traceback" in log.read_bytes()]
        if broken:
            print(f"FAILED tracebacks in {', '.join(broken)}")
        passed = not broken and all(result.passed(calls_may_fail=calls_may_fail) for result in results)
    finally:
        if passed:
            shutil.rmtree(directory)
        else:
            print(f"data and logs are kept in {directory}", flush=True)
    return passed


def main() -> int:
    """Run the command line."""
    options = parse()
    names = list(dict.fromkeys(options.names or PROGRAMS))
    groups = [names[at : at + options.together] for at in range(0, len(names), options.together)]
    passed = True
    try:
        for group in groups:
            passed &= run_together(group, options)
    except Skipped as reason:
        print(f"skipped: {reason}")
        return SKIPPED if passed else EXIT_DEGRADED
    return EXIT_FINE if passed else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
