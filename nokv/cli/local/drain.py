"""`nokv-node drain`: stop the nodes on this machine after they have transferred their leaderships.

This sends SIGTERM, waits, and reports the result as an exit code. The node's own drain timeout limits the wait.
"""

import signal
import time

import click
import psutil

from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json
from nokv.cli.common.questions import warn
from nokv.cli.common.reach import Reach
from nokv.cli.inspect.debug import locals_of, send_signal
from nokv.cli.inspect.status import ask_health
from nokv.node.local_nodes import LocalNodeProcess
from nokv.proto.control import StatusReply
from nokv.runtime.exit_codes import EXIT_UNREACHABLE, EXIT_USAGE
from nokv.status.survival import NODE

POLL_S = 0.2


@click.command("drain")
@reach_options
@click.option("--store-id", type=int, help="Id of the node, if several run on this machine.")
@timeout_option(40.0)
@json_option
def drain(url: str, topology: str, store_id: int | None, timeout: float, as_json: bool) -> None:
    """Stop the node on this machine after its leaders have moved; exit code 4 if it takes too long."""
    node = chosen(locals_of(url, topology, timeout_ms=1000), store_id)
    began = time.monotonic()
    leaders = -1
    with Reach(url, topology) as reach:
        health = ask_health(reach, cluster=True, timeout_ms=1000)
        points = health.survives.weak_points if health.problems and health.survives else ()
        if any((point.level, point.name) == (NODE, str(node.store_id)) for point in points):
            warn(f"the cluster does not survive the loss of node {node.store_id} now: {health.sentence}")
        elif health.survives and node.store_id in health.survives.doubtful_nodes:
            notes = "; ".join(health.survives.notes)
            warn(f"the cluster may not survive the loss of node {node.store_id} now: {notes}")
        send_signal(node, signal.SIGTERM)
        while node.supervisor.is_running() and node.supervisor.status() != psutil.STATUS_ZOMBIE:
            if time.monotonic() - began >= timeout:
                left = f"its last answer had {leaders} leaderships" if leaders >= 0 else "it does not answer"
                raise CommandError(f"node {node.store_id} still runs after {timeout:g} s, {left}", EXIT_UNREACHABLE)
            now = led_by(reach, node.store_id)
            if now != leaders and now >= 0:
                leaders = now
                click.echo(f"node {node.store_id}: {leaders} leaderships to transfer", err=True)
            time.sleep(POLL_S)
    took = time.monotonic() - began
    if as_json:
        emit_json("nokv.drain.v1", {"store_id": node.store_id, "seconds": round(took, 2)})
    else:
        click.echo(f"node {node.store_id} drained and stopped in {took:.1f} s")


def chosen(nodes: list[LocalNodeProcess], store_id: int | None) -> LocalNodeProcess:
    """The node to stop.

    Raises:
        CommandError: no node matches, or several nodes match (exit code 2).
    """
    wanted = [node for node in nodes if store_id in (None, node.store_id)]
    if len(wanted) == 1:
        return wanted[0]
    here = ", ".join(str(node.store_id) for node in nodes)
    if store_id is not None:
        raise CommandError(f"node {store_id} does not run on this machine, which has: {here}", EXIT_USAGE)
    raise CommandError(f"nodes {here} run on this machine: choose a node with --store-id", EXIT_USAGE)


def led_by(reach: Reach, store_id: int) -> int:
    """How many regions the node leads, -1 if it does not answer."""
    cluster = reach.find(timeout_ms=500)
    answers = reach.statuses(cluster.stores, regions=False, timeout_ms=500)
    for answer in answers.values():
        if isinstance(answer, StatusReply) and answer.node.store_id == store_id:
            return answer.node.leaders
    return -1
