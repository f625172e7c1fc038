"""Defaults that follow other settings. Some settings must fit together (nokv.config.check). An operator who changes one
of them should not have to find and change the others.

A dependent setting keeps its default as long as that default fits, and always keeps a value that the operator chose.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from nokv.config import (
    ENTRY_BYTES_PER_KEY,
    ENVELOPE_BYTES,
    MIB,
    ConfigError,
    LimitsSection,
    NodeConfig,
    ScheduleSection,
)
from nokv.proto.frame import FRAME_BYTES_MAX, HEADER_BYTES
from nokv.proto.region import KEY_BYTES_MAX
from nokv.settings.values import flatten

Values = Mapping[str, Any]
"""The value of every setting by dotted path."""

Rule = Callable[[Values, Any], object]
"""Computes a setting from the other settings and its own default."""

VALUE_BYTES_MAX: Final = 31 * MIB
"""The highest `limits.value_bytes_max` to which the other defaults can adapt. `cas` and watches send two values in one
frame, so a value must be smaller than half of the frame limit of 64 MiB."""


def switch_doubts(values: Values) -> list[str]:
    """A warning for each switch that the operator has set to true, and that has no effect."""
    if values["redis.hold_pipelines"] and values["redis.fail_fast"]:
        return ["redis.hold_pipelines has no effect with redis.fail_fast"]
    return []


def following(values: Values) -> set[str]:
    """The dependent settings whose value equals the result of their rule. Such a setting is treated as not chosen by
    the operator, and can be computed again when another setting changes."""
    defaults = flatten(NodeConfig())
    return {path for path, rule in RULES.items() if values[path] == rule(values, defaults[path])}


def with_rules(values: Values, follows: Collection[str]) -> dict[str, Any]:
    """A copy of `values` in which each setting in `follows` is computed by its rule."""
    defaults = flatten(NodeConfig())
    result = dict(values)
    for path, rule in RULES.items():
        if path in follows:
            result[path] = rule(result, defaults[path])
    return result


def refuse_large_values(value_bytes_max: int) -> None:
    """Raise a ConfigError if the other defaults cannot follow this `limits.value_bytes_max`."""
    if value_bytes_max > VALUE_BYTES_MAX:
        reason = f"{value_bytes_max} is above {VALUE_BYTES_MAX} (31 MiB): divide larger values among several keys"
        raise ConfigError("limits.value_bytes_max", reason)


def _pair_bytes(values: Values) -> int:
    value_bytes: int = values["limits.value_bytes_max"]
    return KEY_BYTES_MAX + value_bytes


def _entry_bytes(values: Values, default: int) -> int:
    txn_bytes: int = values["limits.txn_bytes_max"] + ENTRY_BYTES_PER_KEY * values["limits.txn_keys_max"]
    message_bytes: int = min(FRAME_BYTES_MAX, values["router.message_bytes_max"])
    allowed_bytes: int = min(message_bytes - ENVELOPE_BYTES, values["raft.uncommitted_bytes"])
    cas_bytes = min(2 * _pair_bytes(values), allowed_bytes - ENVELOPE_BYTES)
    batch_bytes: int = values["limits.entry_batch_bytes"]
    return max(default, txn_bytes + ENVELOPE_BYTES, cas_bytes + ENVELOPE_BYTES, batch_bytes)


def _commit_bytes(values: Values, default: int) -> int:
    """A `txn_bytes_max` that the operator has changed limits whole transactions too, not only their requests."""
    txn_bytes: int = values["limits.txn_bytes_max"]
    return default if txn_bytes == max(LimitsSection().txn_bytes_max, _pair_bytes(values)) else txn_bytes


def _commit_keys(values: Values, default: int) -> int:
    """A `txn_keys_max` that the operator has changed limits whole transactions too, not only their requests."""
    txn_keys: int = values["limits.txn_keys_max"]
    return default if txn_keys == LimitsSection().txn_keys_max else txn_keys


def _peer_message_bytes(values: Values, default: int) -> int:
    snapshot_bytes: int = values["raft.snapshot_piece_bytes"] + _pair_bytes(values) + ENVELOPE_BYTES
    entries_bytes: int = values["raft.max_message_bytes"] + HEADER_BYTES
    return max(default, snapshot_bytes, entries_bytes)


def _client_queue_bytes(values: Values, default: int) -> int:
    page_bytes: int = values["limits.scan_page_bytes"]
    return max(default, page_bytes + _pair_bytes(values) + ENVELOPE_BYTES)


def _map_bytes(values: Values, default: int) -> int:
    checkpoint_bytes: int = values["storage.checkpoint_bytes"]
    return max(default, -(-2 * checkpoint_bytes // MIB) * MIB)


def _free_bytes_resume(values: Values, default: int) -> int:
    min_bytes: int = values["storage.free_bytes_min"]
    return default if default >= min_bytes else min_bytes + 128 * MIB


def _merge_requests(values: Values, default: float) -> float:
    split_per_s: float = values["schedule.split_requests_per_s"]
    return min(default, split_per_s / 2) if split_per_s else default


def _structure_bytes(values: Values, default: int) -> int:
    usual = ScheduleSection()
    split_bytes = int(values["schedule.split_bytes"])
    return (
        default
        if (split_bytes, values["schedule.split_keys"]) == (usual.split_bytes, usual.split_keys)
        else split_bytes
    )


def _at_least(path: str) -> Rule:
    return lambda values, default: max(default, values[path])


def _buffer_part(part: float, *, at_least: str = "") -> Rule:
    """A rule that limits a default size to the fraction `part` of `node.buffer_bytes`. The result is never below 1 MiB
    or below the setting that `at_least` names."""

    def rule(values: Values, default: int) -> int:
        least_bytes: int = values.get(at_least, 0)
        return max(MIB, least_bytes, min(default, int(part * values["node.buffer_bytes"])))

    return rule


def _above(path: str, factor: int) -> Rule:
    """A rule for a timeout that must exceed the interval in the setting `path`. If the default timeout is too short,
    the result is `factor` times the interval. `factor` is the default timeout divided by the default interval."""
    return lambda values, default: default if default > values[path] else factor * values[path]


RULES: Final[Mapping[str, Rule]] = {
    "limits.txn_bytes_max": lambda values, default: max(default, _pair_bytes(values)),
    "limits.commit_bytes_max": _commit_bytes,
    "limits.commit_keys_max": _commit_keys,
    "limits.scan_page_bytes": lambda values, default: max(default, _pair_bytes(values)),
    "limits.entry_bytes_max": _entry_bytes,
    "limits.requests_waiting_max": _at_least("limits.proposals_max"),
    "raft.uncommitted_bytes": _at_least("limits.entry_bytes_max"),
    "raft.peer_message_bytes_max": _peer_message_bytes,
    "raft.max_inflight_bytes": _buffer_part(1 / 8, at_least="raft.max_message_bytes"),
    "raft.max_committed_bytes": _buffer_part(1 / 8),
    "raft.log_lag_bytes_max": _at_least("raft.log_retain_bytes"),
    "raft.log_lag_entries_max": _at_least("raft.log_retain_entries"),
    "router.client_queue_bytes_max": _client_queue_bytes,
    "router.clients_queue_bytes_max": _buffer_part(2, at_least="router.client_queue_bytes_max"),
    "router.heartbeat_timeout_ms": _above("router.heartbeat_ms", 4),
    "router.reconnect_ms_max": _at_least("router.reconnect_ms"),
    "router.slow_retry_ms_max": _at_least("router.slow_retry_ms"),
    "storage.checkpoint_bytes": _buffer_part(1),
    "storage.entry_cache_bytes": _buffer_part(1),
    "storage.map_bytes_initial": _map_bytes,
    "storage.free_bytes_resume": _free_bytes_resume,
    "manifest.down_after_ms": _above("manifest.heartbeat_ms", 3),
    "schedule.merge_bytes": lambda values, default: min(default, max(1, values["schedule.split_bytes"] // 2)),
    "schedule.structure_bytes": _structure_bytes,
    "schedule.merge_requests_per_s": _merge_requests,
}
"""The rule of each dependent setting. A rule is listed after the rules whose results it needs."""
