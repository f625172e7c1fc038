"""Recognises integers that a program has rounded on their way through JSON.

JavaScript and jq 1.6 hold each number in a float, which has 53 bits. They print the float with all its digits, or with
its shortest form, or with 17 digits.
"""

import json
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal
from typing import Final, NamedTuple, TypeGuard

EXACT_MAX: Final = 1 << 53
"""A float holds all integers up to this size."""
ROUNDING_REMEDY: Final = "jq 1.6 and JavaScript round large integers, so edit the record with another program"
_FLOAT_MAX: Final = 1 << 1023


class Rounded(NamedTuple):
    """A number in an edited record that is the rounded form of a stored integer."""

    path: str
    given: int | float
    stored: int


def is_large(value: object) -> TypeGuard[int]:
    """Whether a value is an integer that a float may not hold exactly."""
    return type(value) is int and EXACT_MAX <= abs(value) < _FLOAT_MAX


def is_rounded_form(given: object, stored: object) -> bool:
    """Whether `given` differs from the integer `stored`, and is a form of the float that is nearest to it."""
    return is_large(stored) and given != stored and given in _printed_forms(stored)


def may_be_rounded(given: object) -> TypeGuard[int]:
    """Whether an integer is the rounded form of other integers."""
    return is_large(given) and given in _printed_forms(given)


def _printed_forms(number: int) -> tuple[Decimal, ...]:
    nearest = float(number)
    return Decimal(nearest), Decimal(repr(nearest)), Decimal(f"{nearest:.17g}")


def rounded_values(given: bytes, stored: bytes) -> list[Rounded]:
    """The rounded integers in the JSON text `given`. They may have moved, as the elements of a sorted list do."""
    new = list(_large_numbers(json.loads(given), "$"))
    old = Counter(number for _path, number in _large_numbers(json.loads(stored), "$"))
    counts = Counter(number for _path, number in new)
    added = counts - old
    origins = {form: lost for lost in old - counts if is_large(lost) for form in _printed_forms(lost)}
    return [
        Rounded(path, number, origins[Decimal(number)]) for path, number in new if number in added and number in origins
    ]


def _large_numbers(value: object, path: str) -> Iterator[tuple[str, int | float]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _large_numbers(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for at, inner in enumerate(value):
            yield from _large_numbers(inner, f"{path}[{at}]")
    elif isinstance(value, int | float) and not -EXACT_MAX < value < EXACT_MAX:
        yield path, value
