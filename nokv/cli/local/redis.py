"""`nokv-node redis`: run the Redis gateway (nokv.gateway) in a process of its own.

An address outside loopback needs protection, or --insecure-bind. Ctrl-C and SIGTERM end the gateway with exit code 0.
"""

import asyncio
import logging
import signal
from contextlib import AsyncExitStack, suppress

import click
import uvloop

import nokv
from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import reach_options
from nokv.config import PORT_MAX, LogSection, is_loopback
from nokv.gateway.execution import Commands
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.security.tls import Tls, TlsFileError, TlsFiles
from nokv.gateway.security.users import Users
from nokv.gateway.server import Server
from nokv.runtime import clocks
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_FINE, EXIT_PORT, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.runtime.process import log_to_stderr, raise_descriptor_limit
from nokv.status.server.http import HttpServer
from nokv.status.server.tokens import TokenFileError, Tokens, read_tokens

OPERATION_S = 3.0
"""Timeout of one command including its retries."""
START_ATTEMPTS = 3
"""Number of requests for the users at the start, when the control plane may be electing a leader."""


@click.command("redis")
@reach_options
@click.option("--addr", default="127.0.0.1:6380", show_default=True, help="Address for Redis clients.")
@click.option(
    "--tls-cert", metavar="FILE", default="", help="Serve TLS only, with this certificate chain (PEM). Needs --tls-key."
)
@click.option("--tls-key", metavar="FILE", default="", help="Private key of --tls-cert (PEM, without a passphrase).")
@click.option(
    "--tls-client-ca", metavar="FILE", default="", help="Clients need a certificate of one of these authorities (PEM)."
)
@click.option("--require-auth", is_flag=True, help="Require AUTH even while the cluster's access rights are disabled.")
@click.option(
    "--metrics-addr",
    default="127.0.0.1:6381",
    show_default=True,
    help='HTTP address of /metrics, /debug/vars and /livez; "": none.',
)
@click.option("--metrics-hosts", default="", help="Further host names for --metrics-addr, separated by commas.")
@click.option("--metrics-token-file", metavar="FILE", default="", help="Metrics need one of the tokens in this file.")
@click.option("--insecure-bind", is_flag=True, help="Allow addresses outside loopback without TLS or a token.")
def redis(
    url: str,
    topology: str,
    addr: str,
    tls_cert: str,
    tls_key: str,
    tls_client_ca: str,
    require_auth: bool,
    metrics_addr: str,
    metrics_hosts: str,
    metrics_token_file: str,
    insecure_bind: bool,
) -> int:
    """Serve the Redis protocol in front of a cluster: strings, counters, expiry, transactions."""
    host, port = _place(addr)
    tls = _tls(TlsFiles(tls_cert, tls_key, tls_client_ca))
    is_exposed = not is_loopback(host) and not insecure_bind
    if is_exposed and tls is None:
        raise CommandError(f"{host} is not loopback: give --tls-cert and --tls-key, or --insecure-bind", EXIT_CONFIG)
    users = Users(lambda: clocks.boot_ms() / 1000, always_required=require_auth or (is_exposed and not tls_client_ca))
    metrics, page = GatewayMetrics(), None
    if metrics_addr:
        tokens = _tokens(_place(metrics_addr)[0], metrics_token_file, insecure_bind=insecure_bind)
        page = HttpServer(metrics_addr, metrics_hosts, metrics.page, hosts_setting="--metrics-hosts", tokens=tokens)
    else:
        warn_of_ignored("without a --metrics-addr", "--metrics-hosts", "--metrics-token-file")
    try:
        db = nokv.AsyncClient(url, timeout=OPERATION_S, topology=topology or None)
    except nokv.UsageError as error:
        raise CommandError(str(error), EXIT_USAGE) from error
    raise_descriptor_limit()  # each client needs one
    server = Server(host, port, Commands(db, metrics, clocks.wall_ms), metrics, tls=tls, users=users)

    async def serve() -> None:
        stopped = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
        async with db, AsyncExitStack() as stack:
            await _connect(db, users)
            bound_port = await _listen(stack, server, page)
            shown = " with TLS" if tls else ""
            shown += f"; counters on http://{metrics_addr}/metrics" if page else ""
            click.echo(f"redis protocol on {host}:{bound_port}{shown}; Ctrl-C stops it")
            async with asyncio.TaskGroup() as tasks:  # a bug in the task must end the gateway
                following = tasks.create_task(users.follow(db.access.read))
                await stopped.wait()
                following.cancel()

    log_to_stderr(LogSection(), "redis")
    logging.getLogger("nokv.net").setLevel(logging.WARNING)  # it reports every attempt to reach a node that is down
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve())
    return EXIT_FINE


def _place(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or int(port) > PORT_MAX:
        raise CommandError(f"{text!r:.80} is not an address: give HOST:PORT", EXIT_USAGE)
    return host, int(port)


def _tls(files: TlsFiles) -> Tls | None:
    if not any(files):
        return None
    if not files.certificate or not files.key:
        raise CommandError("TLS needs both --tls-cert and --tls-key", EXIT_USAGE)
    try:
        return Tls(files)
    except TlsFileError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error


def _tokens(host: str, path: str, *, insecure_bind: bool) -> Tokens | None:
    """The tokens of the metrics page on this host."""
    if not path:
        if not is_loopback(host) and not insecure_bind:
            raise CommandError(f"{host} is not loopback: give --metrics-token-file, or --insecure-bind", EXIT_CONFIG)
        return None
    try:
        read_tokens(path)
    except TokenFileError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
    return Tokens(path, clocks.boot_ms)


async def _connect(db: "nokv.AsyncClient", users: Users) -> None:
    """Connect, and read the users: before that, the gateway does not know whether clients have to log in."""
    try:
        await db.connect()
        for _ in range(START_ATTEMPTS - 1):
            with suppress(nokv.UnreachableError):
                return await users.refresh(db.access.read)
        await users.refresh(db.access.read)
    except nokv.PermissionDeniedError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
    except nokv.NokvError as error:
        raise CommandError(str(error), EXIT_UNREACHABLE) from error


async def _listen(stack: AsyncExitStack, server: Server, page: HttpServer | None) -> int:
    """Start the servers, which `stack` then closes. Returns the port for Redis clients."""
    try:
        port = await server.start()
        stack.push_async_callback(server.close)
        if page is not None:
            await page.start()
            stack.push_async_callback(page.close)
    except OSError as error:
        raise CommandError(f"{error.strerror or error}: change --addr or --metrics-addr", EXIT_PORT) from error
    return port
