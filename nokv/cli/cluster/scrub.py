"""`nokv-node scrub`: check all data now, show the keys in which replicas differ, and replace a replica.

Exit code 3: there is damage or a difference. Exit code 4: a node does not answer, or the scrub makes no progress.
"""

from collections.abc import Callable
from typing import Final

import click
from msgspec import Struct
from msgspec.structs import asdict

from nokv.cli.cluster.regions import carry_out, store_option
from nokv.cli.common.entry import CommandError
from nokv.cli.common.hints import complete
from nokv.cli.common.options import json_option, reach_options, timeout_option, wait_option
from nokv.cli.common.output import emit_json, table
from nokv.cli.common.questions import ask_to_continue, warn
from nokv.cli.common.reach import Reach, address_of
from nokv.cli.doctor.replica_diff import ReplicaDiff
from nokv.cli.doctor.replica_facts import oracle_ts
from nokv.node.admin import AdminError
from nokv.node.scrubs import CALL_MS, ClusterScrub, Stage, WorkerScrub
from nokv.proto import key_text
from nokv.proto.access import is_denial
from nokv.proto.control import StatusReply
from nokv.proto.ids import StoreId, Ts
from nokv.proto.region import PeerRole, Region
from nokv.proto.stats import FORMAT_TOO_LOW, NodeStatus
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_DENIED, EXIT_FINE, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.status.scrub import scrub_problems
lazy from nokv import Client

CELL_CHARS_MAX: Final = 40
"""Longer values are cut in a table."""
CONTROL_STAGES: Final = {
    Stage.ASKED: "not checked yet",
    Stage.RUNNING: "being checked",
    Stage.FINISHED: "intact",
    Stage.DAMAGED: "damaged",
    Stage.UNCHECKED: "unchecked (older version)",
}


@click.group("scrub", invoke_without_command=True)
@reach_options
@click.option("--wait", is_flag=True, help="Return when each worker has finished or has found damage.")
@timeout_option(30.0)
@json_option
@click.pass_context
def scrub(ctx: click.Context, url: str, topology: str, wait: bool, timeout: float, as_json: bool) -> int | None:
    """Check the files of all nodes and compare all replicas now, while they serve.

    With --wait, the command takes as long as the scrub; --timeout limits the time without progress. Exit code 3: there
    is damage, or replicas differ.
    """
    if ctx.invoked_subcommand is not None:
        return None

    def until(check: WorkerScrub) -> bool:
        return check.has_ended if wait else check.has_begun

    with Reach(url, topology) as reach:
        _need_format(_nodes(reach))
        stores = reach.need(timeout_ms=CALL_MS).stores
        started = ClusterScrub(reach.admin, {store.id: address_of(store) for store in stores})
        try:
            workers = started.run(until, timeout_s=timeout)
        except AdminError as error:
            raise CommandError(error.reason, EXIT_DENIED) from error
    nodes = list(started.nodes.values())
    control = list(started.control.values())
    _show(workers, control, nodes, as_json=as_json)

    checks = workers + control
    is_stuck = not all(map(until, checks))
    if is_stuck:
        click.echo(f"error: the scrub has made no progress for {timeout:g} s; see nokv-node status", err=True)
    if any(node.differences for node in nodes) or any(one.stage is Stage.DAMAGED for one in checks):
        return EXIT_DEGRADED
    return EXIT_UNREACHABLE if is_stuck else EXIT_FINE


def _show(workers: list[WorkerScrub], control: list[WorkerScrub], nodes: list[NodeStatus], *, as_json: bool) -> None:
    if as_json:
        differences = [{"store_id": node.store_id, **asdict(one)} for node in nodes for one in node.differences]
        control_plane = [{"store_id": one.store_id, "stage": one.stage} for one in control]
        emit_json("nokv.scrub.v1", {"workers": workers, "differences": differences, "control_plane": control_plane})
        return

    rows = [
        (one.store_id, "?" if one.worker_id is None else one.worker_id, one.stage.value, one.note) for one in workers
    ]
    click.echo(table(("NODE", "WORKER", "SCRUB", "NOTE"), rows))
    for stage, text in CONTROL_STAGES.items():
        if store_ids := [str(one.store_id) for one in control if one.stage is stage]:
            click.echo(f"files of the control plane on node {', '.join(store_ids)}: {text}", err=True)
    for problem in dict.fromkeys(problem for _by, problem in scrub_problems(nodes)):
        click.echo(f"problem: {problem.cause}\n  remedy: {complete(problem.remedy)}")


def _nodes(reach: Reach) -> list[NodeStatus]:
    answers = reach.statuses(reach.need(timeout_ms=CALL_MS).stores, regions=False, timeout_ms=CALL_MS)
    return [answer.node for answer in answers.values() if isinstance(answer, StatusReply)]


def _need_format(nodes: list[NodeStatus]) -> None:
    """Without this check, `--wait` would never end while an absent store keeps the data format too low for a scrub."""
    for node in nodes:
        for problem in node.problems:
            if problem.kind == FORMAT_TOO_LOW:
                raise CommandError(f"no scrub runs, because {problem.cause}; {problem.remedy}", EXIT_DEGRADED)


def _need_region(reach: Reach, region_id: int) -> Region:
    for route in reach.need(timeout_ms=CALL_MS).routes:
        if route.region.id == region_id:
            return route.region
    raise CommandError(f"there is no region {region_id}", EXIT_USAGE)


class ReplicaValue(Struct, frozen=True):
    """What one replica returns for a key. Without `value` and `error`, the key has no value."""

    store_id: int
    value: str | None = None
    error: str = ""

    @property
    def cell(self) -> str:
        """The text for a table."""
        text = f"({self.error or 'no value'})" if self.value is None else self.value
        return text if len(text) <= CELL_CHARS_MAX else text[:CELL_CHARS_MAX] + "..."


