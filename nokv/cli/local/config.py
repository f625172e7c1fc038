"""`nokv-node config`: show, check and change settings, and where each value comes from."""

import json
import os
import signal
import time
from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import Path

import click
import msgspec

from nokv.cli.common.entry import CommandError, exit_on
from nokv.cli.common.options import config_options, json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json, table
from nokv.cli.common.paths import LocalPath
from nokv.cli.common.questions import ask_to_continue, on_terminal, warn, yes_option
from nokv.config import ConfigError, NodeConfig, check, from_json
from nokv.node import runtime_settings
from nokv.node.local_nodes import LocalNodeProcess, run_dir_of
from nokv.node.rundir import EFFECTIVE_NAME
from nokv.node.settings import doubts_of, file_layer, load, merge, read_topology, with_changes
from nokv.proto.key_text import hex_text, key_text
from nokv.proto.labels import NO_LABELS, label_doubts, labels_text
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_FINE, EXIT_UNREACHABLE
from nokv.runtime.process import load_origins
from nokv.runtime.text_files import NotTextError, decode_text
from nokv.runtime.topology import Topology
from nokv.settings.cluster import effective, is_cluster_wide
from nokv.settings.dependent_defaults import switch_doubts
from nokv.settings.descriptions import USUAL, descriptions
from nokv.settings.useful_ranges import doubt
from nokv.settings.values import CLUSTER_ORIGIN, DEFAULT_ORIGIN, RUN_TIME_ORIGIN, convert, flatten, hint, unit_of
from nokv.settings.values import schema as setting_types
lazy from nokv.cli.cluster import settings as of_cluster
lazy from nokv.cli.inspect.debug import locals_of

SET_POLL_S = 0.05


@click.group("config")
def config() -> None:
    """Show, check and change settings."""


@config.command("show")
@config_options
@click.option("--origin", is_flag=True, help="Show where each value comes from.")
@click.option("--cluster", is_flag=True, help="Print the settings of all running nodes instead, with their origins.")
@reach_options
@json_option
def show(
    config_path: str | None, sets: tuple[str, ...], origin: bool, cluster: bool, url: str, topology: str, as_json: bool
) -> int:
    """Print the settings that a node started here with these options would have.

    They include the settings of the cluster at --url, if it answers.
    """
    if cluster:
        if config_path or sets:
            raise click.UsageError(
                "--cluster shows running nodes, so --config and --set have no effect: leave them out"
            )
        return of_cluster.show_nodes(url, topology, as_json=as_json)
    with exit_on(ConfigError, code=EXIT_CONFIG):
        own = load(config_path=config_path, environ=os.environ, flags={}, sets=sets, cwd=Path.cwd())
    for text in own.warnings:
        warn(text)
    try:
        stored = of_cluster.stored_settings(url, topology) or {}
    except CommandError as error:  # a wrong $NOKV_URL must not hide the settings of this machine
        warn(f"the settings of the cluster are left out: {error.message}")
        stored = {}
    settings = effective(own.config, own.origins, stored)
    values = flatten(settings.config)
    if as_json:
        fields: dict[str, object] = {"values": values, "sources": (*own.sources, *[CLUSTER_ORIGIN] * bool(stored))}
        if origin:
            fields["origins"] = settings.origins
        emit_json("nokv.config.v1", fields)
    elif origin:
        rows = [(path, _toml(value), settings.origins[path]) for path, value in values.items()]
        click.echo(table(("SETTING", "VALUE", "ORIGIN"), rows))
    else:
        click.echo(as_toml(settings.config, settings.origins), nl=False)
    return EXIT_FINE


@config.command("check")
@click.argument("file", type=LocalPath(dir_okay=False, path_type=Path))
def check_file(file: Path) -> None:
    """Check a configuration file (TOML) or a topology file (JSON); exit code 5 if it has an error."""
    with exit_on(ConfigError, code=EXIT_CONFIG), exit_on(OSError, NotTextError, code=EXIT_CONFIG, subject=str(file)):
        if file.suffix == ".json":
            topology = read_topology(file)
            for text in label_doubts(topology.labels):
                warn(text)
            click.echo(f"{file}: {len(topology.stores)} stores, {len(topology.regions)} regions", err=True)
            return
        layers = [file_layer(decode_text(file.read_bytes()), str(file))]
        merged, _origins = merge(layers)
        check(merged)
    for text in (*doubts_of(layers), *switch_doubts(flatten(merged))):
        warn(text)
    click.echo(f"{file}: sound", err=True)


