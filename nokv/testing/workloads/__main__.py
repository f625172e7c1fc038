"""Runs clients of one workload as a separate process: `python -m nokv.testing.workloads bank --url nokv://... --history
FILE`. Tests kill this process to check what the store does about the locks and requests of a client that has died.

Each operation is written to the history file before its request is sent, so the history of a killed process is
complete. SIGTERM lets running operations finish and then ends the process. Times are nanoseconds of the machine's
monotonic clock, which is the same for all processes.

`./run chaos` starts the cluster and these processes, and checks the histories.
"""

import argparse
import asyncio
import os
import signal
import sys
import time
from random import Random
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.runtime.exit_codes import EXIT_FINE
from nokv.testing.checkers.history import History
from nokv.testing.workloads.catalog import WORKLOADS
from nokv.testing.workloads.site import Site

CLIENTS_MAX: Final = 1000
"""Maximum number of clients in a process: the client numbers of recorder n begin at n * CLIENTS_MAX."""


class Options(Struct, frozen=True):
    """Options of one process."""

    workload: str
    url: str
    history: str
    recorder: int = 1
    clients: int = 4
    operations: int = 1_000_000
    timeout_s: float = 3.0
    seed: int = 1


def main(arguments: list[str] | None = None) -> int:
    """Run until all operations are finished or SIGTERM arrives."""
    options = parse(arguments)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run(options))
    return EXIT_FINE


def parse(arguments: list[str] | None) -> Options:
    """Parse the command line."""
    default = Options("", "", "")
    parser = argparse.ArgumentParser(prog="python -m nokv.testing.workloads")
    parser.add_argument("workload", choices=list(WORKLOADS))
    parser.add_argument("--url", required=True)
    parser.add_argument("--history", required=True, help="file for the events, one per line")
    parser.add_argument(
        "--recorder", type=int, default=default.recorder, help="number of this process, unique in a run"
    )
    parser.add_argument("--clients", type=int, default=default.clients)
    parser.add_argument("--operations", type=int, default=default.operations, help="operations of each client")
    parser.add_argument("--timeout-s", type=float, default=default.timeout_s, help="for each call and transaction")
    parser.add_argument("--seed", type=int, default=default.seed)
    return Options(**vars(parser.parse_args(arguments)))


async def run(options: Options) -> None:
    """Run all clients of this process."""
    assert 0 < options.clients <= CLIENTS_MAX
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    # Create the file only now, because `ClientProcess.ask_to_stop` takes it as proof that SIGTERM has a handler.
    file = os.open(options.history, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
    history = History(recorder=options.recorder, sink=lambda line: os.write(file, line))
    workload = WORKLOADS[options.workload]()
    url = f"{options.url}{'&' if '?' in options.url else '?'}txn_timeout={options.timeout_s:g}s"
    try:
        async with nokv.AsyncClient(url, timeout=options.timeout_s) as db:
            await asyncio.gather(
                *(
                    workload.work(
                        Site(
                            db,
                            Random(options.seed * CLIENTS_MAX + client),
                            time.monotonic_ns,
                            history,
                            options.recorder * CLIENTS_MAX + client,
                            stopping.is_set,
                        ),
                        options.operations,
                    )
                    for client in range(options.clients)
                )
            )
    finally:
        os.close(file)


if __name__ == "__main__":
    sys.exit(main())
