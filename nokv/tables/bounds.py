"""The ranges of keys that the arguments of a lookup select.

Values of different types cannot be compared, although their encoded keys can. So a bound selects only values of its own
type. A bound on one field gives one range. A bound on several fields can give more, because the values of other types
must be cut out for each field.

A key, value or bound whose type the field does not have is refused, because it would select nothing, or everything. The
check uses the declared type of the field if there is one (records/field_types.py). Otherwise the check reads stored
keys, and refuses the argument if all of them have other types. Once a stored key has the argument's type, the program
remembers the type and skips this read.

In a union, the declared types are those of the kinds that the lookup selects.
"""

from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import Final

from msgspec import Struct

from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange, prefix_end, successor
from nokv.proto.region import KEY_BYTES_MAX
from nokv.proto.table_keys import column_end
from nokv.tables import values
from nokv.tables.indexes import Order, SearchedOrder
from nokv.tables.placement import Place

Range = tuple[bytes, bytes]
Columns = tuple[object, ...]

_TIMES: Final = ("naive datetime", "aware datetime")


class Bounds(Struct, frozen=True):
    """The arguments of a lookup."""

    equal: tuple[object, ...]
    prefix: str | bytes | None
    start: object
    end: object


class Row(Struct, frozen=True):
    """Values for the first fields of a primary key or an index.

    `is_bound` is true if the values limit a range, and false if they must match exactly.
    """

    columns: tuple[object, ...]
    is_bound: bool = False


class Selected(Struct, frozen=True):
    """What the arguments of a lookup mean in one index."""

    order: Order
    base: bytes
    """The prefix of all keys that have the values `Bounds.equal`."""
    ranges: list[KeyRange]
    """The selected ranges in ascending order. The list contains no empty range."""
    rows: list[Row]
    has_gaps: bool
    """Whether the ranges span partitions, so that records and entries of local indexes may be mixed in them."""
    searched: KeyRange | None = None
    """For a SearchedOrder: the records that may have entries in the ranges."""

    def has_keys_of(self, other: Selected) -> bool:
        """Whether both lookups read the same keys."""
        return (self.base, self.ranges, self.searched) == (other.base, other.ranges, other.searched)

    def after(self, key: bytes | None, *, reverse: bool, inclusive: bool = False) -> list[KeyRange]:
        """The parts of the ranges that follow `key`, in the order in which a lookup reads them.

        If `key` is None, this returns all ranges. With `inclusive`, the result includes `key` itself.
        """
        ranges = self.ranges[::-1] if reverse else self.ranges
        if key is None:
            return ranges
        if reverse:
            rest = (b"", successor(key) if inclusive else key)
        else:
            rest = (key if inclusive else successor(key), b"")
        return [part for one in ranges if not (part := one.within(*rest)).is_empty]


def selected(order: Order, bounds: Bounds) -> Selected:
    """The keys that a lookup selects.

    Raises:
        UsageError, TypeError, CodecError: a bound is invalid.
    """
    equal = bounds.equal
    first = _columns(order, 0, equal[0]) if len(equal) == 1 else equal
    encoded = values.encode(first, order.index.descending)
    is_local = order.index.local
    base = order.place.key(encoded) if is_local else order.prefix + encoded
    is_partitioned = is_local or (order.name is None and len(order.index.fields) > 1)

    if bounds.prefix is not None or bounds.start is not None or bounds.end is not None:
        ranges, rows = _limited(order, bounds, first, base)
    else:
        ranges = [_exact_range(order, equal, first, base)]
        rows = [Row(first)]
    searched = _searched_records(order, first, ranges) if isinstance(order, SearchedOrder) else None

    has_gaps = is_partitioned and not first
    if has_gaps and is_local and ranges:
        ranges = [(_in_partition(order, low), _in_partition(order, high)) for low, high in ranges]
        own = order.place.range_for(ranges[0][0][len(base) :])
        has_gaps = not own.start <= ranges[0][0] <= ranges[-1][1] <= own.end

    # No key is longer than KEY_BYTES_MAX, so truncated bounds select the same keys.
    size = KEY_BYTES_MAX + 1
    kept = [KeyRange(low[:size], high[:size]) for low, high in ranges if low[:size] < high[:size]]
    return Selected(order, base, kept, rows, has_gaps, searched)


