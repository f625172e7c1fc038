"""`nokv-node config`: show, check and change settings, and where each value comes from."""

import json
import os
import signal
import time
from enum import Enum
from pathlib import Path

import click
import msgspec

from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json, table
from nokv.config import ConfigError, NodeConfig, check, from_json
from nokv.node import runtime_settings
from nokv.node.local_nodes import LocalNodeProcess, run_dir_of
from nokv.node.rundir import EFFECTIVE_NAME
from nokv.node.settings import Settings, file_layer, flatten, load, merge, read_topology, with_changes
from nokv.proto.key_text import hex_text, key_text
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_FINE, EXIT_UNREACHABLE
from nokv.runtime.text_files import NotTextError, decode_text
from nokv.runtime.topology import Topology

SET_POLL_S = 0.05


@click.group("config")
def config() -> None:
    """Show, check and change settings."""


@config.command("show")
@click.option(
    "--config",
    "config_path",
    metavar="FILE",
    help="Configuration file (TOML).  [default: $NOKV_CONFIG, else ./nokv.toml]",
)
@click.option("--set", "sets", multiple=True, metavar="SECTION.KEY=VALUE", help="Change a setting; may be repeated.")
@click.option("--origin", is_flag=True, help="Show where each value comes from.")
@json_option
def show(config_path: str | None, sets: tuple[str, ...], origin: bool, as_json: bool) -> None:
    """Print the settings that a node started here with these options would have."""
    settings = _load(config_path, sets)
    values = flatten(settings.config)
    if as_json:
        fields: dict[str, object] = {"values": values, "sources": settings.sources}
        if origin:
            fields["origins"] = settings.origins
        emit_json("nokv.config.v1", fields)
        return
    if origin:
        rows = [(path, _toml(value), settings.origins[path]) for path, value in values.items()]
        click.echo(table(("SETTING", "VALUE", "ORIGIN"), rows))
        return
    click.echo(as_toml(settings.config), nl=False)


@config.command("check")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def check_file(file: Path) -> None:
    """Check a configuration file (TOML) or a topology file (JSON); exit code 5 if it has an error."""
    try:
        if file.suffix == ".json":
            topology = read_topology(file)
            click.echo(f"{file}: {len(topology.stores)} stores, {len(topology.regions)} regions", err=True)
            return
        merged, _origins = merge([file_layer(decode_text(file.read_bytes()), str(file))])
        check(merged)
    except (OSError, NotTextError) as error:
        raise CommandError(f"{file}: {error}", EXIT_CONFIG) from error
    except ConfigError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
    click.echo(f"{file}: sound", err=True)


@config.command("stores")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@json_option
def stores(file: Path, as_json: bool) -> None:
    """Print the nodes of a topology FILE: id, client, peer and HTTP address, public key ("-": none)."""
    topology = _topology(file)
    if as_json:
        emit_json("nokv.runtime.topology-stores.v1", {"stores": [struct_fields(store) for store in topology.stores]})
        return
    for store in topology.stores:
        fields = (store.id, store.client_addr, store.peer_addr, store.http_addr or "-", store.server_key or "-")
        click.echo(" ".join(map(str, fields)))


@config.command("regions")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@json_option
def regions(file: Path, as_json: bool) -> None:
    """Print the regions of a topology FILE: id, start, end ("-": no bound), epoch, node:replica, leader."""
    topology = _topology(file)
    if as_json:
        rows = [{**struct_fields(region), "leader": topology.leaders.get(region.id, 0)} for region in topology.regions]
        for row, region in zip(rows, topology.regions, strict=True):
            row.update(start=key_text(region.start), end=key_text(region.end))
        emit_json("nokv.runtime.topology-regions.v1", {"regions": rows})
        return
    for region in topology.regions:
        peers = ",".join(f"{peer.store_id}:{peer.id}" for peer in region.peers)
        ends = (_word(region.start), _word(region.end))
        epoch = (region.epoch.version, region.epoch.conf_ver)
        click.echo(" ".join(map(str, (region.id, *ends, *epoch, peers, topology.leaders.get(region.id) or "-"))))


