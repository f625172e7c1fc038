"""Removes keys that a user may not read from replies: boundaries of regions, primaries of locks, and keys in statistics
and texts.

Clients of all versions work with the results, because the replies keep their types and stay true for the user's keys.

- A boundary that the user may not read is shown as the end of the nearest readable range below it. The user's keys stay
  in their regions, and the regions still cover all keys, so a request for a foreign key reaches a node and is refused
  there.
- Only the last region is shown without an end. If another region were shown without an end, a client with this cached
  route would end its scans there, and would miss all further regions after its user has got more permissions.
- A lock that the user cannot resolve is shown with its own key in place of the transaction's primary key. The client
  then waits as for a live transaction, and the region's leader resolves the lock. The leader also resolves the locks of
  a large transaction (`needs_leader`).
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import asdict, replace

from nokv.access.rights import KeySet, Rights
from nokv.proto.control import RegionRoute
from nokv.proto.errors import KeyIsLocked
from nokv.proto.kv import SECONDARIES_MAX
from nokv.proto.region import Region

HIDDEN: Final = b"(hidden)"
"""Replaces a key in statistics and texts."""

_KEY_IN_TEXT: Final = re.compile(r'"([^"]*)(?:"|$)|hex:((?:[0-9a-f]{2})*)[0-9a-f]?')
"""Matches the forms in which proto.region.printable writes a key, even if the text was truncated."""


def shown_region(region: Region, readable: KeySet) -> Region | None:
    """The region with boundaries that reveal no unreadable key. Returns None if these boundaries leave an empty
    range."""
    return _with_boundaries(region, _shown_boundary(region.start, readable), _shown_boundary(region.end, readable))


def shown_routes(routes: Sequence[RegionRoute], rights: Rights) -> Iterator[RegionRoute]:
    """All routes of the directory as a user may see them. With the permission to monitor, a hidden boundary becomes a
    numbered placeholder, so that the regions of others are listed too."""
    readable = rights.read
    for at, route in enumerate(routes):
        start = _shown_boundary(route.region.start, readable, at if rights.monitor else None)
        end = _shown_boundary(route.region.end, readable, at + 1 if rights.monitor else None)
        if (region := _with_boundaries(route.region, start, end)) is not None:
            yield RegionRoute(region, route.leader_store)


def _with_boundaries(region: Region, start: bytes, end: bytes) -> Region | None:
    return None if region.end and end <= start else replace(region, start=start, end=end)


def _shown_boundary(boundary: bytes, readable: KeySet, number: int | None = None) -> bytes:
    if not boundary or readable.has(boundary):
        return boundary
    low, high = readable.gap_around(boundary)
    if number is not None:
        for stem in (low, low + b"\0"):
            # ")" follows "(", so `stem + b")"` sorts above every placeholder with this stem.
            if not high or stem + b")" <= high:
                return stem + b"(hidden %07d)" % number
    return low


def may_resolve(lock: KeyIsLocked, rights: Rights) -> bool:
    """Whether a user may ask for the outcome of the lock's transaction, and finish the lock."""
    return rights.write.has(lock.key) and rights.write.has(lock.primary)


def needs_leader(lock: KeyIsLocked, rights: Rights) -> bool:
    """Whether the leader should resolve a lock that a user has met, because `shown_lock` hides what the client needs.

    This includes large transactions. A user's client does not learn their size, and would resolve their locks one by
    one.
    """
    return lock.txn_size > SECONDARIES_MAX or not may_resolve(lock, rights)


def shown_lock(lock: KeyIsLocked, rights: Rights) -> KeyIsLocked:
    """The lock as a user may see it. Its transaction counts as small, so that the client resolves only the locks that
    it has met. Resolving a whole region would also decide the transactions of others that have the same start_ts."""
    return replace(lock, primary=lock.primary if may_resolve(lock, rights) else lock.key, txn_size=1)


def shown_report[S: Struct](report: S, readable: KeySet) -> S:
    """A status, or another reply for monitoring, without the keys that are not readable.

    Every field of type bytes counts as a key, and so do quoted and hexadecimal parts of texts. So fields that are added
    later are covered too.
    """
    return replace(report, **{name: _shown_field(field, readable) for name, field in asdict(report).items()})


def _shown_field(value: object, readable: KeySet) -> object:
    match value:
        case bytes():
            return value if not value or readable.has(value) else HIDDEN
        case str():
            return _KEY_IN_TEXT.sub(lambda found: _shown_in_text(found, readable), value)
        case Struct():
            return shown_report(value, readable)
        case tuple() | list():
            return tuple(_shown_field(item, readable) for item in value)
        case dict():
            return {name: _shown_field(item, readable) for name, item in value.items()}
        case _:
            return value


def _shown_in_text(found: re.Match[str], readable: KeySet) -> str:
    key = bytes.fromhex(found[2]) if found[1] is None else found[1].encode()
    return found[0] if readable.has(key) else HIDDEN.decode()
