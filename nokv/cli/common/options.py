"""Options that several commands share, with one meaning and one help text each."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from nokv.cli.common.paths import CheckedPath
from nokv.cli.common.quantities import timeout_type

NODES: Final = "Nodes of the cluster, as nokv://host:port,host:port."
"""Help text of every --url."""

WAIT_S: Final = 300.0
"""Default time to wait for a change of a region. It is long because such changes copy data first."""

wait_option = click.option(
    "--wait",
    default=WAIT_S,
    show_default=True,
    type=timeout_type(WAIT_S, 0.1),
    help="Longest time to wait.",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
prefix_option = click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    metavar="TEXT",
    help="Only keys with this prefix; hex:... or b64:... for bytes. May be repeated.",
)
table_option = click.option(
    "--table", "tables", multiple=True, metavar="NAME", help="Only this table with its indexes. May be repeated."
)


def timeout_option[Command: Callable[..., Any]](default: float) -> Callable[[Command], Command]:
    """--timeout in seconds."""
    return click.option(
        "--timeout",
        type=timeout_type(default),
        default=default,
        show_default=True,
        help="Longest time to wait.",
    )


def _unless_topology(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Ignore the default URL if there is a topology file: the file lists the actual addresses."""
    guessed = ctx.get_parameter_source(str(param.name)) is ParameterSource.DEFAULT
    return "" if guessed and ctx.params.get("topology") else value


def reach_options[Command: Callable[..., Any]](command: Command) -> Command:
    """--url and --topology: where the cluster is."""
    url = click.option(
        "--url",
        envvar="NOKV_URL",
        default="nokv://127.0.0.1:6658",
        show_default=True,
        callback=_unless_topology,
        help=NODES,
    )
    topology = click.option(
        "--topology",
        type=click.Path(dir_okay=False),
        default="",
        is_eager=True,  # parsed first, because --url depends on it
        help="Topology file that lists the nodes, instead of --url.",
    )
    return url(topology(command))


def config_options[Command: Callable[..., Any]](command: Command) -> Command:
    """--config and --set: the settings of a node."""
    text = "Configuration file (TOML).  [default: $NOKV_CONFIG, else ./nokv.toml]"
    file = click.option("--config", "config_path", metavar="FILE", help=text)
    sets = click.option(
        "--set", "sets", multiple=True, metavar="SECTION.KEY=VALUE", help="Change a setting; may be repeated."
    )
    return file(sets(command))


def stopped_node_option[Command: Callable[..., Any]](
    *, exists: bool = False, required: bool = False
) -> Callable[[Command], Command]:
    """--data-dir of a command that reads one stopped node."""
    path = CheckedPath(exists=exists, file_okay=False, path_type=Path)
    return click.option(
        "--data-dir", "--workdir", required=required, type=path, help="Data directory of a stopped node."
    )


def listen_address(text: str) -> str:
    """The type of an option HOST:PORT. Raises ValueError."""
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise ValueError(f"{text!r:.80} is not an address: give HOST:PORT")
    return text
