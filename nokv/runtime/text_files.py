"""Reads texts that people edit: files with settings and topologies, and environment variables."""

import codecs


class NotTextError(ValueError):
    """The bytes are not text. The message gives the line number."""


def decode_text(data: bytes) -> str:
    """The text of a file in UTF-8, or in UTF-16 with a byte order mark, as editors and shells on Windows write it.

    Raises:
        NotTextError: the data is in neither encoding.
    """
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise NotTextError(f"not UTF-8 text in line {line}: save the file as UTF-8") from error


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
