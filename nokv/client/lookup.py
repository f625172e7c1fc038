"""The argument and the result of `lookup`, which reads keys, a page of a range, and the keys that the page names."""

from collections.abc import Container, Iterable, Sequence
from typing import Final, NamedTuple

from nokv.client.errors import WrongTypeError
from nokv.client.key_range import KeyRange
from nokv.client.results import KV
from nokv.proto.gateway_keys import MARK, PLACEHOLDER
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import Follow, LookupReply, Page, are_within
from nokv.proto.region import Region, printable

NO_RANGE: Final = KeyRange(b"\0", b"\0")
PLACEHOLDER_BYTES: Final = len(PLACEHOLDER)


def refuse_placeholder(key: bytes) -> None:
    """Raise WrongTypeError for a key whose value begins with PLACEHOLDER, unless it is an element of a collection."""
    if MARK not in key:
        text = f"{printable(key)} is a large string of the Redis gateway, which stores it in parts: read it with Redis"
        raise WrongTypeError(text, key=key)


class Query(NamedTuple):
    """What to read from one snapshot. Within one worker, this takes one round trip."""

    keys: Sequence[bytes] = ()
    """Distinct keys."""
    range: KeyRange = NO_RANGE
    limit: int = 0
    """The number of pairs to read from `range`."""
    reverse: bool = False
    follow: Follow | None = None
    """How the value of each pair names a key, which is read too."""
    stable: bytes = b""
    """One of `keys` that many calls read and that seldom changes. Workers may hold a lease on its value."""

    def without(self, keys: Container[bytes]) -> Query:
        """The same query, except for these keys."""
        others = [key for key in self.keys if key not in keys]
        return Query(
            others, self.range, self.limit, self.reverse, self.follow, b"" if self.stable in keys else self.stable
        )

    @property
    def page(self) -> Page:
        """The query's page, for a request that reads several pages."""
        return Page(self.range.start, self.range.end, self.limit, self.reverse)

    def shares_request(self, other: Query, region: Region) -> bool:
        """Whether a request for another query can read the page of this query too."""
        is_alike = self.keys == other.keys and self.follow == other.follow
        return is_alike and are_within(((self.range.start, self.range.end),), region.start, region.end)


class Found(NamedTuple):
    """The result of a query."""

    ts: Ts
    """The timestamp of the snapshot, or LATEST if the lookup has needed no timestamp."""
    pairs: list[KV]
    values: dict[bytes, bytes | None]
    """The values of the query's keys and of the keys that the pairs name. A key without a value maps to None."""
    expiries: dict[bytes, int]
    """The expiry times of the values that expire (see `KV.expire_ms`)."""

    def present(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """The values of `keys`, in their order. Keys without a value are left out."""
        values = self.values
        return {key: value for key in keys if (value := values[key]) is not None}

    def whole_values(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Like `present`, for a program. Raises as `refuse_placeholder`."""
        values = self.present(keys)
        for key in values:
            if values[key][:PLACEHOLDER_BYTES] == PLACEHOLDER:
                refuse_placeholder(key)
        return values

    def part(self, query: Query, pairs: list[KV]) -> Found | None:
        """Extract the result of one query from a shared result. `pairs` is the query's page. Returns None if one of its
        keys was not read."""
        keys = (*query.keys, *query.follow.keys_of(pairs)) if query.follow is not None else query.keys
        values = {key: self.values[key] for key in keys if key in self.values}
        expiries = {key: self.expiries[key] for key in keys if key in self.expiries} if self.expiries else {}
        return Found(self.ts, pairs, values, expiries) if len(values) == len(set(keys)) else None


class SharedLookup:
    """A lookup that may share its requests."""

    __slots__ = ("found", "query")

    def __init__(self, query: Query) -> None:
        self.query: Final = query
        self.found: Found | None = None


def are_one_snapshot(first: LookupReply, rest: list[LookupReply]) -> bool:
    """Whether replies that were read at LATEST form one snapshot.

    A transaction could lock and commit its keys between two reads, so that only the later reply shows its writes. Such
    a transaction commits above the `issued_ts` of the earlier reply. So the newest commit of each reply in `rest`
    (`changed_ts`) must not be above the `issued_ts` of any other reply that was read at LATEST.
    """
    untimed = [one for one in (first, *rest) if one.ts == LATEST]
    return all(one.changed_ts <= other.issued_ts for one in rest for other in untimed if other is not one)


def missing_keys(query: Query, found: Found) -> list[bytes]:
    """The keys of the query, and those that the pairs name, that have not been read yet."""
    named = query.follow.keys_of(found.pairs) if query.follow is not None else ()
    return [key for key in dict.fromkeys((*query.keys, *named)) if key not in found.values]
