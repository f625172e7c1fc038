"""The ranges of keys that the arguments of a lookup select.

Values of different types have no order, although their keys have one. So a bound selects only values of its own type.
A bound on one field gives one range. A bound on several fields can give more, because each field has such gaps.
"""

from typing import NamedTuple

from nokv.client.errors import UsageError
from nokv.client.routing.key_range import prefix_end
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values

Range = tuple[bytes, bytes]


class Bounds(NamedTuple):
    """The arguments of a lookup."""

    equal: tuple[object, ...]
    prefix: str | bytes | None
    start: object
    end: object


def selected_ranges(base: bytes, bounds: Bounds) -> list[Range]:
    """The selected ranges in ascending order. `base` begins all keys that have the values `bounds.equal`.

    Raises:
        UsageError, TypeError, CodecError: a bound is invalid.
    """
    _, prefix, start, end = bounds
    if start is None and end is None:
        low = base if prefix is None else base + values.encode_prefix(prefix)
        ranges = [(low, prefix_end(low))]
    elif prefix is not None:
        raise UsageError("prefix was given together with start or end: pass either a prefix or bounds")
    else:
        low = base + (values.ABOVE_NONE if start is None else values.encode(values.columns_of(start)))
        ranges = [(low, prefix_end(base) if end is None else base + values.encode(values.columns_of(end)))]
        for gap in _other_types(base, start, end):
            ranges = [rest for whole in ranges for rest in _without(whole, gap)]
    # No key is longer, so these bounds select the same keys.
    return [(low[: KEY_BYTES_MAX + 1], high[: KEY_BYTES_MAX + 1]) for low, high in ranges]


def _other_types(base: bytes, start: object, end: object) -> list[Range]:
    """The ranges of the keys that cannot be compared with a bound. Raises TypeError if the bounds cannot either."""
    deciding: dict[bytes, object] = {}
    for bound in (start, end):
        for before, column in values.bound_columns(values.columns_of(bound), base):
            other = deciding.setdefault(before, column)
            if values.type_name(other) != values.type_name(column):
                raise TypeError(
                    f"start and end have different types: {other!r:.80} has the type {values.type_name(other)}, "
                    f"but {column!r:.80} has the type {values.type_name(column)}"
                )
    gaps = []
    for before, column in deciding.items():
        first, after = values.type_range(column)
        gaps += [(before + values.ABOVE_NONE, before + first), (before + after, prefix_end(before))]
    return gaps


def _without(whole: Range, gap: Range) -> list[Range]:
    (low, high), (gap_low, gap_high) = whole, gap
    return [rest for rest in ((low, min(high, gap_low)), (max(low, gap_high), high)) if rest[0] < rest[1]]
