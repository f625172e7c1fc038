"""Completes the commands in printed remedies, so that they reach the cluster that the running command has asked.

An operator who has found a problem with `nokv-node status --url nokv://HOST:7000` can copy the remedy as it is printed.
Remedies come from modules and nodes that do not know how this machine reaches the cluster, so the option is added here.
"""

import re
import shlex
from typing import Final

import click
from click.core import ParameterSource

lazy from nokv.cli.data import data
lazy from nokv.cli.node import node

_COMMAND: Final = re.compile(r"\b(nokv-node|nokv)((?>(?: [a-z][a-z-]*)+))(?! --(?:url|topology))")


def given_place() -> str:
    """The option --url or --topology of the running command, "" if the command was given neither."""
    ctx = click.get_current_context(silent=True)
    while ctx is not None:
        for name in ("topology", "url"):
            if ctx.params.get(name) and ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE:
                return f"--{name} {shlex.quote(ctx.params[name])}"
        ctx = ctx.parent
    return ""


def complete(text: str, place: str | None = None) -> str:
    """Add the option `place`, such as "--url URL", to each command in `text` that accepts this option. The default is
    the --url or --topology of the running command."""
    option = given_place() if place is None else place
    if not option:
        return text

    def with_option(found: re.Match[str]) -> str:
        words = found[2].split()
        taken = _words_before_option(found[1], words, option.split()[0].removeprefix("--"))
        return " ".join([found[1], *words[:taken], option, *words[taken:]]) if taken else found[0]

    return _COMMAND.sub(with_option, text)


def _words_before_option(program: str, words: list[str], option: str) -> int:
    """The number of words up to the subcommand that has the option, 0 if there is none."""
    command = _program(program)
    for at, word in enumerate(words, 1):
        if not isinstance(command, click.Group):
            return 0
        command = command.get_command(click.Context(command), word)
        if command is None:
            return 0
        if any(param.name == option for param in command.params):
            return at
    return 0


def _program(name: str) -> click.Command | None:
    """The root command of a program."""
    if name == "nokv":
        return data
    return node
