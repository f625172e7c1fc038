"""`nokv-node keygen`: create CURVE keys for nodes and clients, and allow keys to connect."""

from datetime import UTC, datetime
from pathlib import Path

import click

from nokv.cli.common.entry import CommandError, exit_on
from nokv.cli.common.options import json_option
from nokv.cli.common.output import emit_json
from nokv.cli.common.paths import CheckedPath, LocalPath
from nokv.cli.common.questions import warn
from nokv.proto.public_keys import NOT_PUBLIC, is_secret_or_mistyped
from nokv.router.curve import CLIENTS_ALLOW, NODE_KEY, PEERS_ALLOW, allow, make_node_dir
from nokv.runtime.exit_codes import EXIT_CONFIG
from nokv.runtime.key_files import KeyFileError, KeyPair, make_key_file
from nokv.system.paths import is_missing


@click.group("keygen")
def keygen() -> None:
    """Make CURVE keys for a node or a client."""


@keygen.command("node")
@click.argument("directory", type=LocalPath(file_okay=False, path_type=Path))
@json_option
def node(directory: Path, as_json: bool) -> None:
    """Create DIRECTORY with a node's keys and two empty allow lists, for --curve-dir."""
    with exit_on(KeyFileError, OSError, code=EXIT_CONFIG):
        pair = make_node_dir(directory)
    _tell(pair, str(directory), as_json=as_json)


@keygen.command("client")
@click.argument("file", type=LocalPath(dir_okay=False, path_type=Path))
@json_option
def client(file: Path, as_json: bool) -> None:
    """Create FILE with a client's keys, for nokv+curve://host?server_key=...&key=FILE."""
    with exit_on(KeyFileError, OSError, code=EXIT_CONFIG):
        pair = make_key_file(file)
    _tell(pair, str(file), as_json=as_json)


@keygen.command("allow")
@click.argument("directory", type=CheckedPath(exists=True, file_okay=False, path_type=Path))
@click.argument("public_key")
@click.option(
    "--plane",
    type=click.Choice(["client", "peer"]),
    required=True,
    help="What the key may connect to: the address for clients or for other nodes.",
)
@click.option("--until", type=click.DateTime(["%Y-%m-%d"]), help="Last day (UTC) on which the key is valid.")
@click.option("--note", default="", help="Comment, for example the owner of the key.")
def allow_key(directory: Path, public_key: str, plane: str, until: datetime | None, note: str) -> None:
    """Add PUBLIC_KEY to an allow list of the node whose keys are in DIRECTORY. A running node reloads the list.

    A node that joins a cluster must be in both lists (client and peer) of every node.
    """
    name = CLIENTS_ALLOW if plane == "client" else PEERS_ALLOW
    if is_secret_or_mistyped(public_key):
        raise CommandError(NOT_PUBLIC, EXIT_CONFIG)
    if all(is_missing(directory / one) for one in (NODE_KEY, CLIENTS_ALLOW, PEERS_ALLOW)):
        warn(f"{directory} has no {NODE_KEY} and no allow list: a node reads only the lists in its --curve-dir")
    if until is not None and until.date() < datetime.now(UTC).date():
        warn(f"--until {until.date()} is in the past, so the key is not allowed, even if an earlier line lists it")
    with exit_on(KeyFileError, OSError, code=EXIT_CONFIG):
        allow(directory / name, public_key, until=until.date() if until else None, note=note)


def _tell(pair: KeyPair, path: str, *, as_json: bool) -> None:
    """Print the public key only."""
    public = pair.public.decode()
    if as_json:
        emit_json("nokv.keygen.v1", {"path": path, "public": public})
        return
    click.echo(public)
    click.echo(f"written to {path}; the line above is the public key", err=True)
