"""`nokv-node status` and `nokv-node wait-ready`: the state of the cluster in one line and an exit code."""

import time
from typing import NamedTuple

import click
import msgspec

from nokv.cli.common.entry import unread
from nokv.cli.common.hints import complete
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.cli.common.quantities import timeout_type
from nokv.cli.common.questions import warn
from nokv.cli.common.reach import Reach
from nokv.proto.control import StatusReply
from nokv.proto.labels import labels_text
from nokv.proto.stats import RECLAIMABLE_BYTES_NOTED
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_UNREACHABLE
from nokv.status.answers import KEY_REFUSED
from nokv.status.health import ClusterHealth, HealthState, NodeRow, assess_health, problem_lines
from nokv.status.replication import progress_line, replication_faults
lazy from nokv.cli.doctor.cluster_facts import connection_error

EXIT_OF = {
    HealthState.HEALTHY: EXIT_FINE,
    HealthState.DEGRADED: EXIT_DEGRADED,
    HealthState.UNAVAILABLE: EXIT_UNREACHABLE,
}
WAIT_POLL_S = 0.1
REPLICATED_POLL_S = 0.5
"""A wait for copies can take hours, and each poll makes the nodes list their replicas."""
REFUSED_S = 3.0
"""How long `wait-ready` asks a node that refuses its key. A node learns of a newly allowed key within a second."""


@click.command("status")
@reach_options
@click.option("--cluster/--node", default=True, show_default=True, help="Ask all nodes, or only those of --url.")
@click.option("--watch", type=timeout_type(1, 0), help="Repeat at this interval.")
@timeout_option(3.0)
@json_option
def status(url: str, topology: str, cluster: bool, watch: float | None, timeout: float, as_json: bool) -> int:
    """Show the state of the cluster; exit code 0 healthy, 3 degraded, 4 unreachable."""
    with Reach(url, topology) as reach:
        while True:
            health = ask_health(reach, cluster=cluster, timeout_ms=int(timeout * 1000))
            show(health, as_json=as_json)
            if watch is None or unread():
                return EXIT_OF[health.state]
            time.sleep(watch)


@click.command("wait-ready")
@reach_options
@click.option("--cluster/--node", default=True, show_default=True, help="Ask all nodes, or only those of --url.")
@click.option("--caught-up", is_flag=True, help="Also wait until restarted nodes have applied the writes they missed.")
@click.option("--replicated", is_flag=True, help="Also wait until all regions and the control plane have their voters.")
@timeout_option(30.0)
@json_option
def wait_ready(
    url: str,
    topology: str,
    cluster: bool,
    timeout: float,
    as_json: bool,
    caught_up: bool = False,
    replicated: bool = False,
) -> int:
    """Wait until all nodes acknowledge writes, and the control plane and every region have a leader.

    This includes the gateways of nodes with --redis, and the voters that a repair can add. Exit code 4 if that takes
    too long, or if a node refuses the key.
    """
    if replicated and not cluster:
        warn("--node is ignored, because --replicated must ask all nodes")
    deadline = time.monotonic() + timeout
    unrefused_at = time.monotonic()
    with Reach(url, topology) as reach:
        while True:
            health, faults, notes = _ask_replication(reach) if replicated else _ask_readiness(reach, cluster=cluster)
            if not any(problem.kind == KEY_REFUSED for problem in health.problems):
                unrefused_at = time.monotonic()
            if caught_up:
                faults += _missed_writes(health)
            is_ready = health.ready and not faults
            if is_ready or time.monotonic() >= min(deadline, unrefused_at + REFUSED_S):
                break
            time.sleep(REPLICATED_POLL_S if replicated else WAIT_POLL_S)

        if replicated and is_ready:
            health = msgspec.structs.replace(health, copies=None)  # the progress is older than the voters
        elif replicated:
            health = ask_health(reach, cluster=True, timeout_ms=1000)  # leaders change while a poll waits for a node
        show(msgspec.structs.replace(health, ready=is_ready), as_json=as_json)
        for text in faults or notes:
            warn(text)
        if health.ready and not reach.listed:
            _warn_of_silent_seeds(reach, health)
        return EXIT_FINE if is_ready else EXIT_UNREACHABLE


class _Poll(NamedTuple):
    """The health, the further reasons to wait, and the warnings for a wait that ends without such reasons."""

    health: ClusterHealth
    faults: list[str]
    notes: list[str]


def _ask_readiness(reach: Reach, *, cluster: bool) -> _Poll:
    return _Poll(ask_health(reach, cluster=cluster, timeout_ms=1000), [], [])


