"""Turns the bytes of a text file into lines, whatever program has saved it.

- gzip is recognised by the first bytes, not by the name.
- A byte order mark decides between UTF-8, UTF-16 and UTF-32. UTF-16 without a mark has a zero in its first two bytes.
- Other files are UTF-8. But if the first non-ASCII bytes are invalid UTF-8, the file is read as Windows-1252, which
  contains Latin-1, or as Mac Roman if its lines end with CR. Such a guess is reported to `notice`.
- Lines end with LF, CRLF or CR, and keep their ends. A Ctrl-Z or zeros at the end of the file are dropped.
- The file is read in chunks, so it may be a pipe or larger than the memory.
"""

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Callable, Iterator
from itertools import chain
from typing import BinaryIO, Final

CHUNK_BYTES: Final = 1 << 18
LINE_CHARS_MAX: Final = 64 << 20
"""Maximum length of a line: twice the length of the largest value in hexadecimal digits. The limit bounds the memory
for a file without line breaks."""
PADDING: Final = "\x1a\0"
"""Characters that are ignored at the end of a file. Ctrl-Z ended a file in DOS. Zeros fill the end of files that were
not closed properly."""

MARK: Final = "\ufeff"
"""The byte order mark as a character."""

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # must be tested before UTF-16, whose mark is a prefix of this mark
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_OTHER_FORMATS: Final = (
    (b"PK\x03\x04", "a zip archive or a workbook (.xlsx, .ods, .numbers): unzip the file, or save the sheet as CSV"),
    (b"\xd0\xcf\x11\xe0", "an Excel workbook (.xls): save the sheet as CSV"),
    (b"BZh", "compressed with bzip2: decompress the file with bunzip2"),
    (b"\xfd7zXZ\0", "compressed with xz: decompress the file with unxz"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd: decompress the file with unzstd"),
    (b"%PDF-", "a PDF file: save the table as CSV"),
)
_LINE: Final = re.compile(r"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")

Notice = Callable[[str], None]


class TextError(ValueError):
    """The file is not text, or damaged. `line` is the first line that cannot be read."""

    def __init__(self, reason: str, line: int = 1) -> None:
        super().__init__(reason)
        self.line = line


def read_lines(source: BinaryIO, encoding: str | None = None, *, notice: Notice = lambda _text: None) -> Iterator[str]:
    """The lines of a file with their ends.

    Args:
        encoding: the name of the encoding. By default, it is detected from the content.

    Raises:
        TextError: the file cannot be read as text. All lines before the error have been returned.
        OSError: the file cannot be read.
    """
    number = 0
    parts: list[str] = []
    """Chunks of a line whose end has not been read yet."""
    parts_chars = 0
    ends = io.IncrementalNewlineDecoder(None, translate=False)  # keeps the two characters of CRLF together
    try:
        for text in _decoded(_chunks(source), encoding, notice):
            for line in _LINE.findall(ends.decode(text)):
                if line[-1] not in "\r\n":
                    parts.append(line)
                    parts_chars += len(line)
                    if parts_chars > LINE_CHARS_MAX:
                        raise TextError(f"the line is longer than {LINE_CHARS_MAX >> 20} MiB: give a text file")
                    continue
                if parts:
                    line = "".join(parts) + line
                    parts = []
                    parts_chars = 0
                number += 1
                yield line.lstrip(MARK) if number == 1 else line
    except TextError as error:
        error.line = number + 1
        raise
    last = ("".join(parts) + ends.decode("", final=True)).rstrip(PADDING)
    if number == 0:
        last = last.lstrip(MARK)
    if last:
        yield last


def _chunks(source: BinaryIO) -> Iterator[bytes]:
    """The content of a file, unpacked. The first chunk has at least four bytes, except at the end of the file."""
    head = source.read(CHUNK_BYTES)
    while len(head) < 4 and (more := source.read(CHUNK_BYTES)):  # a pipe may give single bytes
        head += more
    for magic, what in _OTHER_FORMATS:
        if head.startswith(magic):
            raise TextError(f"this is {what}")
    if not head.startswith(b"\x1f\x8b"):
        yield head
        while chunk := source.read(CHUNK_BYTES):
            yield chunk
        return
    unpacked = gzip.GzipFile(fileobj=_Rejoined(head, source))
    try:
        while chunk := unpacked.read1(CHUNK_BYTES):  # unlike `read`, `read1` returns the intact data before an error
            yield chunk
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise TextError(f"the gzip file is damaged or incomplete: {error}") from error


class _Rejoined(io.RawIOBase):
    """A file whose first bytes have been read already. It need not be seekable."""

    def __init__(self, head: bytes, rest: BinaryIO) -> None:
        self._head = head
        self._rest = rest

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        if not self._head:
            return self._rest.read(size)
        if size < 0:
            size = len(self._head)
        taken = self._head[:size]
        self._head = self._head[size:]
        return taken


def _decoded(chunks: Iterator[bytes], encoding: str | None, notice: Notice) -> Iterator[str]:
    """The text of a file. A TextError is raised only after all text before the error has been returned."""
    head = next(chunks, b"")
    name = encoding or _recognised(head)
    sure = name is not None
    """Whether the encoding is known: it was given, the first bytes show it, or a non-ASCII character has decided it."""
    name = name or "utf-8"
    decoder = codecs.getincrementaldecoder(name)()
    for chunk in chain((head,), chunks, (None,)):
        data = chunk or b""
        while True:
            try:
                text = decoder.decode(data, final=chunk is None)
                break
            except UnicodeDecodeError as error:
                if "BOM" in error.reason:
                    raise TextError(f"{error.reason}: give the byte order, as in --encoding {name}-le") from error
                good = error.object[: error.start].decode(name)
                yield good
                data = error.object[error.start :]
                if sure or not good.isascii():
                    found = data[:4].hex(" ")
                    reason = f"the bytes {found} are not {name} text: save the file as UTF-8, or give its --encoding"
                    raise TextError(reason) from error
                name = _single_byte_encoding(error.object)
                sure = True
                decoder = codecs.getincrementaldecoder(name)()
                sample = re.split(r"[\r\n]", good)[-1] + re.split(r"[\r\n]", data[:80].decode(name, "replace"))[0]
                notice(f"the file is not UTF-8, and is read as {name}: {sample!r}. If this is wrong, give --encoding")
            except UnicodeError as error:
                raise TextError(f"the file is not {name} text: {error}") from error
        sure = sure or not text.isascii()
        yield text


def _recognised(head: bytes) -> str | None:
    """The encoding that the first bytes show."""
    for mark, name in _MARKS:
        if head.startswith(mark):
            return name
    if len(head) >= 2 and (head[0] == 0) != (head[1] == 0):
        return "utf-16-be" if head[0] == 0 else "utf-16-le"
    return None


def _single_byte_encoding(data: bytes) -> str:
    """Mac Roman if the lines end with CR, even if they contain LF; otherwise Windows-1252."""
    return "mac-roman" if len(re.findall(rb"\r[^\n]", data)) > data.count(b"\n") else "cp1252"
