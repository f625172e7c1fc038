"""The ranges of keys that the arguments of a lookup select.

Values of different types have no order, although their keys have one. So a bound selects only values of its own type.
A bound on one field gives one range. A bound on several fields can give more, because each field has such gaps.
"""

from typing import Any, NamedTuple

from nokv.client.errors import UsageError
from nokv.client.routing.key_range import prefix_end
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values
from nokv.tables.definition import IndexDefinition
from nokv.tables.schema import Schema

Range = tuple[bytes, bytes]
Columns = tuple[object, ...]


class Bounds(NamedTuple):
    """The arguments of a lookup."""

    equal: tuple[object, ...]
    prefix: str | bytes | None
    start: object
    end: object


class Row(NamedTuple):
    """Values for the first fields of a primary key or an index. `is_bound`: they are compared by order."""

    columns: tuple[object, ...]
    is_bound: bool = False


class Selected(NamedTuple):
    """What the arguments of a lookup mean in one index."""

    definition: IndexDefinition
    base: bytes
    """The prefix of all keys that have the values `Bounds.equal`."""
    ranges: list[Range]
    """In ascending order."""
    rows: list[Row]


def selected(schema: Schema[Any, Any], name: str | None, index: IndexDefinition, bounds: Bounds) -> Selected:
    """The keys that a lookup selects in an index, or with the name None in the primary key.

    Raises:
        UsageError, TypeError, CodecError: a bound is invalid.
    """
    equal, prefix, start, end = bounds
    first = _columns(schema, index, 0, equal[0]) if len(equal) == 1 else equal
    at, descending = len(first), index.descending
    base = (schema.layout.records if name is None else schema.layout.entries(name)) + values.encode(first, descending)
    low, high = (None if bound is None else _columns(schema, index, at, bound) for bound in (start, end))
    limits = [one for one in (None if prefix is None else (prefix,), low, high) if one is not None]
    if name is not None and index.is_flat and len(equal) == 1 and not limits:
        if schema.types_of(index, 0).is_always_tuple and not isinstance(equal[0], tuple | None):
            raise schema.wrong_type(name, index, 0, equal[0], ["tuple"])
        ranges = [(base + values.END, prefix_end(base + values.END))]  # without longer tuples
    elif (
        index.is_flat and schema.types_of(index, 0).tuple_depth and limits and not (equal or low or prefix is not None)
    ):
        # The entry of the empty tuple lies before that of None.
        empty = (base + values.END, prefix_end(base + values.END))
        ranges = [] if high == () else [empty, *_ranges(base, prefix, None, high)]
        ranges[1:] = [(max(one, base + values.ABOVE_NONE), other) for one, other in ranges[1:]]
    elif not any(position in descending for limit in limits for position in range(at, at + len(limit))):
        ranges = _ranges(base, prefix, low, high)
    elif all(len(limit) == 1 for limit in limits):
        ranges = [mirrored(base, one) for one in reversed(_ranges(b"", prefix, low, high))]
    else:
        raise UsageError("a bound has several fields, of which one is descending: pass a bound for one field")
    # No key is longer, so these bounds select the same keys.
    ranges = [(low_key[: KEY_BYTES_MAX + 1], high_key[: KEY_BYTES_MAX + 1]) for low_key, high_key in ranges]
    return Selected(index, base, ranges, [Row(first + limit, is_bound=True) for limit in limits] or [Row(first)])


def mirrored(base: bytes, columns: Range) -> Range:
    """The keys in which a descending column follows `base` that would lie in a range if it were ascending."""
    low, high = columns
    return prefix_end(base + values.inverted(high)), prefix_end(base + values.inverted(low))


def _columns(schema: Schema[Any, Any], index: IndexDefinition, position: int, value: object) -> tuple[object, ...]:
    """The columns of one argument. A tuple stands for several fields, unless it can be the value of the first one."""
    depth, inner = 0, value
    while isinstance(inner, tuple):
        depth, inner = depth + 1, next(iter(inner), None)
    is_one = not index.is_flat and depth <= schema.types_of(index, position).tuple_depth
    return (value,) if is_one else values.columns_of(value)


def _ranges(base: bytes, prefix: str | bytes | None, start: Columns | None, end: Columns | None) -> list[Range]:
    """The ranges for ascending fields. Only with bounds or a prefix, `base` may be empty."""
    if start is None and end is None:
        low = base if prefix is None else base + values.encode_prefix(prefix)
        return [(low, prefix_end(low))]
    if prefix is not None:
        raise UsageError("prefix was given together with start or end: pass either a prefix or bounds")
    low = base + (values.ABOVE_NONE if start is None else values.encode(start))
    ranges = [(low, base + (values.ABOVE_ALL if end is None else values.encode(end)))]
    for gap in _other_types(base, start or (), end or ()):
        ranges = [rest for whole in ranges for rest in _without(whole, gap)]
    return ranges


def _other_types(base: bytes, start: Columns, end: Columns) -> list[Range]:
    """The ranges of the keys that cannot be compared with a bound. Raises TypeError if the bounds cannot either."""
    deciding: dict[bytes, object] = {}
    for bound in (start, end):
        for before, column in values.bound_columns(bound, base):
            other = deciding.setdefault(before, column)
            if values.type_name(other) != values.type_name(column):
                raise TypeError(
                    f"start and end have different types: {other!r:.80} has the type {values.type_name(other)}, "
                    f"but {column!r:.80} has the type {values.type_name(column)}"
                )
    gaps = []
    for before, column in deciding.items():
        first, after = values.type_range(column)
        gaps += [(before + values.ABOVE_NONE, before + first), (before + after, before + values.ABOVE_ALL)]
    return gaps


def _without(whole: Range, gap: Range) -> list[Range]:
    (low, high), (gap_low, gap_high) = whole, gap
    return [rest for rest in ((low, min(high, gap_low)), (max(low, gap_high), high)) if rest[0] < rest[1]]
