"""The settings of a NodeConfig by dotted path, such as "raft.tick_ms", and their conversion from text.

If the name of a setting ends in a unit, its value may have a unit too: "200ms" for `tick_ms`, "64MiB" for
`segment_bytes`. nokv.settings.units has the syntax.
"""

import difflib
import types
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from nokv.config import ConfigError, NodeConfig
from nokv.settings.units import UnitError, parse_duration, parse_size

DEFAULT_ORIGIN: Final = "default"
DEPENDENT_ORIGIN: Final = "follows other settings"
CLUSTER_ORIGIN: Final = "cluster"
RUN_TIME_ORIGIN: Final = "config set"
_NUMBERS: Final[Mapping[object, str]] = {int: "a whole number", float: "a number"}


@cache
def schema() -> Mapping[str, Any]:
    """The type of every setting by dotted path."""
    paths: dict[str, Any] = {}
    for section, kind in get_type_hints(NodeConfig).items():
        for name, field_type in get_type_hints(kind).items():
            paths[f"{section}.{name}"] = field_type
    return paths


def flatten(config: NodeConfig) -> dict[str, Any]:
    """The value of every setting by dotted path."""
    sections = msgspec.structs.asdict(config).items()
    return {
        f"{name}.{key}": value for name, section in sections for key, value in msgspec.structs.asdict(section).items()
    }


def config_from(values: Mapping[str, Any]) -> NodeConfig:
    """The opposite of `flatten`. REQUIRES: the values have the types of their settings."""
    sections: dict[str, dict[str, object]] = {name: {} for name in NodeConfig.__struct_fields__}
    for path, value in values.items():
        section, _, name = path.partition(".")
        sections[section][name] = value
    return msgspec.convert(sections, NodeConfig)


def with_overrides(config: NodeConfig, overrides: Mapping[str, Any]) -> NodeConfig:
    """`config` with the values that the manifest has sent. A manifest of a later version may send unknown settings,
    which are ignored."""
    if not overrides:
        return config
    return config_from({path: overrides.get(path, value) for path, value in flatten(config).items()})


def convert(path: str, raw: object, wanted: Any, origin: str) -> object:
    """Convert a value to the type of its setting. A text may have a unit.

    Raises:
        ConfigError: the value does not have this type.
    """
    value = 0 if raw == "auto" and path in ("node.workers", "node.routers", "router.io_threads") else raw
    try:
        if isinstance(value, str) and not accepts_text(wanted):
            value = _with_unit(path, value.strip(), wanted)
        converted: object = msgspec.convert(value, wanted, strict=not isinstance(value, str))
    except UnitError as error:
        raise ConfigError(path, f"{error} ({origin})") from error
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        is_count = wanted in _NUMBERS and isinstance(raw, str) and unit_of(path) is None
        cause = f"give {_NUMBERS[wanted]} without a unit or separators" if is_count else error
        raise ConfigError(path, f"{raw!r} ({origin}): {cause}") from error
    return converted


def accepts_text(wanted: Any) -> bool:
    """Whether a setting of this type can be a text."""
    if get_origin(wanted) in (Union, types.UnionType):
        return str in get_args(wanted)
    return wanted is str


def unit_of(path: str) -> Literal["B", "ms", "s"] | None:
    """The unit in the name of a setting, or None if the setting is neither a size nor a duration."""
    name = path.rpartition(".")[2].removesuffix("_max").removesuffix("_min")
    if "_bytes" in name:
        return "B"
    if name.endswith("_ms"):
        return "ms"
    return "s" if name.endswith("_s") and not name.endswith("_per_s") else None


def _with_unit(path: str, text: str, wanted: Any) -> object:
    """The number in "200ms" or "64MiB", in the unit of the setting. If the setting has no unit, the text is returned
    unchanged.

    Raises:
        UnitError: the text is no such number.
    """
    unit = unit_of(path)
    if unit is None:
        return text
    if unit == "B":
        return parse_size(text.removesuffix("/s") if path.endswith("_per_s") else text)
    number = parse_duration(text, unit)
    if wanted is int and not isinstance(number, int):
        raise UnitError(f"{text!r:.80} is not a whole number of {unit}: round it, or give a larger unit")
    return number


def hint(path: str) -> str:
    """The most similar setting as "; did you mean raft.election_ticks?"; "" if there is none."""
    known = list(schema())
    near = difflib.get_close_matches(path, known, n=1, cutoff=0.6)
    if not near:
        last = path.rpartition(".")[2]
        near = [name for name in known if name.rpartition(".")[2] == last]
    if not near:
        names = {name.rpartition(".")[2]: name for name in known}
        near = [names[found] for found in difflib.get_close_matches(path.rpartition(".")[2], list(names), n=1)]
    return f"; did you mean {near[0]}?" if near else ""
