"""The numbered databases of Redis (SELECT) as ranges of keys, and the cursors of SCAN.

Database 0 has the keys without a prefix, so programs that use the Python client see the same keys. The keys of database
N have a prefix. Database 0 does not list keys of other databases, and FLUSHDB in database 0 does not delete them.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from random import Random
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.notes import Notes
from nokv.proto.region import prefix_end

DATABASES: Final = 16
"""Number of databases, which is the default of Redis."""
PREFIX: Final = b"\xff\xffdb"
"""Prefix of the keys of all databases except database 0. No UTF-8 text contains the bytes of this prefix."""
PREFIX_END: Final = b"\xff\xffdc"
CURSORS_MAX: Final = 65_536
"""Maximum number of stored SCAN cursors.

A cursor takes up to 0.5 KB. Beyond the limit, the user with the most cursors loses the oldest cursor.
"""
CURSOR_TTL_S: Final = 24 * 3600
CURSOR_BITS: Final = 52
"""Number of bits of a cursor. JavaScript clients read a cursor as a float, which cannot hold more bits exactly."""


class Database:
    """One numbered database."""

    def __init__(self, number: int) -> None:
        self.number: Final = number
        self.prefix: Final = b"%b%d:" % (PREFIX, number) if number else b""

    def ranges(self, prefix: bytes = b"") -> list[tuple[bytes, bytes | None]]:
        """The ranges (start, end) of the database's keys that begin with `prefix`, in key order."""
        start = self.prefix + prefix
        end = prefix_end(start) or None
        if self.number:
            return [(start, end)]
        parts = [(start, min(end or PREFIX, PREFIX)), (max(start, PREFIX_END), end)]
        return [(first, last) for first, last in parts if last is None or first < last]

    def name_of(self, key: bytes) -> bytes:
        """A key without the prefix of the database, as its clients see it."""
        return key.removeprefix(self.prefix)


DEFAULT: Final = Database(0)


def database_of(number: bytes) -> Database:
    """The database with this number.

    Raises:
        CommandError: there is no such database.
    """
    index = number_in(number)
    if not -(1 << 31) <= index < 1 << 31:
        raise CommandError("ERR value is out of range, value must between -2147483648 and 2147483647")
    if not 0 <= index < DATABASES:
        raise CommandError("ERR DB index is out of range")
    return Database(index)


def copy_options(options: Sequence[bytes], database: Database) -> tuple[Database, bool]:
    """The database of the destination of COPY, by default `database`, and whether REPLACE is given.

    Raises:
        CommandError: an option is unknown or incomplete, or there is no such database.
    """
    replace = False
    words = iter(options)
    for word in words:
        if word.upper() == b"REPLACE":
            replace = True
        elif word.upper() == b"DB" and (number := next(words, None)) is not None:
            database = database_of(number)
        else:
            raise CommandError(SYNTAX_ERROR)
    return database, replace


class Cursors:
    """The keys at which SCAN calls continue.

    Redis defines a cursor as a number of at most 64 bits, which cannot hold a key. So the gateway keeps the keys in
    memory, and leaves them as notes for the other gateways.
    """

    def __init__(self, random: Random, notes: Notes) -> None:
        self._notes: Final = notes
        self.random: Final = random
        self._next_keys: Final[dict[int, bytes]] = {}
        self._of_user: Final[defaultdict[str, deque[int]]] = defaultdict(deque)

    async def add(self, next_key: bytes, user: str = "") -> int:
        """Create a cursor that continues at this key."""
        cursor = self.random.randrange(1, 1 << CURSOR_BITS)
        self._next_keys[cursor] = next_key
        self._of_user[user].append(cursor)
        if len(self._next_keys) > CURSORS_MAX:
            self._next_keys.pop(max(self._of_user.values(), key=len).popleft(), None)
        await self._notes.write(b"cursor %d" % cursor, next_key, CURSOR_TTL_S)
        return cursor

    async def next_key(self, cursor: bytes) -> bytes:
        """The key at which a cursor continues. b"" means the beginning.

        Raises:
            CommandError: the cursor is not a number, or not known.
        """
        if not cursor.isdigit() or len(cursor) > 20 or int(cursor) >> 64:
            raise CommandError("ERR invalid cursor")
        if not int(cursor):
            return b""
        if int(cursor) in self._next_keys:
            return self._next_keys[int(cursor)]
        if found := await self._notes.read(b"cursor %d" % int(cursor)):
            return found[0]
        raise CommandError("ERR unknown cursor: it is too old, or its gateway could not share it; begin with 0 again")
