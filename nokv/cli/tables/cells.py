"""Writes the rows of a table so that a spreadsheet evaluates no cell, and restores the text of such cells.

A spreadsheet takes a cell that begins with =, +, - or @ for a formula, even in quotes. Such a text is written after
TEXT_MARK. `unmarked(marked(text)) == text` for all texts.
"""

import re
from collections.abc import Iterable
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


def marked(text: str) -> str:
    """The cell for a text. A dash and negative numbers get no mark: they are not formulas, and numbers stay numbers."""
    return TEXT_MARK + text if _NEEDS_MARK.match(text) and not _HARMLESS.fullmatch(text) else text


def unmarked(cell: str) -> str:
    """The text of a cell."""
    return cell.removeprefix(TEXT_MARK) if _NEEDS_MARK.match(cell) else cell


def line_of(texts: Iterable[str], separator: str) -> str:
    """Format a row with its line end. The csv module is not used, because it cannot be told to quote particular
    cells."""
    return separator.join(_quoted(marked(text), separator) for text in texts) + "\n"


def _quoted(cell: str, separator: str) -> str:
    return '"' + cell.replace('"', '""') + '"' if separator in cell or _NEEDS_QUOTES.search(cell) else cell
