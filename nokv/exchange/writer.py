"""Formats the rows of an export, and replaces its file.

In CSV, None is an empty cell, and the empty text has quotes, as PostgreSQL expects it. The csv module is not used,
because it cannot be told to quote particular cells.
"""

import glob
import gzip
import re
import secrets
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO, Final, cast

from nokv.exchange.formats import NEEDS_MARK, NULL_WORDS, TEXT_MARK, ExportError, Form
from nokv.proto.key_text import EXPIRY, one_line
from nokv.runtime.files import replacing, try_lock
from nokv.system.paths import matching

_HARMLESS: Final = re.compile(r"-(?:[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)?")
"""A dash and negative numbers get no mark: they are not formulas, and numbers stay numbers."""
_NEEDS_QUOTES: Final = re.compile('[",;\t\r\n\ufeff]')
"""LibreOffice splits lines at all these separators alike, so without quotes a formula could begin after any of them. A
byte order mark would look like the beginning of an appended file."""
_SPECIAL_TEXTS: Final = NULL_WORDS | {"", "\\."}
"""Without quotes, these texts would be read as None, or as the end of PostgreSQL's data."""
_PART: Final = ".nokv-part"


class Writer:
    """Formats the rows of one file. Without `has_expiry`, it omits their expiry times."""

    def __init__(self, form: Form, separator: str = ",", *, has_expiry: bool = False) -> None:
        self.form: Final = form
        self.has_expiry: Final = has_expiry
        self._separator = "," if form == "postgres" else separator
        self._marks = form == "csv"
        self._header = ""
        self.marked = 0
        """The number of cells that a spreadsheet would have taken for formulas."""
        self.losses: Final = Counter[str]()
        """For each thing that the file cannot carry, the number of rows that have it."""

    def header(self, names: Sequence[str]) -> str:
        """The first line of a table. Raises ExportError."""
        if EXPIRY in names:
            raise ExportError(f"a record has the field {EXPIRY}: export the table as NDJSON without --app")
        self._header = self._separator.join(map(self._cell, [*names, EXPIRY] if self.has_expiry else names)) + "\n"
        return self._header

    def row(self, texts: Sequence[str | None], expire_ms: int = 0) -> str:
        """A row of a table with its line end."""
        cells = ["" if text is None else self._cell(text) for text in texts]
        if self.has_expiry:
            cells.append(_expiry_text(expire_ms) if expire_ms else "")
        line = self._separator.join(cells) + "\n"
        if line == self._header:  # an import would take the row for the header of an appended file
            return self._separator.join(cell if cell[0] == '"' else f'"{cell}"' for cell in cells) + "\n"
        return line

    def objects(self, rows: Sequence[tuple[bytes, int]]) -> str:
        """The lines for JSON objects, which are not empty, and their expiry times."""
        lines = [_with_expiry(text, expire_ms) if expire_ms and self.has_expiry else text for text, expire_ms in rows]
        return one_line(b"\n".join([*lines, b""]).decode())

    def _cell(self, text: str) -> str:
        if self._marks and NEEDS_MARK.match(text) and not _HARMLESS.fullmatch(text):
            self.marked += 1
            text = TEXT_MARK + text
        if _NEEDS_QUOTES.search(text) or text in _SPECIAL_TEXTS or text.isspace():
            return '"' + text.replace('"', '""') + '"'
        return text


def _with_expiry(text: bytes, expire_ms: int) -> bytes:
    return text.removesuffix(b"}") + f',"{EXPIRY}":"{_expiry_text(expire_ms)}"}}'.encode()


def _expiry_text(expire_ms: int) -> str:
    return f"{datetime.fromtimestamp(expire_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{expire_ms % 1000:03}Z"


def needs_expiry(form: Form, any_expires: Callable[[], bool]) -> bool:
    """Whether a file gets expiry times, unless the user decides. Raises ExportError."""
    if form == "postgres" and any_expires():
        remedy = f"give --expiry for the further column {EXPIRY}, or --no-expiry"
        raise ExportError(f"records expire, which a table of PostgreSQL cannot: {remedy}")
    return form == "ndjson" or (form == "csv" and any_expires())


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """A file that replaces `path` when it is complete, with gzip if its name says so. Raises OSError.

    Each export locks a temporary file of its own, and removes the files of killed exports.
    """
    whole = path.resolve()
    stem = whole.name[:50]
    with suppress(OSError):
        for left in matching(whole.parent, f"{glob.escape(stem)}.*{_PART}"):
            with left.open("rb") as file:
                is_abandoned = try_lock(file)
            if is_abandoned:
                left.unlink()

    with replacing(whole, fresh=whole.with_name(f"{stem}.{secrets.token_hex(4)}{_PART}")) as file:
        try_lock(file)
        is_packed = path.name.lower().endswith(".gz")
        with gzip.GzipFile(whole.name, "wb", fileobj=file) if is_packed else nullcontext(file) as target:
            yield cast("BinaryIO", target)
