"""The table of all commands, except for those that change the state of a connection (session.py)."""

from collections.abc import Mapping
from typing import Final

from nokv.gateway.call import Command
from nokv.gateway.commands import bits, connection, keys, lcs, publish, scripts, sort
from nokv.gateway.types import hashes, lists, sets, sorted_sets, streams, strings

COMMANDS: Final[Mapping[bytes, Command]] = {
    **strings.COMMANDS,
    **lcs.COMMANDS,
    **bits.COMMANDS,
    **keys.COMMANDS,
    **sort.COMMANDS,
    **hashes.COMMANDS,
    **lists.COMMANDS,
    **sets.COMMANDS,
    **sorted_sets.COMMANDS,
    **streams.COMMANDS,
    **scripts.COMMANDS,
    **publish.COMMANDS,
    **connection.COMMANDS,
}
