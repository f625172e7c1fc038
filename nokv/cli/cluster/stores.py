"""`nokv-node stores` and `nokv-node decommission`: list the stores, and remove one for good.

A refusal says why, changes nothing and ends with exit code 3. With --wait the command prints what the store waits for
until it has left. After the timeout it ends with exit code 4, and the store continues to leave.
"""

import time

import click

import nokv
from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError, cluster_client
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import duration, emit_json, table
from nokv.cli.common.questions import warn
from nokv.proto.fixed_texts import RECOVER_REMEDY
from nokv.proto.labels import label_doubts, labels_text
from nokv.proto.stores import StoreState, StoreView
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_UNREACHABLE
lazy from nokv import Client

POLL_S = 0.5
CALL_S_MAX = 10.0
"""Maximum timeout of a single request, even if --wait is longer."""
NEEDS_MAJORITY = f"this needs a majority of the nodes, also with --force; if it is lost for good: {RECOVER_REMEDY}"


@click.command("stores")
@reach_options
@click.option("--gone", is_flag=True, help="Also list nodes that have left.")
@timeout_option(5.0)
@json_option
def stores(url: str, topology: str, gone: bool, timeout: float, as_json: bool) -> None:
    """List the nodes: state, replicas, disk, and the progress of leaving nodes."""
    with cluster_client(url, topology, timeout, "cannot list the stores") as db:
        found = db.cluster.stores(gone=gone)
    members = {view.info.id: view.labels for view in found if view.state is not StoreState.TOMBSTONE}
    for text in label_doubts(members):
        warn(text)
    if as_json:
        emit_json("nokv.stores.v1", {"stores": [row_of(view) for view in found]})
        return
    has_labels = any(view.labels for view in found)
    cells = [
        (
            view.info.id,
            view.state.name,
            duration(view.heard_ms) if view.heard_ms >= 0 else "never",
            view.replicas,
            view.leaders,
            view.member,
            megabytes(view.used_bytes),
            megabytes(view.free_bytes),
            view.info.client_addr or "-",
            *([labels_text(view.labels.given()) or "-"] if has_labels else []),
            view.waits or "-",
        )
        for view in found
    ]
    header = ("ID", "STATE", "HEARD", "REPLICAS", "LEADERS", "CONTROL", "USED", "FREE", "CLIENT")
    click.echo(table((*header, *(["LABELS"] if has_labels else []), "WAITS FOR"), cells))


@click.command("decommission")
@click.argument("store_id", type=click.IntRange(min=1), metavar="STORE")
@reach_options
@click.option("--cancel", is_flag=True, help="Keep the node in the cluster; possible until the node has no replicas.")
@click.option("--force", is_flag=True, help="Proceed even if regions keep fewer replicas or a majority is at risk.")
@click.option("--wait", is_flag=True, help="Wait until the node has left.")
@timeout_option(600.0)
@json_option
def decommission(
    store_id: int, url: str, topology: str, cancel: bool, force: bool, wait: bool, timeout: float, as_json: bool
) -> None:
    """Remove a node permanently: its replicas move to other nodes, then the node stops."""
    if cancel:
        warn_of_ignored("with --cancel", "--force", "--wait")
    began = time.monotonic()
    try:
        with nokv.Client(url, topology=topology or None, timeout=min(timeout, CALL_S_MAX)) as db:
            if cancel:
                state = db.cluster.cancel_decommission(store_id)
            else:
                state = db.cluster.decommission(store_id, force=force)
            if wait and not cancel:
                state = left(db, store_id, deadline=began + timeout)
            elif force and not cancel:
                warn_of_lost_majority(db, store_id)
    except nokv.StoreRefusedError as error:
        raise CommandError(f"store {store_id}: {error} ({error.code})", EXIT_DEGRADED) from error
    except nokv.NokvError as error:
        hint = f"; {NEEDS_MAJORITY}" if isinstance(error, nokv.UnavailableError | nokv.TimeoutError) else ""
        raise CommandError(f"store {store_id}: {error}{hint}", EXIT_UNREACHABLE) from error
    if as_json:
        seconds = round(time.monotonic() - began, 2)
        emit_json("nokv.decommission.v1", {"store_id": store_id, "state": state.name, "seconds": seconds})
    else:
        click.echo(f"store {store_id} is {state.name}")


def warn_of_lost_majority(db: Client, store_id: int) -> None:
    """Print a warning if a store cannot leave, because some of its regions have no majority. Raises NokvError."""
    for view in db.cluster.stores():
        if view.info.id == store_id and RECOVER_REMEDY in view.waits:
            click.echo(f"store {store_id} cannot leave: {view.waits}", err=True)


def left(db: Client, store_id: int, *, deadline: float) -> StoreState:
    """Wait until a store has left.

    Raises:
        CommandError: the decommission was cancelled (exit code 3), or the timeout has passed (exit code 4).
        NokvError: no node answers.
    """
    said = ""
    while True:
        view = next((view for view in db.cluster.stores(gone=True) if view.info.id == store_id), None)
        if view is None or view.state is StoreState.TOMBSTONE:
            return StoreState.TOMBSTONE
        if view.state is StoreState.UP:
            raise CommandError(f"store {store_id} stays: the decommission was cancelled", EXIT_DEGRADED)
        if view.waits != said:
            said = view.waits
            click.echo(f"store {store_id}: {view.state.name}, {view.replicas} replicas left: {said}", err=True)
        if time.monotonic() >= deadline:
            raise CommandError(f"store {store_id} has not left in time: {said}", EXIT_UNREACHABLE)
        time.sleep(POLL_S)


def row_of(view: StoreView) -> dict[str, object]:
    """A store as JSON."""
    return {
        "store_id": view.info.id,
        "state": view.state.name,
        "client_addr": view.info.client_addr,
        "peer_addr": view.info.peer_addr,
        "heard_ms": view.heard_ms,
        "replicas": view.replicas,
        "leaders": view.leaders,
        "control": view.member,
        "used_bytes": view.used_bytes,
        "free_bytes": view.free_bytes,
        "waits": view.waits,
        "labels": view.labels.given(),
    }


def megabytes(count: int) -> str:
    """A number of bytes as text in MB, or "-" if the number is unknown."""
    return "-" if count < 0 else f"{count / 1e6:.0f} MB"
