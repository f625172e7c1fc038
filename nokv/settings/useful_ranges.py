"""Finds values of settings that are valid but probably not meant, such as regions of 512 bytes. They cause a warning,
not an error, because tests use them on purpose.

A value causes no warning if it lies within a factor of 50 of the setting's default, or within the range that its
`Traits` give instead. So a forgotten unit, which is a factor of 60 or more, is usually noticed. 0 switches something
off, and never causes a warning.
"""

from typing import Final

from nokv.config import TRAITS, NodeConfig
from nokv.settings.units import duration_text, size_text
from nokv.settings.values import convert, flatten, schema, unit_of

FACTOR: Final = 50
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
    traits = TRAITS[path]
    if traits.useful is not None:
        low, high = traits.useful
        return _number(path, low), _number(path, high)
    default = flatten(NodeConfig())[path]
    if not (traits.is_amount and default):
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
