"""Merges the sources of settings into one `NodeConfig` and records where each value comes from.

The sources, from lowest to highest priority: defaults, topology file (addresses and labels of this store),
configuration file, environment, flags. A source never hides the others; it only overrides the settings that it
contains.

- Some defaults are computed from other settings (nokv.settings.dependent_defaults). If a file lists such a setting with
  its unchanged default, as the output of `config default` does, the setting's value is still computed in this way.
- An unknown setting is an error in every source. The error names the most similar known setting.
- Spaces and carriage returns around a text are dropped. Quotes around the value of an environment variable are dropped,
  too, because `docker run --env-file` keeps them.
- A value that is valid but probably not meant causes a warning, and so does a setting that flags give twice.
- Variables that Kubernetes sets for a service called nokv or nokv-... are not settings.
"""

import difflib
import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from nokv.client.config import ClientConfig, config_of
from nokv.client.errors import UsageError
from nokv.config import (
    HTTP_OFF,
    REPLICAS_MAX,
    ConfigError,
    ListenSection,
    NodeConfig,
    check,
    http_addr,
)
from nokv.node.runtime_settings import CHANGEABLE
from nokv.proto.labels import NO_LABELS, label_doubts
from nokv.proto.region import PeerRole
from nokv.runtime.text_files import NotTextError, bare, decode_text
from nokv.runtime.topology import REPLICAS_DEFAULT, Topology, TopologyError, parse
from nokv.settings.dependent_defaults import (
    RULES,
    following,
    refuse_large_values,
    switch_doubts,
    with_rules,
)
from nokv.settings.useful_ranges import doubt
from nokv.settings.values import (
    DEFAULT_ORIGIN,
    DEPENDENT_ORIGIN,
    accepts_text,
    config_from,
    convert,
    flatten,
    hint,
    schema,
)
from nokv.system.files import SYSTEM_ENTRIES
from nokv.system.paths import is_missing, matching

ENV_PREFIX: Final = "NOKV_"
ENV_RESERVED: Final = frozenset({"NOKV_URL", "NOKV_CONFIG", "NOKV_STATUS_TOKEN_FILE"})
"""Variables with our prefix that are not settings: the client's URL, and the paths of the configuration file and the
token file.
"""
FILE_DEFAULT: Final = "nokv.toml"
_CREATED_PATHS: Final = ("node.data_dir", "node.run_dir")
"""Settings that name a directory which the node creates.

A mistyped path causes no error, so a suspicious path gets a warning.
"""


class Layer(Struct, frozen=True):
    """The settings of one source by dotted path, and the origin of each for messages, such as
    "nokv.toml" or "--set"."""

    values: dict[str, object]
    origins: dict[str, str]
    literal_data_dir: str = ""
    """`node.data_dir` as it is written, if spaces or quotes were dropped around it."""
    misnamed: tuple[str, ...] = ()
    """A message for each variable that has no effect but whose name resembles a setting, such as NOKV_DATA_DIR."""
    is_file: bool = False
    replaced: tuple[tuple[str, object], ...] = ()
    """The values that a later value of the same source has replaced, with their paths."""


class Settings(Struct, frozen=True):
    """The checked configuration, the origin of each value, and the topology if a file was given."""

    config: NodeConfig
    origins: dict[str, str]
    topology: Topology | None
    sources: tuple[str, ...]
    """One phrase for each source that contains settings, for the first log line."""
    warnings: tuple[str, ...] = ()


def load(
    *, config_path: str | None, environ: Mapping[str, str], flags: Mapping[str, object], sets: Sequence[str], cwd: Path
) -> Settings:
    """Read the configuration file and the topology file, and merge all sources.

    Args:
        config_path: the value of --config. Without it, $NOKV_CONFIG is used, then ./nokv.toml, which may be missing.
        flags: the flags that were given, by dotted path of the setting.
        sets: the values of --set.

    Raises:
        ConfigError: a file cannot be read, or `merge` or `check` refuses a value.
    """
    chosen = config_path or bare(environ.get("NOKV_CONFIG", ""))
    path = cwd / (chosen or FILE_DEFAULT)
    layers = []
    sources = ["defaults"]
    if chosen or not is_missing(path):
        layers.append(file_layer(_read(path), chosen or FILE_DEFAULT))
        sources.append(chosen or FILE_DEFAULT)
    env = env_layer(environ)
    given = flag_layer(flags, sets)
    for name, layer in (("env", env), ("flags", given)):
        layers.append(layer)
        if layer.values:
            count = len(layer.values)
            sources.append(f"{name} ({count} key{'s' if count != 1 else ''})")
    config, origins = merge(layers)
    topology = None
    if config.node.topology:
        topology = read_topology(cwd / config.node.topology)
        config, origins = merge([topology_layer(topology, config.node.store_id), *layers])
        sources.insert(1, "topology")
    config = _with_existing_data_dir(config, layers, cwd)
    check(config)
    # Only a new store is refused for the following mistakes. A store that already has data must still start.
    if not _has_data(config, cwd):
        if env.misnamed:
            raise ConfigError("", env.misnamed[0])
        if config.node.join:
            join_target(config.node.join)
    switches = switch_doubts(flatten(config))
    warnings = (*env.misnamed, *doubts_of(layers), *switches, *label_doubts(topology.labels if topology else {}))
    return Settings(config, origins, topology, tuple(sources), warnings)


