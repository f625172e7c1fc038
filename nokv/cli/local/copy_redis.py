"""`nokv-node copy-redis`: the arguments and the output of `nokv.redis_copy`."""

import os
import time
from importlib.util import find_spec

import click

from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option
from nokv.cli.common.output import emit_json
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DEGRADED, EXIT_FINE
lazy from nokv.redis_copy.copier import Copier
lazy from nokv.redis_copy.servers import CopyError, Server


@click.command("copy-redis")
# The function checks the number of URLs itself, because click would print a surplus URL with its password.
@click.argument("urls", nargs=-1, metavar="SOURCE TARGET")
@click.option("--replace", is_flag=True, help="Accept a target that has keys, and overwrite those that differ.")
@click.option("--delete", is_flag=True, help="With --replace: delete all keys that only the target has.")
@click.option("--compare", is_flag=True, help="Only compare; change nothing.")
@json_option
def copy_redis(urls: tuple[str, ...], replace: bool, delete: bool, compare: bool, as_json: bool) -> int:
    """Copy a running Redis into a gateway and compare them; exit code 3 if they differ.

    SOURCE and TARGET have the form redis://[USER:PASSWORD@]HOST:PORT[/DB]. Without DB, all databases are copied.
    Passwords can also be in REDIS_SOURCE_PASSWORD and REDIS_TARGET_PASSWORD.
    """
    if len(urls) != 2:
        raise click.UsageError(f"got {len(urls)} arguments: give the URL of Redis, then that of the gateway")
    if (compare and replace) or (delete and not replace):
        raise click.UsageError("--delete needs --replace, and --compare excludes both")
    if find_spec("redis") is None:
        raise CommandError("redis-py is not installed: pip install 'nokv[redis]'", EXIT_CONFIG)
    started_s = shown_s = time.monotonic()

    def state() -> str:
        counts = "".join(f", {count:,} {name}" for name, count in copier.counts.items() if count)
        return f"{time.monotonic() - started_s:.0f} s: {copier.total:,} keys{counts}"

    def progress() -> None:
        nonlocal shown_s
        if time.monotonic() >= shown_s:
            shown_s = time.monotonic() + 2
            click.echo(state(), err=True)

    try:
        source = Server("source", urls[0], os.environ.get("REDIS_SOURCE_PASSWORD"))
        target = Server("target", urls[1], os.environ.get("REDIS_TARGET_PASSWORD"))
        copier = Copier(source, target, lambda line: click.echo(line, err=as_json), progress)
        copier.run(writes=not compare, replaces=replace, deletes=delete)
    except CopyError as error:
        raise CommandError(str(error), error.exit_code) from None
    if as_json:
        emit_json("nokv.copy-redis.v1", {"keys": copier.total, "counts": copier.counts, "problems": copier.problems})
    else:
        click.echo(f"{state()}\n" + (f"not equal; problems: {len(copier.problems):,}" if copier.problems else "equal"))
    return EXIT_DEGRADED if copier.problems else EXIT_FINE
