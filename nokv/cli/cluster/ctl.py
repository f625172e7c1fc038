"""`nokv-node ctl`: show and switch the schedulers of the cluster, transfer leaderships, raise the data format after an
upgrade, release holds of the safe point, and cut nodes off to test how programs and the cluster behave.

A scheduler stays switched on or off only until another node leads the control plane. For a lasting change, use the
settings `schedule.*`. Switching a scheduler off cancels the operations that it has begun.

Only nodes that were started with --chaos can be cut off, which is called a *block*. The node's router drops all
messages from and to the blocked nodes. Clients still reach the node. The node forgets the block when it restarts.

Exit code 3: the request was refused, a node prevents the raise of the format, or a hold does not exist or was not
released. Exit code 4: no answer.
"""

import click
from msgspec.structs import asdict

import nokv
from nokv.cli.cluster.regions import wait_until_listed
from nokv.cli.common.entry import CommandError, client_failure, cluster_client
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.cli.common.questions import ask_to_continue, yes_option
from nokv.cli.common.reach import Reach, address_of
from nokv.node.admin import AdminError, AdminRequest
from nokv.proto.control import ChaosReply, ChaosRequest
from nokv.proto.errors import InvalidArgument
from nokv.proto.fixed_texts import CHAOS
from nokv.proto.formats import FIRST_FORMAT
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId, Ts, physical_ms
from nokv.proto.key_text import escaped
from nokv.proto.placement.scheduling import OperationStatus
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.status.holds import owner_of

OPERATION_HEADER = ("ID", "KIND", "REGION", "STATE", "STEP", "AGE", "BY", "WHY", "WAITS FOR")
NUMBER_MASK = 0xFFFFFF
"""The bits of an operation's id that are shown. The other bits are the term of the control plane."""


@click.group("ctl")
def ctl() -> None:
    """Show and control the schedulers and their operations on regions."""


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
    for operation in found.operations:
        if operation.last_failure:
            click.echo(f"last failed attempt of operation {operation.id & NUMBER_MASK}: {operation.last_failure}")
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
    return one.id & NUMBER_MASK, kind, one.region_id, state, where, age, one.scheduler, one.why, one.waiting or "-"


def row_of(one: OperationStatus) -> dict[str, object]:
    """An operation as JSON."""
    row: dict[str, object] = asdict(one)
    row["kind"], row["state"] = one.kind.name.lower(), one.state.name.lower()
    return row


# ---- the data format ------------------------------------------------------------------------------------------------


@ctl.command("data-format")
@reach_options
@click.option("--raise", "raises", is_flag=True, help="Raise it, also if it is held. No node can go back then.")
@timeout_option(10.0)
@json_option
def data_format(url: str, topology: str, raises: bool, timeout: float, as_json: bool) -> None:
    """Show the data format of the cluster, and the formats that its nodes know."""
    verb = "raise" if raises else "read"
    with cluster_client(url, topology, timeout, f"cannot {verb} the data format", nokv.UpgradeRequiredError) as db:
        raised = db.cluster.raise_data_format() if raises else FIRST_FORMAT
        nodes = db.cluster.status().nodes
    reported = [node.status.formats.cluster for node in nodes if node.status is not None]
    if not reported:
        raise CommandError("cannot read the data format: no node has sent its status", EXIT_UNREACHABLE)
    cluster = max(raised, *reported)
    rows = [_formats_of(node) for node in nodes]
    if as_json:
        emit_json("nokv.data_format.v1", {"data_format": cluster, "nodes": rows})
        return
    click.echo(f"the cluster has data format {cluster}")
    cells = [[_cell(value) for value in row.values()] for row in rows]
    click.echo(table(("NODE", "VERSION", "KNOWS", "DIRECTORY", "HOLDS"), cells))


def _formats_of(node: nokv.NodeView) -> dict[str, object]:
    """The version and data formats of a node as JSON. A field is None if the node does not answer or is starting."""
    status = node.status
    return {
        "store_id": node.store.id,
        "version": status.version if status else None,
        "known": (status.formats.highest or None) if status else None,
        "directory": status.formats.directory if status else None,
        "holds": bool(status.formats.withheld) if status else None,
    }


def _cell(value: object) -> object:
    return ("yes" if value else "no") if isinstance(value, bool) else value or "?"


# ---- holds of the safe point ----------------------------------------------------------------------------------------


@ctl.command("holds")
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
                    text = "is still there: its owner has renewed it, or this user lacks the permission admin"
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


# ---- cutting nodes off ----------------------------------------------------------------------------------------------


@ctl.command("block")
@click.argument("store", type=click.IntRange(min=1))
@click.argument("peers", type=click.IntRange(min=1), nargs=-1, required=True, metavar="NODE...")
@reach_options
@timeout_option(5.0)
@json_option
def block(store: int, peers: tuple[int, ...], url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Cut node STORE off from each NODE, in both directions, for a test.

    This replaces an earlier block of the node. Clients still reach the node. The node must run with --chaos.
    """
    if store in peers:
        raise CommandError(f"node {store} cannot be cut off from itself: name only other nodes", EXIT_USAGE)
    return _set_blocked(store, peers, url, topology, timeout, as_json=as_json)


@ctl.command("unblock")
@click.argument("store", type=click.IntRange(min=1))
@reach_options
@timeout_option(5.0)
@json_option
def unblock(store: int, url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Connect node STORE with all others again."""
    return _set_blocked(store, (), url, topology, timeout, as_json=as_json)


def _set_blocked(
    store_id: int, peers: tuple[int, ...], url: str, topology: str, timeout: float, *, as_json: bool
) -> int:
    timeout_ms = int(timeout * 1000)
    with Reach(url, topology) as reach:
        stores = reach.need_nodes((store_id, *peers), timeout_ms=timeout_ms)
        body = encode_body(ChaosRequest(tuple(StoreId(peer) for peer in sorted(set(peers)))))
        request = AdminRequest(address_of(stores[store_id]), Kind.CHAOS, body)
        try:
            blocked = reach.admin.request(request, ChaosReply, timeout_ms=timeout_ms).blocked_stores
        except AdminError as error:
            if isinstance(error.detail, InvalidArgument) and error.detail.field == CHAOS:
                text = f"node {store_id} does not allow fault injection: start it with --chaos"
                raise CommandError(text, EXIT_DEGRADED) from error
            raise CommandError(f"node {store_id}: {error.reason}", EXIT_UNREACHABLE) from error
    if as_json:
        emit_json("nokv.block.v1", {"store_id": store_id, "blocked": blocked})
    elif blocked:
        click.echo(f"node {store_id} is cut off from {', '.join(map(str, blocked))}")
    else:
        click.echo(f"node {store_id} is connected with all others")
    return EXIT_FINE
