"""Finds values of settings that are valid but probably not meant, such as regions of 512 bytes. They cause a warning,
not an error, because tests use them on purpose.

A value causes no warning if it lies within a factor of 50 of the setting's default, or within the range that `_RANGES`
gives instead. So a forgotten unit, which is a factor of 60 or more, is usually noticed. 0 switches something off, and
never causes a warning.
"""

from collections.abc import Mapping
from typing import Final

from nokv.config import NodeConfig
from nokv.settings.units import duration_text, size_text
from nokv.settings.values import convert, flatten, schema, unit_of

FACTOR: Final = 50
_RANGES: Final[Mapping[str, tuple[str, str]]] = {
    "node.drain_timeout_s": ("1s", "1h"),
    "node.memory_bytes": ("128M", "16T"),
    "node.buffer_bytes": ("4M", "16G"),
    "raft.tick_ms": ("10ms", "2s"),
    "raft.heartbeat_ticks": ("1", "50"),
    "raft.log_retain_bytes": ("64K", "16G"),
    "raft.log_lag_bytes_max": ("1M", "256G"),
    "raft.log_lag_entries_max": ("1000", "1e9"),
    "raft.snapshot_bytes_per_s": ("256K", "64G"),
    "storage.checkpoint_ms": ("100ms", "1h"),
    "storage.map_bytes_initial": ("128M", "16T"),
    "storage.map_bytes_step": ("128M", "1T"),
    "storage.free_bytes_min": ("1M", "1T"),
    "storage.free_bytes_resume": ("1M", "2T"),
    "storage.entry_cache_bytes": ("256K", "16G"),
    "limits.value_bytes_max": ("1K", "31M"),
    "limits.lock_ttl_ms_max": ("10s", "7d"),
    "router.auth_log_ms": ("1s", "1d"),
    "gc.lifetime_ms": ("10s", "90d"),
    "gc.interval_ms": ("1s", "1d"),
    "gc.hold_ttl_ms_max": ("10s", "90d"),
    "gc.compact_bytes_min": ("1M", "1T"),
    "schedule.interval_ms": ("100ms", "1h"),
    "schedule.cooldown_ms": ("500ms", "1h"),
    "schedule.worker_busy_min": ("0.01", "2"),
    "schedule.scrub_interval_s": ("10min", "365d"),
    "schedule.store_gone_s": ("1min", "7d"),
    "schedule.split_bytes": ("1M", "64G"),
    "schedule.structure_bytes": ("1M", "64G"),
    "schedule.split_keys": ("10000", "1e9"),
    "schedule.merge_bytes": ("64K", "32G"),
    "schedule.merge_requests_per_s": ("1", "1e6"),
    "schedule.merge_after_s": ("5s", "7d"),
    "log.slow_ms": ("10ms", "10min"),
}
"""The lowest and the highest useful value of each setting to which FACTOR does not apply."""
_NO_AMOUNTS: Final = frozenset({"node.store_id"})
_LIKELY_UNITS: Final = {"B": ("MiB", "GiB", "KiB"), "ms": ("s", "min", "h"), "s": ("min", "h", "ms")}
"""For each unit of settings, the units that an operator may have meant by a plain number, the most likely one first."""
_UNIT_NAMES: Final = {"B": "bytes", "ms": "milliseconds", "s": "seconds"}


def doubt(path: str, raw: object) -> str:
    """Why a value is probably a mistake, or "".

    Raises:
        ConfigError: the value does not have the type of the setting.
    """
    value = _value(path, raw)
    if isinstance(value, bool) or not isinstance(value, int | float) or value <= 0:
        return ""
    bounds = useful_range(path)
    if bounds is None or bounds[0] <= value <= bounds[1]:
        return ""
    low, high = bounds
    side = "below" if value < low else "above"
    text = f"{path} is {_text(path, value)}, {side} the useful range of {_text(path, low)} to {_text(path, high)}"
    unit = unit_of(path)
    number = str(raw).strip()
    if unit is None or not number[-1].isdigit():
        return text
    text += f": a number without a unit means {_UNIT_NAMES[unit]}"
    likely = (f"{number}{other}" for other in _LIKELY_UNITS[unit])
    meant = next((one for one in likely if low <= _number(path, one) <= high), "")
    return f"{text}; did you mean {meant}?" if meant else text


def useful_range(path: str) -> tuple[float, float] | None:
    """The lowest and the highest useful value of a numeric setting, in its unit. Returns None if any value is
    useful."""
    if path in _RANGES:
        low, high = _RANGES[path]
        return _number(path, low), _number(path, high)
    default = flatten(NodeConfig())[path]
    if path in _NO_AMOUNTS or not default:
        return None
    return default // FACTOR if isinstance(default, int) else default / FACTOR, default * FACTOR


def _value(path: str, raw: object) -> object:
    return convert(path, raw, schema()[path], "given")


def _number(path: str, text: str) -> float:
    number = convert(path, text, float, "given")
    assert isinstance(number, float)
    return number


def _text(path: str, value: float) -> str:
    unit = unit_of(path)
    if unit is None:
        return f"{value:.12g}"
    return size_text(value) if unit == "B" else duration_text(value * 1000 if unit == "s" else value)
