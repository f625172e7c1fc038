"""The decoded header of a log entry. command.py has its format, and could not be compiled if it defined this Struct."""

from msgspec import Struct

from nokv.proto.ids import Incarnation, Ts


class Origin(Struct, frozen=True, gc=False):
    """The proposer of an entry, and the epoch with which the entry was checked."""

    marker: int
    incarnation: Incarnation
    sequence: int
    version: int
    conf_ver: int
    ts_limit: Ts
