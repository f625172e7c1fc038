"""The types of all options that take a duration or a size. nokv.settings.units has their syntax."""

import math
from typing import Final

import click

from nokv.cli.common.questions import warn
lazy from nokv.settings.units import UnitError, duration_text, parse_duration, parse_size, size_text

WAIT_S_MAX: Final = 999_999.0
"""Longest wait, about 11 days. It is the limit of a client's timeout."""


class Duration(click.types.FloatParamType):
    """A duration in seconds, such as 2.5, 200ms or 10min.

    Args:
        endless: whether the duration is a time to wait. If so, "inf" and values above WAIT_S_MAX mean WAIT_S_MAX.
        doubt_s: a number without a unit causes a warning from this value on, because it may mean milliseconds.
    """

    name = "duration"

    def __init__(self, min_s: float = 0.0, *, endless: bool = False, doubt_s: float = math.inf) -> None:
        self.min_s = min_s
        self.endless = endless
        self.doubt_s = doubt_s

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """The seconds of a text or of a default."""
        text = str(value).strip()
        if self.endless and text.lower() in ("inf", "infinity"):
            return WAIT_S_MAX
        try:
            seconds = float(parse_duration(text))
        except UnitError as error:
            self.fail(str(error), param, ctx)
        if seconds < self.min_s:
            self.fail(f"{text} is too short: give at least {duration_text(self.min_s * 1000)}", param, ctx)
        used_s = min(seconds, WAIT_S_MAX) if self.endless else seconds
        if param is not None and isinstance(value, str) and not (ctx and ctx.resilient_parsing):
            given = f"{param.opts[0]} {text}"
            meaning = duration_text(used_s * 1000)
            if used_s < seconds:
                warn(f"{given} is shortened to the longest wait, {meaning}")
            elif seconds >= self.doubt_s and text[-1].isdigit():
                warn(f"{given} is {meaning}, because a number without a unit means seconds: write {text}ms or {text}s")
        return used_s


def timeout_type(default_s: float, min_s: float = 0.001) -> Duration:
    """The type of a timeout or an interval with this default."""
    return Duration(min_s, endless=True, doubt_s=max(1000.0, 100 * default_s))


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
