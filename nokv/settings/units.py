"""The one syntax of durations and sizes, for settings and for the options of all commands.

    duration  200ms, 90s, 10m or 10min, 12h, 7d, 2w; several in descending order, as commands print them: 2h14m
    size      4096B; powers of 1024: 64K, 512M, 2G, 1T, also as Mi or MiB; powers of 1000: kB, MB, GB, TB

A number without a unit has the unit of its setting or option. A text with two meanings is refused, such as "1M" as a
duration (minute or month), "100Mb" (bytes or bits) and "1,500" (one and a half, or 1500).
"""

import re
from collections.abc import Mapping
from fractions import Fraction
from typing import Final, Literal

TimeUnit = Literal["ms", "s"]

_MS: Final[Mapping[str, int]] = {
    name: unit_ms
    for names, unit_ms in (
        ("ms msec millisecond milliseconds", 1),
        ("s sec secs second seconds", 1000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 604_800_000),
    )
    for name in names.split()
}
_BYTES: Final[Mapping[str, int]] = {"b": 1, "byte": 1, "bytes": 1} | {
    letter + ending: base**power
    for power, letter in enumerate("kmgt", 1)
    for ending, base in (("", 1024), ("i", 1024), ("ib", 1024), ("b", 1000))
}
_DIGITS: Final = r"\d{1,30}(?:_\d{1,30}){0,10}"
_NUMBER: Final = rf"(?:{_DIGITS}(?:\.(?:{_DIGITS})?)?|\.{_DIGITS})(?:[eE][-+]?\d\d?)?"
_TERM: Final = re.compile(rf"((?>{_NUMBER}))\s*+([A-Za-z]*+)\s*+")
_TERMS: Final = re.compile(rf"[-+]?(?:{_TERM.pattern}){{1,6}}")
_DURATIONS: Final = "a duration such as 200ms, 90s, 10min, 12h or 7d"
_SIZES: Final = "a size such as 4096, 64K, 512M or 2G"


class UnitError(ValueError):
    """A text is not a valid duration or size. The message names the text, the cause and the likely spelling."""


def parse_duration(text: str, unit: TimeUnit = "s", *, needs_unit: bool = False) -> float:
    """The duration as a number of `unit`, which is also the unit of a plain number. A whole number is an int.

    Raises:
        UnitError: the text is no duration, or is a plain number although `needs_unit` is set.
    """
    terms = _terms(text, _DURATIONS)
    if len(terms) == 1 and not terms[0][1] and not needs_unit:
        return _plain(terms[0][0])
    units_ms = [_unit_ms(text, name) for _, name in terms]
    if units_ms != sorted(set(units_ms), reverse=True):
        raise UnitError(f"{text!r:.80} repeats a unit or has a larger unit after a smaller one: write it like 2h30m")
    total_ms = sum((number * unit_ms for (number, _), unit_ms in zip(terms, units_ms, strict=True)), Fraction())
    return _plain(total_ms / _MS[unit])


def parse_size(text: str) -> int:
    """The size in bytes. A size such as 1.1G is rounded to whole bytes.

    Raises:
        UnitError: the text is no size.
    """
    (number, name), *others = _terms(text, _SIZES)
    if others:
        raise UnitError(f"{text!r:.80} has several numbers: give {_SIZES}")
    if re.fullmatch("[KMGT]i?b", name):
        raise UnitError(f"{text!r:.80} may mean bits or bytes: for bytes, write {_plain(number)}{name[:-1]}B")
    unit_bytes = _BYTES.get(name.lower() or "b")
    if unit_bytes is None:
        raise UnitError(f"{text!r:.80} has the unknown unit {name!r:.20}: give {_SIZES}")
    if unit_bytes == 1 and number.denominator != 1:
        raise UnitError(f"{text!r:.80} is not a whole number of bytes: add a unit, as in {_plain(number)}M")
    return round(number * unit_bytes)


def duration_text(ms: float) -> str:
    """A duration for messages, with up to four digits, such as 10min. `parse_duration` reads it."""
    name = next((name for name in ("d", "h", "min", "s") if abs(ms) >= _MS[name]), "ms")
    return f"{ms / _MS[name]:.4g}{name}"


def size_text(size_bytes: float) -> str:
    """A size for messages, with up to four digits, such as 256MiB. `parse_size` reads it."""
    name = next((name for name in ("TiB", "GiB", "MiB", "KiB") if abs(size_bytes) >= _BYTES[name.lower()]), "B")
    return f"{size_bytes / _BYTES[name.lower()]:.4g}{name}"


def _terms(text: str, expected: str) -> list[tuple[Fraction, str]]:
    """The numbers of a text, each with the name of its unit."""
    bare = text.strip()
    if re.search(r"\d,\d", bare):
        raise UnitError(f"{text!r:.80} has a comma: write a fraction with a point, and thousands without a separator")
    if not _TERMS.fullmatch(bare):
        raise UnitError(f"{text!r:.80} is not {expected}")
    sign = -1 if bare.startswith("-") else 1
    return [(sign * Fraction(number), name) for number, name in _TERM.findall(bare)]


def _unit_ms(text: str, name: str) -> int:
    if not name:
        raise UnitError(f"{text!r:.80} has a number without a unit: give {_DURATIONS}")
    if name == "M":
        raise UnitError(f"{text!r:.80} may mean minutes or months: write min for minutes, or d for days")
    if name.lower() in ("mo", "mon", "month", "months", "y", "yr", "year", "years"):
        raise UnitError(f"{text!r:.80} has no fixed length: give it in days, such as 30d or 365d")
    if name.lower() not in _MS:
        raise UnitError(f"{text!r:.80} has the unknown unit {name!r:.20}: give {_DURATIONS}")
    return _MS[name.lower()]


def _plain(number: Fraction) -> float:
    return int(number) if number.denominator == 1 else float(number)
