"""Warnings about arguments that are valid but probably not meant. The command continues, so scripts keep working."""

import re
import shlex
from typing import Final

import click
from click.core import ParameterSource

from nokv.cli.common.questions import warn

_ESCAPE: Final = re.compile(r"\\x[0-9a-fA-F]{2}")


def warn_of_ignored(reason: str, *names: str) -> None:
    """Warn about each option in `names` that the user has given. The warning is "--x has no effect", followed by
    `reason`."""
    ctx: click.Context | None = click.get_current_context()
    while ctx is not None:
        for param in ctx.command.params:
            if ctx.get_parameter_source(str(param.name)) is ParameterSource.COMMANDLINE:
                for name in set(names).intersection(param.opts):
                    warn(f"{name} has no effect {reason}")
        ctx = ctx.parent


def warn_of_key(text: str) -> None:
    """Warn if an argument for a key seems to be a pattern, or to be copied from output with its quotes or escapes."""
    if "*" in text:
        warn(f"{text!r:.80} is one key, not a pattern: * stands for itself")
    else:
        _warn_of_copied(text)


def warn_of_prefix(text: str) -> None:
    """Warn if an argument for a prefix seems to be a pattern or a list, or to be copied from output."""
    if wildcard := re.search(r"\*|%$", text):
        plain = text[: wildcard.start()]
        meant = f"; did you mean {shlex.quote(plain)}?" if plain else ""
        warn(f"the prefix {text!r:.80} is not a pattern: {wildcard[0]} stands for itself{meant}")
    elif re.search(r"[/:.],.", text):
        warn(f"{text!r:.80} is one prefix, not a list: the comma stands for itself")
    else:
        _warn_of_copied(text)


def _warn_of_copied(text: str) -> None:
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        warn(f"the quotes of {text!r:.80} are part of the key; did you mean {shlex.quote(text[1:-1])}?")
    elif text != text.strip():
        warn(f"the white space around {text!r:.80} is part of the key")
    elif escape := _ESCAPE.search(text):
        warn(f"{escape[0]} in a key stands for these four characters: write a key with other bytes as hex:...")
