"""Decodes CURVE keys, and tells public keys from secret and mistyped ones, which have the same form of 40 characters.

A public key is a point of Curve25519 in the group of its base point (RFC 7748). A secret key is 32 random bytes, and
only one in 32 of these is such a point.
"""

import struct
from typing import Final

from zmq.utils import z85

KEY_CHARS: Final = 40
"""Length of a CURVE key in its text form."""
_PRIME: Final = 2**255 - 19
_GROUP_ORDER: Final = 2**252 + 27742317777372353535851937790883648493
_A24: Final = 121665
NOT_PUBLIC: Final = (
    "the key is a secret key or is mistyped: give the public key, which is in the line `public` of the key file"
)
"""The error message for a secret or mistyped key. The message omits the key."""


def decode_key(text: str) -> bytes:
    """The 32 bytes of a CURVE key in its text form, Z85 (ZeroMQ RFC 32).

    Raises:
        ValueError: the text is not a key. The error omits the text, which may be a secret.
    """
    if len(text) != KEY_CHARS:
        raise ValueError(f"has {len(text)} characters instead of {KEY_CHARS}")
    try:
        return z85.decode(text)
    except KeyError, ValueError, struct.error:
        raise ValueError("is not Z85") from None


def is_secret_or_mistyped(text: str) -> bool:
    """Whether a text has the form of a key, but cannot be the public key of any key pair."""
    try:
        u = int.from_bytes(decode_key(text), "little")
    except ValueError:
        return False
    return not (0 < u < _PRIME and _is_in_group(u))


def _is_in_group(u: int) -> bool:
    """Whether the point times the order of the group is the point at infinity, by the ladder of RFC 7748."""
    low, high = (1, 0), (u, 1)
    for bit in f"{_GROUP_ORDER:b}":
        (x2, z2), (x3, z3) = (high, low) if bit == "1" else (low, high)
        aa = (x2 + z2) ** 2
        bb = (x2 - z2) ** 2
        da = (x3 - z3) * (x2 + z2)
        cb = (x3 + z3) * (x2 - z2)
        added = (da + cb) ** 2 % _PRIME, u * (da - cb) ** 2 % _PRIME
        doubled = aa * bb % _PRIME, (aa - bb) * (aa + _A24 * (aa - bb)) % _PRIME
        low, high = (added, doubled) if bit == "1" else (doubled, added)
    return low[1] == 0