@config.command("stores")
@click.argument("file", type=LocalPath(dir_okay=False, path_type=Path))
@json_option
def stores(file: Path, as_json: bool) -> None:
    """Print the nodes of a topology FILE: id, client, peer and HTTP address, public key ("-": none), labels."""
    topology = _topology(file)
    labels = {store.id: topology.labels.get(store.id, NO_LABELS).given() for store in topology.stores}
    if as_json:
        rows = [{**struct_fields(store), "labels": labels[store.id]} for store in topology.stores]
        emit_json("nokv.runtime.topology-stores.v1", {"stores": rows})
        return
    for store in topology.stores:
        fields = (store.id, store.client_addr, store.peer_addr, store.http_addr or "-", store.server_key or "-")
        click.echo(" ".join(map(str, (*fields, labels_text(labels[store.id])))).rstrip())


@config.command("regions")
@click.argument("file", type=LocalPath(dir_okay=False, path_type=Path))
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
    with exit_on(ConfigError, code=EXIT_CONFIG):
        return read_topology(file)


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
@click.option("--cluster", is_flag=True, help="Store it in the control plane, for all nodes and all later starts.")
@yes_option
@reach_options
@timeout_option(5.0)
def set_value(path: str, value: str, cluster: bool, yes: bool, url: str, topology: str, timeout: float) -> int:
    """Change a setting of the running nodes on this machine until they stop, or with --cluster that of the cluster.

    On this machine, log levels, intervals and thresholds can be changed, and all settings of schedule.*; for others the
    command prints the list and exits with code 5. The node that leads the control plane applies gc.* and schedule.*, so
    change them on all nodes. --cluster does that, for all settings of gc.*, limits.* and schedule.*.

    A value far outside the useful range needs --yes, or a confirmation on a terminal.
    """
    if is_cluster_wide(path) if cluster else path in runtime_settings.CHANGEABLE:
        value = _confirmed_value(path, value, CLUSTER_ORIGIN if cluster else RUN_TIME_ORIGIN, yes=yes)
    return _change_all(path, value, url, topology, timeout, cluster=cluster)


def _confirmed_value(path: str, value: str, origin: str, *, yes: bool) -> str:
    """The value to send. A duration or size is converted to a plain number, which the command then shows.

    Raises:
        CommandError: the value does not have the type of the setting, or the operator has not confirmed it.
    """
    with exit_on(ConfigError, code=EXIT_CONFIG):
        converted = convert(path, value, setting_types()[path], origin)
    if text := doubt(path, value):
        if not yes and not on_terminal():
            raise CommandError(f"{text}\nnothing was changed: correct the value, or give --yes", EXIT_CONFIG)
        warn(text)
        ask_to_continue("Set it anyway?", yes=yes)
    return str(converted) if unit_of(path) else value


@config.command("unset")
@click.argument("path")
@click.option("--cluster", is_flag=True, help="Remove the setting of the cluster, so that each node uses its own.")
@reach_options
@timeout_option(5.0)
def unset_value(path: str, cluster: bool, url: str, topology: str, timeout: float) -> int:
    """Take `config set` back, for the running nodes on this machine or with --cluster for the cluster."""
    return _change_all(path, None, url, topology, timeout, cluster=cluster)


def _change_all(path: str, value: str | None, url: str, topology: str, timeout_s: float, *, cluster: bool) -> int:
    if cluster:
        return of_cluster.change(path, value, url, topology, timeout_s)
    with exit_on(ConfigError, code=EXIT_CONFIG):
        runtime_settings.refuse_fixed([path])
        for node in locals_of(url, topology, timeout_ms=1000):
            if value is None:
                take_back(node, path, timeout_s=timeout_s)
                click.echo(f"node {node.store_id}: {path} is no longer changed by `config set`")
            else:
                click.echo(f"node {node.store_id}: {path} is {change(node, path, value, timeout_s=timeout_s)}")
    return EXIT_FINE


