"""The keys that --prefix and --table select for a backup, a restore or an export.

A misspelt prefix is valid and selects nothing, so the command would succeed without doing its job. `Selection.check`
compares each prefix with the keys that exist:

- A table that does not exist is refused. A prefix without keys is refused if a similar spelling has keys.
- Any other prefix without keys gets a warning, because it may be right and only be empty today.
"""

import re
import shlex
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import nokv
from nokv.access.rights import KeySet
from nokv.client.key_range import KeyRange, prefix_end
from nokv.proto.key_text import encode
from nokv.proto.table_keys import unfinished_table_name
from nokv.tables.definition import TABLES, Layout

Warn = Callable[[str], None]
FirstKey = Callable[[KeyRange], Awaitable[bytes | None]]
"""Finds the lowest key in a range; None if the range has no key."""


_WILDCARD: Final = re.compile(rb"\.?\*|[?%\[]")
_QUOTED: Final = re.compile(rb"""b?(["'])(.*)\1""")


class SelectionError(Exception):
    """A prefix or table is misspelt. The text has the likely spelling."""


class Selection:
    """The selected prefixes and tables. An empty selection means all keys."""

    def __init__(self, prefixes: Iterable[bytes] = (), tables: Iterable[str] = ()) -> None:
        """Raises nokv.UsageError if the name of a table is invalid."""
        self._prefixes: Final = list(dict.fromkeys(prefixes))
        self._tables: Final = {Layout(name).definition: name for name in tables}
        self.keys: Final = KeySet([*self._prefixes, *self._tables] or [b""])

    async def check(self, name: str, source: FirstKey, warn: Warn, *, target: FirstKey | None = None) -> None:
        """Compare the selection with the keys that exist.

        Args:
            name: the name of the source, for messages.
            source: searches the keys that the command reads.
            target: searches the keys that a restore replaces.

        Raises:
            SelectionError: a table does not exist, or a prefix is probably misspelt.
        """
        for prefix, table in self._tables.items():
            if await source(_range_of(prefix)) is None:
                likely = await _likely_option([prefix.lower()], source) or f"the name of a table in {name}"
                raise SelectionError(f"{name} has no table {table}: give {likely}")
        for prefix in self._prefixes:
            if await source(_range_of(prefix)) is not None:
                continue
            fault = f"{name} has no key with the prefix {_shown(prefix)}"
            fault += ", and a prefix is no pattern" if _WILDCARD.search(prefix) else ""
            fault += ", and --prefix is repeated for several prefixes" if b"," in prefix else ""
            likely = await _likely_option(_spellings(prefix), source)
            if likely and b"," in prefix.strip(b",") and not _WILDCARD.search(prefix):
                likely = " ".join(f"--prefix {_shown(part.strip())}" for part in prefix.split(b",") if part.strip())
            if likely and (target is None or await target(_range_of(prefix)) is None):
                raise SelectionError(f"{fault}: give {likely}")
            warn(f"{fault}; you may have meant {likely}" if likely else fault)

    def check_table_names(self) -> None:
        """Raise SelectionError if a prefix ends inside the name of a table."""
        for prefix in self._prefixes:
            if name := unfinished_table_name(prefix):
                raise SelectionError(
                    f"--prefix {_shown(prefix)} covers every table whose name begins with {name}: give --table {name}"
                )


ALL: Final = Selection()


async def first_key_in(db: nokv.AsyncClient, keys: KeyRange) -> bytes | None:
    """The lowest key of a cluster in a range, or None. Raises NokvError."""
    async for found in db.scan(keys.start, keys.end or None, limit=1, keys_only=True):
        return found.key
    return None


def _range_of(prefix: bytes) -> KeyRange:
    return KeyRange(prefix, prefix_end(prefix))


def _shown(prefix: bytes) -> str:
    return shlex.quote(encode(prefix))


def _spellings(prefix: bytes) -> Iterator[bytes]:
    """Other prefixes that the user may have meant."""
    quoted = _QUOTED.fullmatch(prefix.strip())
    stem = _WILDCARD.split(quoted[2] if quoted else prefix.strip().removeprefix(b"^"))[0]
    if stem or _WILDCARD.fullmatch(prefix):
        others = (stem, stem.lower(), stem.partition(b",")[0] or stem, b"%s%s/" % (TABLES, stem.rstrip(b"/")))
        yield from (other for other in dict.fromkeys(others) if other != prefix)


async def _likely_option(prefixes: Iterable[bytes], source: FirstKey) -> str:
    """The option for the first of these prefixes that has keys; "" if none has."""
    for prefix in prefixes:
        with suppress(nokv.PermissionDeniedError, nokv.LimitError):
            if await source(_range_of(prefix)) is not None:
                table = _table_of(prefix)
                if prefix == b"%s%s/" % (TABLES, table):
                    return f"--table {_shown(table)}"
                return f"--prefix {_shown(prefix)}" if prefix else "no --prefix, for all keys"
    return ""


def _table_of(key: bytes) -> bytes:
    return key.removeprefix(TABLES).partition(b"/")[0]
