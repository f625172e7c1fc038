"""`nokv-node redis`: run the Redis gateway (nokv.gateway) in a process of its own.

An address outside loopback needs protection, or --insecure-bind. Ctrl-C and SIGTERM end the gateway with exit code 0.
"""

from typing import Any

import click

from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import reach_options
from nokv.config import LogSection, RedisSection
from nokv.node.gateway.service import GatewayService
from nokv.runtime.process import ProcessRefused, log_to_stderr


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
@click.option(
    "--require-auth/--no-require-auth",
    default=None,
    help="Require AUTH even while access control is disabled.  [default: with keys, unless --tls-client-ca]",
)
@click.option(
    "--metrics-addr",
    default="127.0.0.1:6381",
    show_default=True,
    help='HTTP address of /metrics, /debug/vars, /livez and /readyz; "": none.',
)
@click.option("--metrics-hosts", default="", help="Further host names for --metrics-addr, separated by commas.")
@click.option("--metrics-token-file", metavar="FILE", default="", help="Metrics need one of the tokens in this file.")
@click.option("--sentinels", metavar="HOST:PORT,...", default="", help="All gateways that Sentinel clients use.")
@click.option("--sentinel-names", default="mymaster", show_default=True, help="Master names, separated by commas.")
@click.option(
    "--advertise", metavar="HOST:PORT", default="", help="Address that Sentinel clients get for this gateway."
)
@click.option("--finish-abandoned", is_flag=True, help="Commit a running command even if its client has given up.")
@click.option("--fail-fast", is_flag=True, help="Let the timeouts of clients end their commands in an outage.")
@click.option("--hold-pipelines", is_flag=True, help="Let a pipeline after a long one wait in an outage, not fail.")
@click.option(
    "--worker-keys",
    metavar="REGEX",
    default=RedisSection().worker_keys,
    help='Keys that a full quota still accepts; "": none.',
)
@click.option("--insecure-bind", is_flag=True, help="Allow addresses outside loopback without TLS or a token.")
def redis(url: str, topology: str, addr: str, insecure_bind: bool, require_auth: bool | None, **options: Any) -> None:
    """Serve the Redis protocol in front of a cluster."""
    settings = RedisSection(require_auth="auto" if require_auth is None else require_auth, **options)
    metrics_addr = settings.metrics_addr

    async def announce(address: str) -> None:
        shown = " with TLS" if settings.tls_cert else ""
        shown += f"; counters on http://{metrics_addr}/metrics" if metrics_addr else ""
        click.echo(f"redis protocol on {address}{shown}; Ctrl-C stops it")

    try:
        service = GatewayService(addr, settings, insecure_bind=insecure_bind, has_keys=url.startswith("nokv+curve:"))
        if not metrics_addr:
            warn_of_ignored("without a --metrics-addr", "--metrics-hosts", "--metrics-token-file")
        if settings.fail_fast:
            warn_of_ignored("with --fail-fast", "--hold-pipelines")
        log_to_stderr(LogSection(), "redis")
        service.run(url, topology, announce)
    except ProcessRefused as refused:
        raise CommandError(str(refused), refused.exit_code) from refused