def change(node: LocalNodeProcess, path: str, value: str, *, timeout_s: float) -> object:
    """Change the settings file of a running node and wait until its processes use it. Returns `value` as it was parsed.

    Raises:
        ConfigError: the value contradicts other settings, or the node's run directory was not found.
        CommandError: the node did not apply it in time (exit code 4).
    """
    run_dir = _run_dir(node)
    # Check the new value together with the earlier changes at run time, which stay in force.
    changes = {**runtime_settings.read(run_dir), path: value}
    merged = with_changes(from_json((run_dir / EFFECTIVE_NAME).read_bytes()), changes)
    check(merged)
    wanted = flatten(merged)[path]
    runtime_settings.write(run_dir, {path: value})
    _reload(node, path, lambda: flatten(from_json((run_dir / EFFECTIVE_NAME).read_bytes()))[path] == wanted, timeout_s)
    return wanted


def take_back(node: LocalNodeProcess, path: str, *, timeout_s: float) -> None:
    """Remove a setting from the settings file of a running node. Raises as `change`."""
    run_dir = _run_dir(node)
    before = runtime_settings.read(run_dir).get(path)
    runtime_settings.write(run_dir, {path: None})
    try:
        _reload(node, path, lambda: load_origins(str(run_dir)).get(path) != RUN_TIME_ORIGIN, timeout_s)
    except CommandError:
        # Put the setting back. If the node has refused the file without this setting, it would refuse all later
        # reloads too.
        runtime_settings.write(run_dir, {path: before})
        raise


def _run_dir(node: LocalNodeProcess) -> Path:
    run_dir = run_dir_of(node.router) if node.router is not None else None
    if run_dir is None:
        raise ConfigError("", f"the run directory of node {node.store_id} cannot be found")
    return run_dir


def _reload(node: LocalNodeProcess, path: str, is_applied: Callable[[], bool], timeout_s: float) -> None:
    node.supervisor.send_signal(signal.SIGHUP)
    deadline = time.monotonic() + timeout_s
    while not is_applied():
        if time.monotonic() >= deadline:
            raise CommandError(f"node {node.store_id} has not applied {path}: see its log", EXIT_UNREACHABLE)
        time.sleep(SET_POLL_S)


@config.command("describe")
@click.argument("names", nargs=-1, metavar="[NAME]...")
@json_option
def describe(names: tuple[str, ...], as_json: bool) -> None:
    """Print the default and meaning of settings or sections. Without a name: the settings that an operator needs."""
    texts = descriptions()
    defaults = flatten(NodeConfig())
    for name in names:
        if name not in texts:
            raise CommandError(f"{name!r:.80} is neither a setting nor a section{hint(name)}", EXIT_CONFIG)
    paths = [path for name in names or USUAL for path in texts if name in (path, path.partition(".")[0])]
    if as_json:
        settings = {path: {"default": defaults[path], "meaning": texts[path]} for path in paths if path in defaults}
        emit_json("nokv.config_descriptions.v1", {"settings": settings})
        return
    for path in paths:
        click.echo(f"{path} = {_toml(defaults[path])}" if path in defaults else f"[{path}]")
        click.echo(click.wrap_text(texts[path], initial_indent="    ", subsequent_indent="    "))


@config.command("schema")
def schema() -> None:
    """Print a JSON Schema of all settings."""
    click.echo(json.dumps(msgspec.json.schema(NodeConfig), indent=2))


@config.command("default")
def default() -> None:
    """Print a configuration file with the default of every setting."""
    click.echo(as_toml(NodeConfig()), nl=False)


def as_toml(values: NodeConfig, origins: Mapping[str, str] | None = None) -> str:
    """A configuration file with all settings. A comment above a value names its origin, unless it is the default."""
    lines = []
    for section in values.__struct_fields__:
        lines.append(f"[{section}]")
        content = getattr(values, section)
        for name in content.__struct_fields__:
            origin = (origins or {}).get(f"{section}.{name}", DEFAULT_ORIGIN)
            if origin != DEFAULT_ORIGIN:
                lines.append(f"# origin: {origin if origin.isprintable() else ascii(origin)}")
            lines.append(f"{name} = {_toml(getattr(content, name))}")
        lines.append("")
    return "\n".join(lines[:-1]) + "\n"


def _toml(value: object) -> str:
    """Encode text, numbers and booleans as TOML, which equals JSON for these types."""
    return json.dumps(value)
