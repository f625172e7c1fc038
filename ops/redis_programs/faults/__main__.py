"""Suspends, cuts off and kills a gateway, a leader, or the master of Redis, while Sentinel clients write.

All libraries send single commands, pipelines, MULTI blocks and scripts, in one and in two regions. Each fault takes
about 50 s. The counts are steps whose acknowledged writes were lost or overwritten, or whose call was applied twice.
NoKV may only apply a call twice that was running when its gateway fell silent; Redis does so in kill-before-reply.

Exit code: 0 if NoKV has no other finding, 3 if it has, 77 if a tool is missing or the user is not root.
"""

import argparse
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from typing import Final

import msgspec
import redis

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.testing.cluster import ClusterError
from ops.cluster_tests.program import SKIPPED, Skipped
from ops.redis_programs import servers
from ops.redis_programs.catalog import NODE
from ops.redis_programs.failover import SOURCES, Run
from ops.redis_programs.faults import systems, writes
from ops.redis_programs.faults.writes import Finding, Step
from ops.redis_programs.libraries import CACHE, Libraries

OLD: Final = Libraries("redis-py-4", "pip", "redis==4.*")
NEW: Final = Libraries("clients", "pip", "redis==8.* valkey")
WRITER: Final = ("python", "-m", "fault_writes")
CLIENTS: Final = {
    "redis-py-4": (OLD, [*WRITER, "redis", "blocking"]),
    "redis-py-4-asyncio": (OLD, [*WRITER, "redis", "asyncio"]),
    "redis-py-8": (NEW, [*WRITER, "redis", "blocking"]),
    "redis-py-8-asyncio": (NEW, [*WRITER, "redis", "asyncio"]),
    "valkey-py": (NEW, [*WRITER, "valkey", "blocking"]),
    "ioredis": (NODE, ["node", str(SOURCES / "fault_writes.js")]),
}
TARGETS: Final = ("gateway", "leader", "redis")
BURST_S: Final = 0.6
"""Steps begin in this first part of each second. A fault in its middle meets running calls despite the low rate."""
STEPS_BEFORE: Final = 3
TIMEOUT_S: Final = 120.0


class Settings(msgspec.Struct, frozen=True):
    """The timeout that the manual advises, and a fault that outlasts it."""

    timeout_s: float
    uses_lists: bool
    fault_s: float
    recovery_s: float
    """Includes the next retransmission of a request that was dropped: TCP sends it after about 26 s and 106 s."""


SETTINGS: Final = {
    "cache": Settings(timeout_s=5, uses_lists=False, fault_s=19, recovery_s=11),
    "queue": Settings(timeout_s=60, uses_lists=True, fault_s=70, recovery_s=42),
}


def write_through(
    system: systems.System, fault: str, settings: Settings, environments: Mapping[str, dict[str, str]], directory: Path
) -> tuple[list[Step], float]:
    """Run the clients before, during and after a fault. Returns their steps, and the time at which the fault began."""
    forms = writes.forms(uses_lists=settings.uses_lists)
    plan = {"sentinels": system.sentinels, "timeout_s": settings.timeout_s, "burst_s": BURST_S, "forms": forms}
    (directory / "plan.json").write_bytes(msgspec.json.encode(plan))
    with ExitStack() as stack:
        runs = []
        for name, libraries in environments.items():
            (directory / name).mkdir()
            environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(SOURCES), "REDIS_URL": "", **libraries}
            client = servers.running(CLIENTS[name][1], directory / name / "client.log", environment)
            runs.append(Run(directory / name, {"client": stack.enter_context(client)}))

        def healthy() -> list[Run]:
            for run in runs:
                if crashes := run.crashes():
                    raise ClusterError(f"{run.directory.name}: {crashes[0]}")
            return runs

        wanted = STEPS_BEFORE * len(forms)
        systems.wait_until("the first steps", lambda: all(len(run.journal("steps")) >= wanted for run in healthy()))
        time.sleep(1 - time.time() % 1 + BURST_S / 2)
        with system.failing(fault):
            began_s = time.time()
            time.sleep(settings.fault_s)
        time.sleep(settings.recovery_s)
        (directory / "stop").touch()
        systems.wait_until("the last steps", lambda: all(run.has_finished() for run in healthy()), TIMEOUT_S)
    return [msgspec.json.decode(line, type=Step) for run in runs for line in run.journal("steps")], began_s


