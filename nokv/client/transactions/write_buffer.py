"""The writes of an open transaction. Nothing is sent before the commit, and the transaction's own reads see them here.

- There is one mutation per key. The last one counts, but a lock does not replace a write.
- The limits of a transaction hold after every call. A call that would exceed one changes nothing.
"""

from collections.abc import Collection
from typing import Final

from sortedcontainers import SortedList

from nokv.client.errors import LimitError
from nokv.client.limits import Limits
from nokv.client.routing.key_range import KeyRange
from nokv.proto.kv import Mutation, MutationOp

_PUT: Final = MutationOp.PUT
_LOCK: Final = MutationOp.LOCK


class WriteBuffer:
    """Mutations by key."""

    __slots__ = ("_by_key", "_in_order", "size_bytes")

    def __init__(self) -> None:
        self._by_key: dict[bytes, Mutation] = {}
        # The sorted keys, from the first scan on. Most transactions never scan.
        self._in_order: SortedList[bytes] | None = None
        self.size_bytes = 0
        """Bytes of keys and values, as counted for `txn_bytes_max`."""

    def __len__(self) -> int:
        return len(self._by_key)

    def keys(self) -> Collection[bytes]:
        """The keys that are written or locked."""
        return self._by_key.keys()

    def write(self, mutation: Mutation, limits: Limits) -> None:
        """Add a put, delete or lock of one key.

        Raises:
            LimitError: the transaction would have too many keys or bytes.
        """
        key = mutation.key
        old = self._by_key.get(key)
        if old is None:
            if len(self._by_key) >= limits.txn_keys_max:
                raise LimitError("txn_keys_max", limits.txn_keys_max, len(self._by_key) + 1)
            size_bytes = self.size_bytes + len(key) + len(mutation.value)
        elif mutation.op is _LOCK:
            return  # a write locks the key, too
        else:
            size_bytes = self.size_bytes + len(mutation.value) - len(old.value)
        if size_bytes > limits.txn_bytes_max:
            raise LimitError("txn_bytes_max", limits.txn_bytes_max, size_bytes)
        self.size_bytes = size_bytes
        self._by_key[key] = mutation
        if old is None and self._in_order is not None:
            self._in_order.add(key)

    def written(self, key: bytes) -> Mutation | None:
        """The put or delete of a key, or None. A lock is not a write."""
        found = self._by_key.get(key)
        return None if found is None or found.op is _LOCK else found

    def next_written(self, wanted: KeyRange, *, reverse: bool) -> Mutation | None:
        """The first put or delete in a range, in scan direction."""
        if not self._by_key or wanted.is_empty:
            return None
        if self._in_order is None:
            self._in_order = SortedList(self._by_key)
        for key in self._in_order.irange(wanted.start, wanted.end or None, (True, False), reverse=reverse):
            found = self._by_key[key]
            if found.op is not _LOCK:
                return found
        return None

    def mutations(self) -> list[Mutation]:
        """All mutations in key order."""
        return [self._by_key[key] for key in sorted(self._by_key)]


def value_of(mutation: Mutation) -> bytes | None:
    """The value that the transaction reads after this write."""
    return mutation.value if mutation.op is _PUT else None
