"""Warnings and questions. A command asks only a person at a terminal, so that scripts never wait for an answer."""

import os
import sys

import click

from nokv.cli.common.entry import CommandError
from nokv.runtime.exit_codes import EXIT_UNEXPECTED

yes_option = click.option("--yes", is_flag=True, help="Do not ask on a terminal.")


def warn(message: str) -> None:
    """Print a warning on stderr."""
    click.echo(f"warning: {message}", err=True)


def note(message: str) -> None:
    """Print on stderr how a command has understood its input."""
    click.echo(f"note: {message}", err=True)


def on_terminal() -> bool:
    """Whether a person can see a question and answer it. The result is False for a background job, because reading from
    the terminal would stop the job."""
    if sys.stdin is None or not sys.stdin.isatty() or not (sys.stderr.isatty() or sys.stdout.isatty()):
        return False
    try:
        return sys.platform == "win32" or os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # stdin is not the controlling terminal, so job control cannot stop this process
        return True


def confirmed(question: str, *, unattended: bool) -> bool:
    """Ask a question on a terminal, where the default answer is no. Without a terminal, return `unattended`."""
    return click.confirm(question, err=sys.stderr.isatty()) if on_terminal() else unattended


def ask_to_continue(question: str, *, yes: bool) -> None:
    """Ask on a terminal, unless the command has --yes. Without a terminal, the command continues.

    Raises:
        CommandError: the answer is no.
    """
    if not yes and not confirmed(question, unattended=True):
        raise CommandError("not confirmed: nothing was changed", EXIT_UNEXPECTED)
