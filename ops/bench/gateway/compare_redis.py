"""`python -m ops.bench.gateway.compare_redis`: compares the rates of the gateway and of Redis with `appendfsync
always`.

The program starts Redis, one node and a gateway. Each round measures each case on both servers, which take turns to go
first. It prints the medians as a Markdown table. Exit code 0 if each ratio reaches its floor; else 3.
"""

import argparse
import csv
import json
import multiprocessing
import os
import shutil
import statistics
import subprocess
import sys
import time
import warnings
from collections import defaultdict
from typing import Any, Final, NamedTuple

import redis
from celery import Celery

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.bench.gateway.redis_servers import durable_redis, gateway

RANDOM_KEYS: Final = 10_000
FILL_ELEMENTS: Final = 1000
"""Elements in one command that prepares a case."""
WARM_UP_TRIPS: Final = 20
CELERY_PROCESSES: Final = 4
CELERY_TASKS_PER_S: Final = 500
"""Both servers get this many tasks for each of `--seconds`."""
TIMEOUT_S: Final = 120


class Case(NamedTuple):
    """A row of the table. `test` is a test of redis-benchmark, or "celery"."""

    title: str
    test: str
    floor: float = 0
    clients: int = 50
    pipeline: int = 1
    is_random: bool = False


CASES: Final = {
    **{test: Case(test.upper(), test, floor) for test, floor in (("set", 0.15), ("get", 0.15), ("incr", 0.18))},
    **{
        f"{test}-16": Case(f"{test.upper()}, pipelines of 16", test, 0.1, pipeline=16)
        for test in ("set", "get", "incr")
    },
    **{test: Case(f"{test.upper()} on one key", test, 0.08) for test in ("lpush", "rpop")},
    # ZADD of the same member and score would write nothing.
    **{
        test: Case(f"{test.upper()} on one key, random elements", test, 0.08, is_random=True)
        for test in ("hset", "zadd")
    },
    **{f"{test}-random": Case(f"{test.upper()}, random keys", test, is_random=True) for test in ("set", "get")},
    **{f"{test}-1": Case(f"{test.upper()}, one client", test, clients=1) for test in ("set", "get")},
    "celery": Case(f"Celery tasks, {CELERY_PROCESSES} worker processes", "celery", 0.3),
}


def prepare(port: int, case: Case, requests: int) -> None:
    """Write what a case reads. Nothing is deleted, because the removal of elements would delay the next case."""
    with redis.Redis("127.0.0.1", port, socket_timeout=TIMEOUT_S) as client:
        if case.test == "rpop":
            while client.lpush("mylist", *["xxx"] * FILL_ELEMENTS) < requests + case.clients:
                pass
        elif case.test == "get" and case.is_random:
            for first in range(0, RANDOM_KEYS, FILL_ELEMENTS):
                client.mset({f"key:{number:012}": "xxx" for number in range(first, first + FILL_ELEMENTS)})
        elif case.test == "get":
            client.set("key:__rand_int__", "xxx")


def command_rate(port: int, case: Case, requests: int) -> float:
    """Commands per second in one run of redis-benchmark, which fails at the first error reply."""
    requests = max(requests, WARM_UP_TRIPS * max(case.clients, 10) * case.pipeline)
    prepare(port, case, requests)
    options = f"-h 127.0.0.1 -p {port} -t {case.test} -n {requests} -c {case.clients} -P {case.pipeline} --csv"
    options += f" -r {RANDOM_KEYS}" if case.is_random else ""
    command = ["redis-benchmark", *options.split()]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if result.returncode:
        raise RuntimeError(f"redis-benchmark {options} has failed: {result.stderr.strip()}")
    return float(next(csv.DictReader(result.stdout.splitlines()))["rps"])


def double(number: int) -> int:
    """The task."""
    return 2 * number


