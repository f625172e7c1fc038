"""`nokv-node scheduler`: stores, regions and operations side by side, as the leader of the control plane sees them.

Any node can be asked. A store that does not run stays in the list, with the time of its last heartbeat, until it leaves
the cluster. The age of a region is the age of its leader's last report. While the control plane has no leader, the
command shows what the nodes report about themselves and ends with exit code 3.
"""

from collections.abc import Mapping

import click
from msgspec import Struct

import nokv
from nokv.cli.cluster.ctl import OPERATION_HEADER, cells_of, row_of
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.cli.common.reach import Reach
from nokv.cli.top.poll import take_sample
from nokv.cli.top.rows import ClusterSample, region_rows
from nokv.proto.control import StatusReply
from nokv.proto.placement.scheduling import OperationStatus, SchedulerStatus
from nokv.proto.stores import StoreState, StoreView
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE

UNKNOWN_MS = -1
STORE_HEADER = ("STORE", "ADDRESS", "STATE", "HEARD", "REPLICAS", "LEADERS", "NOTE")
REGION_HEADER = ("REGION", "START", "END", "LEADER", "HEARD", "LAG", "PEERS", "PROBLEM")


class StoreLine(Struct, frozen=True):
    """One store for output.

    Attributes:
        state: up, down, leaving or offline.
        heard_ms: the age of the store's last heartbeat, or -1 if it is unknown.
    """

    store_id: int
    address: str
    state: str
    heard_ms: int
    replicas: int
    leaders: int
    note: str


class RegionLine(Struct, frozen=True):
    """One region for output.

    Attributes:
        heard_ms: the age of the last report of the region's leader.
        lag_entries: the number of log entries that the slowest replica lacks.
    """

    region_id: int
    start: str
    end: str
    leader: int
    heard_ms: int
    lag_entries: int
    peers: tuple[str, ...]
    problem: str


class Plans(Struct, frozen=True):
    """The information that only the leader of the control plane has. If the information is missing, `fault` says
    why."""

    stores: tuple[StoreView, ...] = ()
    schedulers: tuple[SchedulerStatus, ...] = ()
    operations: tuple[OperationStatus, ...] = ()
    fault: str = ""


@click.command("scheduler")
@reach_options
@timeout_option(3.0)
@json_option
def scheduler(url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Show nodes and regions with last heartbeat, lag, leader and replicas, and operations under way."""
    with Reach(url, topology) as reach:
        reach.need(timeout_ms=int(timeout * 1000))
        seen = take_sample(reach, timeout_ms=int(timeout * 1000))
    plans = ask(url, topology, timeout)
    stores = store_lines(seen, {view.info.id: view for view in plans.stores})
    regions = region_lines(seen, {line.store_id: line.heard_ms for line in stores})
    on = [one.name for one in plans.schedulers if one.on]
    if as_json:
        operations = [row_of(one) for one in plans.operations]
        fields = {"stores": stores, "regions": regions, "schedulers": on, "operations": operations}
        emit_json("nokv.scheduler.v1", {**fields, "fault": plans.fault})
        return EXIT_DEGRADED if plans.fault else EXIT_FINE
    click.echo(table(STORE_HEADER, [_store_cells(line) for line in stores]))
    click.echo("\n" + table(REGION_HEADER, [_region_cells(line) for line in regions]))
    if plans.fault:
        click.echo(f"\ncannot list the operations: {plans.fault}", err=True)
        return EXIT_DEGRADED
    click.echo(f"\nschedulers that are on: {', '.join(on) or 'none'}")
    if plans.operations:
        click.echo(table(OPERATION_HEADER, [cells_of(one) for one in plans.operations]))
    return EXIT_FINE


def ask(url: str, topology: str, timeout: float) -> Plans:
    """Ask the leader of the control plane."""
    try:
        with nokv.Client(url, topology=topology or None, timeout=timeout) as db:
            stores = db.cluster.stores()
            schedulers = db.cluster.schedulers()
            return Plans(tuple(stores), schedulers, db.cluster.operations(history=0).operations)
    except nokv.NokvError as error:
        return Plans(fault=str(error))


def store_lines(seen: ClusterSample, views: Mapping[int, StoreView]) -> list[StoreLine]:
    """One line for each store, also for those that do not answer. If `views` is not empty, only its stores get a
    line."""
    lines = []
    for store, answer in seen.nodes():
        view = views.get(store.id)
        if views and view is None:
            continue  # the store has left, but the topology file still names it
        state = "up"
        note = ""
        if not isinstance(answer, StatusReply):
            state = "down"
            note = f"the node is stopped or unreachable: {answer}"
        if view is not None and view.state is not StoreState.UP:
            state = view.state.name.lower()
            note = view.waits or note
        lines.append(
            StoreLine(
                store_id=store.id,
                address=store.client_addr,
                state=state,
                heard_ms=view.heard_ms if view is not None else UNKNOWN_MS,
                replicas=sum(route.region.peer_on(store.id) is not None for route in seen.routes),
                leaders=sum(route.leader_store == store.id for route in seen.routes),
                note=note,
            )
        )
    return lines


def region_lines(seen: ClusterSample, heard_ms: Mapping[int, int]) -> list[RegionLine]:
    """One line for each region. `heard_ms` has the age of each store's last heartbeat. If a region's leader does not
    answer, the line shows this age instead of the age of the leader's report."""
    workers = seen.workers()
    peers = {int(route.region.id): route.region.peers for route in seen.routes}
    lines = []
    for row in region_rows(seen, seen, 1.0):
        leader = workers.get((row.leader_store, row.worker_id))
        lines.append(
            RegionLine(
                region_id=row.id,
                start=row.start,
                end=row.end,
                leader=row.leader_store,
                heard_ms=leader.age_ms if leader is not None else heard_ms.get(row.leader_store, UNKNOWN_MS),
                lag_entries=row.lag_entries,
                peers=tuple(f"{peer.id}@{peer.store_id}" for peer in peers.get(row.id, ())),
                problem=row.problem,
            )
        )
    return lines


def _store_cells(line: StoreLine) -> tuple[object, ...]:
    heard = _age(line.heard_ms)
    return line.store_id, line.address, line.state, heard, line.replicas, line.leaders, line.note or "-"


def _region_cells(line: RegionLine) -> tuple[object, ...]:
    where = line.region_id, line.start, line.end, line.leader or "-", _age(line.heard_ms)
    return *where, line.lag_entries, " ".join(line.peers), line.problem or "-"


def _age(ms: int) -> str:
    return duration(ms) if ms >= 0 else "-"
