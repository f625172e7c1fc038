"""Checks requests, and puts their keys into their database."""

from contextlib import suppress
from typing import Final

from nokv.gateway.arguments import CommandError, subcommand_error, wrong_number
from nokv.gateway.call import Request
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.databases import Database, copy_options
from nokv.gateway.resp import Oversized

SHOWN_BYTES_MAX: Final = 128
"""Number of bytes of an unknown command and its arguments that the error repeats."""
COPY_WITH_DATABASE_WORDS: Final = 5
"""The length of `COPY source destination DB number`, the shortest request that names the database of a key."""


def check_words(request: Request) -> None:
    """Check that the command exists and has a valid number of arguments.

    Raises:
        CommandError: the command is unknown or too large, or the number of arguments is wrong.
    """
    name = request[0].upper()
    entry = COMMAND_INFO.get(name)
    if entry is None:
        raise CommandError(request[1].decode() if isinstance(request, Oversized) else _unknown(request))
    if not entry.accepts(request):
        if entry.lacks_subcommand(request):
            raise subcommand_error(request)
        raise wrong_number(*request[: 2 if entry.subcommands else 1])


def may_name_database(request: Request) -> bool:
    """Whether a request may need `with_prefix` even in a database without a prefix. Only its length is checked."""
    return len(request) >= COPY_WITH_DATABASE_WORDS


def with_prefix(request: Request, database: Database) -> Request:
    """Return the request with the stored names of its keys, which contain the prefix of the database."""
    entry = COMMAND_INFO.get(request[0].upper())
    is_copy = len(request) > 3 and request[0].upper() == b"COPY"
    if entry is None or not (database.prefix or is_copy):
        return request
    words = list(request)
    for spec in entry.specs:
        keys = spec.positions(request)
        words[keys] = [database.prefix + key for key in words[keys]]
    if is_copy:
        with suppress(CommandError):  # COPY reports an invalid option when it runs
            words[2] = copy_options(request[3:], database)[0].prefix + request[2]
    return words


def _unknown(request: Request) -> str:
    """The error for an unknown command. The text of the error is that of Redis, from which clients recognise that a
    command is not available."""
    name, *arguments = (word[:SHOWN_BYTES_MAX].decode("utf-8", "replace") for word in request[:SHOWN_BYTES_MAX])
    shown = "".join(f"'{argument}' " for argument in arguments)[:SHOWN_BYTES_MAX]
    return f"ERR unknown command '{name}', with args beginning with: {shown}"