def doubts_of(layers: Sequence[Layer]) -> list[str]:
    """A warning for each value in force that is probably not meant. REQUIRES: `merge` accepts the layers."""
    found = [
        f"{path} is given more than once: {layer.values[path]!r:.80} counts, and {raw!r:.80} is ignored"
        for layer in layers
        for path, raw in layer.replaced
    ]
    last_layer_of = {path: layer for layer in layers for path in layer.values}
    for path, layer in last_layer_of.items():
        raw = layer.values[path]
        origin = layer.origins[path]
        if text := doubt(path, raw):
            found.append(f"{text} ({origin})")
        if path in _CREATED_PATHS and re.match(r"~|\$|\w+://", str(raw)):
            top = Path(str(raw)).parts[0]
            found.append(f"{path} {raw!r:.80} is in a local directory named {top!r:.40}: give the full path ({origin})")
    return found


def _with_existing_data_dir(config: NodeConfig, layers: Sequence[Layer], cwd: Path) -> NodeConfig:
    """Use `literal_data_dir` if that directory exists and the trimmed path does not. In that case an earlier start has
    written the node's data under the untrimmed name."""
    last = next((layer for layer in reversed(layers) if "node.data_dir" in layer.values), None)
    if last is None or not last.literal_data_dir:
        return config
    if not is_missing(cwd / config.node.data_dir) or is_missing(cwd / last.literal_data_dir):
        return config
    node = msgspec.structs.replace(config.node, data_dir=last.literal_data_dir)
    return msgspec.structs.replace(config, node=node)


def _has_data(config: NodeConfig, cwd: Path) -> bool:
    try:
        return any(path.name not in SYSTEM_ENTRIES for path in matching(cwd / config.node.data_dir))
    except OSError:
        return True  # the start reports the error when it opens the directory


def join_target(join: str) -> ClientConfig:
    """Parse `node.join`: "host:port,host:port", or a client URL, which may contain a server key and a cluster id.

    A URL without hosts takes the addresses, the server keys and the cluster id from its topology file.

    Raises:
        ConfigError: the value is neither a list of addresses nor a valid URL.
    """
    try:
        target = config_of(join if "://" in join else f"nokv://{join}", {})
        if target.seeds:
            return target
        topology = parse(Path(target.topology).read_bytes())
        return ClientConfig(
            seeds=tuple(store.client_addr for store in topology.stores),
            seed_keys=tuple(store.server_key for store in topology.stores),
            cluster_id=target.cluster_id or topology.cluster_id,
        )
    except (UsageError, OSError, TopologyError) as error:
        raise ConfigError("node.join", str(error)) from error


def read_topology(path: Path) -> Topology:
    """Read a topology file.

    Raises:
        ConfigError: the file cannot be read or is not a topology.
    """
    try:
        return parse(path.read_bytes())
    except OSError as error:
        raise ConfigError("node.topology", f"{path}: {error.strerror}") from error
    except TopologyError as error:
        raise ConfigError("node.topology", f"{path}: {error}") from error


# ---- layers ---------------------------------------------------------------------------------------------------------