def check(system: systems.System, settings: Settings, steps: list[Step], silent_s: float) -> list[tuple[Finding, Step]]:
    """Read the keys of all steps from the current master."""
    forms = writes.forms(uses_lists=settings.uses_lists)
    if idle := set(product(CLIENTS, forms)) - {(step.client, step.form) for step in steps if not step.error}:
        raise ClusterError(f"no call has succeeded for {sorted(idle)}")
    sentinel = redis.Sentinel([("127.0.0.1", system.sentinels[-1])], socket_timeout=TIMEOUT_S)
    with sentinel.master_for("mymaster") as master:
        reads = master.pipeline(transaction=False)
        for step in steps:
            for key in step.keys(forms[step.form].values):
                reads.get(key)
            for key in step.keys(forms[step.form].counters):
                reads.execute_command("LLEN" if settings.uses_lists else "GET", key)
        replies = iter(reads.execute())
    found = []
    for step in steps:
        values = [next(replies) for _ in forms[step.form].values]
        counts = [int(next(replies) or 0) for _ in forms[step.form].counters]
        found += [(finding, step) for finding in writes.findings(step, values, counts, silent_s)]
    return found


def measure(target: str, fault: str, settings: Settings, environments: Mapping[str, dict[str, str]]) -> bool:
    """Run one fault on new servers and print the counts. Returns whether NoKV has kept its guarantees."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nokv-faults-")))
        if target == "redis":
            system = stack.enter_context(systems.replicated_redis(directory))
        else:
            system = stack.enter_context(systems.cluster(directory, leader_fails=target == "leader"))
        steps, began_s = write_through(system, fault, settings, environments, directory)
        can_reply = target == "leader" or fault == "cut-cluster"
        found = check(system, settings, steps, silent_s=0 if can_reply else began_s)
    counts = Counter(finding for finding, _ in found)
    failed = sum(bool(step.error) for step in steps)
    text = ", ".join(f"{counts[finding]} {finding}" for finding in Finding)
    print(f"{target} {fault}: {len(steps)} steps, {failed} failed, {text}", flush=True)
    waits = {name: max(step.ended_s - step.began_s for step in steps if step.client == name) for name in CLIENTS}
    print("    longest calls:", ", ".join(f"{name} {wait_s:.0f} s" for name, wait_s in waits.items()), flush=True)
    for error, count in Counter(f"{step.client}: {step.error[:100]}" for step in steps if step.error).most_common(5):
        print(f"    {count} failed in {error}", flush=True)
    if target == "redis":
        return True
    violations = [(finding, step) for finding, step in found if finding is not Finding.REPLY_LOST]
    for finding, step in violations:
        times = f"from {step.began_s - began_s:.2f} s to {step.ended_s - began_s:.2f} s of the fault"
        print(f"    {finding}: {step.tag}, {times} {step.error}", flush=True)
    return not violations


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m ops.redis_programs.faults", description=__doc__)
    parser.add_argument("--targets", nargs="+", choices=TARGETS, default=TARGETS, help="what fails (all)")
    parser.add_argument("--faults", nargs="+", choices=systems.FAULTS, default=systems.FAULTS, help="how (all)")
    parser.add_argument("--settings", choices=SETTINGS, default="cache", help="queue takes three times as long (cache)")
    parser.add_argument("--cache", type=Path, default=CACHE, help="directory of the libraries (%(default)s)")
    options = parser.parse_args()
    try:
        for tool in "ip", "nft", "setpriv", "redis-server":
            if shutil.which(tool) is None:
                raise Skipped(f"{tool} is missing: apt install iproute2 nftables util-linux redis-server")
        environments = {name: libraries.install(options.cache.absolute()) for name, (libraries, _) in CLIENTS.items()}
        passed = []
        for fault, target in product(options.faults, options.targets):
            # A new process, because the threads of ZeroMQ would stay in the previous network namespace.
            with ProcessPoolExecutor(1, get_context("fork")) as process:
                passed.append(process.submit(measure, target, fault, SETTINGS[options.settings], environments).result())
    except Skipped as reason:
        print(f"skipped: {reason}")
        return SKIPPED
    return EXIT_FINE if all(passed) else EXIT_DEGRADED


if __name__ == "__main__":
    sys.exit(main())
