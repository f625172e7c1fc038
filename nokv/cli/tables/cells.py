"""Writes the rows of a table so that a spreadsheet evaluates no cell, and restores the text of such cells.

A spreadsheet takes a cell that begins with =, +, - or @ for a formula, even in quotes. Such a text is written after
TEXT_MARK. `unmarked(marked(text)) == text` for all texts.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

TEXT_MARK: Final = "'\N{NO-BREAK SPACE}"
"""The prefix that keeps a spreadsheet from evaluating a cell. The usual apostrophe alone would be ambiguous, because
existing exports contain real values such as '=1, which an import must not change. No export contains an apostrophe and
a no-break space before a formula, except as this mark."""

_SIGN: Final = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"  # Japanese versions of Excel also accept the full-width signs
_NEEDS_MARK: Final = re.compile(rf"(?:{TEXT_MARK})*(?:[\t\r\n]|\s*+{_SIGN})")
_HARMLESS: Final = re.compile(r"-(?:[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)?")
_NEEDS_QUOTES: Final = re.compile(rf'["\r\n]|[,;\t] *+{_SIGN}')
"""Matches a cell that needs quotes. LibreOffice splits lines at commas, semicolons and tabs alike, so without quotes a
formula could begin after any of these characters."""
_NEEDS_EXACT_QUOTES: Final = re.compile('[",;\t\r\n\ufeff]')
"""Like `_NEEDS_QUOTES`, but for any separator. A byte order mark would look like the beginning of an appended file."""
_SPECIAL_LINES: Final = frozenset({"", "\\."})
"""Without quotes, PostgreSQL reads these as NULL and as the end of the data."""


def marked(text: str) -> str:
    """The cell for a text. A dash and negative numbers get no mark: they are not formulas, and numbers stay numbers."""
    return TEXT_MARK + text if _NEEDS_MARK.match(text) and not _HARMLESS.fullmatch(text) else text


def unmarked(cell: str) -> str:
    """The text of a cell."""
    return cell.removeprefix(TEXT_MARK) if cell.startswith(TEXT_MARK) and _NEEDS_MARK.match(cell) else cell


def line_of(texts: Iterable[str], separator: str) -> str:
    """Format a row with its line end. The csv module is not used, because it cannot be told to quote particular
    cells."""
    return separator.join(_quoted(marked(text), separator) for text in texts) + "\n"


def _quoted(cell: str, separator: str) -> str:
    return _in_quotes(cell) if separator in cell or _NEEDS_QUOTES.search(cell) else cell


def _in_quotes(cell: str) -> str:
    return '"' + cell.replace('"', '""') + '"'


class TableWriter:
    """Formats rows in which None is an empty cell, and the empty text has quotes, as PostgreSQL expects it."""

    def __init__(self, separator: str, *, marks: bool) -> None:
        self._separator = separator
        self._marks = marks
        self._header = ""
        self.marked = 0
        """The number of cells that have got a mark."""

    def header(self, names: Sequence[str]) -> str:
        """The first line."""
        self._header = self.row(names)
        return self._header

    def row(self, texts: Sequence[str | None]) -> str:
        """A row with its line end."""
        line = self._separator.join(["" if text is None else self._cell(text) for text in texts]) + "\n"
        if line == self._header:  # an import would take the row for the header of an appended file
            return self._separator.join(_in_quotes(marked(text or "")) for text in texts) + "\n"
        return line

    def _cell(self, text: str) -> str:
        if self._marks and (cell := marked(text)) is not text:
            self.marked += 1
            text = cell
        return (
            _in_quotes(text) if _NEEDS_EXACT_QUOTES.search(text) or text in _SPECIAL_LINES or text.isspace() else text
        )
