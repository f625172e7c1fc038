"""Splits the key space of a new cluster before there is any data.

A store with one region uses one core. Dividing the byte values into equal ranges would not help: text keys use a
quarter of the values, so most regions would stay empty. Instead, keys are assumed to be an even mixture of three kinds:
random bytes (hashes), random alphanumeric characters (names) and random lower-case hexadecimal digits (digests, UUIDs,
and roughly decimal numbers). The split keys are quantiles of this mixture. Each of n regions gets 1/n of the mixture,
and so at most 3/n of the keys if all keys are of one kind.

- The arithmetic is exact, so all machines get the same keys. The split keys ascend and are as short as
  possible.
- Keys with a common prefix ("user:1", "user:2", ...) all begin in one region. Only later splits, which take the
  data into account, can spread such keys.
"""

from bisect import bisect_right
from collections.abc import Sequence
from fractions import Fraction
from itertools import pairwise
from typing import Final

REGIONS_MAX: Final = 4096
"""Maximum number of regions of a new cluster. Later splits can create more regions."""

SLACK: Final = Fraction(1, 16)
"""A split key may deviate from its quantile by this share of one region, if that makes the key shorter. Both ends of a
region can deviate, so a region may in fact get (1 + 2 * SLACK) * 3/n of the keys of one kind."""

KINDS: Final[tuple[Sequence[int], ...]] = (
    tuple(range(256)),
    tuple(b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"),
    tuple(b"0123456789abcdef"),
)
"""Byte values that occur in each kind of key, ascending."""

_BELOW: Final = tuple(tuple(sum(1 for v in kind if v < byte) for byte in range(257)) for kind in KINDS)
_Weights = tuple[Fraction, ...]


def split_keys(regions: int) -> tuple[bytes, ...]:
    """The `regions - 1` ascending keys that split the key space into `regions` parts with equal shares of the mixture.

    Raises:
        ValueError: `regions` is not between 1 and REGIONS_MAX.
    """
    if not 1 <= regions <= REGIONS_MAX:
        raise ValueError(f"cannot start with {regions} regions: use 1 to {REGIONS_MAX}")
    slack = SLACK / regions
    keys = tuple(_quantile(Fraction(at, regions), slack) for at in range(1, regions))
    assert all(left < right for left, right in pairwise((b"", *keys)))
    return keys


def split_ranges(regions: int) -> tuple[tuple[bytes, bytes], ...]:
    """The (start, end) pairs of all regions in key order. The first start and the last end are b"".

    Raises:
        ValueError: `regions` is not between 1 and REGIONS_MAX.
    """
    boundaries = (b"", *split_keys(regions), b"")
    return tuple(pairwise(boundaries))


def _quantile(wanted: Fraction, slack: Fraction) -> bytes:
    """The shortest key that is higher than the share `wanted` of all assumed keys, give or take `slack`."""
    key = b""
    rest = wanted
    weights: _Weights = (Fraction(1, len(KINDS)),) * len(KINDS)
    while True:
        byte = _first_byte(weights, rest)
        inside = rest - _mass_below(weights, byte)
        if inside <= slack:
            return key + bytes((byte,))
        if byte < 255 and _mass_below(weights, byte + 1) - rest <= slack:
            return key + bytes((byte + 1,))
        key += bytes((byte,))
        weights = _narrow(weights, byte)
        rest = inside


def _first_byte(weights: _Weights, rest: Fraction) -> int:
    """The highest byte value that has at most `rest` of the weight below it."""
    return bisect_right(range(256), rest, key=lambda byte: _mass_below(weights, byte)) - 1


def _mass_below(weights: _Weights, byte: int) -> Fraction:
    """The weight of the keys whose next byte is below `byte` (0 to 256)."""
    return sum(
        (weight * below[byte] / len(kind) for weight, below, kind in zip(weights, _BELOW, KINDS, strict=True)),
        start=Fraction(0),
    )


def _narrow(weights: _Weights, byte: int) -> _Weights:
    """The weight of each kind among the keys whose next byte is `byte`."""
    return tuple(
        weight * (below[byte + 1] - below[byte]) / len(kind)
        for weight, below, kind in zip(weights, _BELOW, KINDS, strict=True)
    )