def _word(key: bytes) -> str:
    """A key as one word that cannot be confused with "-", which means no bound."""
    return hex_text(key) if b" " in key or key == b"-" else key_text(key) or "-"


def _topology(file: Path) -> Topology:
    try:
        return read_topology(file)
    except ConfigError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error


def struct_fields(value: msgspec.Struct) -> dict[str, object]:
    """A Struct as nested dictionaries for JSON."""
    plain: dict[str, object] = {}
    for name in value.__struct_fields__:
        content = getattr(value, name)
        if isinstance(content, msgspec.Struct):
            plain[name] = struct_fields(content)
        elif isinstance(content, tuple):
            plain[name] = [struct_fields(one) if isinstance(one, msgspec.Struct) else one for one in content]
        elif not isinstance(content, bytes):
            plain[name] = content.name.lower() if isinstance(content, Enum) else content
    return plain


@config.command("set")
@click.argument("path")
@click.argument("value")
@reach_options
@timeout_option(5.0)
def set_value(path: str, value: str, url: str, topology: str, timeout: float) -> int:
    """Change a setting of the running nodes on this machine until they stop.

    Log levels, intervals and thresholds can be changed, and all settings of schedule.*; for others the command prints
    the list and exits with code 5. The node that leads the control plane applies gc.* and schedule.*, so change them on
    all nodes.
    """
    from nokv.cli.inspect.debug import locals_of

    try:
        runtime_settings.refuse_fixed({path: value})
        for node in locals_of(url, topology, timeout_ms=1000):
            wanted = change(node, path, value, timeout_s=timeout)
            click.echo(f"node {node.store_id}: {path} is {wanted}")
    except ConfigError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
    return EXIT_FINE


def change(node: LocalNodeProcess, path: str, value: str, *, timeout_s: float) -> object:
    """Change the settings file of a running node and wait until its processes use it. Returns `value` as it was parsed.

    Raises:
        ConfigError: the value contradicts other settings, or the node's run directory was not found.
        CommandError: the node did not apply it in time (exit code 4).
    """
    run_dir = run_dir_of(node.router) if node.router is not None else None
    if run_dir is None:
        raise ConfigError("", f"the run directory of node {node.store_id} cannot be found")
    changes = {**runtime_settings.read(run_dir), path: value}  # the node keeps earlier changes as chosen values
    merged = with_changes(from_json((run_dir / EFFECTIVE_NAME).read_bytes()), changes)
    check(merged)
    wanted = flatten(merged)[path]
    runtime_settings.write(run_dir, {path: value})
    node.supervisor.send_signal(signal.SIGHUP)
    deadline = time.monotonic() + timeout_s
    while flatten(from_json((run_dir / EFFECTIVE_NAME).read_bytes()))[path] != wanted:
        if time.monotonic() >= deadline:
            raise CommandError(f"node {node.store_id} has not applied {path}: see its log", EXIT_UNREACHABLE)
        time.sleep(SET_POLL_S)
    return wanted


@config.command("schema")
def schema() -> None:
    """Print a JSON Schema of all settings."""
    click.echo(json.dumps(msgspec.json.schema(NodeConfig), indent=2))


@config.command("default")
def default() -> None:
    """Print a configuration file with the default of every setting."""
    click.echo(as_toml(NodeConfig()), nl=False)


def as_toml(values: NodeConfig) -> str:
    """A configuration file with all settings."""
    lines = []
    for section in values.__struct_fields__:
        lines.append(f"[{section}]")
        content = getattr(values, section)
        lines.extend(f"{name} = {_toml(getattr(content, name))}" for name in content.__struct_fields__)
        lines.append("")
    return "\n".join(lines[:-1]) + "\n"


def _toml(value: object) -> str:
    """Encode text, numbers and booleans as TOML, which equals JSON for these types."""
    return json.dumps(value)


def _load(config_path: str | None, sets: tuple[str, ...]) -> Settings:
    try:
        return load(config_path=config_path, environ=os.environ, flags={}, sets=sets, cwd=Path.cwd())
    except ConfigError as error:
        raise CommandError(str(error), EXIT_CONFIG) from error