def _ask_replication(reach: Reach) -> _Poll:
    found = reach.find(timeout_ms=1000)
    answers = reach.statuses(found.stores, regions=True, timeout_ms=3000, summary=True, current=True)
    health = assess_health(found.stores, answers, found.routes)
    faults = replication_faults(found.stores, answers, found.routes)

    reports = [one.node.replication for one in answers.values() if isinstance(one, StatusReply)]
    replicas = max((report.replicas for report in reports if report is not None), default=0)
    nodes = len(found.stores)
    if nodes >= replicas:
        return _Poll(health, faults, [])
    # A node that was started a moment ago has not joined yet. Only the URL shows that it is expected.
    if nodes < len(reach.seeds):
        faults.append(f"--url names {len(reach.seeds)} nodes, but only {nodes} joined the cluster")
    note = f"regions cannot have {replicas} replicas (schedule.replicas) on {nodes} node{'s' if nodes > 1 else ''}"
    return _Poll(health, faults, [f"{note}; to wait for nodes that have yet to join, name all nodes in --url"])


def _missed_writes(health: ClusterHealth) -> list[str]:
    return [
        f"node {node.store_id} still applies the writes that it has missed: raise --timeout"
        for node in health.nodes
        if not node.is_caught_up
    ]


def _warn_of_silent_seeds(reach: Reach, health: ClusterHealth) -> None:
    for seed in reach.seeds:
        if all(node.address != seed for node in health.nodes) and (why := connection_error(seed, 1.0)):
            warn(f"{seed} does not answer ({why}); no node of the cluster has this address yet")


def ask_health(reach: Reach, *, cluster: bool, timeout_ms: int) -> ClusterHealth:
    """Ask the nodes and compute the health."""
    found = reach.find(timeout_ms=timeout_ms)
    stores = found.stores
    if not cluster:
        stores = tuple(store for store in stores if store.client_addr in reach.seeds)
        if not stores:  # the URL names another address than the node advertises
            stores = found.stores if len(found.stores) == 1 else (reach.seed_stores or found.stores)[:1]
    answers = reach.statuses(stores, regions=False, timeout_ms=timeout_ms, summary=True)
    # Regions are assessed only if all nodes were asked, because one node's status says too little about them.
    whole = cluster or len(found.stores) == 1
    return assess_health(stores, answers, found.routes if whole else ())


def _note(node: NodeRow) -> str:
    notes = [f"group 0 {node.control_role}"] if node.control_role else []
    notes += [f"worker {worker_id} is starved of CPU time" for worker_id in node.starved_workers]
    if node.catches_up:
        notes.append("applies the writes that it has missed")
    if node.reclaimable_bytes >= RECLAIMABLE_BYTES_NOTED:
        notes.append(f"a compaction would return {node.reclaimable_bytes >> 20:,} MiB")
    return "; ".join(notes)


def _scrub_lines(health: ClusterHealth) -> list[str]:
    if health.scrub is None:
        return []
    age = duration(health.scrub.age_ms)
    if health.scrub.unchecked_workers:
        return [f"scrub: not all workers have had their first check; data are unchecked for up to {age}"]
    return [f"scrub: the oldest check is {age} old"]


def _repair_lines(health: ClusterHealth) -> list[str]:
    return [
        f"repair: node {one.store_id} replaced damaged files of worker {one.worker_id} {duration(one.age_ms)} ago; "
        "check its disk and memory"
        for one in health.repairs
    ]


def show(health: ClusterHealth, *, as_json: bool) -> None:
    """Print the health as JSON, or as a sentence, a table, the failures that the cluster would survive, the data format
    and the problems."""
    if as_json:
        fields: dict[str, object] = msgspec.to_builtins(health)
        emit_json("nokv.status.v1", fields)
        return
    click.echo(f"{health.state.value}  {health.sentence}")
    has_labels = any(node.labels for node in health.nodes)
    rows = []
    for node in health.nodes:
        down = not node.answers
        rows.append(
            [
                node.store_id or "?",
                node.address,
                *([labels_text(node.labels) or "-"] if has_labels else []),
                node.state,
                "-" if down else duration(node.up_ms),
                "?" if down else f"{node.workers_up}/{node.workers}",
                "-" if down else str(node.regions),
                "-" if down else str(node.leaders),
                "-" if down else str(node.requests),
                node.error or _note(node),
            ]
        )
    header = ["NODE", "ADDRESS", "STATE", "UP", "WORKERS", "REGIONS", "LEADERS", "REQUESTS", "NOTE"]
    if has_labels:
        header.insert(2, "LABELS")
    survives = [] if health.survives is None else health.survives.lines()
    copies = [] if health.copies is None else [progress_line(health.copies)]
    data_format = [] if health.data_format is None else [complete(health.data_format.sentence)]
    click.echo(
        "\n".join(
            [
                table(header, rows),
                *survives,
                *copies,
                *_scrub_lines(health),
                *_repair_lines(health),
                *data_format,
                *health.holds,
                *map(complete, problem_lines(health)),
            ]
        )
    )
