"""`nokv-node start`: run a node. The options are a thin layer over the settings; nokv.node.start does the rest."""

import os
from pathlib import Path

import click

from nokv.cli.common.options import config_options
from nokv.node.settings import Settings, load
from nokv.node.start import start as start_node
from nokv.proto.labels import LEVELS
from nokv.system.children import die_with_parent

FLAGS = {
    "workers": "node.workers",
    "routers": "node.routers",
    "store_id": "node.store_id",
    "data_dir": "node.data_dir",
    "run_dir": "node.run_dir",
    "topology": "node.topology",
    "join": "node.join",
    "found_without": "node.found_without",
    "pin": "node.pin",
    "drain_timeout": "node.drain_timeout_s",
    "listen": "listen.client",
    "peer_listen": "listen.peer",
    "advertise": "listen.advertise_client",
    "peer_advertise": "listen.advertise_peer",
    "redis": "listen.redis",
    "insecure_bind": "listen.insecure_bind",
    "curve_dir": "curve.dir",
    "election_tick": "raft.election_ticks",
    "heartbeat_tick": "raft.heartbeat_ticks",
    "raft_tick_interval": "raft.tick_ms",
    "raft_max_msg_bytes": "raft.max_message_bytes",
    "raft_max_inflight": "raft.max_inflight",
    "map_size": "storage.map_bytes_initial",
    "chaos": "chaos.enabled",
    "log_format": "log.format",
    "log_level": "log.level",
}
"""Maps each option to its setting. Only options that were given override a setting. All other settings can be changed
with --set."""


@click.command("start")
@click.option("--workers", metavar="N|auto", help="Worker processes; auto: one for each usable core.")
@click.option(
    "--routers", metavar="N|auto", help="Router processes; auto: one for each of three or more workers, else one."
)
@click.option("--pin", metavar="auto|none|LIST", help="CPUs of the workers, e.g. 0-3,6.")
@click.option("--store-id", "--node-id", "store_id", metavar="ID", help="Id of this node in the cluster.")
@click.option("--data-dir", "--workdir", "data_dir", metavar="DIR", help="Directory for all durable data.")
@click.option("--run-dir", metavar="DIR", help="Directory for sockets; its path must be short.")
@click.option("--topology", metavar="FILE", help="The cluster's topology file.")
@click.option(
    "--join",
    metavar="HOST:PORT,...",
    help="Join the running cluster of these nodes. Keep this flag for all later starts.",
)
@click.option(
    "--found-without",
    metavar="ID,...",
    help="Found a new cluster without waiting for these stores of the topology file. Only for the first start.",
)
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="NAME=VALUE,...",
    help="Where this node runs: zone, rack and host, e.g. zone=a,rack=r1; may be repeated.",
)
@click.option("--listen", "--addr", "listen", metavar="HOST:PORT", help="Address for clients.")
@click.option("--peer-listen", metavar="HOST:PORT", help="Address for other nodes.")
@click.option("--advertise", metavar="HOST:PORT", help="Address by which clients reach this node.")
@click.option("--peer-advertise", metavar="HOST:PORT", help="Address by which other nodes reach this node.")
@click.option("--redis", metavar="HOST:PORT", help="Also run a Redis gateway at this address, e.g. 127.0.0.1:6379.")
@click.option("--insecure-bind", is_flag=True, help="Allow addresses outside loopback without encryption.")
@click.option("--curve-dir", metavar="DIR", help="Directory with keys made by nokv-node keygen node.")
@click.option("--election-tick", metavar="TICKS", help="Ticks without a leader before an election.")
@click.option("--heartbeat-tick", metavar="TICKS", help="Ticks between two heartbeats.")
@click.option("--raft-tick-interval", metavar="TIME", help="Length of a tick, e.g. 100ms.")
@click.option("--raft-max-msg-bytes", metavar="BYTES", help="Largest message with log entries, e.g. 1MiB.")
@click.option("--raft-max-inflight", metavar="N", help="Unacknowledged messages to one follower.")
@click.option("--map-size", metavar="BYTES", help="Initial size of each LMDB map, e.g. 1GiB.")
@click.option("--drain-timeout", metavar="TIME", help="Longest duration of an orderly stop, e.g. 25s.")
@click.option("--chaos", is_flag=True, help="Allow fault injection; for tests only.")
@click.option("--log-format", metavar="auto|text|json", help="Format of log lines.")
@click.option("--log-level", metavar="LEVEL", help="debug, info, warning or error.")
@config_options
@click.option("--die-with", type=int, hidden=True, help="Stop when the process with this id ends; for test harnesses.")
@click.option("--check", "check_only", is_flag=True, help="Only check settings and ports.")
def start(
    config_path: str | None,
    sets: tuple[str, ...],
    labels: tuple[str, ...],
    die_with: int | None,
    check_only: bool,
    **flags: object,
) -> int:
    """Run a node in the foreground.

    Settings come from the defaults, the topology file, the configuration file, the environment
    (NOKV_RAFT__ELECTION_TICKS=10) and flags; later sources take precedence. Ctrl-C or SIGTERM stops the node in order:
    its leaders move to other nodes first.
    """
    if die_with is not None:
        die_with_parent(die_with)
    given = flag_values(flags) | label_values(labels)

    def settings() -> Settings:
        return load(config_path=config_path, environ=os.environ, flags=given, sets=sets, cwd=Path.cwd())

    return start_node(settings, environ=os.environ, check_only=check_only)


def label_values(labels: tuple[str, ...]) -> dict[str, object]:
    """The settings of the --label options.

    Raises:
        click.BadParameter: a label is unknown, has no value, or has two values.
    """
    values: dict[str, object] = {}
    for text in (text for option in labels for text in option.split(",")):
        name, _, value = (part.strip() for part in text.partition("="))
        if name not in LEVELS or not value:
            forms = ", ".join(f"{level}=NAME" for level in LEVELS)
            raise click.BadParameter(f"{text!r} is none of {forms}", param_hint="--label")
        if values.setdefault(f"labels.{name}", value) != value:
            raise click.BadParameter(f"{name} is given twice", param_hint="--label")
    return values


def flag_values(flags: dict[str, object]) -> dict[str, object]:
    """The settings of the options that were given."""
    values = {FLAGS[name]: value for name, value in flags.items() if value is not None and value is not False}
    for path in ("node.workers", "node.routers"):
        if values.get(path) == "auto":
            values[path] = 0
    return values
