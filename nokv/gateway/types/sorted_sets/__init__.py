"""Sorted sets. `sorted_set.py` describes the stored subkeys."""

from typing import Final

from nokv.gateway.types.sorted_sets import algebra, elements, ranges
from nokv.gateway.types.sorted_sets.sorted_set import members

__all__ = ["COMMANDS", "members"]

COMMANDS: Final = {**elements.COMMANDS, **ranges.COMMANDS, **algebra.COMMANDS}
