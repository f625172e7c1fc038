"""Finds the header of a table among its first lines, and reads the rows below it.

- The separator is a comma, semicolon, tab or vertical bar, whichever gives the header the wanted columns. A
  first line `sep=;`, which Excel writes and reads, sets the separator.
- Lines above the header are skipped: titles, dates, blank lines. Blank rows are skipped, too.
- Column names are compared without regard to case and surrounding spaces.
- Nothing is guessed about a row: a row that does not fit the header is returned with the reason.

`read_table` tolerates missing cells at the end of a row. `read_exact_table` is for tables whose every cell counts: it
refuses such rows, and tells an empty cell from an empty text in quotes.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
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


class ExactRow(NamedTuple):
    """Like `Row`, with its number of characters. An empty cell without quotes is None."""

    line: int
    size: int
    cells: list[str | None]
    fault: str = ""


class ExactTable(NamedTuple):
    """The header of a table, and its rows. Columns without a name must be empty, and are left out."""

    names: list[str]
    separator: str
    line: int
    skipped: bool
    """Whether there is text above the header."""
    has_quoted_header: bool
    """Whether each name has quotes. Then the file's program may also quote missing values."""
    rows: Iterator[ExactRow]


def read_table(lines: Iterator[str], wanted: Sequence[str] = ()) -> Table:
    """Read a table that has the columns `wanted`. If none are named, the header is the first row with the most common
    number of fields.

    Raises:
        HeaderError: there is no such header.
        TextError: see `read_lines`.
    """
    if (start := _start(lines, wanted, tuple(SEPARATORS), _folded)) is None:
        return Table([], iter(()), ())
    header = start.header
    places = tuple(_place(header, name) for name in wanted)
    return Table([_shown(name) for name in header.columns], _rows(start.below, header, places), places)


def read_exact_table(
    lines: Iterator[str], wanted: Sequence[str], name_of: Callable[[str], str], *, is_plain: bool = False
) -> ExactTable | None:
    """Read a table whose header has a text for each name in `wanted`. Returns None for an empty file.

    Args:
        name_of: gives the name that a text in the header stands for.
        is_plain: whether the separator is known to be a comma.

    Raises:
        HeaderError: there is no such header, or a row with data precedes it.
        TextError: see `read_lines`.
    """
    separators = (",",) if is_plain else tuple(SEPARATORS)
    if (start := _start(lines, wanted, separators, lambda text: name_of(_shown(text)))) is None:
        return None
    header = start.header
    names = [_shown(name) for name in header.columns]
    for row in start.above:
        if len(row.columns) >= len(names) and sum(not is_blank([cell]) for cell in row.columns) >= min(2, len(names)):
            raise HeaderError(f"this row has data, but the header follows in line {header.first}", row.first)
    rows = _exact_rows(start.below, header, names)
    is_quoted = header.text.count('"') >= 2 * len(names)
    return ExactTable(list(filter(None, names)), header.separator, header.first, bool(start.above), is_quoted, rows)


def is_blank(fields: Iterable[str]) -> bool:
    """Whether a row is skipped because it has only white space."""
    return not any(field.strip(_BLANK) for field in fields)


class _Header(NamedTuple):
    """A possible header, with its first and last line."""

    separator: str
    columns: list[str]
    first: int
    last: int
    text: str

    def below(self, count: int) -> _Header:
        """The same row after `count` further lines."""
        return self._replace(first=self.first + count, last=self.last + count)

    @property
    def is_spaced(self) -> bool:
        """Whether a space follows each separator, as in "key, value"."""
        return len(self.columns) > 1 and all(name.startswith(" ") for name in self.columns[1:])


class _Start(NamedTuple):
    """The header of a table, the rows above it, and the lines below it."""

    header: _Header
    above: list[_Header]
    below: Iterator[str]


def _start(
    lines: Iterator[str], wanted: Sequence[str], separators: Sequence[str], folded: Callable[[str], str]
) -> _Start | None:
    """Find the header. Names are equal if `folded` gives them the same text. Returns None for an empty file."""
    head, rest = _peek(lines)
    above = next((at for at, line in enumerate(head) if line.strip(_BLANK)), len(head))
    if above < len(head) and (named := _SEPARATOR_LINE.fullmatch(head[above])):
        separators = (named[1],)
        above += 1
    if above == len(head):
        if next(rest, None) is not None:
            raise HeaderError(f"no header: the first {HEAD_LINES} lines are blank; remove them", 1)
        return None

    usual = _find_usual(head[above:], separators)
    header = _find_named(head[above:], wanted, separators, folded) if wanted else usual
    if header is None:
        columns = [_shown(name) for name in usual.columns]
        missing = [name for name in wanted if folded(name) not in map(folded, usual.columns)] or wanted
        found = f"the columns are {', '.join(columns)}, separated by {SEPARATORS.get(usual.separator, usual.separator)}"
        raise HeaderError(f"no column is called {' or '.join(missing)}: {found}", above + usual.first)
    titles = [row.below(above) for row in _candidates(head[above : above + header.first - 1], header.separator)]
    return _Start(header.below(above), titles, chain(head[above + header.last :], rest))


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
            yield _Header(separator, row, before + 1, reader.line_num, "".join(head[before : reader.line_num]))
        before = reader.line_num


