"""Turns the bytes of a file into the texts of its rows. The file is read in chunks, so it may be a pipe, or larger than
the memory. An error is raised only after all rows before it have been returned."""

import gzip
import re
import zlib
from collections.abc import Callable, Collection, Iterator
from io import BufferedReader
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from nokv.exchange.formats import ROW_CHARS_MAX, FileError, Form
from nokv.runtime.text_files import count_line_ends, decode_chunks

CHUNK_BYTES: Final = 1 << 20
MARK: Final = "\ufeff"
"""The byte order mark, with which each part of concatenated files begins."""
PADDING: Final = "\x1a\0"
"""Characters that are ignored at the end of a file. Ctrl-Z ended a file in DOS, and a crash may leave zeros."""
BLANK: Final = f" \t\r\n\xa0{PADDING}{MARK}"

Cut = Callable[[str], list[str]]
"""Divides a text into its complete rows and the rest."""

_OTHER_FORMATS: Final = {
    b"PK\x03\x04": "a zip archive or a workbook (.xlsx, .ods, .numbers): unzip the file, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook (.xls): save the sheet as CSV",
    b"BZh": "compressed with bzip2: decompress the file with bunzip2",
    b"\xfd7zXZ\0": "compressed with xz: decompress the file with unxz",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: decompress the file with unzstd",
    b"%PDF-": "a PDF file: save the table as CSV",
}
_REMEDY: Final = (
    "save the file as UTF-8, or name its encoding: --encoding cp1252 for Excel's plain CSV in Western Europe, "
    "or --encoding utf-16-le for UTF-16 without a byte order mark"
)


class Source(NamedTuple):
    """How a file is read. Without `form`, its content and its name decide."""

    path: Path | None = None
    form: Form | None = None
    encoding: str | None = None
    null: str | None = None
    """The cell that stands for None, with its quotes."""
    ignored: Collection[str] = ()
    """The names of the columns that are not read."""
    row_chars_max: int = ROW_CHARS_MAX


class Row(NamedTuple):
    """A row, with its first line and its text. If the row cannot be read, `fault` says why."""

    line: int
    text: str
    fields: dict[str, Any]
    """A text or None for each cell of a table, or the `msgspec.Raw` of each field of a JSON object."""
    fault: str = ""
    expire_ms: int | None = None
    """0 stands for never, and None for a file that does not tell."""


class Sheet(NamedTuple):
    """The rows of a file, which can be read once. A table also has a header, in line `line`."""

    rows: Iterator[Row]
    names: list[str] | None = None
    line: int = 1
    separator: str = ","
    has_title: bool = False


def read_text(file: BufferedReader, encoding: str | None = None) -> Iterator[str]:
    """The text of a file, which may have gzip, in chunks. Raises FileError and OSError."""
    start = file.peek()
    for magic, what in _OTHER_FORMATS.items():
        if start.startswith(magic):
            raise FileError(1, f"this is {what}")
    line = 1
    try:
        for at, text in enumerate(decode_chunks(_chunks(file, is_packed=start.startswith(b"\x1f")), encoding)):
            if at == 0 and "\0" in text[:4]:
                raise FileError(1, f"the text begins with zero bytes: {_REMEDY}")
            if encoding is not None:
                text.encode()  # some codecs let surrogates pass
            line += count_line_ends(text)
            yield text if at else text.lstrip(MARK)
    except UnicodeError as error:
        raise FileError(line, f"this is not {encoding or getattr(error, 'encoding', '')} text: {_REMEDY}") from error
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise FileError(line, f"the gzip file is damaged or incomplete: {error}") from error


def _chunks(file: BufferedReader, *, is_packed: bool) -> Iterator[bytes]:
    stream = gzip.GzipFile(fileobj=file) if is_packed else file
    chunk = bytearray()
    try:
        while more := stream.read1(CHUNK_BYTES):  # unlike `read`, `read1` returns the intact data before an error
            chunk += more
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
    except EOFError, gzip.BadGzipFile, zlib.error:
        yield bytes(chunk)
        raise
    yield bytes(chunk)


def split_rows(texts: Iterator[str], cut: Cut, chars_max: int, line: int = 1) -> Iterator[tuple[int, str]]:
    """The first line and the text of each row. Raises FileError."""
    rest = ""
    while True:
        chunks: list[str] = []
        failure = None
        try:  # the steps grow with a long row, so that the time stays linear
            chunks.extend(islice(texts, 1 + len(rest) // (4 * CHUNK_BYTES)))
        except FileError as error:
            failure = error
        *rows, rest = cut("".join([rest, *chunks]))
        for row in rows:
            if len(row) > chars_max:
                rest = row
                break
            yield line, row
            line += count_line_ends(row)

        if len(rest) > chars_max:
            raise FileError(line, f"the row has more than {chars_max:,} characters: is a quote never closed?")
        if failure is not None:
            raise failure
        if not chunks:
            yield line, rest.rstrip(PADDING)
            return


def cut_after(row: str) -> Cut:
    """Cuts after each line end that follows the pattern `row`. Adjacent empty lines stay together."""
    pattern = re.compile(rf"[\r\n]++|(?=.){row}(?:\r\n?|\n)?", re.DOTALL)

    def cut(text: str) -> list[str]:
        *rows, rest = pattern.findall(f"{text}.")  # only an incomplete row takes the added character
        return [*rows, rest[:-1]]

    return cut
