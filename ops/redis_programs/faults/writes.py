"""Defines the writes of the clients, and compares their journals with the stored data.

Each step has its own keys, so later steps cannot hide its result. Its first call sets values to `old` and adds 1 to
counters. After that call has returned or failed, the step sets the values to `new`.
"""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Final

from msgspec import Struct

SPLIT_KEY: Final = b"m"


class Form(Struct, frozen=True):
    """The first call of a step. In keys, `@` stands for the tag of the step."""

    commands: list[list[str]]
    values: list[str]
    counters: list[str]
    wrapper: str = ""
    """`pipeline` or `multi`, for several commands."""


class Step(Struct, frozen=True):
    """A line of a client's journal, with the times and the error of the first call."""

    client: str
    form: str
    tag: str
    began_s: float
    ended_s: float
    error: str

    def keys(self, patterns: Sequence[str]) -> list[str]:
        """The keys of this step for the values or counters of its form."""
        return [pattern.replace("@", self.tag) for pattern in patterns]


class Finding(StrEnum):
    """What has gone wrong in a step."""

    LOST = "lost"
    OVERWRITTEN = "overwritten"
    TWICE = "twice"
    REPLY_LOST = "twice after a lost reply"
    """The call was running when its server fell silent. No server can prevent this repetition."""


def forms(*, uses_lists: bool) -> dict[str, Form]:
    """All forms by name, which ends with the number of regions. `uses_lists`: a counter is the length of a list."""
    add = "rpush" if uses_lists else "incrby"
    script = f"for i = 1, 2 do redis.call('set', KEYS[i], 'old') redis.call('{add}', KEYS[i + 2], 1) end"
    found = {
        "set-1": Form([["set", "a/@", "old"]], ["a/@"], []),
        "add-1": Form([[add, "a/@", "1"]], [], ["a/@"]),
        "mset-2": Form([["mset", "a/@", "old", "z/@", "old"]], ["a/@", "z/@"], []),
    }
    for regions, prefixes in (1, "ab"), (2, "az"):
        values = [f"{prefix}/@/value" for prefix in prefixes]
        counters = [f"{prefix}/@/counter" for prefix in prefixes]
        commands = [[add, key, "1"] for key in counters] + [["set", key, "old"] for key in values]
        for wrapper in "pipeline", "multi":
            found[f"{wrapper}-{regions}"] = Form(commands, values, counters, wrapper)
        found[f"script-{regions}"] = Form([["eval", script, "4", *values, *counters]], values, counters)
    return found


def findings(step: Step, values: Sequence[bytes | None], counts: Sequence[int], silent_s: float) -> Iterator[Finding]:
    """Judge the stored values and counters of a step. `silent_s`: when its server stopped replying, or 0."""
    if None in values or (0 in counts and not step.error):
        yield Finding.LOST
    if b"old" in values:
        yield Finding.OVERWRITTEN
    if any(count > 1 for count in counts):
        is_unavoidable = step.began_s < silent_s < step.ended_s and max(counts) == 2
        yield Finding.REPLY_LOST if is_unavoidable else Finding.TWICE
