"""Finds the header of a table among its first lines, and reads the cells below it.

- The separator is a comma, semicolon, tab or vertical bar, whichever gives the header the required columns. A first
  line `sep=;`, which Excel writes and reads, sets the separator.
- Titles above the header are skipped, and so are blank rows.
- Nothing is guessed about a row: a row that does not fit the header is returned with the reason.
"""

import csv
import io
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from itertools import chain, islice
from typing import Final, NamedTuple

from nokv.exchange.formats import NEEDS_MARK, NULL_WORDS, ROW_VALUES_MAX, TEXT_MARK, FileError, RowError
from nokv.exchange.text import BLANK, MARK, Row, Sheet, Source, cut_after, split_rows
from nokv.proto.key_text import EXPIRY

SEPARATORS: Final = {",": "comma", ";": "semicolon", "\t": "tab", "|": "vertical bar"}
HEAD_LINES: Final = 50
HEAD_CHARS: Final = 200_000
"""The header must end within these many lines and characters. The first chunk of a file has them in any encoding."""

_SEPARATOR_LINE: Final = re.compile(r'"?sep=([^"\r\n\w ])"?[,;\t]*+\s*', re.IGNORECASE)
_QUOTE_REMEDY: Final = "close each quote, and double a quote that belongs to the text"

csv.field_size_limit((1 << 31) - 1)  # the limit of a row applies instead


class Doubtful(str):
    """A cell that may be a text, or may stand for None."""


class Wanted(NamedTuple):
    """The columns that the target of an import needs."""

    required: Sequence[str] = ()
    name_of: Callable[[str], str] = str
    """Gives the name that a text in the header stands for."""
    takes_others: bool = True
    """Whether each cell counts. Otherwise only the required columns and the expiry are read."""
    remedy: str = "add the column"

    def key_of(self, text: str) -> str:
        """A text that is equal for all spellings of a column."""
        return self.name_of(text).casefold()


class _Header(NamedTuple):
    """A possible header, with its first and last line."""

    separator: str
    cells: list[str]
    first: int
    last: int

    @property
    def names(self) -> list[str]:
        """The cells without marks, without spaces around them, and without quotes that follow a space."""
        return [_unmarked(cell).strip(BLANK).strip('"') for cell in self.cells]

    @property
    def is_spaced(self) -> bool:
        """Whether a space follows each separator, as in "key, value"."""
        return len(self.cells) > 1 and all(cell.startswith(" ") for cell in self.cells[1:])


def read_table(head: str, texts: Iterator[str], source: Source, wanted: Wanted) -> Sheet:
    """The table that begins with the chunk `head`. Raises FileError."""
    lines = list(islice(io.StringIO(head, newline=""), HEAD_LINES))
    while sum(map(len, lines)) > HEAD_CHARS:
        lines.pop()
    if len(lines) < 2:
        head += next(texts, "")  # invalid bytes may have cut the header, so report them first

    separators = [","] if source.form == "postgres" else list(SEPARATORS)
    first = next((at for at, line in enumerate(lines) if line.strip(BLANK)), 0)
    if lines and (named := _SEPARATOR_LINE.fullmatch(lines[first])):
        separators = [named[1]]
        head = head.replace(lines[first], "\n", 1)
        lines[first] = "\n"
    candidates = [list(_candidates(lines, separator)) for separator in separators]
    if not any(candidates):
        if any(text.strip(BLANK) for text in chain([head], texts)):
            raise FileError(1, f"the first {HEAD_LINES} lines and {HEAD_CHARS:,} characters have no header")
        return Sheet(iter(()))

    if (header := _find_header(candidates, wanted)) is None:
        next(texts, "")
        raise _no_header(_usual_header(candidates), wanted)
    titles = list(_candidates(lines[: header.first - 1], header.separator))
    for title in titles:
        filled = sum(not is_blank([cell]) for cell in title.cells)
        if wanted.takes_others and len(title.cells) >= len(header.cells) and filled >= min(2, len(header.cells)):
            raise FileError(title.first, f"this row has data, but the header follows in line {header.first}")

    table = _Table(header, "".join(lines[header.first - 1 : header.last]), source, wanted)
    rows = table.rows(chain([head[sum(map(len, lines[: header.last])) :]], texts), source.row_chars_max)
    return Sheet(rows, [name for name in table.places if name != EXPIRY], header.first, header.separator, bool(titles))