def _exact_range(order: Order, equal: tuple[object, ...], first: Columns, base: bytes) -> Range:
    """The range of a lookup that has only the exact values `equal`, whose columns are `first`."""
    if order.name is not None and order.is_flat and len(equal) == 1:
        if order.types_of(0).is_always_tuple and not isinstance(equal[0], tuple | None):
            raise order.wrong_type(0, equal[0], ["tuple"])
        # The range excludes longer tuples that begin with this value.
        return base + values.END, prefix_end(base + values.END)

    has_composite_key = order.name is None and len(order.index.fields) > 1
    if has_composite_key and not order.index.local and len(first) == 1:
        # The range excludes the entries of local indexes.
        return prefix_end(base + values.END), prefix_end(base)

    return base, prefix_end(base)


def _searched_records(order: SearchedOrder, first: Columns, ranges: list[Range]) -> KeyRange:
    """The range of records to scan for a lookup that cannot use the stored entries.

    This is the whole table, unless the exact values `first` or the `ranges` restrict the first field of the primary
    key.
    """
    index = order.index
    records = order.layout.record_place
    if len(order.key_fields) == 1 or order.is_flat or index.each in order.key_fields:
        return records.range  # the index and the key may encode the same field differently
    given = dict(zip(index.fields, first, strict=False))
    known = [given[field] for field in takewhile(given.__contains__, order.key_fields)]
    if known:
        low = high = values.encode(known)
    elif ranges and index.fields[:1] == order.key_fields[:1] and 0 not in index.descending:
        low = _first_column(order, ranges[0][0])
        high = _first_column(order, ranges[-1][1])
    else:
        return records.range
    return KeyRange(records.key(low)[:KEY_BYTES_MAX], prefix_end(records.key(high)[:KEY_BYTES_MAX]))


def _first_column(order: Order, bound: bytes) -> bytes:
    """The part of a bound that concerns the first field. It is empty if the bound does not limit this field."""
    value = bound[len(order.prefix) :] if bound.startswith(order.prefix) else b""
    return value[: column_end(value)] or value


class TypeProbe:
    """Checks the type of the lookup argument `column` against the stored keys that begin with the values `before`."""

    def __init__(self, order: Order, before: Columns, column: object) -> None:
        self._order = order
        self._position = len(before)
        self._column = column
        self._is_descending = self._position in order.index.descending
        self.place: Final = Place(base := order.place.key(values.encode(before, order.index.descending)))
        spans = (values.type_range(column), (values.ABOVE_NONE, values.ABOVE_ALL)) if len(base) < KEY_BYTES_MAX else ()
        self.ranges: Final = [
            KeyRange(*_mirrored(base, (start, end))) if self._is_descending else KeyRange(base + start, base + end)
            for start, end in spans
        ]
        """The ranges to read: first the keys with the column's type, then the keys with any type.

        Pass the first key that is found to `decide`.
        """

    def decide(self, key: bytes) -> None:
        """Remember the type of the column if this stored key has it. Otherwise this may raise TypeError."""
        order = self._order
        position = self._position
        rest = self.place.value(key)
        stored = values.TYPE_NAMES.get((values.inverted(rest) if self._is_descending else rest)[0])
        if stored is not None and stored == values.type_name(self._column):
            order.types_found.add((position, stored))
        elif stored is not None and (not order.types_of(position).is_declared or stored in _TIMES):
            raise order.wrong_type(position, self._column, [stored])


