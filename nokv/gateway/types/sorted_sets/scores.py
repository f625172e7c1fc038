"""Scores in requests and in subkeys."""

import re
import struct
from math import inf, isinf
from typing import Final

from nokv.gateway.arguments import CommandError

SCORE_BYTES: Final = 8
_DOUBLE: Final = struct.Struct(">d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1
_NUMBER: Final = re.compile(
    rb"[+-]?(?:(\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?|0x([\da-f]++\.?[\da-f]*+|\.[\da-f]++)(?:p[+-]?\d++)?|inf|infinity)",
    re.IGNORECASE,
)


def score_in(text: bytes, fault: str = "value is not a valid float", *, may_overflow: bool = False) -> float:
    """Parse a number in the forms of C's strtod, or raise CommandError."""
    if (match := _NUMBER.fullmatch(text)) is None:
        raise CommandError(f"ERR {fault}")
    try:
        score = float.fromhex(text.decode()) if match[2] else float(text)
    except OverflowError:
        score = -inf if text.startswith(b"-") else inf
    if (isinf(score) or not score) and not may_overflow and (match[1] or match[2] or b"").strip(b"0."):
        raise CommandError(f"ERR {fault}")
    return score


def encode_score(score: float) -> bytes:
    """Bytes that have the order of the scores. Negative zero becomes zero."""
    bits = int.from_bytes(_DOUBLE.pack(score + 0.0))
    return (bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)).to_bytes(SCORE_BYTES)


def decode_score(data: bytes) -> float:
    """The inverse of `encode_score`."""
    bits = int.from_bytes(data)
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(SCORE_BYTES))[0]
    return score