def is_blank(cells: Iterable[str | None]) -> bool:
    """Whether the cells have only white space."""
    return not any(cell and cell.strip(BLANK) for cell in cells)


def _unmarked(cell: str) -> str:
    return cell.removeprefix(TEXT_MARK) if cell.startswith(TEXT_MARK) and NEEDS_MARK.match(cell) else cell


def _candidates(lines: list[str], separator: str) -> Iterator[_Header]:
    reader = csv.reader(lines, delimiter=separator)
    before = 0
    for cells in reader:
        if not is_blank(cells):
            yield _Header(separator, cells, before + 1, reader.line_num)
        before = reader.line_num


def _find_header(candidates: list[list[_Header]], wanted: Wanted) -> _Header | None:
    """The first row that has the required columns."""
    if not wanted.required:
        return _usual_header(candidates)
    fitting = (row for row in chain(*candidates) if set(wanted.required) <= set(map(wanted.name_of, row.names)))
    return min(fitting, key=lambda row: row.last, default=None)


def _usual_header(candidates: list[list[_Header]]) -> _Header:
    """The first row with the separator and the number of cells that most rows have."""
    rows = list(chain(*candidates))
    shapes = Counter((row.separator, len(row.cells)) for row in rows if len(row.cells) > 1)
    return max(rows, key=lambda row: shapes[row.separator, len(row.cells)])


def _no_header(usual: _Header, wanted: Wanted) -> FileError:
    missing = " or ".join(name for name in wanted.required if name not in map(wanted.name_of, usual.names))
    columns = ", ".join(name if name.isprintable() else repr(name) for name in usual.names)
    found = f"the columns are {columns}, separated by {SEPARATORS.get(usual.separator, usual.separator)}"
    return FileError(usual.first, f"no column is called {missing}: {found}: {wanted.remedy}")


