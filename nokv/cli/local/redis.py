"""`nokv-node redis`: run the Redis gateway (nokv.gateway) in a process of its own.

It listens on loopback only, unless --insecure-bind is given: the Redis protocol has no keys and no encryption here.
Ctrl-C and SIGTERM end it with exit code 0.
"""

import asyncio
import signal
from contextlib import AsyncExitStack

import click
import uvloop

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import reach_options
from nokv.config import is_loopback
from nokv.gateway.commands.table import Commands
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.server import Server
from nokv.runtime import clocks
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_FINE, EXIT_PORT, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.runtime.process import raise_descriptor_limit
from nokv.status.server.http import HttpServer

OPERATION_S = 3.0
"""Timeout of one command including its retries."""


@click.command("redis")
@reach_options
@click.option("--addr", default="127.0.0.1:6380", show_default=True, help="Address for Redis clients.")
@click.option(
    "--metrics-addr",
    default="127.0.0.1:6381",
    show_default=True,
    help='HTTP address of /metrics and /debug/vars; "": none.',
)
@click.option("--metrics-hosts", default="", help="Further host names for --metrics-addr, separated by commas.")
@click.option("--insecure-bind", is_flag=True, help="Allow addresses outside loopback. There are no passwords.")
def redis(url: str, topology: str, addr: str, metrics_addr: str, metrics_hosts: str, insecure_bind: bool) -> int:
    """Serve the Redis protocol in front of a cluster: strings, counters, expiry, transactions."""
    place = _place(addr)
    hosts = [place[0], _place(metrics_addr)[0]] if metrics_addr else [place[0]]
    outside = [host for host in hosts if not is_loopback(host)]
    if outside and not insecure_bind:
        raise CommandError(
            f"{outside[0]} is not loopback, and there are no passwords: give --insecure-bind", EXIT_CONFIG
        )
    try:
        db = nokv.AsyncClient(url, timeout=OPERATION_S, topology=topology or None)
    except nokv.UsageError as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    raise_descriptor_limit()  # each client needs one
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_run(db, place, metrics_addr, metrics_hosts))
    return EXIT_FINE


def _place(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not port.isdigit():
        raise CommandError(f"{text!r:.80} is not an address: give HOST:PORT", EXIT_USAGE)
    return host, int(port)


async def _run(db: "nokv.AsyncClient", place: tuple[str, int], metrics_addr: str, metrics_hosts: str) -> None:
    stopped = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    metrics = GatewayMetrics()
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(db)
        try:
            await db.connect()
        except nokv.NokvError as error:
            raise CommandError(str(error), EXIT_UNREACHABLE) from error
        server = Server(*place, Commands(db, metrics, clocks.wall_ms), metrics)
        try:
            port = await server.start()
            stack.push_async_callback(server.close)
            if metrics_addr:
                page = HttpServer(metrics_addr, metrics_hosts, metrics.page, hosts_setting="--metrics-hosts")
                await page.start()
                stack.push_async_callback(page.close)
        except OSError as error:
            raise CommandError(f"{error.strerror or error}: change --addr or --metrics-addr", EXIT_PORT) from error
        shown = f"; counters on http://{metrics_addr}/metrics" if metrics_addr else ""
        click.echo(f"redis protocol on {place[0]}:{port}{shown}; Ctrl-C stops it")
        await stopped.wait()
