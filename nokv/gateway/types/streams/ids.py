"""The ids of stream entries. An id is one number: 64 bits of milliseconds, and then 64 bits of a sequence number."""

import re
from typing import Final

from nokv.gateway.arguments import CommandError

SEQUENCE_BITS: Final = 64
SEQUENCE_MAX: Final = (1 << SEQUENCE_BITS) - 1
ID_BYTES: Final = 16
ID_MAX: Final = (1 << 8 * ID_BYTES) - 1
TEXT_BYTES_MAX: Final = 127
_ID: Final = re.compile(rb"\s*\+?(\d+)(?:-\s*\+?(\d+))?")


def id_of(text: bytes, default_sequence: int = 0) -> int | None:
    """Parse an id. Returns None if the text is invalid."""
    if len(text) > TEXT_BYTES_MAX or (match := _ID.fullmatch(text)) is None:
        return None
    time_ms = int(match[1])
    sequence = int(match[2] or default_sequence)
    return time_ms << SEQUENCE_BITS | sequence if max(time_ms, sequence) <= SEQUENCE_MAX else None


def id_in(text: bytes, default_sequence: int = 0) -> int:
    """Parse an id, or raise CommandError."""
    if (entry_id := id_of(text, default_sequence)) is None:
        raise CommandError("ERR Invalid stream ID specified as stream command argument")
    return entry_id


def position_in(text: bytes, default_sequence: int = 0) -> int:
    """Parse an id, "-" or "+"."""
    return 0 if text == b"-" else ID_MAX if text == b"+" else id_in(text, default_sequence)


def first_in(text: bytes) -> int:
    """The first id of an interval. "(" excludes the id that follows it."""
    first = id_in(text[1:]) + 1 if text.startswith(b"(") else position_in(text)
    if first > ID_MAX:
        raise CommandError("ERR invalid start ID for the interval")
    return first


def last_in(text: bytes) -> int:
    """The last id of an interval."""
    last = id_in(text[1:], SEQUENCE_MAX) - 1 if text.startswith(b"(") else position_in(text, SEQUENCE_MAX)
    if last < 0:
        raise CommandError("ERR invalid end ID for the interval")
    return last


def text_of(entry_id: int) -> bytes:
    """An id in a reply."""
    return b"%d-%d" % (entry_id >> SEQUENCE_BITS, entry_id & SEQUENCE_MAX)


def id_at(subkey: bytes) -> int:
    """The id with which a subkey ends."""
    return int.from_bytes(subkey[-ID_BYTES:])
