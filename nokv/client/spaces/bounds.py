"""Selects the keys between two bounds if their codec does not keep their order.

A call reads ranges that contain all these keys, and compares each decoded key with the bounds. The ranges are narrow
for `Msgpack(int)` and `Json(str)`, whose bytes are nearly in order. Otherwise they may be the whole space.
"""

import re
from itertools import takewhile
from typing import Any, Final

from nokv.client.errors import CodecError
from nokv.client.key_range import EVERYTHING, KeyRange, prefix_end
from nokv.client.spaces.codecs import Codec, Json, Msgpack, Tuple
from nokv.client.spaces.hints import is_exactly

_NEGATIVE: Final = b"\xd0"
"""MessagePack encodes non-negative integers in ascending order, with a first byte below this byte."""
_ESCAPED: Final = re.compile(r'[\x00-\x1f"\\]')


class Bounds:
    """The keys with `start <= key < end` of the space with `prefix`. None is no bound."""

    def __init__(self, prefix: bytes, codec: Codec[Any], start: object, end: object) -> None:
        self._prefix = prefix
        self._codec = codec
        low, high = (None if bound is None else codec.encode(bound) for bound in (start, end))
        self._bytes = KeyRange(low or b"", high or b"")
        self._start: Any = None if low is None else codec.decode(low)
        self._end: Any = None if high is None else codec.decode(high)

    def has(self, raw_key: bytes) -> bool:
        """Whether a stored key is within the bounds. If the key cannot be decoded or compared, its bytes are compared
        with the encoded bounds."""
        encoded = raw_key[len(self._prefix) :]
        try:
            key = self._codec.decode(encoded)
            return (self._start is None or self._start <= key) and (self._end is None or key < self._end)
        except CodecError, TypeError:
            return self._bytes.has(encoded)

    def ranges(self, low: bytes, high: bytes | None) -> list[KeyRange]:
        """The parts of a range of the space that a call must read, in ascending order."""
        whole = KeyRange(low, high or b"")
        prefix = self._prefix
        parts = (whole.within(prefix + one.start, one.end and prefix + one.end) for one in self._cover())
        return [part for part in parts if not part.is_empty]

    def _cover(self) -> list[KeyRange]:
        codec = self._codec
        start = self._start
        end = self._end
        if type(codec) is Json and is_exactly(codec.kind, str):
            return _json_texts(start or "", end)
        if type(codec) is Msgpack and is_exactly(codec.kind, int):
            if start is not None and start >= 0:
                return [self._bytes.within(b"", _NEGATIVE)]
            negative = KeyRange(_NEGATIVE, b"")
            return (
                [negative] if end is not None and end < 0 else [KeyRange(b"", self._bytes.end or _NEGATIVE), negative]
            )
        if type(codec) is Tuple and start is not None and end is not None:
            same = len(list(takewhile(lambda at: start[at] == end[at], range(len(start)))))
            return [_with_prefix(codec.prefix(*start[:same]))]
        return [EVERYTHING]


def _json_texts(start: str, end: str | None) -> list[KeyRange]:
    """The byte ranges that contain the JSON of all texts from `start` to `end`.

    A text below `end` may be stored above it, if its JSON has a backslash or the closing quote where the two texts
    first differ. Such texts need additional ranges.
    """
    low = b'"' + _ESCAPED.split(start)[0].encode()
    if end is None:
        return [KeyRange(low, b"")]
    plain = _ESCAPED.split(end)[0]
    high = b'"' + plain.encode()
    return [KeyRange(low, high if plain == end else prefix_end(high))] + [
        _with_prefix(f'"{plain[:at]}{mark}'.encode())
        for at in reversed(range(len(plain)))
        for mark in '"\\'
        if plain[at] < mark and start < plain[:at] + "#"
    ]


def _with_prefix(prefix: bytes) -> KeyRange:
    return KeyRange(prefix, prefix_end(prefix))
