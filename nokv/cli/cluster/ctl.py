"""`nokv-node ctl`: show and switch the schedulers of the cluster, transfer leaderships, and cut nodes off for tests.

A scheduler stays switched on or off only until another node leads the control plane. For a lasting change, use the
settings `schedule.*`. Switching a scheduler off cancels the operations that it has begun. Exit code 3: refused. Exit
code 4: no answer.
"""

import click
from msgspec.structs import asdict

import nokv
from nokv.cli.cluster.block import block, unblock
from nokv.cli.cluster.data_format import data_format
from nokv.cli.cluster.holds import holds
from nokv.cli.cluster.regions import wait_until_listed
from nokv.cli.common.entry import cluster_client
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.proto.placement.scheduling import OperationStatus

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
def operations(url: str, topology: str, history: int, timeout: float, as_json: bool) -> None:
    """List the operations on regions with plan, progress, and what they wait for."""
    if history < 0:
        raise click.BadParameter(f"{history} is negative: give 0 or more", param_hint="--history")
    with cluster_client(url, topology, timeout, "cannot list the operations") as db:
        found = db.cluster.operations(history=history)
    if as_json:
        counts = asdict(found.queue)
        missing = [asdict(one) for one in found.missing]
        rows = [row_of(one) for one in found.operations]
        emit_json("nokv.operations.v1", {"operations": rows, "queue": counts, "missing_replicas": missing})
        return
    click.echo(table(OPERATION_HEADER, [cells_of(one) for one in found.operations]))
    queue = found.queue
    click.echo(
        f"{queue.queued} queued, {queue.running} running; {queue.done} done, {queue.cancelled} cancelled, "
        f"{queue.timed_out} timed out, {queue.dropped} dropped"
    )
    for one in found.missing:
        click.echo(f"replicas are missing in {one.describe()}" + (f"\n  remedy: {one.remedy}" if one.remedy else ""))


@ctl.command("schedulers")
@click.argument("switch", type=click.Choice(["on", "off"]), required=False)
@click.argument("name", required=False)
@reach_options
@timeout_option(5.0)
@json_option
def schedulers(switch: str | None, name: str | None, url: str, topology: str, timeout: float, as_json: bool) -> None:
    """List the schedulers. `on NAME` or `off NAME` switches a scheduler until the control plane changes its leader."""
    if switch and not name:
        raise click.UsageError(f"no scheduler was named: give its name after `{switch}`")
    with cluster_client(url, topology, timeout, "cannot list the schedulers", nokv.UsageError) as db:
        found = db.cluster.switch_scheduler(name, on=switch == "on") if name else db.cluster.schedulers()
    if as_json:
        emit_json("nokv.schedulers.v1", {"schedulers": [asdict(one) for one in found]})
        return
    cells = [
        (one.name, "on" if one.on else "off", "on" if one.configured else "off", one.wanted, one.about) for one in found
    ]
    click.echo(table(("NAME", "NOW", "CONFIGURED", "WANTED", "WHAT FOR"), cells))


@ctl.command("transfer-leader")
@click.argument("region", type=click.IntRange(min=1))
@click.argument("store", type=click.IntRange(min=1))
@reach_options
@timeout_option(10.0)
@json_option
def transfer_leader(region: int, store: int, url: str, topology: str, timeout: float, as_json: bool) -> None:
    """Make the replica of REGION on node STORE the leader."""
    failure = f"the leadership of region {region} was not transferred"
    with cluster_client(url, topology, timeout, failure, nokv.UsageError) as db:
        db.cluster.transfer_leader(region, store)
    place = {"url": url, "topology": topology}
    wait_until_listed(place, lambda rows: any((row.id, row.leader) == (region, store) for row in rows))
    if as_json:
        emit_json("nokv.leader.v1", {"region": region, "leader_store": store})
    else:
        click.echo(f"region {region} is led by store {store}")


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
    row: dict[str, object] = asdict(one)
    row["kind"], row["state"] = one.kind.name.lower(), one.state.name.lower()
    return row
