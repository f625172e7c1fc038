"""`nokv-node regions`: list, split, merge and move regions, and change their replicas."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from msgspec import Struct

import nokv
from nokv.cli.common.doubts import warn_of_ignored, warn_of_key
from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, stopped_node_option, timeout_option, wait_option
from nokv.cli.common.output import emit_json, key_from_argument, table
from nokv.cli.common.reach import Reach, reported_sizes
from nokv.cli.inspect.offline import read_catalog
from nokv.proto.control import RegionRoute, RegionStatus, StatusReply
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Region, printable
from nokv.proto.stores import StoreState, StoreView
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_UNREACHABLE, EXIT_USAGE
lazy from nokv import Client, NokvError

MIB: Final = 1 << 20
LISTED_S: Final = 3.0
"""Longest time that a command waits until the region directory shows its change. The directory learns of the change
with the next heartbeats, about a second later."""
LISTED_POLL_S: Final = 0.1
LISTED_CALL_MS: Final = 500
"""Timeout of each request for the directory: nodes that are down must not delay the command."""


class RegionRow(Struct, frozen=True):
    """One region for output. `leader` is a store id, or 0 if the leader is unknown. `replicas` has the state of each
    replica that a node has reported."""

    id: int
    state: str
    start: str
    end: str
    version: int
    conf_ver: int
    peers: tuple[str, ...]
    leader: int
    replicas: tuple[dict[str, object], ...] = ()
    automatic_start: bool = False
    size_bytes: int | None = None
    keys: int | None = None
    """`size_bytes` and `keys` are None if no leader has reported the size."""

    @property
    def boundary(self) -> str:
        """The kind of the boundary at which the region begins, as text."""
        return "-" if self.start == "-inf" else "automatic" if self.automatic_start else "fixed"

    @property
    def size(self) -> tuple[str, str]:
        """The MiB and the keys as text."""
        return ("-", "-") if self.size_bytes is None else (f"{self.size_bytes / MIB:.1f}", str(self.keys))

    @property
    def epoch(self) -> str:
        """The epoch as text."""
        return f"v{self.version} c{self.conf_ver}"


@click.group("regions", invoke_without_command=True)
@reach_options
@stopped_node_option(exists=True)
@timeout_option(3.0)
@json_option
@click.pass_context
def regions(ctx: click.Context, url: str, topology: str, data_dir: Path | None, timeout: float, as_json: bool) -> None:
    """List, split, merge and move regions. With --data-dir: list those of a stopped node."""
    if data_dir is not None:
        warn_of_ignored("with --data-dir", "--url", "--topology")
    subcommand = regions.commands.get(ctx.invoked_subcommand or "ls")
    if subcommand is not None and any(param.name == "wait" for param in subcommand.params):
        warn_of_ignored(f"on {subcommand.name}: use --wait", "--timeout")
    ctx.obj = (lambda: read(url, topology, data_dir, timeout_ms=int(timeout * 1000)), as_json)
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_all)


@regions.command("ls")
@click.pass_context
def list_all(ctx: click.Context) -> None:
    """List all regions in key order.

    BORDER describes the boundary at START: a fixed boundary stays until you merge the regions, and the cluster removes
    an automatic boundary when it is no longer needed. MIB and KEYS include old versions and deleted keys until garbage
    collection removes them, and are a few seconds old.
    """
    load, as_json = ctx.obj
    rows: list[RegionRow] = load()
    if as_json:
        emit_json("nokv.regions.v1", {"regions": rows})
        return
    if not rows:
        click.echo("no regions, waiting for bootstrap")
        return
    cells = [
        (
            row.id,
            row.state,
            row.start,
            row.end,
            row.epoch,
            row.leader or "-",
            row.boundary,
            *row.size,
            " ".join(row.peers),
        )
        for row in rows
    ]
    click.echo(table(("ID", "STATE", "START", "END", "EPOCH", "LEADER", "BORDER", "MIB", "KEYS", "PEERS"), cells))


@regions.command("show")
@click.argument("region_id", type=int)
@click.pass_context
def show(ctx: click.Context, region_id: int) -> None:
    """Show a region and the state of each of its replicas; exit code 3 if there is no such region."""
    load, as_json = ctx.obj
    row = next((row for row in load() if row.id == region_id), None)
    if row is None:
        raise CommandError(f"there is no region {region_id}: see nokv-node regions", EXIT_DEGRADED)
    if as_json:
        emit_json("nokv.region.v1", {"region": row})
        return
    click.echo(f"region {row.id}  {row.state}  [{row.start}, {row.end})  {row.epoch}  {' '.join(row.peers)}")
    if row.replicas:
        header = list(row.replicas[0])
        click.echo(table([name.upper() for name in header], [list(replica.values()) for replica in row.replicas]))


@regions.command("split")
@click.argument("region_id", type=int, required=False)
@click.option(
    "--key",
    "keys",
    multiple=True,
    required=True,
    metavar="KEY",
    help="First key of a new region (hex:... or b64:... for bytes); may be repeated.",
)
@click.option("--hex", "as_hex", is_flag=True, help="Keys are hexadecimal.")
@click.pass_context
def split(ctx: click.Context, region_id: int | None, keys: tuple[str, ...], as_hex: bool) -> None:
    """Set fixed boundaries at keys. No data is copied, and the regions are served all the time.

    An automatic boundary at one of the keys becomes fixed. With REGION_ID, a key is refused unless it lies between the
    fixed boundaries around this region.
    """
    place, as_json = _running_cluster(ctx, "regions cannot be split")
    cuts = [key_from_argument(key, as_hex=as_hex) for key in keys]
    for key in keys:
        warn_of_key(key)
    try:
        with nokv.Client(place["url"], topology=place["topology"] or None, timeout=place["timeout"]) as db:
            if region_id is not None:
                need_keys_inside([route.region for route in db.cluster.regions()], region_id, cuts)
            parts = db.cluster.split(*cuts)
    except nokv.NokvError as error:
        subject = "the region" if region_id is None else f"region {region_id}"
        ending = EXIT_USAGE if isinstance(error, nokv.UsageError) else EXIT_UNREACHABLE
        verdict = "may still be split" if error.outcome == "unknown" else "was not split"
        raise CommandError(f"{subject} {verdict}: {error}", ending) from error
    wait_until_listed(place, lambda rows: all(_is_listed(part, rows) for part in parts))
    rows = [row_of(part, 0, (), state=part.state.name.lower()) for part in parts]
    if as_json:
        emit_json("nokv.split.v1", {"regions": rows})
        return
    for part in parts:
        click.echo(part.describe())


def _running_cluster(ctx: click.Context, refusal: str) -> tuple[Mapping[str, Any], bool]:
    """The options of `nokv-node regions`, and whether to print JSON. Raises CommandError if the options name a stopped
    node."""
    assert ctx.parent is not None
    if ctx.parent.params.get("data_dir") is not None:
        raise CommandError(f"a stopped node's {refusal}: give --url or --topology", EXIT_USAGE)
    return ctx.parent.params, ctx.parent.params["as_json"]


def need_keys_inside(listed: Sequence[Region], region_id: int, keys: Iterable[bytes]) -> None:
    """Check that the keys lie in the region, or are separated from it only by boundaries of automatic splits. `listed`
    must contain all regions of the cluster.

    Automatic boundaries do not count, because a scheduler may have split the region since the operator has listed it.

    Raises:
        CommandError: there is no such region (exit code 3), or a key is outside (exit code 2).
    """
    region = next((region for region in listed if region.id == region_id), None)
    if region is None:
        raise CommandError(f"there is no region {region_id}: see nokv-node regions", EXIT_DEGRADED)
    fixed = [other.start for other in listed if not other.automatic_start]
    for key in keys:
        if any(key <= boundary <= region.start or region.start < boundary <= key for boundary in fixed):
            text = f"{printable(key)} does not lie inside {region.describe()}: see nokv-node regions"
            raise CommandError(text, EXIT_USAGE)


def may_still_finish(error: NokvError) -> bool:
    """Whether a change of a region may take effect although its call has failed."""
    return error.outcome == "unknown" or isinstance(error, nokv.TimeoutError | nokv.UnavailableError)


@regions.command("merge")
@click.argument("source", type=int)
@click.argument("target", type=int)
@wait_option
@click.pass_context
def merge(ctx: click.Context, source: int, target: int, wait: float) -> None:
    """Merge region SOURCE into its neighbour TARGET. SOURCE is not served for some milliseconds.

    This removes the boundary between the two regions, also if it is fixed.
    """
    place, as_json = _running_cluster(ctx, "regions cannot be merged")
    try:
        with nokv.Client(place["url"], topology=place["topology"] or None, timeout=wait) as db:
            region = db.cluster.merge(source, target)
    except nokv.UsageError as error:
        raise CommandError(f"region {source} was not merged: {error}", EXIT_USAGE) from error
    except nokv.NokvError as error:
        if may_still_finish(error):
            text = f"region {source} is not merged yet ({error}); the merge may still finish: see nokv-node regions"
            raise CommandError(text, EXIT_UNREACHABLE) from error
        raise CommandError(f"region {source} was not merged: {error}", EXIT_UNREACHABLE) from error
    wait_until_listed(place, lambda rows: _is_listed(region, rows))
    if as_json:
        emit_json("nokv.merge.v1", {"region": row_of(region, 0, (), state=region.state.name.lower())})
        return
    click.echo(region.describe())


@regions.command("move")
@click.argument("region_id", type=int)
@click.option("--worker", required=True, type=int, metavar="N", help="Number of the worker, from 0.")
@click.option("--store", type=int, metavar="ID", help="Id of the node.  [default: the only node with a replica]")
@wait_option
@click.pass_context
def move(ctx: click.Context, region_id: int, worker: int, store: int | None, wait: float) -> None:
    """Move a replica of a region to another worker of its node. Requests to the region pause briefly."""
    place, as_json = _running_cluster(ctx, "regions cannot be moved")
    try:
        with nokv.Client(place["url"], topology=place["topology"] or None, timeout=wait) as db:
            region = next((route.region for route in db.cluster.regions() if route.region.id == region_id), None)
            if region is None:
                raise CommandError(f"there is no region {region_id}: see nokv-node regions", EXIT_DEGRADED)
            stores = [int(peer.store_id) for peer in region.peers] if store is None else [store]
            if len(stores) != 1:
                raise CommandError(f"region {region_id} has replicas on stores {stores}: give --store", EXIT_USAGE)
            db.cluster.move_worker(region_id, stores[0], worker)
    except nokv.UsageError as error:
        raise CommandError(f"region {region_id} was not moved: {error}", EXIT_USAGE) from error
    except nokv.NokvError as error:
        if may_still_finish(error):
            text = f"the move may still finish ({error}): see nokv-node regions show {region_id}"
            raise CommandError(text, EXIT_UNREACHABLE) from error
        verdict = f"region {region_id} was not moved: "
        raise CommandError(verdict + str(error).removeprefix(verdict), EXIT_UNREACHABLE) from error
    served = {"store": stores[0], "worker": worker}
    wait_until_listed(
        place,
        lambda rows: any(
            served.items() <= found.items() for row in rows if row.id == region_id for found in row.replicas
        ),
    )
    if as_json:
        emit_json("nokv.move.v1", {"region": region_id, "store": stores[0], "worker": worker})
        return
    click.echo(f"region {region_id} is served by worker {worker} of store {stores[0]}")


store_option = click.option("--store", required=True, type=click.IntRange(min=1), metavar="ID", help="Id of the node.")


@regions.command("add-peer")
@click.argument("region_id", type=int)
@store_option
@click.option("--learner", is_flag=True, help="Add the replica as a learner, without a vote.")
@wait_option
@click.pass_context
def add_peer(ctx: click.Context, region_id: int, store: int, learner: bool, wait: float) -> None:
    """Add a replica of a region on a node. The replica gets a vote once it has the data.

    Even with --learner, the replica gets a vote if the region has fewer voters than schedule.replicas.
    """
    plan = [
        f"learner on store {store}, which gets the data",
        *([] if learner else ["promote the learner when it has caught up"]),
    ]

    def act(db: Client, tell: Callable[[str], None]) -> Region:
        need_store(db, store)
        return db.cluster.add_peer(region_id, store, learner=learner, tell=tell)

    carry_out(ctx, region_id, plan, wait, act)


@regions.command("remove-peer")
@click.argument("region_id", type=int)
@store_option
@wait_option
@click.pass_context
def remove_peer(ctx: click.Context, region_id: int, store: int, wait: float) -> None:
    """Remove the replica of a region from a node, which may be dead, and delete its data there.

    After half a minute a region with fewer replicas than schedule.replicas gets a new replica, maybe on the same node.
    To prevent this, set schedule.replicas to 0.
    """
    plan = [f"remove the replica on store {store}, after it has transferred its leadership if it leads"]

    def act(db: Client, tell: Callable[[str], None]) -> Region:
        # If the region has a replica on the store, remove the replica even if the cluster does not know the store.
        # Otherwise only require that the store exists, so that a wrong id fails but a repeated removal succeeds.
        if not any(
            peer.store_id == store
            for route in db.cluster.regions()
            if route.region.id == region_id
            for peer in route.region.peers
        ):
            _find_store(db, store)
        return db.cluster.remove_peer(region_id, store, tell=tell)

    carry_out(ctx, region_id, plan, wait, act)


@regions.command("replace")
@click.argument("region_id", type=int)
@click.option("--from", "source", required=True, type=click.IntRange(min=1), metavar="ID", help="Source node.")
@click.option("--to", "target", required=True, type=click.IntRange(min=1), metavar="ID", help="Destination node.")
@wait_option
@click.pass_context
def replace(ctx: click.Context, region_id: int, source: int, target: int, wait: float) -> None:
    """Move a replica of a region to another node while the region is served."""
    plan = [f"learner on store {target}, which gets the data", f"in one step: promote it, remove store {source}"]

    def act(db: Client, tell: Callable[[str], None]) -> Region:
        need_store(db, target)
        return db.cluster.replace_peer(region_id, source, target, tell=tell)

    carry_out(ctx, region_id, plan, wait, act)


def need_store(db: Client, store_id: int) -> None:
    """Check that a store can get a replica. Without the check, a region could get a member that can never start.

    Raises:
        CommandError: there is no such store, or it leaves the cluster (exit code 2).
        NokvError: the control plane does not answer.
    """
    view = _find_store(db, store_id)
    if view.state is not StoreState.UP:
        raise CommandError(f"store {store_id} is {view.state.name} and accepts no replicas", EXIT_USAGE)


def _find_store(db: Client, store_id: int) -> StoreView:
    view = next((view for view in db.cluster.stores(gone=True) if view.info.id == store_id), None)
    if view is None:
        raise CommandError(f"there is no store {store_id}: see nokv-node stores", EXIT_USAGE)
    return view


def wait_until_listed(place: Mapping[str, Any], is_listed: Callable[[list[RegionRow]], bool]) -> None:
    """Wait until the directory shows a change that was made, so that the next command does not show the old state.
    `place` has the values of the options `url` and `topology`."""
    deadline = time.monotonic() + LISTED_S
    while time.monotonic() < deadline:
        try:
            if is_listed(read(place["url"], place["topology"], None, timeout_ms=LISTED_CALL_MS)):
                return
        except CommandError:
            return  # The change was made, so the command does not fail.
        time.sleep(LISTED_POLL_S)


def _is_listed(region: Region, rows: list[RegionRow]) -> bool:
    """Whether the directory has this description of a region or a newer one."""
    epoch = region.epoch
    return any(row.id == region.id and row.version >= epoch.version and row.conf_ver >= epoch.conf_ver for row in rows)


def carry_out(ctx: click.Context, region_id: int, plan: list[str], wait_s: float, act: Callable[..., Region]) -> None:
    """Print the plan of a change of replicas, make the change with `act`, and print the region."""
    place, as_json = _running_cluster(ctx, "replicas cannot be changed")
    said = ""

    def tell(text: str) -> None:
        nonlocal said
        if text != said and not as_json:
            click.echo(f"  {text}", err=True)
        said = text

    if not as_json:
        for number, step in enumerate(plan, 1):
            click.echo(f"{number}. {step}", err=True)
    try:
        with nokv.Client(place["url"], topology=place["topology"] or None, timeout=wait_s) as db:
            region = act(db, tell)
    except nokv.UsageError as error:
        raise CommandError(f"region {region_id} was not changed: {error}", EXIT_USAGE) from error
    except nokv.NokvError as error:
        raise CommandError(f"the change of region {region_id} is not complete: {error}", EXIT_UNREACHABLE) from error
    wait_until_listed(place, lambda rows: _is_listed(region, rows))
    if as_json:
        peers = [{"peer": peer.id, "store": peer.store_id, "role": peer.role.name.lower()} for peer in region.peers]
        epoch = {"version": region.epoch.version, "conf_ver": region.epoch.conf_ver}
        emit_json("nokv.peers.v1", {"region": region_id, "epoch": epoch, "peers": peers})
        return
    click.echo(region.describe())


def read(url: str, topology: str, data_dir: Path | None, *, timeout_ms: int) -> list[RegionRow]:
    """All regions in key order, from a stopped node or from the running cluster.

    Raises:
        CommandError: the directory of the node cannot be read, or no node answers.
    """
    if data_dir is not None:
        return [row_of(region, 0, (), state=state) for region, state in read_catalog(data_dir)]
    with Reach(url, topology) as reach:
        cluster = reach.need(timeout_ms=timeout_ms)
        answers = reach.statuses(cluster.stores, regions=True, timeout_ms=timeout_ms)
        stores = {store.client_addr: store.id for store in cluster.stores}
        replicas = [
            (stores[address], status)
            for address, answer in answers.items()
            if isinstance(answer, StatusReply)
            for status in answer.regions
        ]
        sizes = reported_sizes(answers.values())
        return [online_row(route, replicas, sizes.get(route.region.id)) for route in cluster.routes]


def online_row(route: RegionRoute, replicas: Iterable[tuple[int, RegionStatus]], load: RegionLoad | None) -> RegionRow:
    """A region with the reports of its replicas, and the size that its leader reports."""
    own = [(store_id, status) for store_id, status in replicas if status.region.id == route.region.id]
    reports = tuple(
        {
            "store": store_id,
            "worker": status.worker_id,
            "peer": status.peer_id,
            "role": status.role,
            "term": status.term,
            "commit": status.commit,
            "applied": status.applied,
            "first": status.first_index,
            "last": status.last_index,
            "epoch": f"v{status.region.epoch.version} c{status.region.epoch.conf_ver}",
        }
        for store_id, status in sorted(own, key=lambda pair: pair[0])
    )
    row = row_of(route.region, route.leader_store, reports, state=route.region.state.name.lower())
    return row if load is None else msgspec.structs.replace(row, size_bytes=load.size_bytes, keys=load.keys)


def row_of(region: Region, leader: int, replicas: tuple[dict[str, object], ...], *, state: str) -> RegionRow:
    """Format a region for output."""
    return RegionRow(
        id=region.id,
        state=state,
        start=printable(region.start) if region.start else "-inf",
        end=printable(region.end) if region.end else "+inf",
        version=region.epoch.version,
        conf_ver=region.epoch.conf_ver,
        peers=tuple(f"{peer.id}@{peer.store_id}" for peer in region.peers),
        leader=leader,
        replicas=replicas,
        automatic_start=region.automatic_start,
    )
