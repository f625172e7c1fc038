"""Where a record lies in the log. groups.py uses this Struct, and could not be compiled if it defined it."""

from msgspec import Struct


class Place(Struct, frozen=True, gc=False):
    """The position of a record."""

    segment: int
    offset: int
    length: int
