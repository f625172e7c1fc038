"""Writes the rows of a table so that a spreadsheet evaluates no cell, and restores the text of such cells.

A spreadsheet takes a cell that begins with =, +, - or @ for a formula, even in quotes. Such a text is written after
TEXT_MARK. `unmarked(marked(text)) == text` for all texts.
"""

import re
from collections.abc import Iterable
from typing import Final

TEXT_MARK: Final = "'\N{NO-BREAK SPACE}"
"""An apostrophe alone would be ambiguous: stored exports contain values such as '=1 as they are. No export contains an
apostrophe and a no-break space before a formula, except as this mark."""

_SIGN: Final = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"  # Japanese versions of Excel also accept the full-width signs
_NEEDS_MARK: Final = re.compile(rf"(?:{TEXT_MARK})*(?:[\t\r\n]|\s*+{_SIGN})")
_HARMLESS: Final = re.compile(r"-(?:[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)?")
_NEEDS_QUOTES: Final = re.compile(rf'["\r\n]|[,;\t] *+{_SIGN}')
"""LibreOffice splits lines at all three separators, so a formula could begin after each of them."""


def marked(text: str) -> str:
    """The cell for a text. A dash and negative numbers get no mark: they are not formulas, and numbers stay numbers."""
    return TEXT_MARK + text if _NEEDS_MARK.match(text) and not _HARMLESS.fullmatch(text) else text


def unmarked(cell: str) -> str:
    """The text of a cell."""
    return cell.removeprefix(TEXT_MARK) if _NEEDS_MARK.match(cell) else cell


def line_of(texts: Iterable[str], separator: str) -> str:
    """A row with its line end. The csv module cannot quote single cells on request."""
    return separator.join(_quoted(marked(text), separator) for text in texts) + "\n"


def _quoted(cell: str, separator: str) -> str:
    return '"' + cell.replace('"', '""') + '"' if separator in cell or _NEEDS_QUOTES.search(cell) else cell
