"""The metadata that this gateway has last seen of the collections that it writes. With it, a transaction skips its
first read, so a push takes one round trip instead of two (ops/bench/compare_redis.py).

An entry may be outdated at any time, so the transaction checks it (`Keyspace.assume`). A wrong entry can waste a
commit. So a name that another gateway also writes is not expected until its entry was right several times in a row.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

NAMES_MAX: Final = 8192
RECORD_BYTES_MAX: Final = 512
"""With these two, the cache takes less than 10 MiB."""
EXPECTED_MAX: Final = 32
"""A transaction with more names reads them, because a wrong entry would repeat much work."""
HITS_NEEDED_AT_FIRST: Final = 1
HITS_NEEDED_AFTER_MISS: Final = 4


class MetadataChange(NamedTuple):
    """The metadata record of a name before and after a transaction. None: there is no record."""

    name: bytes
    before: bytes | None
    after: bytes | None
    is_predictable: bool
    """False if the name now has a string or an expiry time. The condition of a commit cannot check an expiry."""


class _Entry(NamedTuple):
    record: bytes | None
    hits_needed: int
    """How often the entry must still be right before it is expected."""


class MetadataCache:
    """The names that were written last."""

    def __init__(self) -> None:
        self._entries: Final[OrderedDict[bytes, _Entry]] = OrderedDict()

    def expected(self, names: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """The probable records of all names. Empty if one of them must be read, because that read can include all."""
        if len(names) > EXPECTED_MAX:
            return {}
        found = {name: entry.record for name in names if (entry := self._entries.get(name)) and not entry.hits_needed}
        return found if len(found) == len(names) else {}

    def learn(self, changes: Iterable[MetadataChange]) -> None:
        """Record what a transaction has read and committed."""
        entries = self._entries
        for name, before, after, is_predictable in changes:
            entry = entries.pop(name, None)
            if not is_predictable or len(after or b"") > RECORD_BYTES_MAX:
                continue
            if entry is None:
                hits_needed = HITS_NEEDED_AT_FIRST
            else:
                hits_needed = max(0, entry.hits_needed - 1) if entry.record == before else HITS_NEEDED_AFTER_MISS
            entries[name] = _Entry(after, hits_needed)
            if len(entries) > NAMES_MAX:
                entries.popitem(last=False)

    def record_miss(self, names: Iterable[bytes]) -> None:
        """Record that the entry of one of these names was wrong."""
        for name in filter(self._entries.__contains__, names):
            self._entries[name] = self._entries[name]._replace(hits_needed=HITS_NEEDED_AFTER_MISS)