def file_layer(text: str, name: str) -> Layer:
    """The settings in a TOML file with one table for each section.

    Raises:
        ConfigError: the text is not TOML, or a setting is outside of a section.
    """
    try:
        document = tomllib.loads(text.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError("", f"{name}: not TOML: {error}") from error
    values: dict[str, object] = {}
    for section, content in document.items():
        if not isinstance(content, dict):
            raise ConfigError(section, f"{name} has this setting outside of any section{hint(section)}")
        for key, value in content.items():
            values[f"{section}.{key}"] = value.strip() if isinstance(value, str) else value
    literal_data_dir = _literal(values, document.get("node", {}).get("data_dir"))
    return Layer(values, dict.fromkeys(values, name), literal_data_dir, is_file=True)


def env_layer(environ: Mapping[str, str]) -> Layer:
    """The settings in environment variables: NOKV_RAFT__ELECTION_TICKS=10 sets raft.election_ticks.

    Raises:
        ConfigError: a variable begins like a setting, but there is no such setting.
    """
    misnamed = []
    values: dict[str, object] = {}
    origins: dict[str, str] = {}
    for name in sorted(environ):
        if not name.upper().startswith(ENV_PREFIX) or name in ENV_RESERVED or _is_injected(name, environ[name]):
            continue
        if not _begins_like_setting(name):  # for example NOKV_VERSION, set by an image or an orchestrator
            if suggestion := _suggestion(name):
                misnamed.append(suggestion)
            continue

        path = _path_of(name)
        value = bare(environ[name])
        if value or not _is_unset_if_empty(path):
            values[path] = value
            origins[path] = f"env {name}"
    return Layer(values, origins, _literal(values, environ.get(variable_of("node.data_dir"))), tuple(misnamed))


def _begins_like_setting(name: str) -> bool:
    if not name.startswith(ENV_PREFIX):
        return False
    rest = name.removeprefix(ENV_PREFIX).lower()
    return "__" in rest or rest.partition("_")[0] in NodeConfig.__struct_fields__


def _path_of(name: str) -> str:
    """The dotted path that a variable names, which may be unknown. Raises ConfigError if the name is misspelled."""
    section, mark, key = name.removeprefix(ENV_PREFIX).lower().partition("__")
    path = f"{section}.{key}"
    if mark and path in schema():
        return path

    if suggestion := _suggestion(name):
        raise ConfigError("", suggestion)
    if not mark:
        raise ConfigError("", f"{name} lacks the two underscores between section and setting")
    return path


def _suggestion(name: str) -> str:
    meant = _meant(name)
    return f"{name} is not a setting; did you mean {variable_of(meant)}?" if meant else ""


def _is_unset_if_empty(path: str) -> bool:
    # An empty variable is the usual way to leave out a number. And Kubernetes sets an empty variable for a label that
    # the pod does not have.
    paths = schema()
    return path in paths and (not accepts_text(paths[path]) or path.startswith("labels."))


def variable_of(path: str) -> str:
    """The environment variable of a setting."""
    return ENV_PREFIX + path.replace(".", "__").upper()


def _literal(values: Mapping[str, object], data_dir: object) -> str:
    return data_dir if isinstance(data_dir, str) and data_dir != values.get("node.data_dir") else ""


_SERVICE: Final = re.compile(r".*(_SERVICE_HOST|_SERVICE_PORT(_\w+)?|_PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)")


def _is_injected(name: str, value: str) -> bool:
    """Whether Kubernetes, or Docker with --link, has set a variable to tell where a service is."""
    if _SERVICE.fullmatch(name):
        return True
    return (name.endswith("_PORT") and "://" in value) or (name.endswith("_NAME") and value.startswith("/"))


_ALIASES: Final = {
    "listen": "listen.client",
    "peer_listen": "listen.peer",
    "advertise": "listen.advertise_client",
    "peer_advertise": "listen.advertise_peer",
    "node_id": "node.store_id",
    "workdir": "node.data_dir",
    "zone": "labels.zone",
}
"""Names of flags that differ from those of their settings."""


def _meant(name: str) -> str:
    """The setting that a misspelled variable probably refers to, or "".

    A one-word key such as "client" matches only together with its section, except in the section `node`: a variable
    like NOKV_CLIENT may belong to another program.
    """
    known = {_letters(path): path for path in schema()}
    for path in schema():
        section, _, key = path.partition(".")
        if section == "node" or "_" in key:
            known.setdefault(_letters(key), path)
    known |= {_letters(alias): path for alias, path in _ALIASES.items()}
    near = difflib.get_close_matches(_letters(name[len(ENV_PREFIX) :]), known, n=1, cutoff=0.85)
    return known[near[0]] if near else ""


def _letters(name: str) -> str:
    return re.sub(r"[^a-z0-9]", "", name.lower())


def flag_layer(flags: Mapping[str, object], sets: Iterable[str]) -> Layer:
    """The settings in flags and in --set SECTION.KEY=VALUE. --set has priority.

    Raises:
        ConfigError: a --set has no "=".
    """
    values: dict[str, object] = dict(flags)
    origins = dict.fromkeys(values, "flag")
    replaced = []
    for text in sets:
        path, mark, value = (part.strip() for part in text.partition("="))
        if not mark:
            raise ConfigError("", f"--set {text!r} has no '=': write section.key=value")
        if values.get(path, value) not in (value, value == "true"):  # a flag without a value is True
            replaced.append((path, values[path]))
        values[path] = value
        origins[path] = "--set"
    return Layer(values, origins, replaced=tuple(replaced))


def topology_layer(topology: Topology, store_id: int) -> Layer:
    """The settings that follow from the topology: the addresses and labels of this store, and the number of replicas
    if the topology's regions do not have the default number.

    Raises:
        ConfigError: the topology does not contain this store.
    """
    for store in topology.stores:
        if store.id == store_id:
            values: dict[str, object] = {"listen.client": store.client_addr, "listen.peer": store.peer_addr}
            page = http_addr(NodeConfig(listen=ListenSection(client=store.client_addr)))
            taken = {at for one in topology.stores for at in (one.client_addr, one.peer_addr, one.http_addr)}
            if store.http_addr:
                values["listen.http"] = store.http_addr
            elif page in taken or page.replace("127.0.0.1", "localhost") in taken:
                values["listen.http"] = HTTP_OFF  # the default address belongs to another store, which may start later
            replicas = min(sum(peer.role is PeerRole.VOTER for peer in region.peers) for region in topology.regions)
            if replicas != min(REPLICAS_DEFAULT, len(topology.stores)):
                values["schedule.replicas"] = min(replicas, REPLICAS_MAX)
            labels = topology.labels.get(store.id, NO_LABELS)
            values |= {f"labels.{name}": value for name, value in labels.given().items()}
            return Layer(values, dict.fromkeys(values, "topology"))
    known = ", ".join(str(store.id) for store in topology.stores)
    raise ConfigError("node.store_id", f"{store_id} is not in the topology, which lists {known}")


# ---- merging --------------------------------------------------------------------------------------------------------


def merge(layers: Sequence[Layer]) -> tuple[NodeConfig, dict[str, str]]:
    """Merge the layers in order over the defaults. Returns the configuration and the origin of every value. The caller
    must then `check` that the values fit together.

    Raises:
        ConfigError: a setting is unknown or has a value of the wrong type.
    """
    paths = schema()
    defaults = flatten(NodeConfig())
    values: dict[str, Any] = dict(defaults)
    is_chosen = dict.fromkeys(paths, False)
    origins = dict.fromkeys(paths, DEFAULT_ORIGIN)
    for layer in layers:
        for path, raw in layer.values.items():
            origin = layer.origins[path]
            if path not in paths:
                raise ConfigError(path, f"unknown setting ({origin}){hint(path)}")
            if layer.is_file and path.startswith("labels.") and raw == "":
                # Ignore an empty label in a file. `config default` prints all labels as empty, and such a file must not
                # remove the labels that the topology file gives.
                continue
            values[path] = convert(path, raw, paths[path], origin)
            origins[path] = origin
            is_chosen[path] = not layer.is_file or values[path] != defaults[path]
    if not is_chosen["limits.txn_bytes_max"]:
        refuse_large_values(values["limits.value_bytes_max"])
    for path, rule in RULES.items():
        if not is_chosen[path] and (value := rule(values, defaults[path])) != defaults[path]:
            values[path] = value
            origins[path] = DEPENDENT_ORIGIN
    if is_chosen["schedule.split_bytes"] and not is_chosen[path := "schedule.structure_bytes"]:
        # If the user has chosen `schedule.split_bytes`, an unchosen `schedule.structure_bytes` gets the same value. A
        # flag or variable counts as a choice even with the default value, but a file that repeats the default does not.
        values[path], origins[path] = values["schedule.split_bytes"], DEPENDENT_ORIGIN
    return config_from(values), origins


def unchosen_settings(config: NodeConfig, origins: Mapping[str, str]) -> set[str]:
    """The settings that have their default because no source names them, or because a file only repeats the default."""
    values = flatten(config)
    given = {path for path, origin in origins.items() if origin in ("flag", "--set") or origin.startswith("env ")}
    return {path for path, default in flatten(NodeConfig()).items() if values[path] == default and path not in given}


def with_changes(config: NodeConfig, changes: Mapping[str, object]) -> NodeConfig:
    """The configuration of a running node after a change.

    Defaults that depend on a changed setting are updated too, if they can change at run time. Raises the same errors as
    `merge`.
    """
    values = flatten(config)
    follows = following(values) & CHANGEABLE
    kept = {path: value for path, value in values.items() if path not in follows}
    merged = merge([flag_layer({**kept, **changes}, ())])[0]
    # `merge` takes every value in `kept` for an explicit choice of the user, although some are only defaults. So
    # compute the dependent defaults again, except those that `changes` sets.
    return config_from(with_rules(flatten(merged), follows - changes.keys()))


def _read(path: Path) -> str:
    try:
        return decode_text(path.read_bytes())
    except FileNotFoundError as error:
        raise ConfigError("", f"{path}: {error.strerror}") from error
    except OSError as error:
        remedy = "make the file readable, or start in a directory that this user can access"
        raise ConfigError("", f"{path}: {error.strerror}; {remedy}") from error
    except NotTextError as error:
        raise ConfigError("", f"{path}: {error}") from error
