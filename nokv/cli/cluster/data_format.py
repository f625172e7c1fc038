"""`nokv-node ctl data-format`: show the data format of the cluster and of its nodes, and raise it after an upgrade.

Exit code 3: a node prevents the raise. Exit code 4: no answer.
"""

from typing import TYPE_CHECKING

import click

import nokv
from nokv.cli.common.entry import CommandError, cluster_client
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json, table
from nokv.proto.formats import FIRST_FORMAT
from nokv.runtime.exit_codes import EXIT_UNREACHABLE

if TYPE_CHECKING:
    from nokv.client.results import NodeView


@click.command("data-format")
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
    cluster, rows = max(raised, *reported), [row_of(node) for node in nodes]
    if as_json:
        emit_json("nokv.data_format.v1", {"data_format": cluster, "nodes": rows})
        return
    click.echo(f"the cluster has data format {cluster}")
    cells = [[_cell(value) for value in row.values()] for row in rows]
    click.echo(table(("NODE", "VERSION", "KNOWS", "DIRECTORY", "HOLDS"), cells))


def row_of(node: "NodeView") -> dict[str, object]:
    """A node as JSON. None: the node does not answer, or is starting."""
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
