"""Reads texts that people edit: imported files, files with settings and topologies, and environment variables."""

import codecs
import io
from collections.abc import Iterable, Iterator
from itertools import chain

lazy import webencodings


class NotTextError(ValueError):
    """The bytes are not text. The message gives the line number."""


def decode_chunks(chunks: Iterable[bytes], encoding: str | None = None) -> Iterator[str]:
    """The text of a file, in chunks that keep CR and LF together.

    Without `encoding`, the file is UTF-8, or UTF-16 with a byte order mark, as programs on Windows write it. Other
    encodings cannot be told from each other, so none is guessed.

    Raises:
        UnicodeDecodeError: all text before the invalid bytes has been returned.
    """
    if encoding is None:
        decoder = webencodings.IncrementalDecoder(webencodings.UTF8, errors="strict")
    else:
        decoder = codecs.getincrementaldecoder(encoding)()
    line_ends = io.IncrementalNewlineDecoder(None, translate=False)
    for chunk in chain(filter(None, chunks), [b""]):
        try:
            text = line_ends.decode(decoder.decode(chunk, final=not chunk), final=not chunk)
        except UnicodeDecodeError as error:
            name = encoding if encoding and error.encoding == "charmap" else error.encoding
            yield line_ends.decode(error.object[: error.start].decode(name), final=True)
            raise
        yield text


def decode_text(data: bytes) -> str:
    """The whole text of a file; see `decode_chunks`. Raises NotTextError."""
    text = ""
    try:
        for chunk in decode_chunks([data]):
            text += chunk
    except UnicodeDecodeError as error:
        raise NotTextError(f"not UTF-8 text in line {count_line_ends(text) + 1}: save the file as UTF-8") from error
    return text


def count_line_ends(text: str) -> int:
    """The number of LF, CRLF and CR in a text."""
    return text.count("\n") + (text.count("\r") - text.count("\r\n") if "\r" in text else 0)


def is_utf8(text: str) -> bool:
    """Whether a path, argument or variable had valid UTF-8. Python decodes other bytes as surrogates."""
    return not any("\ud800" <= char <= "\udfff" for char in text)


def bare(value: str) -> str:
    """The value of a variable without spaces, carriage returns and one pair of quotes around it.

    `docker run --env-file` keeps quotes, and a file from Windows has carriage returns.
    """
    value = value.strip()
    if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'":
        value = value[1:-1].strip()
    return value
