"""A lookup with `AnyOf`, which has one *branch* for each combination of its values. `_async/merges.py` reads them.

The entries of all branches are sorted by the *position* of each entry, which consists of the index fields for which the
lookup gives no value, and then the primary key. A position does not name its branch. So a record that moves to another
branch keeps its place between two pages.
"""

import math
from collections.abc import Sequence
from hashlib import sha256
from itertools import product
from typing import Final, NamedTuple, Self, final

from msgspec import structs

from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange
from nokv.proto.region import KEY_BYTES_MAX
from nokv.tables import values
from nokv.tables.bounds import Bounds, Selected
from nokv.tables.errors import PageTokenError
from nokv.tables.indexes import UNSEEN, Order

BRANCHES_MAX: Final = 1000
"""The most branches that a lookup may have. Each branch takes a request for every page."""


@final
class AnyOf:
    """Several values for one field in `find` or `scan`, like `IN` of SQL::

        tickets.find("state", "acme", nokv.AnyOf("open", "pending"))

    The records come in the order of the remaining fields, and then of their primary keys. `values` has the distinct
    values in ascending order. Without values, the lookup selects nothing.

    Raises:
        TypeError, CodecError: indexes do not support a value.
    """

    def __init__(self, *choices: object) -> None:
        distinct = {}
        for choice in choices:
            if isinstance(choice, list | set | frozenset):
                raise TypeError(f"AnyOf has got a {type(choice).__name__} as one value: write AnyOf(*values)")
            distinct[values.encode((choice,))] = choice
        self.values: Final[tuple[object, ...]] = tuple(distinct[encoded] for encoded in sorted(distinct))

    def __repr__(self) -> str:
        return f"AnyOf({', '.join(map(repr, self.values))})"


class Position(NamedTuple):
    """The place of an entry among all branches. `rest` has the encoded fields that follow the given values."""

    rest: bytes
    primary: bytes

    @classmethod
    def of(cls, branch: Selected, entry: bytes, primary: bytes) -> Self:
        """The position of an entry of a branch."""
        rest = entry[len(branch.base) :]
        if _ends_with_primary(branch.order, entry):
            rest = rest.removesuffix(primary)
        return cls(rest, primary)

    def key_in(self, branch: Selected) -> bytes:
        """The key from which to read `branch` in order to continue at this position.

        An entry with exactly this key may sort before or after the position, so the caller must read and compare it.
        """
        key = branch.base + self.rest
        if _ends_with_primary(branch.order, key):
            key += self.primary
        return key[:KEY_BYTES_MAX]

    def encode(self) -> bytes:
        """The bytes for a page token."""
        return values.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """The inverse of `encode`. Raises PageTokenError."""
        match values.shown(data):
            case (bytes(rest), bytes(primary)):
                return cls(rest, primary)
        raise PageTokenError("the token of the page is damaged")


def branches_of(bounds: Bounds) -> list[Bounds]:
    """The bounds of each branch. Raises UsageError if there are too many."""
    choices = [value.values if isinstance(value, AnyOf) else (value,) for value in bounds.equal]
    count = math.prod(map(len, choices))
    if count > BRANCHES_MAX:
        text = f"AnyOf gives {count:,} combinations of values, but the limit is {BRANCHES_MAX:,}"
        raise UsageError(f"{text}: use several lookups, or a range with filter()")
    return [structs.replace(bounds, equal=equal) for equal in product(*choices)]


def combined(order: Order, branches: Sequence[Selected]) -> Selected:
    """Combine the key ranges of all branches.

    `Selected.base` is usually the common prefix of the keys, but the branches have different prefixes. So it is a hash
    of these prefixes here, which makes a page token invalid for a lookup with other branches.

    Raises:
        UsageError: the branches have different remaining fields.
    """
    selects_whole_values = order.name is not None and order.is_flat
    if order.index is not UNSEEN and not selects_whole_values:
        widths = {len(branch.rows[0].columns) for branch in branches}
        if len(widths) > 1:
            raise UsageError("the values of AnyOf stand for different numbers of fields: use tuples of one length")
    base = sha256(values.encode(branch.base for branch in branches)).digest()
    ranges = [keys for branch in branches for keys in branch.ranges]
    ranges.sort(key=lambda keys: keys.start)
    parts = [branch.searched for branch in branches if branch.searched]
    searched = None
    if parts:
        searched = KeyRange(min(part.start for part in parts), max(part.end for part in parts))
    return Selected(order, base, ranges, rows=[], has_gaps=False, searched=searched)


def _ends_with_primary(order: Order, key: bytes) -> bool:
    """Whether the key of this entry has the primary key appended to the index value."""
    if order.name is None:
        return False
    return not order.index.unique or None in values.decode(order.place.value(key))
