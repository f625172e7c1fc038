"""`nokv-node ctl holds`: list the holds of the safe point, and release one.

Exit code 3: there is no such hold, or it stays. Exit code 4: no answer.
"""

import click

import nokv
from nokv.cli.common.entry import CommandError, client_failure
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.cli.common.questions import ask_to_continue, yes_option
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.key_text import escaped
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_UNREACHABLE
from nokv.status.holds import owner_of


@click.command("holds")
@reach_options
@click.option("--release", "released", metavar="NAME", help="End this hold. Its owner may lose its old versions.")
@yes_option
@timeout_option(10.0)
@json_option
def holds(url: str, topology: str, released: str | None, yes: bool, timeout: float, as_json: bool) -> None:
    """List the oldest holds, with which snapshots and backups keep old versions from garbage collection.

    An owner that still runs renews its hold, so stop it first. After a release, a continuous backup has a gap.
    """
    try:
        with nokv.Client(url, topology=topology or None, timeout=timeout) as db:
            found, now_ms = db.cluster.holds(), physical_ms(Ts(db.now()))
            if released is not None:
                if all(hold.name != released for hold in found):
                    raise CommandError(f"there is no hold {released!r}: nokv-node ctl holds lists them", EXIT_DEGRADED)
                ask_to_continue(f"Release the hold {released!r}?", yes=yes)
                db.cluster.release_hold(released)
                found = db.cluster.holds()
                if any(hold.name == released for hold in found):
                    text = "is still there: its owner has renewed it, or this user lacks the right admin"
                    raise CommandError(f"the hold {released!r} {text}", EXIT_DEGRADED)
                click.echo(f"released {released!r}", err=True)
    except nokv.UnreachableError as error:
        raise CommandError(f"cannot reach the holds: {error}", EXIT_UNREACHABLE) from error
    except nokv.NokvError as error:
        raise client_failure(error) from error
    if as_json:
        listed = [
            {"name": one.name, "held_ts": one.ts, "until_ms": one.until_ms, "user": one.user, "purpose": one.purpose}
            for one in found
        ]
        emit_json("nokv.holds.v1", {"holds": listed})
        return
    rows = [
        (
            escaped(one.name.encode()),
            owner_of(one),
            *(duration(max(0, ms)) for ms in (now_ms - physical_ms(one.ts), one.until_ms - now_ms)),
            *(escaped(text.encode()) or "-" for text in (one.user, one.purpose)),
        )
        for one in found
    ]
    click.echo(table(("NAME", "OWNER", "AGE", "EXPIRES IN", "USER", "PURPOSE"), rows) if rows else "no holds")
