"""Lets options stand before or after subcommands: `nokv --url X get k` is `nokv get k --url X`.

click accepts an option only directly behind the command that has it. `arranged` moves each option there before click
parses the words. An option that is already valid at its position is not moved. Unknown words are not moved either, so
that click reports them. Negative numbers are arguments.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

import click

_NUMBER: Final = re.compile(r"-\.?\d[\d.,]*")
"""A negative number. It is a value, because no option has such a name."""


class _Level(NamedTuple):
    """The context of a command of the line, and the number of values that each of its options takes."""

    context: click.Context
    options: dict[str, int]


def arranged(root: click.Command, given: Sequence[str]) -> list[str]:
    """The words of a command line, with every option behind the command that has it."""
    levels = [_level(root)]
    names: list[str] = []
    words = list(given)
    begins = [0]
    """The position at which the words of each command begin."""
    while (found := _next_command(levels, words)) is not None:
        at, command = found
        names.append(words.pop(at))
        levels.append(_level(command, levels[-1].context))
        begins.append(at)
    if not names:
        return list(given)
    parts: list[list[str]] = [[] for _ in levels]
    at = 0
    while at < len(words):
        word = words[at]
        stands = sum(begin <= at for begin in begins) - 1
        if word == "--":
            parts[-1] += words[at:]
            break
        nearest = sorted(range(len(levels)), key=lambda level: (abs(level - stands), -level))
        owner = next((level for level in nearest if _name(word) in levels[level].options), len(levels) - 1)
        length = _length(word, levels[owner].options)
        parts[owner] += words[at : at + length]
        at += length
    if any(map(_NUMBER.fullmatch, takewhile(lambda word: word != "--", parts[-1]))):
        parts[-1] = _with_numbers(parts[-1], levels[-1].options)
    return [*parts[0], *(word for name, part in zip(names, parts[1:], strict=True) for word in (name, *part))]


def _with_numbers(words: list[str], options: dict[str, int]) -> list[str]:
    """The words of a command with its arguments behind "--". Otherwise click takes -5 for an option."""
    own: list[str] = []
    plain: list[str] = []
    at = 0
    while at < len(words) and words[at] != "--":
        word = words[at]
        is_option = word.startswith("-") and word != "-" and not _NUMBER.fullmatch(word)
        length = _length(word, options)
        (own if is_option else plain).extend(words[at : at + length])
        at += length
    return [*own, "--", *plain, *words[at + 1 :]]


def _level(command: click.Command, parent: click.Context | None = None) -> _Level:
    context = click.Context(command, parent, **command.context_settings)
    lengths = {}
    for parameter in command.get_params(context):
        if isinstance(parameter, click.Option):
            values = 0 if parameter.is_flag or parameter.count else parameter.nargs
            lengths.update(dict.fromkeys((*parameter.opts, *parameter.secondary_opts), values))
    return _Level(context, lengths)


def _next_command(levels: list[_Level], words: list[str]) -> tuple[int, click.Command] | None:
    """The subcommand of the last command, if only options precede it."""
    context = levels[-1].context
    group = context.command
    if not isinstance(group, click.Group):
        return None
    for at, word in enumerate(words):
        if word == "--":
            return None
        command = None if word.startswith("-") else group.get_command(context, word)
        if command is not None and (at == 0 or _are_options(words[:at], [*levels, *_below(command, context)])):
            return at, command
    return None


def _below(command: click.Command, parent: click.Context) -> Iterator[_Level]:
    """A command and all its subcommands."""
    level = _level(command, parent)
    yield level
    if isinstance(command, click.Group):
        for name in command.list_commands(level.context):
            below = command.get_command(level.context, name)
            if below is not None:
                yield from _below(below, level.context)


def _are_options(words: list[str], levels: list[_Level]) -> bool:
    """Whether the words are options of these commands with all their values."""
    at = 0
    while at < len(words):
        options = next((level.options for level in levels if _name(words[at]) in level.options), None)
        if options is None:
            return False
        at += _length(words[at], options)
    return at == len(words)


def _name(word: str) -> str:
    return word.partition("=")[0]


def _length(word: str, options: dict[str, int]) -> int:
    """The number of words that an option takes with its values."""
    return 1 if "=" in word else 1 + options.get(word, 0)
