"""Finds the header of a table among its first lines, and reads the rows below it.

- The separator is a comma, semicolon, tab or vertical bar, whichever gives the header the wanted columns. A
  first line `sep=;`, which Excel writes and reads, sets the separator.
- Lines above the header are skipped: titles, dates, blank lines. Blank rows are skipped, too.
- Column names are compared without regard to case and surrounding spaces.
- Nothing is guessed about a row: a row that does not fit the header is returned with the reason.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from nokv.cli.tables.text import MARK, PADDING, TextError

SEPARATORS: Final = {",": "comma", ";": "semicolon", "\t": "tab", "|": "vertical bar"}
HEAD_LINES: Final = 50
"""The header must be within this number of lines from the start of the file."""
FIELD_CHARS_MAX: Final = 64 << 20
"""Maximum length of a field. The default of the csv module, 128 KiB, is below the maximum size of a value."""

_SEPARATOR_LINE: Final = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
_QUOTE_FAULT: Final = "a quote is opened here and never closed: close it, or double a quote that belongs to the text"
_BLANK: Final = PADDING + " \t\r\n\xa0"

csv.field_size_limit(FIELD_CHARS_MAX)


class HeaderError(ValueError):
    """No header was found, or more than one fits. `line` is where it was expected."""

    def __init__(self, reason: str, line: int) -> None:
        super().__init__(reason)
        self.line = line


class Row(NamedTuple):
    """The fields of a row, and the line in which it begins. `fault` says why it cannot be used, or is ""."""

    line: int
    fields: list[str]
    fault: str = ""


class Table(NamedTuple):
    """The columns of a table, and its rows. The rows can be read once."""

    columns: list[str]
    rows: Iterator[Row]
    places: tuple[int, ...]
    """The index in `columns` of each wanted column."""


def read_table(lines: Iterator[str], wanted: Sequence[str] = ()) -> Table:
    """Read a table that has the columns `wanted`. If none are named, the header is the first row with the most common
    number of fields.

    Raises:
        HeaderError: there is no such header.
        TextError: see `read_lines`.
    """
    head, rest = _peek(lines)
    above = next((at for at, line in enumerate(head) if line.strip(_BLANK)), len(head))
    separators = tuple(SEPARATORS)
    if above < len(head) and (named := _SEPARATOR_LINE.fullmatch(head[above])):
        separators = (named[1],)
        above += 1
    if above == len(head):
        if next(rest, None) is not None:
            raise HeaderError(f"no header: the first {HEAD_LINES} lines are blank; remove them", 1)
        return Table([], iter(()), ())
    usual = _find_usual(head[above:], separators)
    header = _find_named(head[above:], wanted, separators) if wanted else usual
    if header is None:
        columns = [_shown(name) for name in usual.columns]
        missing = [name for name in wanted if _folded(name) not in map(_folded, usual.columns)] or wanted
        found = f"the columns are {', '.join(columns)}, separated by {SEPARATORS.get(usual.separator, usual.separator)}"
        raise HeaderError(f"no column is called {' or '.join(missing)}: {found}", above + usual.first)
    places = tuple(_place(header, name, above) for name in wanted)
    begin = above + header.last
    return Table(
        [_shown(name) for name in header.columns], _rows(chain(head[begin:], rest), begin, header, places), places
    )


def is_blank(fields: Iterable[str]) -> bool:
    """Whether a row is skipped because it has only white space."""
    return not any(field.strip(_BLANK) for field in fields)


class _Header(NamedTuple):
    """A possible header, with its first and last line."""

    separator: str
    columns: list[str]
    first: int
    last: int


def _peek(lines: Iterator[str]) -> tuple[list[str], Iterator[str]]:
    """The first lines, and an iterator over the rest. If reading the first lines fails, the iterator raises that
    error."""
    head: list[str] = []
    try:
        for line in islice(lines, HEAD_LINES):
            head.append(line)  # noqa: PERF402  the lines before an error must be kept
    except TextError as error:
        return head, _raising(error)
    return head, lines


def _raising(error: TextError) -> Iterator[str]:
    yield from ()
    raise error


def _candidates(head: list[str], separator: str) -> Iterator[_Header]:
    """All rows among the first lines, as possible headers."""
    reader = csv.reader(head, delimiter=separator)
    before = 0
    for row in reader:
        if not is_blank(row):
            yield _Header(separator, row, before + 1, reader.line_num)
        before = reader.line_num


def _find_named(head: list[str], wanted: Sequence[str], separators: Iterable[str]) -> _Header | None:
    """The first row that contains all wanted names."""
    names = {_folded(name) for name in wanted}
    rows = [row for separator in separators for row in _candidates(head, separator)]
    return min((row for row in rows if names <= set(map(_folded, row.columns))), key=lambda row: row.last, default=None)


def _find_usual(head: list[str], separators: Iterable[str]) -> _Header:
    """The first row with the number of fields that most rows have. The separator that occurs in more rows is
    preferred."""
    best: tuple[int, _Header] | None = None
    for separator in separators:
        rows = list(_candidates(head, separator))
        widths = Counter(len(row.columns) for row in rows if len(row.columns) > 1)
        width, count = widths.most_common(1)[0] if widths else (1, 0)
        header = next((row for row in rows if len(row.columns) == width), rows[0])
        if best is None or count > best[0]:
            best = count, header
    assert best is not None
    return best[1]


def _folded(name: str) -> str:
    return _shown(name).casefold()


def _shown(name: str) -> str:
    """The name of a column without spaces around it, and without quotes that follow a space."""
    return name.strip(_BLANK).strip('"')


def _place(header: _Header, name: str, above: int) -> int:
    places = [at for at, column in enumerate(header.columns) if _folded(column) == _folded(name)]
    if len(places) > 1:
        raise HeaderError(f"{len(places)} columns are called {name}: use different names", above + header.first)
    return places[0]


def _rows(lines: Iterator[str], begin: int, header: _Header, places: tuple[int, ...]) -> Iterator[Row]:
    """The rows below the header, which ends in line `begin`."""
    width = len(header.columns)
    # Some programs omit empty fields at the end of a row. A row still needs all wanted columns, and at least two fields
    # if the header has several.
    least = max((*places, min(width, 2) - 1)) + 1
    spaced = width > 1 and all(name.startswith(" ") for name in header.columns[1:])  # as in "key, value"
    reader = csv.reader(lines, delimiter=header.separator, strict=True, skipinitialspace=spaced)
    while True:
        line = begin + reader.line_num + 1
        try:
            fields = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            yield Row(line, [], _QUOTE_FAULT if "unexpected end" in str(error) else str(error))
            continue
        if is_blank(fields):
            continue
        if fields[0].startswith(MARK):  # in concatenated files, each part begins with a byte order mark and a header
            fields[0] = fields[0].lstrip(MARK)
            if list(map(_folded, fields)) == list(map(_folded, header.columns)):
                continue
        fault = ""
        if len(fields) < least:
            fault = f"has {len(fields)} of {width} fields"
        elif len(fields) > width and not is_blank(fields[width:]):
            separator = SEPARATORS.get(header.separator, header.separator)
            fault = f"has {len(fields)} fields, but the header has {width}: quote texts that contain a {separator}"
        yield Row(line, fields, fault)
