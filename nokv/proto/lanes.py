"""Orders the items of a sequence (`kv.SequenceRequest`) by their priority. Lanes are stored data of format 8.

The name of an item with a priority begins with a *lane*: a sign and two digits. Items without a lane have priority 0,
and their names begin with a digit. So the keys lie in this order, and a sequence without priorities has no lanes:

    +00 to +99      priorities 100 to 1
    -00 to -99      priorities -1 to -100
    the usual lane  priority 0

Within a lane, the items are in the order in which they are due. So a search leaves a lane at its first item that is
not due, and its time depends only on the number of lanes that have items.
"""

from typing import Final

PRIORITY_MAX: Final = 100
"""The highest priority. Its negative is the lowest."""
LANE_BYTES: Final = 3
HIGH: Final = b"+"
LOW: Final = b"-"
USUAL: Final = b"0"
"""The names without a lane begin here."""
LAST: Final = b"~"
"""Begins the `rank_of` a name in a low lane."""


def lane_for(priority: int) -> bytes:
    """The lane of a priority."""
    if priority > 0:
        return b"%s%02d" % (HIGH, PRIORITY_MAX - priority)
    return b"%s%02d" % (LOW, -priority - 1) if priority else b""


def lane_of(name: bytes) -> bytes:
    """The lane with which a name begins. It is empty for priority 0."""
    return name[:LANE_BYTES] if name < USUAL else b""


def priority_of(name: bytes) -> int:
    """The priority of a name."""
    if name >= USUAL:
        return 0
    number = int(name[1:LANE_BYTES])
    return PRIORITY_MAX - number if name.startswith(HIGH) else -number - 1


def lane_end(name: bytes) -> bytes:
    """A bound above all names in the lane of this name, and below the next lane."""
    return lane_of(name) + LAST


def rank_of(name: bytes) -> bytes:
    """The key that sorts names in the order in which their items are claimed."""
    return LAST + name if name.startswith(LOW) else name
