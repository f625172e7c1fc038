"""Public CURVE keys in their text form. A key identifies a node or a user."""

import struct
from typing import Final

from zmq.utils import z85

KEY_CHARS: Final = 40
"""Length of a CURVE key in its text form."""


def decode_key(text: str) -> bytes:
    """The 32 bytes of a CURVE key in its text form, Z85 (ZeroMQ RFC 32).

    Raises:
        ValueError: the text is not a key. The error omits the text, which may be a secret.
    """
    if len(text) != KEY_CHARS:
        raise ValueError(f"has {len(text)} characters instead of {KEY_CHARS}")
    try:
        return z85.decode(text)
    except (KeyError, ValueError, struct.error):
        raise ValueError("is not Z85") from None
