"""The types of all options that take a duration or a size. nokv.settings.units has their syntax."""

from typing import Final

import click

from nokv.settings.units import UnitError, duration_text, parse_duration, parse_size, size_text

LONGEST_S: Final = 100 * 365 * 86_400.0
"""Longest duration of an option. Longer ones overflow the clocks."""


class Duration(click.types.FloatParamType):
    """A duration in seconds, such as 2.5, 200ms or 10min. With `endless`, "inf" is the longest duration."""

    name = "duration"

    def __init__(self, min_s: float = 0.0, *, endless: bool = False) -> None:
        self.min_s = min_s
        self.endless = endless

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """The seconds of a text or of a default."""
        text = str(value)
        try:
            is_infinite = self.endless and text.lower() in ("inf", "infinity")
            seconds = LONGEST_S if is_infinite else float(parse_duration(text))
        except UnitError as error:
            self.fail(str(error), param, ctx)
        if seconds < self.min_s:
            self.fail(f"{text} is too short: give at least {duration_text(self.min_s * 1000)}", param, ctx)
        if seconds > LONGEST_S and not self.endless:
            self.fail(f"{text} is more than 100 years: a number without a unit means seconds", param, ctx)
        return min(seconds, LONGEST_S)


class Size(click.types.IntParamType):
    """A size in bytes, such as 4096, 64K or 512MiB."""

    name = "size"

    def __init__(self, min_bytes: int = 0, max_bytes: int | None = None) -> None:
        self.min_bytes = min_bytes
        self.max_bytes = max_bytes

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """The bytes of a text or of a default."""
        try:
            size_bytes = parse_size(str(value))
        except UnitError as error:
            self.fail(str(error), param, ctx)
        if size_bytes < self.min_bytes:
            self.fail(f"{value} is too small: give at least {size_text(self.min_bytes)}", param, ctx)
        if self.max_bytes is not None and size_bytes > self.max_bytes:
            self.fail(f"{value} is too large: give at most {size_text(self.max_bytes)}", param, ctx)
        return size_bytes
