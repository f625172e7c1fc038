"""The keys of the Python client's tables, queues and locks, which share database 0 with Redis programs. The gateway
reads them, but does not list, write or delete them, so that the flush of a cache destroys nothing else."""

from collections.abc import Awaitable, Callable, Iterable, Mapping

from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Found, Query
from nokv.gateway.databases import PREFIX
from nokv.proto.library_keys import HELD, LOCK_SUFFIX, is_library_key, lock_prefix
from nokv.proto.region import printable

type Lookup = Callable[[Query], Awaitable[Found]]


def has_reserved_form(name: bytes) -> bool:
    """Whether a name is reserved whatever the store contains. The key of a lock is reserved only while it is held."""
    return not name.startswith(PREFIX) and is_library_key(name)


def refusal(name: bytes) -> UsageError:
    """The error for a change of a reserved name."""
    return UsageError(
        f"{printable(name)} is a key of a table, queue or lock of the Python client: change it with that client, "
        "or use another name or database"
    )


def held_keys(names: Iterable[bytes]) -> dict[bytes, bytes]:
    """For each name of database 0, the key that has a value while the name is a lock."""
    return {name: lock_prefix(name) + HELD for name in names if not name.startswith(PREFIX)}


async def is_lock(lookup: Lookup, name: bytes) -> bool:
    """Whether a string that expires is a lock."""
    if name.startswith(PREFIX):
        return False
    prefix = lock_prefix(name)
    found = await lookup(Query((), KeyRange(prefix, prefix_end(prefix)), 1))
    return any(is_library_key(pair.key) for pair in found.pairs)


async def reserved_in_page(lookup: Lookup, page: Mapping[bytes, int], covered: KeyRange) -> set[bytes]:
    """The reserved keys of a page. `page` has all stored keys of the range `covered`, with their expiry times."""
    reserved = set(filter(has_reserved_form, page))
    locks = {b"".join(key.rpartition(LOCK_SUFFIX)[:2]) for key in reserved}
    for key, expire_ms in page.items():
        if expire_ms and key not in reserved:
            prefix = lock_prefix(key)
            is_covered = covered.has(prefix) and covered.has(prefix + b"\xff")
            if prefix in locks or (not is_covered and await is_lock(lookup, key)):
                reserved.add(key)
    return reserved