class _Table:
    """Reads the rows below a header. Raises FileError if two columns have the same name."""

    def __init__(self, header: _Header, header_text: str, source: Source, wanted: Wanted) -> None:
        self._header = header
        self._header_text = header_text.rstrip("\r\n")
        self._takes_all = wanted.takes_others
        self._has_marks = source.form != "postgres"
        self._null = "" if source.form == "postgres" and source.null is None else source.null
        self._quotes_all = header_text.count('"') >= 2 * len(header.cells)
        """Whether each name has quotes. Then the file's program may also quote missing values."""
        doubtful = NULL_WORDS | {""} if self._quotes_all else NULL_WORDS
        self._null_texts: Set[str | None] = (
            doubtful if self._null is None else {self._null.strip('"'), None} if self._null else set()
        )

        self._dialect = csv.reader(
            (), delimiter=header.separator, skipinitialspace=header.is_spaced, quoting=csv.QUOTE_NOTNULL, strict=True
        ).dialect
        self._separator = re.escape(header.separator)
        self._spaces = " *+" * header.is_spaced
        self._cell = rf'(?:"(?:[^"]++|"")*+"?)?[^{self._separator}\r\n]*+'

        self.places: dict[str, int] = {}
        self._unnamed: list[int] = []
        ignored = set(map(wanted.key_of, source.ignored))
        if unknown := ignored - set(map(wanted.key_of, header.names)) - {""}:
            raise FileError(header.first, f"the file has no column {min(unknown)!r:.80} to ignore")
        for at, text in enumerate(header.names):
            name = EXPIRY if text.casefold() == EXPIRY else wanted.name_of(text)
            if wanted.key_of(text) in ignored or not (wanted.takes_others or name in (EXPIRY, *wanted.required)):
                continue
            if name in self.places:
                raise FileError(header.first, f"the column {name!r:.80} occurs twice: rename one of them")
            if name:
                self.places[name] = at
            else:
                self._unnamed.append(at)
        self._width_min = max(self.places.values(), default=0) + 1

    def rows(self, texts: Iterator[str], chars_max: int) -> Iterator[Row]:
        """The rows in the text after the header. Raises FileError."""
        cell = self._spaces + self._cell
        cut = cut_after(rf"{cell}(?:{self._separator}{cell}){{0,{ROW_VALUES_MAX}}}+")
        for line, text in split_rows(texts, cut, chars_max, self._header.last + 1):
            try:
                if (fields := self._fields(text)) is not None:
                    yield Row(line, text, fields)
            except RowError as error:
                yield Row(line, text, {}, str(error))

    def _fields(self, text: str) -> dict[str, str | None] | None:
        """The cells of a row by their names, or None for a row without data. Raises RowError."""
        if text.startswith(MARK):
            text = text.lstrip(MARK)
            if text.rstrip("\r\n") == self._header_text:
                return None
        cells = self._cells(text)
        if self._takes_all:
            if not any(cells) and '"' not in text:
                return None
            if text.startswith(self._header_text) and text.rstrip("\r\n") == self._header_text:
                raise RowError("repeats the header: remove the line, or quote a cell if it is a record")
        if (not self._takes_all or len(cells) == 1 < self._width_min) and is_blank(cells):
            return None
        if len(cells) != len(self._header.cells) or self._unnamed:
            self._check_width(cells)

        if not self._null_texts.isdisjoint(cells):
            self._find_nulls(cells, text)
        if self._has_marks and TEXT_MARK in text:
            cells = [cell and _unmarked(cell) for cell in cells]
        return {name: cells[at] for name, at in self.places.items()}

    def _cells(self, text: str) -> list[str | None]:
        if text[:1] in "\r\n":
            return []
        try:
            return next(csv.reader((text,), self._dialect))  # type: ignore[arg-type]
        except csv.Error as error:
            fault = "never closed" if "unexpected end" in str(error) else "its closing quote is followed by text"
            raise RowError(f"a quote is opened here and {fault}: {_QUOTE_REMEDY}") from error

    def _check_width(self, cells: list[str | None]) -> None:
        width = len(self._header.cells)
        if len(cells) > ROW_VALUES_MAX:
            raise RowError(f"the row has more than {ROW_VALUES_MAX:,} cells")
        if len(cells) < self._width_min:  # some programs omit empty cells at the end of a row
            raise RowError(f"has {len(cells)} of {width} fields")
        if not is_blank(cells[width:]):
            separator = SEPARATORS.get(self._header.separator, self._header.separator)
            raise RowError(
                f"has {len(cells)} fields, but the header has {width}: quote texts that contain a {separator}"
            )
        for at in self._unnamed:
            if not is_blank(cells[at : at + 1]):
                raise RowError(f"column {at + 1} has a value, but no name: name it, or give --ignore-column ''")

    def _find_nulls(self, cells: list[str | None], text: str) -> None:
        """Replace the cells that stand for None, or may stand for it. Their quotes decide."""
        written = re.findall(f"{self._separator}{self._spaces}({self._cell})", self._header.separator + text)
        quotes_all = self._quotes_all and all(cell.startswith('"') for cell in written)
        for at, cell in enumerate(written):
            word = cell[1:-1] if quotes_all else cell
            if self._null in (cell, word or cell):
                cells[at] = None
            elif self._null is None and (word in NULL_WORDS or (quotes_all and not word)):
                cells[at] = Doubtful(word)
            elif not cell and self._null not in (None, '""'):  # as in PostgreSQL
                cells[at] = ""