def celery_app(port: int) -> Any:
    """An application with default settings, whose broker and results are on one server."""
    url = f"redis://127.0.0.1:{port}"
    app = Celery("benchmark", broker=url, backend=url)
    app.task(name="double", shared=False)(double)
    return app


def run_celery_worker(port: int) -> None:
    """Execute tasks until SIGTERM."""
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # standard output is for the table
    warnings.filterwarnings("ignore", message=".*superuser privileges")
    options = f"--quiet worker --concurrency {CELERY_PROCESSES} --loglevel ERROR --without-mingle"
    celery_app(port).worker_main(options.split())


def send_tasks(port: int, count: int) -> float:
    """Tasks per second, from sending the first task to receiving the last result."""
    app = celery_app(port)

    def rate(tasks: int) -> float:
        began_s = time.perf_counter()
        results = [app.send_task("double", (number,)) for number in range(tasks)]
        assert [result.get(timeout=TIMEOUT_S) for result in results] == list(map(double, range(tasks)))
        return tasks / (time.perf_counter() - began_s)

    rate(WARM_UP_TRIPS)
    return rate(count)


def celery_rate(port: int, count: int) -> float:
    """Like `send_tasks`, with new processes, so that no subscription remains for the next case."""
    context = multiprocessing.get_context("fork")
    worker = context.Process(target=run_celery_worker, args=(port,))
    worker.start()
    try:
        with context.Pool(1) as producer:
            return producer.apply(send_tasks, (port, count))
    finally:
        worker.terminate()
        worker.join(10)
        worker.kill()


def measure(port: int, case: Case, seconds: float, earlier_rates: list[float]) -> float:
    """The rate of a case. redis-benchmark takes no duration, so an earlier rate gives the number of requests."""
    if case.test == "celery":
        return celery_rate(port, int(CELERY_TASKS_PER_S * seconds))
    expected = earlier_rates[-1] if earlier_rates else command_rate(port, case, 0)
    return command_rate(port, case, int(expected * seconds))


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="about the duration of each measurement")
    parser.add_argument("--json", action="store_true", help="end with one report of all results")
    arguments = parser.parse_args()
    if arguments.rounds < 1 or arguments.seconds < 0.01:
        parser.error("--rounds must be at least 1, and --seconds at least 0.01")
    if not (shutil.which("redis-server") and shutil.which("redis-benchmark")):
        parser.error("redis-server or redis-benchmark is missing: install the package redis-server")
    cases = [CASES[name] for name in arguments.cases]
    rates: defaultdict[tuple[Case, int], list[float]] = defaultdict(list)
    with gateway() as ours, durable_redis() as theirs:
        for number in range(1, arguments.rounds + 1):
            for case in cases:
                for port in (theirs, ours) if number % 2 else (ours, theirs):
                    rates[case, port].append(measure(port, case, arguments.seconds, rates[case, port]))
                latest = f"NoKV {rates[case, ours][-1]:,.0f}, Redis {rates[case, theirs][-1]:,.0f}"
                print(f"round {number}, {case.title}: {latest}", file=sys.stderr)

    print("| per second | NoKV | Redis | ratio | ratios of the rounds | floor |\n|---|--:|--:|--:|--:|--:|")
    results = []
    missed = []
    for case in cases:
        own, other = (statistics.median(rates[case, port]) for port in (ours, theirs))
        ratios = [one / two for one, two in zip(rates[case, ours], rates[case, theirs], strict=True)]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"| {case.title} | {own:,.0f} | {other:,.0f} | {own / other:.2f} | {spread} | {case.floor or ''} |")
        results.append({"title": case.title, "nokv_per_s": own, "redis_per_s": other, "ratios": ratios})
        if own / other < case.floor:
            missed.append(f"{case.title}: the ratio is below {case.floor}")
    if arguments.json:
        print(json.dumps({"rounds": arguments.rounds, "results": results, "passed": not missed, "missed": missed}))
    return EXIT_DEGRADED if missed else EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
