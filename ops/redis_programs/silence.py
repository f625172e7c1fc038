"""Suspends all processes of the machine that Sentinel clients use, and measures how long each client pauses.

Three nodes run with their own gateways. The suspended node leads all regions, and is the first sentinel of each client.
Its connections stay open. The programs `programs/sentinel_*` contain the settings that each library needs.

Exit code: 0 if all clients have continued within 30 s, 3 if not, 77 if a tool is missing.
"""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.cluster_tests.program import SKIPPED, Skipped
from ops.redis_programs import servers
from ops.redis_programs.catalog import NODE, PYTHON
from ops.redis_programs.failover import SOURCES, STEPS_AFTER, Run
from ops.redis_programs.libraries import CACHE

PAUSE_S_MAX: Final = 30.0
TIMEOUT_S: Final = 60.0
STEPS_BEFORE: Final = 30
"""They take 3 s, in which the gateways learn which of them has Sentinel clients."""
NODE_CLIENTS: Final = ("ioredis", "ioredis-events", "ioredis-replica", "node-redis", "node-redis-replica")
CLIENTS: Final = {
    **{name: (PYTHON, ["python", "-m", "sentinel_redis_py", name]) for name in ("redis-py", "redis-py-replica")},
    **{name: (NODE, ["node", str(SOURCES / "sentinel_clients.js"), name]) for name in NODE_CLIENTS},
}


def longest_pauses(runs: Mapping[str, Run], is_done: Callable[[str], bool]) -> dict[str, float]:
    """Wait until each program is done or has crashed. Returns the longest time without a step of each."""
    began_s = time.monotonic()
    pauses, last = dict.fromkeys(runs, 0.0), {name: (run.completed(), began_s) for name, run in runs.items()}
    while time.monotonic() < began_s + TIMEOUT_S and not all(is_done(name) or runs[name].crashes() for name in runs):
        time.sleep(servers.POLL_S)
        for name, run in runs.items():
            pauses[name] = max(pauses[name], time.monotonic() - last[name][1])
            if (steps := run.completed()) > last[name][0]:
                last[name] = steps, time.monotonic()
    for name, run in runs.items():
        if not is_done(name):
            run.faults.append("the client has not continued")
    return pauses


def measure(environments: Mapping[str, dict[str, str]], directory: Path) -> bool:
    """Run the clients and print their results. Returns whether all have passed."""
    with servers.sentinels(directory, falls_silent=True) as server, ExitStack() as stack:
        (directory / "go").touch()
        runs = {}
        for name, libraries in environments.items():
            (directory / name).mkdir()
            url = ";".join(f"sentinel://127.0.0.1:{port}" for port in server.sentinels)
            environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(SOURCES), "REDIS_URL": url, **libraries}
            client = stack.enter_context(
                servers.running(CLIENTS[name][1], directory / name / "client.log", environment)
            )
            runs[name] = Run(directory / name, {"client": client})
        longest_pauses(runs, lambda name: runs[name].completed() >= STEPS_BEFORE)
        server.interrupt()
        wanted = {name: run.completed() + STEPS_AFTER for name, run in runs.items()}
        pauses = longest_pauses(runs, lambda name: runs[name].completed() >= wanted[name])
        for name, run in runs.items():
            if pauses[name] > PAUSE_S_MAX:
                run.faults.append(f"the pause exceeds {PAUSE_S_MAX:g} s")
            print(f"{pauses[name]:4.1f} s {run.result().text(calls_may_fail=True)}", flush=True)
        return all(run.result().passed(calls_may_fail=True) for run in runs.values())


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m ops.redis_programs.silence", description=__doc__)
    parser.add_argument("--cache", type=Path, default=CACHE, help="directory of the libraries (%(default)s)")
    cache = parser.parse_args().cache.absolute()
    try:
        environments = {name: libraries.install(cache) for name, (libraries, _) in CLIENTS.items()}
    except Skipped as reason:
        print(f"skipped: {reason}")
        return SKIPPED
    with tempfile.TemporaryDirectory(prefix="nokv-silence-") as directory:
        return EXIT_FINE if measure(environments, Path(directory)) else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
