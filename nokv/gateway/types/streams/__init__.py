"""Streams and their consumer groups. `stream.py` and `group.py` describe the stored subkeys."""

from typing import Final

from nokv.gateway.types.streams import administration, delivery, entries

COMMANDS: Final = {**entries.COMMANDS, **delivery.COMMANDS, **administration.COMMANDS}
