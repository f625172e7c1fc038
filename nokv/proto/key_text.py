"""Keys as text, in topology files, messages and the output of commands. Bytes that cannot be shown as plain text get
a prefix that names their encoding."""

from typing import Final

HEX: Final = "hex:"
B64: Final = "b64:"


def hex_text(data: bytes) -> str:
    """Bytes as `hex:` and hexadecimal digits."""
    return HEX + data.hex()


def key_text(key: bytes) -> str:
    """A key as plain text if it is printable ASCII and does not begin with `hex:`, else its `hex_text`."""
    plain = all(0x20 <= byte < 0x7F for byte in key) and not key.startswith(HEX.encode())
    return key.decode() if plain else hex_text(key)
