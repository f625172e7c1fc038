"""`nokv-node status` and `nokv-node wait-ready`: the state of the cluster in one line and an exit code."""

import time

import click
import msgspec

from nokv.cli.common.entry import unread
from nokv.cli.common.hints import complete
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.cli.common.quantities import timeout_type
from nokv.cli.common.questions import warn
from nokv.cli.common.reach import Reach
from nokv.proto.labels import labels_text
from nokv.proto.stats import RECLAIMABLE_BYTES_NOTED
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_UNREACHABLE
from nokv.status.answers import KEY_REFUSED
from nokv.status.health import ClusterHealth, HealthState, NodeRow, assess_health, problem_lines
from nokv.status.replication import progress_line, replication_faults

EXIT_OF = {
    HealthState.HEALTHY: EXIT_FINE,
    HealthState.DEGRADED: EXIT_DEGRADED,
    HealthState.UNAVAILABLE: EXIT_UNREACHABLE,
}
POLL_S_MIN = 0.1
POLL_S_MAX = 0.5
"""Polls become rarer, because a wait for copies can take hours, and each poll makes the nodes list their replicas."""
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
    with Reach(url, topology, needs_keys=False) as reach:
        while True:
            health = ask_health(reach, cluster=cluster, timeout_ms=int(timeout * 1000))
            show(health, as_json=as_json)
            if watch is None or unread():
                return EXIT_OF[health.state]
            time.sleep(watch)


@click.command("wait-ready")
@reach_options
@click.option("--cluster/--node", default=True, show_default=True, help="Ask all nodes, or only those of --url.")
@click.option(
    "--caught-up/--no-caught-up",
    default=None,
    help="Wait until restarted nodes have applied the writes they missed; the default without --node.",
)
@click.option(
    "--replicated/--no-replicated",
    default=None,
    help="Wait until all regions and the control plane have their voters; the default without --node.",
)
@timeout_option(30.0)
@json_option
def wait_ready(
    url: str,
    topology: str,
    cluster: bool,
    timeout: float,
    as_json: bool,
    caught_up: bool | None,
    replicated: bool | None,
) -> int:
    """Wait until all nodes acknowledge writes, and every region has a leader and its voters.

    This includes the control plane, nodes of --url that have yet to join, and gateways of nodes. Exit code 4 if that
    takes too long, or if a node refuses the key.
    """
    if replicated and not cluster:
        warn("--node is ignored, because --replicated must ask all nodes")
        cluster = True
    caught_up = cluster if caught_up is None else caught_up
    replicated = cluster if replicated is None else replicated

    began = time.monotonic()
    unrefused_at = began
    with Reach(url, topology, needs_keys=False) as reach:
        while True:
            health, faults = _poll(reach, cluster=cluster, replicated=replicated, caught_up=caught_up)
            now = time.monotonic()
            if not any(problem.kind == KEY_REFUSED for problem in health.problems):
                unrefused_at = now
            is_ready = health.ready and not faults
            if is_ready or now >= min(began + timeout, unrefused_at + REFUSED_S):
                break
            time.sleep(min(POLL_S_MAX, max(POLL_S_MIN, (now - began) / 20)))

    if replicated and is_ready:
        health = msgspec.structs.replace(health, copies=None)  # the progress is older than the voters
    show(msgspec.structs.replace(health, ready=is_ready), as_json=as_json)
    for text in faults:
        warn(text)
    return EXIT_FINE if is_ready else EXIT_UNREACHABLE


def _poll(reach: Reach, *, cluster: bool, replicated: bool, caught_up: bool) -> tuple[ClusterHealth, list[str]]:
    """The health, and the further reasons to wait, each with the way to end that wait."""
    health = ask_health(reach, cluster=cluster, timeout_ms=1000)
    if health.state is HealthState.UNAVAILABLE:
        return health, []

    faults = []
    if cluster:
        faults += [
            f"no node of this cluster answers at {seed}: start it with --join, or remove it from --url"
            for seed in reach.foreign_seeds(timeout_ms=1000)
        ]
    if replicated:
        found = reach.find(timeout_ms=1000)
        answers = reach.statuses(found.stores, regions=True, timeout_ms=3000, summary=True, current=True)
        if missing := replication_faults(found.stores, answers, found.routes):
            faults += [*missing, "voters are missing: raise --timeout, or accept fewer with --no-replicated"]
        elif health.ready:  # a status page can be older than the voters
            health = assess_health(found.stores, answers, found.routes)
    if caught_up:
        faults += [
            f"node {node.store_id} still applies the writes that it has missed: raise --timeout, or use --no-caught-up"
            for node in health.nodes
            if not node.is_caught_up
        ]
    return health, faults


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
