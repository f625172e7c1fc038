"""`nokv-node ctl`: show and switch the schedulers of the cluster, transfer leaderships, and cut nodes off for tests.

A scheduler stays switched on or off only until another node leads the control plane. For a lasting change, use the
settings `schedule.*`. Switching a scheduler off cancels the operations that it has begun. Exit code 3: refused. Exit
code 4: no answer.
"""

from typing import TYPE_CHECKING

import click

from nokv.cli.cluster.block import block, unblock
from nokv.cli.cluster.data_format import data_format
from nokv.cli.cluster.holds import holds
from nokv.cli.cluster.regions import wait_until_listed
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.proto.placement.scheduling import OperationStatus, SchedulerStatus
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_UNREACHABLE

if TYPE_CHECKING:
    from nokv import Client


OPERATION_HEADER = ("ID", "KIND", "REGION", "STATE", "STEP", "AGE", "BY", "WHY", "WAITS FOR")


@click.group("ctl")
def ctl() -> None:
    """Show and control the schedulers and their operations on regions."""


ctl.add_command(block)
ctl.add_command(unblock)
ctl.add_command(data_format)
ctl.add_command(holds)


@ctl.command("operations")
@reach_options
@click.option("--history", default=16, show_default=True, help="Number of completed operations to show.")
@timeout_option(5.0)
@json_option
def operations(url: str, topology: str, history: int, timeout: float, as_json: bool) -> int:
    """List the operations on regions with plan, progress, and what they wait for."""
    import nokv

    if history < 0:
        raise click.BadParameter(f"{history} is negative: give 0 or more", param_hint="--history")
    try:
        with nokv.Client(url, topology=topology or None, timeout=timeout) as db:
            found = db.cluster.operations(history=history)
    except nokv.NokvError as error:
        raise CommandError(f"cannot list the operations: {error}", EXIT_UNREACHABLE) from error
    if as_json:
        counts = {name: getattr(found.queue, name) for name in found.queue.__struct_fields__}
        missing = [{name: getattr(one, name) for name in one.__struct_fields__} for one in found.missing]
        rows = [row_of(one) for one in found.operations]
        emit_json("nokv.operations.v1", {"operations": rows, "queue": counts, "missing_replicas": missing})
        return EXIT_FINE
    click.echo(table(OPERATION_HEADER, [cells_of(one) for one in found.operations]))
    queue = found.queue
    click.echo(
        f"{queue.queued} queued, {queue.running} running; {queue.done} done, {queue.cancelled} cancelled, "
        f"{queue.timed_out} timed out, {queue.dropped} dropped"
    )
    for one in found.missing:
        click.echo(f"replicas are missing in {one.describe()}" + (f"\n  remedy: {one.remedy}" if one.remedy else ""))
    return EXIT_FINE


@ctl.command("schedulers")
@click.argument("switch", type=click.Choice(["on", "off"]), required=False)
@click.argument("name", required=False)
@reach_options
@timeout_option(5.0)
@json_option
def schedulers(switch: str | None, name: str | None, url: str, topology: str, timeout: float, as_json: bool) -> int:
    """List the schedulers. `on NAME` or `off NAME` switches a scheduler until the control plane changes its leader."""
    import nokv

    if switch and not name:
        raise click.UsageError(f"no scheduler was named: give its name after `{switch}`")
    try:
        with nokv.Client(url, topology=topology or None, timeout=timeout) as db:
            found = switched(db, name, switch == "on") if name else db.cluster.schedulers()
    except nokv.UsageError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except nokv.NokvError as error:
        raise CommandError(f"cannot list the schedulers: {error}", EXIT_UNREACHABLE) from error
    if as_json:
        emit_json("nokv.schedulers.v1", {"schedulers": [scheduler_row(one) for one in found]})
        return EXIT_FINE
    cells = [
        (one.name, "on" if one.on else "off", "on" if one.configured else "off", one.wanted, one.about) for one in found
    ]
    click.echo(table(("NAME", "NOW", "CONFIGURED", "WANTED", "WHAT FOR"), cells))
    return EXIT_FINE


@ctl.command("transfer-leader")
@click.argument("region", type=click.IntRange(min=1))
@click.argument("store", type=click.IntRange(min=1))
@reach_options
@timeout_option(10.0)
@json_option
def transfer_leader(region: int, store: int, url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Make the replica of REGION on node STORE the leader."""
    import nokv

    try:
        with nokv.Client(url, topology=topology or None, timeout=timeout) as db:
            db.cluster.transfer_leader(region, store)
    except nokv.UsageError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except nokv.NokvError as error:
        raise CommandError(
            f"the leadership of region {region} was not transferred: {error}", EXIT_UNREACHABLE
        ) from error
    place = {"url": url, "topology": topology}
    wait_until_listed(place, lambda rows: any((row.id, row.leader) == (region, store) for row in rows))
    if as_json:
        emit_json("nokv.leader.v1", {"region": region, "leader_store": store})
    else:
        click.echo(f"region {region} is led by store {store}")
    return EXIT_FINE


def switched(db: "Client", name: str, on: bool) -> tuple[SchedulerStatus, ...]:
    """Switch a scheduler. Returns the state of all."""
    return db.cluster.switch_scheduler(name, on=on)


def cells_of(one: OperationStatus) -> tuple[object, ...]:
    """An operation as a row of the table."""
    step = one.plan[one.at] if one.at < len(one.plan) else one.plan[-1]
    age = duration(one.ended_ms or one.age_ms)
    where = f"{min(one.at + 1, len(one.plan))}/{len(one.plan)} {step}"
    kind = one.kind.name.lower().replace("_", "-")
    state = one.state.name.lower().replace("_", "-")
    return one.id & 0xFFFFFF, kind, one.region_id, state, where, age, one.scheduler, one.why, one.waiting or "-"


def row_of(one: OperationStatus) -> dict[str, object]:
    """An operation as JSON."""
    row: dict[str, object] = {name: getattr(one, name) for name in one.__struct_fields__}
    row["kind"], row["state"] = one.kind.name.lower(), one.state.name.lower()
    return row


def scheduler_row(one: SchedulerStatus) -> dict[str, object]:
    """A scheduler as JSON."""
    return {name: getattr(one, name) for name in one.__struct_fields__}
