"""Settings of the cluster: values in the cluster records that replace each node's own values. They let an operator
change schedulers, garbage collection and limits once, for all present and future nodes.

- The cluster's value has priority over a node's file, environment and flags. Only `nokv-node config set` on a running
  node has a higher priority.
- A setting of the cluster never stops a node. If the setting conflicts with the node's own settings, the node ignores
  its own values for the dependent settings (dependent_defaults.py), and derives them from the cluster's values. If the
  conflict remains, the node keeps its own values for the whole section and reports the conflict.
- The name of a record is "settings/" followed by the dotted path, and its value is JSON. A node ignores settings of
  later versions.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec
from msgspec import Struct

from nokv.config import TRAITS, ConfigError, NodeConfig, check
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.settings.dependent_defaults import RULES, following, refuse_large_values, with_rules
from nokv.settings.values import (
    CLUSTER_ORIGIN,
    DEFAULT_ORIGIN,
    DEPENDENT_ORIGIN,
    RUN_TIME_ORIGIN,
    config_from,
    convert,
    flatten,
    hint,
    schema,
)

PREFIX: Final = "settings/"
SECTIONS: Final = ("gc", "limits", "schedule")
"""The sections that the cluster can set. No check of nokv.config compares settings from two of these sections, so each
section can be applied or ignored separately."""
_FOLLOW_LIMITS: Final = frozenset(
    {
        "raft.uncommitted_bytes",
        "raft.peer_message_bytes_max",
        "router.client_queue_bytes_max",
        "router.clients_queue_bytes_max",
    }
)
"""Sizes of queues and messages that grow with the section `limits`, because they must exceed the largest value or log
entry. A process may learn a new size late. That is harmless, because each queue or message accepts a single item that
exceeds its size."""


class Effective(Struct, frozen=True):
    """The settings that a node uses."""

    config: NodeConfig
    origins: dict[str, str]
    overrides: dict[str, Any]
    """The values that the manifest sends to workers and routers, where they replace the locally configured values."""
    conflicts: tuple[str, ...] = ()


def settings_in(records: ClusterRecords) -> dict[str, Any]:
    """The settings of the cluster by dotted path."""
    return {path: msgspec.json.decode(value) for path, value in records.under(PREFIX).items()}


def effective(own: NodeConfig, origins: Mapping[str, str], cluster: Mapping[str, Any]) -> Effective:
    """Combine a node's own settings with those of the cluster. `origins` may leave out defaults."""
    before = values = flatten(own)
    found = {path: origins.get(path, DEFAULT_ORIGIN) for path in values}
    conflicts = []
    for section in SECTIONS:
        in_section = _cluster_values_in(section, cluster)
        wanted = {path: value for path, value in in_section.items() if found[path] != RUN_TIME_ORIGIN}
        if not wanted:
            continue
        try:
            after, ignored = _apply_section(values, section, wanted)
        except ConfigError as error:
            conflicts.append(f"the cluster's settings {section}.* are ignored: {error}")
            continue
        conflicts += [
            f"{path} ({found[path]}) is ignored: it does not fit the settings of the cluster" for path in ignored
        ]
        found |= {path: DEPENDENT_ORIGIN for path in after if after[path] != values[path]}
        found |= dict.fromkeys(wanted, CLUSTER_ORIGIN)
        values = after
    overrides = {
        path: value for path, value in values.items() if value != before[path] or found[path] == CLUSTER_ORIGIN
    }
    return Effective(config_from(values), found, overrides, tuple(conflicts))


def record_changes(
    own: NodeConfig, records: ClusterRecords, changes: Mapping[str, object | None]
) -> dict[str, bytes | None]:
    """Check a change of the cluster's settings against the settings of one node, and return the records to write.

    Raises:
        ConfigError: a setting is unknown, can be set only per node, has an invalid value, or contradicts another one.
    """
    types = schema()
    stored = settings_in(records)
    converted: dict[str, object | None] = {}
    for path, raw in changes.items():
        # Removing a stored setting needs no check, so that even an unknown setting of a later version can be removed.
        if raw is not None or path not in stored:
            _refuse_other(path)
        converted[path] = None if raw is None else convert(path, raw, types[path], CLUSTER_ORIGIN)
        _refuse_short(path, converted[path])
    cluster = {path: value for path, value in {**stored, **converted}.items() if value is not None}
    for section in {path.partition(".")[0] for path in changes}:
        if wanted := _cluster_values_in(section, cluster):
            _apply_section(flatten(own), section, wanted)
    return {PREFIX + path: None if value is None else msgspec.json.encode(value) for path, value in converted.items()}


def is_cluster_wide(path: str) -> bool:
    """Whether the cluster can set this setting."""
    return path in schema() and path.partition(".")[0] in SECTIONS


def _refuse_other(path: str) -> None:
    if path not in schema():
        raise ConfigError(path, f"unknown setting{hint(path)}")
    if not is_cluster_wide(path):
        sections = ", ".join(f"{section}.*" for section in SECTIONS)
        raise ConfigError(path, f"each node has its own value; only {sections} can be set for the cluster")


def _refuse_short(path: str, value: object) -> None:
    if isinstance(value, int) and (least := TRAITS[path].cluster_ms_min):
        least_ms, reason = least
        if value < least_ms:
            raise ConfigError(path, f"{value} ms is too low: set at least {least_ms} ms, because {reason}")


def _cluster_values_in(section: str, cluster: Mapping[str, Any]) -> dict[str, Any]:
    return {path: value for path, value in cluster.items() if path.startswith(f"{section}.") and is_cluster_wide(path)}


def _apply_section(own: Mapping[str, Any], section: str, wanted: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Apply the cluster's values `wanted` for one section. Returns the values of all settings, and the paths of the
    node's own settings that had to be overridden to fit the cluster's values.

    Raises:
        ConfigError: the values do not fit even if all dependent settings follow them.
    """
    dependent = {path for path in RULES if path.startswith(f"{section}.")}
    dependent = (dependent | _FOLLOW_LIMITS if section == "limits" else dependent) - wanted.keys()
    follows = following(own) & dependent
    try:
        return _merge_and_check(own, wanted, follows), []
    except ConfigError:
        values = _merge_and_check(own, wanted, dependent)
    return values, sorted(path for path in dependent - follows if values[path] != own[path])


def _merge_and_check(own: Mapping[str, Any], wanted: Mapping[str, Any], follows: Collection[str]) -> dict[str, Any]:
    """Override `own` with `wanted`, and derive the settings `follows` from the result. Raises ConfigError."""
    if "limits.value_bytes_max" in wanted:
        refuse_large_values(wanted["limits.value_bytes_max"])
    values = with_rules({**own, **wanted}, follows)
    check(config_from(values))
    return values