def type_probes(order: Order, rows: Iterable[Row]) -> Iterator[TypeProbe]:
    """Yield a probe for each argument whose type must be checked against stored keys, not only against annotations.

    Raises TypeError if the record type excludes the type of a column, or if there are too many columns.
    """
    asked = set()
    for row in rows:
        if len(row.columns) > len(order.index.fields) and not row.is_bound:
            order.check_width(row.columns)
        for position, column in enumerate(row.columns):
            if (position, type(column)) in order.declared:
                continue
            given = values.type_name(column)
            if given is None:
                continue
            types = order.checked_types(position, column)
            if any(given not in names for names in types.by_kind.values()):
                order.check_kinds(row.columns, position)
            use = (position, given)
            if use in order.types_found or use in asked:
                continue
            # Fields of dicts often mix types, and a program may look up a value that no record has yet. So an exact
            # value for an index field is not checked against the stored keys, unless it is a datetime.
            is_computed = order.index.has_function and position >= len(order.index.fields)
            may_be_absent = order.name is not None and not is_computed and not row.is_bound
            if given in _TIMES or not (types.is_declared or may_be_absent):
                asked.add(use)
                yield TypeProbe(order, row.columns[:position], column)


def listed_keys[K](keys: Iterable[K]) -> list[K]:
    """The primary keys of a call for several records. Raises TypeError."""
    if isinstance(keys, str | bytes):
        raise TypeError(f"pass a list of keys, not {keys!r:.80}")
    return list(keys)


def _in_partition(order: Order, bound: bytes) -> bytes:
    """Convert a bound of the form prefix + value to the form that the keys of a local index have."""
    return order.place.key(bound[len(order.prefix) :]) if bound.startswith(order.prefix) else bound


def _limited(order: Order, bounds: Bounds, first: Columns, base: bytes) -> tuple[list[Range], list[Row]]:
    """The ranges and rows of a lookup with a prefix, a start or an end after the columns `first`."""
    at = len(first)
    prefix = bounds.prefix
    low, high = (None if bound is None else _columns(order, at, bound) for bound in (bounds.start, bounds.end))
    limits = [one for one in (None if prefix is None else (prefix,), low, high) if one is not None]
    if order.is_flat and order.types_of(0).tuple_depth and not (bounds.equal or low or prefix is not None):
        # A range with a bound begins above None. The empty tuple must be selected too, but its entry sorts below None,
        # so it needs a range of its own.
        empty = (base + values.END, prefix_end(base + values.END))
        ranges = [] if high == () else [empty, *_ranges(base, prefix, None, high)]
        ranges[1:] = [(max(one, base + values.ABOVE_NONE), other) for one, other in ranges[1:]]
    elif not any(at <= position < at + len(limit) for position in order.index.descending for limit in limits):
        ranges = _ranges(base, prefix, low, high)
    elif all(len(limit) == 1 for limit in limits):
        ranges = [_mirrored(base, one) for one in reversed(_ranges(b"", prefix, low, high))]
    else:
        raise UsageError("a bound has several fields, of which one is descending: pass a bound for one field")
    return ranges, [Row(first + limit, is_bound=True) for limit in limits]


def _mirrored(base: bytes, columns: Range) -> Range:
    """Convert a range of an ascending column to the range of keys in which this column is descending and follows
    `base`.
    """
    low, high = columns
    return prefix_end(base + values.inverted(high)), prefix_end(base + values.inverted(low))


def _columns(order: Order, position: int, value: object) -> tuple[object, ...]:
    """The columns of one argument.

    A tuple stands for several fields, unless it can be the value of the field at `position`.
    """
    depth = 0
    inner = value
    while isinstance(inner, tuple):
        depth = depth + 1
        inner = next(iter(inner), None)
    is_one = not depth or (not order.is_flat and depth <= order.types_of(position).tuple_depth)
    return (value,) if is_one else values.columns_of(value)


def _ranges(base: bytes, prefix: str | bytes | None, start: Columns | None, end: Columns | None) -> list[Range]:
    """The ranges for ascending fields. `base` may be empty only if a bound or a prefix is given."""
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
    """The ranges of the keys that cannot be compared with a bound.

    Raises TypeError if `start` and `end` have different types.
    """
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
    (low, high) = whole
    (gap_low, gap_high) = gap
    return [rest for rest in ((low, min(high, gap_low)), (max(low, gap_high), high)) if rest[0] < rest[1]]
