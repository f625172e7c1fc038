"""Keys as text, in topology files, messages and the output of commands. Bytes that cannot be shown as plain text get
a prefix that names their encoding.

Files that people edit hold bytes in the form below. Only a prefix selects an encoding: "user" and "beef" are read as
plain text, although they are valid base64 and hexadecimal. `decode(encode(b)) == b` for all bytes.

    text := "hex:" hexadecimal digits | "b64:" base64, padded | anything else: itself, UTF-8
"""

import base64
import binascii
import re
import unicodedata
from typing import Final

HEX: Final = "hex:"
B64: Final = "b64:"
EXPIRY: Final = "nokv.expires_at"
"""The column or JSON field with an expiry time. The files of other programs have no such name."""


def hex_text(data: bytes) -> str:
    """Bytes as `hex:` and hexadecimal digits."""
    return HEX + data.hex()


def key_text(key: bytes) -> str:
    """A key as plain text if it is printable ASCII and does not begin with `hex:`, else its `hex_text`."""
    plain = key.isascii() and key.decode().isprintable() and not key.startswith(HEX.encode())
    return key.decode() if plain else hex_text(key)


def escaped(data: bytes) -> str:
    """Bytes for a terminal: printable text, everything else as \\xNN, backslashes doubled."""
    text = data.decode("utf-8", "backslashreplace") if b"\\" not in data else _with_backslashes(data)
    return "".join(char if _is_harmless(char) else _escape(char) for char in text)


def _is_harmless(char: str) -> bool:
    """Whether a character is printed without escaping.

    Unicode spaces are allowed for Japanese, and zero-width joiners and non-joiners are allowed for emoji and Persian.
    """
    return char.isprintable() or char in "\u200c\u200d" or unicodedata.category(char) == "Zs"


def _with_backslashes(data: bytes) -> str:
    return data.replace(b"\\", b"\\\\").decode("utf-8", "backslashreplace")


def _escape(char: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in char.encode())


def one_line(json_text: str) -> str:
    """Escape characters that JSON allows in strings, but which control a terminal or end a line in some programs."""
    if json_text.isascii() and "\x7f" not in json_text:
        return json_text
    return re.sub(r"[\x7f-\x9f\u2028\u2029]", lambda found: f"\\u{ord(found[0]):04x}", json_text)


SHORT_BYTES: Final = 32
"""Values longer than this are written as base64, which needs a third more bytes. Hexadecimal digits need twice as
many."""
_NOT_TEXT: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ufffe\uffff]")
"""Control characters other than tab and line breaks, and code points that are no characters."""


class TextError(ValueError):
    """A prefix that is not followed by valid digits."""


def text_of(data: bytes) -> str | None:
    """The bytes as plain text.

    Returns None if the bytes are not UTF-8, contain control characters, or begin with a prefix or a byte order mark,
    which a reader would remove.
    """
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return None
    return None if _NOT_TEXT.search(text) or text.startswith((HEX, B64, "\ufeff")) else text


def encode(data: bytes) -> str:
    """Encode bytes: as plain text if possible."""
    text = text_of(data)
    return coded(data) if text is None else text


def coded(data: bytes) -> str:
    """Encode bytes with a prefix."""
    return hex_text(data) if len(data) <= SHORT_BYTES else B64 + base64.b64encode(data).decode()


def decode(text: str) -> bytes:
    """Decode a text.

    Raises:
        TextError: invalid text after a prefix.
    """
    try:
        if text.startswith(HEX):
            return bytes.fromhex(text[len(HEX) :])
        if text.startswith(B64):
            return base64.b64decode(text[len(B64) :], validate=True)
    except (ValueError, binascii.Error) as error:
        raise TextError(f"{text[:40]!r}: {error}") from error
    return text.encode()