def _find_named(
    head: list[str], wanted: Sequence[str], separators: Iterable[str], folded: Callable[[str], str]
) -> _Header | None:
    """The first row that contains all wanted names."""
    names = set(map(folded, wanted))
    rows = [row for separator in separators for row in _candidates(head, separator)]
    return min((row for row in rows if names <= set(map(folded, row.columns))), key=lambda row: row.last, default=None)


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


def _place(header: _Header, name: str) -> int:
    places = [at for at, column in enumerate(header.columns) if _folded(column) == _folded(name)]
    if len(places) > 1:
        raise HeaderError(f"{len(places)} columns are called {name}: use different names", header.first)
    return places[0]


def _split(lines: Iterator[str], header: _Header) -> Iterator[tuple[Row, str]]:
    """All rows below the header, each with its text."""
    taken: list[str] = []

    def taking() -> Iterator[str]:
        for text in lines:
            taken.append(text)
            yield text

    reader = csv.reader(taking(), delimiter=header.separator, strict=True, skipinitialspace=header.is_spaced)
    while True:
        line = header.last + reader.line_num + 1
        taken.clear()
        try:
            row = Row(line, next(reader))
        except StopIteration:
            return
        except csv.Error as error:
            row = Row(line, [], _QUOTE_FAULT if "unexpected end" in str(error) else str(error))
        yield row, "".join(taken)


def _rows(lines: Iterator[str], header: _Header, places: tuple[int, ...]) -> Iterator[Row]:
    # Some programs omit empty fields at the end of a row. A row still needs all wanted columns, and at least two fields
    # if the header has several.
    least = max((*places, min(len(header.columns), 2) - 1)) + 1
    for row, _text in _split(lines, header):
        line, fields, fault = row
        if fault:
            yield row
            continue
        if is_blank(fields):
            continue
        if fields[0].startswith(MARK):  # in concatenated files, each part begins with a byte order mark and a header
            fields[0] = fields[0].lstrip(MARK)
            if list(map(_folded, fields)) == list(map(_folded, header.columns)):
                continue
        yield Row(line, fields, _fault_of_width(fields, header, least))


def _fault_of_width(fields: list[str], header: _Header, least: int) -> str:
    width = len(header.columns)
    if len(fields) < least:
        return f"has {len(fields)} of {width} fields"
    if len(fields) > width and not is_blank(fields[width:]):
        separator = SEPARATORS.get(header.separator, header.separator)
        return f"has {len(fields)} fields, but the header has {width}: quote texts that contain a {separator}"
    return ""


def _exact_rows(lines: Iterator[str], header: _Header, names: list[str]) -> Iterator[ExactRow]:
    places = [at for at, name in enumerate(names) if name]
    unnamed = [at for at, name in enumerate(names) if not name]
    header_text = header.text.rstrip("\r\n")
    blank = header.separator + "\r\n"
    for (line, fields, fault), text in _split(lines, header):
        if not fault and (not text.strip(blank) or (len(fields) == 1 < len(places) and is_blank(fields))):
            continue
        if text.lstrip(MARK).rstrip("\r\n") == header_text:
            if text.startswith(MARK):  # the next part of concatenated files
                continue
            fault = "repeats the header: remove the line, or quote a cell if it is a record"
        fault = fault or _fault_of_width(fields, header, places[-1] + 1)
        if not fault and (filled := [at for at in unnamed if not is_blank(fields[at : at + 1])]):
            fault = f"column {filled[0] + 1} has a value, but no name: name or remove the column"
        if fault:
            yield ExactRow(line, len(text), [], fault)
            continue
        cells = _cells(fields, text, header)
        yield ExactRow(line, len(text), [cells[at] for at in places])


def _cells(fields: list[str], text: str, header: _Header) -> Sequence[str | None]:
    """The fields of a row, with None for each empty field that has no quotes in `text`."""
    if "" not in fields or '""' not in text:
        return [field or None for field in fields]
    reader = csv.reader(
        [text], delimiter=header.separator, skipinitialspace=header.is_spaced, quoting=csv.QUOTE_NOTNULL
    )
    return next(reader)