class DifferingKey(Struct, frozen=True):
    """A key in which the replicas differ. If a record of the key exists on only some stores, `only_on` lists these
    stores."""

    key: str
    only_on: tuple[int, ...]
    replicas: list[ReplicaValue]


@scrub.command("diff")
@click.argument("region_id", type=int)
@click.option("--limit", type=click.IntRange(min=0), default=100, show_default=True, help="Keys to show; 0: all.")
@click.pass_context
def diff(ctx: click.Context, region_id: int, limit: int) -> int:
    """Show the keys in which the replicas of a region differ, with the value on each node.

    ONLY ON names the nodes with a version or a lock that the others lack. --json prints whole values.
    """
    assert ctx.parent is not None
    given = ctx.parent.params
    with Reach(given["url"], given["topology"]) as reach:
        region = _need_region(reach, region_id)
        known = {store.id: address_of(store) for store in reach.need(timeout_ms=CALL_MS).stores}
        addresses = {int(store_id): known[store_id] for store_id in sorted(known) if region.peer_on(store_id)}
        replicas = ReplicaDiff(reach.admin, region.id, addresses, given["timeout"])
        try:
            found = replicas.differing_keys(_with_log_conflict(reach, region))
            ts = oracle_ts(reach.admin, known.values(), timeout_ms=CALL_MS)
        except AdminError as error:
            raise CommandError(error.reason, EXIT_DENIED if is_denial(error.detail) else EXIT_UNREACHABLE) from error
        shown = []
        for key in list(found)[: limit or None]:
            values = [_value(replicas, store_id, key, ts, region) for store_id in addresses]
            shown.append(DifferingKey(key_text.encode(key), found[key], values))
    for store_id in replicas.lagging:
        warn(f"the replica on node {store_id} is behind, so the latest writes count as differences")
    if given["as_json"]:
        emit_json("nokv.scrub-diff.v1", {"region": region_id, "count": len(found), "keys": shown})
    else:
        rows = [(one.key, ",".join(map(str, one.only_on)), *(value.cell for value in one.replicas)) for one in shown]
        if rows:
            click.echo(table(("KEY", "ONLY ON", *(f"NODE {store_id}" for store_id in addresses)), rows))
        click.echo(f"keys that differ in region {region_id}: {len(found):,}")
    return EXIT_DEGRADED if found else EXIT_FINE


def _with_log_conflict(reach: Reach, region: Region) -> list[int]:
    nodes = _nodes(reach)
    return [node.store_id for node in nodes for one in node.differences if one.in_log and one.region_id == region.id]


def _value(replicas: ReplicaDiff, store_id: int, key: bytes, ts: Ts, region: Region) -> ReplicaValue:
    try:
        value = replicas.value(store_id, key, ts, region.epoch.version)
    except AdminError as error:
        return ReplicaValue(store_id, error=error.reason)
    return ReplicaValue(store_id, None if value is None else key_text.encode(value))


@scrub.command("replace")
@click.argument("region_id", type=int)
@store_option
@click.option(
    "--from", "source", type=click.IntRange(min=1), metavar="ID", help="Node to copy from; default: any other."
)
@click.option("--yes", is_flag=True, help="Do not ask.")
@wait_option
@click.pass_context
def replace(ctx: click.Context, region_id: int, store: int, source: int | None, yes: bool, wait: float) -> None:
    """Delete the replica of a region on a node, and copy it again from another node.

    --from is required if the other replicas differ among themselves. After an error, repeat the command.
    """
    assert ctx.parent is not None
    with Reach(ctx.parent.params["url"], ctx.parent.params["topology"]) as reach:
        reach.need_nodes([store], timeout_ms=CALL_MS)
        region = _need_region(reach, region_id)
        _check_source(reach, region, store, source)
        if not any(one.region_id == region.id for node in _nodes(reach) for one in node.differences):
            warn(f"no difference is known in region {region_id}")
    peer = region.peer_on(StoreId(store))
    if peer is None or peer.role is PeerRole.LEARNER:  # an interrupted replacement can leave this state
        warn(f"node {store} has no voter of region {region_id}, and gets one")
    ask_to_continue(f"Delete the data of region {region_id} on node {store}?", yes=yes)

    def act(db: Client, tell: Callable[[str], None]) -> Region:
        if source is not None:
            db.cluster.transfer_leader(region_id, source)
        db.cluster.remove_peer(region_id, store, tell=tell)
        return db.cluster.add_peer(region_id, store, tell=tell)

    plan = [f"remove the replica on store {store}", f"copy the region from its leader to store {store}"]
    carry_out(ctx, region_id, plan, wait, act)


def _check_source(reach: Reach, region: Region, store: int, source: int | None) -> None:
    """Refuse a replacement if the new replica would be copied from data that the operator does not mean to keep."""
    stopped = _with_log_conflict(reach, region)
    if stopped and (store not in stopped or source in stopped):
        fault = f"the log of node {stopped[0]} differs, so its replica cannot be copied"
        raise CommandError(f"{fault}: write its values again, and replace that replica first", EXIT_USAGE)
    if source is not None:
        peer = region.peer_on(StoreId(source))
        if source == store or peer is None or peer.role is PeerRole.LEARNER:
            raise CommandError(f"node {source} has no other voter of region {region.id}", EXIT_USAGE)
        return
    for node in _nodes(reach):
        for one in node.differences:
            if one.region_id == region.id and sum(group != (store,) for group in one.groups) > 1:
                raise CommandError("the other replicas differ among themselves: choose one with --from", EXIT_USAGE)
