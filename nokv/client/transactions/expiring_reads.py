"""The keys whose values a transaction has read together with an expiry.

A put replaces the expiry of its key. After such a read, the program may mean to change only the value, or to make the
value permanent. The client cannot know which, so the put must say it.
"""

from typing import Final

from nokv.client.key_range import KeyRange, successor

EXPIRING_KEYS_MAX: Final = 100_000
"""The keys that are remembered singly."""


class ExpiringReads:
    """A set of keys with bounded memory."""

    __slots__ = ("further", "keys")

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self.further: KeyRange | None = None
        """A range around the keys that `keys` has no room for. The store must tell which of its keys expire."""

    def add(self, key: bytes) -> None:
        """Record the read of a value that expires."""
        if len(self.keys) < EXPIRING_KEYS_MAX:
            self.keys.add(key)
        elif self.further is None:
            self.further = KeyRange(key, successor(key))
        else:
            self.further = KeyRange(min(self.further.start, key), max(self.further.end, successor(key)))
