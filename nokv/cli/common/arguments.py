"""Lets options stand before or after subcommands: `nokv --url X get k` is `nokv get k --url X`.

click accepts an option only directly behind the command that has it. `arranged` moves each option there before click
parses the words. An option that is already valid at its position is not moved. Unknown words are not moved either, so
that click reports them. Negative numbers are arguments.

`doubts` finds mistakes that click accepts silently: click keeps only the last value of a repeated option, and takes any
word as a value.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple

import click

_NUMBER: Final = re.compile(r"-\.?\d[\d.,]*")
"""Matches a negative number. Such a word is always a value, because no option has such a name."""


class _Level(NamedTuple):
    """One command or subcommand in a command line: its context, and the number of values that each option takes."""

    context: click.Context
    options: dict[str, int]


def arranged(root: click.Command, given: Sequence[str]) -> list[str]:
    """The words of a command line, with every option behind the command that has it."""
    levels, names, parts = _divided(root, given)
    if not names:
        return list(given)
    if any(map(_NUMBER.fullmatch, takewhile(lambda word: word != "--", parts[-1]))):
        parts[-1] = _with_numbers(parts[-1], levels[-1].options)
    return [*parts[0], *(word for name, part in zip(names, parts[1:], strict=True) for word in (name, *part))]


def doubts(root: click.Command, given: Sequence[str]) -> list[str]:
    """A warning for each option that is repeated with different values.

    Raises:
        click.UsageError: the value of an option seems to be missing, because a shell variable is not set.
    """
    levels, _names, parts = _divided(root, given)
    known = {name for level in levels for name in level.options}
    found = []
    for level, words in zip(levels, parts, strict=True):
        uses: dict[click.Option, list[_Use]] = {}
        for use in _uses(level.context, words):
            _refuse_lost_value(use, known)
            uses.setdefault(use.option, []).append(use)
        for option, (*earlier, last) in uses.items():
            dropped = [str(use) for use in earlier if use.meaning() != last.meaning()]
            if dropped and not option.multiple:
                found.append(f"an option is repeated: {last} counts, not {' or '.join(dict.fromkeys(dropped))}")
    return found


class _Use(NamedTuple):
    """One occurrence of an option in a command line, with the name that the user typed. `value` is None for a flag."""

    option: click.Option
    name: str
    value: str | None
    is_attached: bool = False
    """Whether the value is a part of the same word, as in --prefix=a."""

    def __str__(self) -> str:
        return self.name if self.value is None else f"{self.name} {self.value!r:.80}"

    def meaning(self) -> object:
        """A value that is equal for two spellings of the same thing, such as 60 and 1m."""
        if self.value is None:
            return self.name in self.option.secondary_opts
        if isinstance(self.option.type, click.types.IntParamType | click.types.FloatParamType):
            with suppress(click.BadParameter):
                return self.option.type(self.value)
        return self.value


def _uses(context: click.Context, words: Sequence[str]) -> Iterator[_Use]:
    """The options in the words of one command, as click reads them."""
    options = {
        name: option
        for option in context.command.get_params(context)
        if isinstance(option, click.Option)
        for name in (*option.opts, *option.secondary_opts)
    }
    rest = list(reversed(words))
    while rest and (word := rest.pop()) != "--":
        is_long = word.startswith("--")
        name, mark, tail = word.partition("=") if is_long else (word[:2], word[2:], word[2:])
        if (option := options.get(name)) is None:
            continue
        if option.is_flag or option.count:
            yield _Use(option, name, None)
            if tail and not is_long:  # -bn1 is -b -n1
                rest.append(f"-{tail}")
        elif mark or rest:
            yield _Use(option, name, tail if mark else rest.pop(), bool(mark))


def _refuse_lost_value(use: _Use, known: set[str]) -> None:
    """Raise click.UsageError if the value is empty or the next option. An empty value is valid if the option's help
    text mentions ""."""
    if use.value == "" and '""' not in (use.option.help or ""):
        raise click.UsageError(f"the value of {use.name} is empty: give a value, or leave the option out")
    if use.value is not None and not use.is_attached and (name := _name(use.value)) in known:
        remedy = f"give a value after {use.name}, or write {use.option.opts[-1]}={name} if you mean this value"
        raise click.UsageError(f"{use.name} takes the next option, {name}, as its value: {remedy}")


def _divided(root: click.Command, given: Sequence[str]) -> tuple[list[_Level], list[str], list[list[str]]]:
    """The commands of a line, the names of the subcommands, and the words of each command."""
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
    return levels, names, parts


def _with_numbers(words: list[str], options: dict[str, int]) -> list[str]:
    """Reorder the words of a command so that its positional arguments follow "--". Otherwise click would take an
    argument such as -5 for an option."""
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
    """Find the subcommand of `levels[-1]` in `words`, and return its position and the subcommand. Only options may
    precede it."""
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
