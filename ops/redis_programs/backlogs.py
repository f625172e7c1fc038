"""Lets RQ, BullMQ and single commands clear backlogs on a node with default settings, and times GETs of another key.

Exit code: 0 if all steps have passed and no median GET took more than 5 times as long as on the idle node (25 times
during a large ZADD), 3 if not, 77 if a tool is missing.
"""

import argparse
import os
import select
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final

import redis

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.cluster_tests.program import SKIPPED, Skipped
from ops.redis_programs import servers
from ops.redis_programs.catalog import NODE, PYTHON
from ops.redis_programs.libraries import CACHE

PROGRAMS: Final = {
    "rq": (PYTHON, "python", "rq_backlog.py"),
    "bullmq": (NODE, "node", "bullmq_backlog.js"),
    "commands": (PYTHON, "python", "large_commands.py"),
}
"""Each takes a port and a number of jobs. It prints the name of a step before the step, and an empty line after it."""
SLOWDOWN_MAX: Final = 5
ZADD_SLOWDOWN_MAX: Final = 25
"""Guards the delay in docs/performance.md. Giving GETs precedence would make large commands miss their timeouts."""
PAUSE_S: Final = 0.02
TIMEOUT_S: Final = 1800


def get_ms(db: redis.Redis) -> float:
    """The duration of a GET after a pause."""
    time.sleep(PAUSE_S)
    began_s = time.perf_counter()
    assert db.get("other") == b"value"
    return 1000 * (time.perf_counter() - began_s)


def run(name: str, jobs: int, port: int) -> bool:
    """Run one program and print its steps. Returns whether it has passed."""
    libraries, interpreter, file = PROGRAMS[name]
    environment, db, passed = os.environ | libraries.install(CACHE), redis.Redis("127.0.0.1", port), True
    db.set("other", "value")
    idle_ms = median(get_ms(db) for _ in range(100))
    command = ["timeout", TIMEOUT_S, interpreter, Path(__file__).with_name("programs") / file, port, jobs]
    with subprocess.Popen(list(map(str, command)), env=environment, stdout=subprocess.PIPE, bufsize=0) as program:
        assert program.stdout is not None
        while step := program.stdout.readline().decode().strip():
            began_s, times_ms = time.monotonic(), [get_ms(db)]
            while not select.select([program.stdout], [], [], 0)[0]:
                times_ms.append(get_ms(db))
            program.stdout.readline()
            slowdown_max = ZADD_SLOWDOWN_MAX if step.startswith("ZADD") else SLOWDOWN_MAX
            passed &= len(times_ms) < 10 or median(times_ms) <= slowdown_max * idle_ms  # a few GETs have no median
            gets = f"median {median(times_ms):.2f} ms, longest {max(times_ms):.0f} ms, idle {idle_ms:.2f} ms"
            print(f"{name}: {step}: {time.monotonic() - began_s:.1f} s; GET: {gets}", flush=True)
    return passed and not program.returncode


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m ops.redis_programs.backlogs", description=__doc__)
    parser.add_argument("name", choices=PROGRAMS)
    parser.add_argument("--jobs", type=int, default=50_000, help="commands change 5 elements for each (%(default)s)")
    options = parser.parse_args()
    if options.jobs <= 0 or options.jobs % 1000:
        parser.error(f"--jobs is {options.jobs}; use a positive multiple of 1000")
    try:
        with tempfile.TemporaryDirectory() as directory, servers.restarting_node(Path(directory), 0) as server:
            passed = run(options.name, options.jobs, server.port)
    except Skipped as reason:
        print(f"skipped: {reason}")
        return SKIPPED
    print("passed" if passed else "FAILED")
    return EXIT_FINE if passed else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
