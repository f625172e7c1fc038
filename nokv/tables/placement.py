"""Where the records of a table and the entries of each index lie. docs/architecture/tables.md has the format.

A *partition* consists of the records whose primary keys have the same first column P, and of their entries in local
indexes. These entries lie directly before the records, so that one region can answer a call for one partition:

    r/ P 00 INDEX/ further columns 00 [primary key]     an entry of a local index
    r/ P further columns                                a record

- No column begins with 00. So the form of a key shows whether it is an entry, and a reader needs no definition.
- A local index has its entries in the same order as a global index. But records and the entries of other indexes lie
  between the entries of two partitions. These stretches are the *gaps* of the index.
"""

from typing import Final

from nokv.client.key_range import KeyRange, prefix_end, successor
from nokv.proto.table_keys import column_end, local_index_of


class Place:
    """The keys of the entries of a global index: a prefix, and then the encoded value."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix: Final = prefix
        self.range: Final = KeyRange(prefix, prefix_end(prefix))

    def key(self, value: bytes) -> bytes:
        """The key for an encoded value, or for a bound of a range. The keys sort in the same order as the values."""
        return self.prefix + value

    def value(self, key: bytes) -> bytes:
        """The inverse of `key`."""
        return key[len(self.prefix) :]

    def gap(self, key: bytes) -> KeyRange | None:
        """If a key in `range` does not belong to this place, return a range around it that a scan can skip.

        Returns None if the key belongs to this place.
        """
        return None

    def range_for(self, primary: bytes) -> KeyRange:
        """A range without gaps that has all entries of a record."""
        return self.range


class RecordPlace(Place):
    """The keys of the records."""

    def index_of(self, key: bytes) -> str | None:
        """The name of the local index if a key is one of its entries."""
        return local_index_of(key, self.prefix)

    def gap(self, key: bytes) -> KeyRange | None:
        """See Place."""
        if self.index_of(key) is None:
            return None
        entries = key[: column_end(key, len(self.prefix)) + 1]
        return KeyRange(entries, prefix_end(entries))


class LocalPlace(Place):
    """The keys of the entries of a local index. They share their `prefix` with the table's records."""

    def __init__(self, prefix: bytes, index: str) -> None:
        super().__init__(prefix)
        self.mark: Final = b"\x00%s/" % index.encode()

    def key(self, value: bytes) -> bytes:
        """See Place."""
        end = column_end(value)
        return self.prefix + value[:end] + self.mark + value[end:] if end else self.prefix + value

    def value(self, key: bytes) -> bytes:
        """See Place."""
        end = column_end(key, len(self.prefix))
        return key[len(self.prefix) : end] + key[end + len(self.mark) :]

    def gap(self, key: bytes) -> KeyRange | None:
        """See Place."""
        if not (end := column_end(key, len(self.prefix))):
            return KeyRange(key, successor(key))
        if key.startswith(self.mark, end):
            return None
        own = (partition := key[:end]) + self.mark
        return KeyRange(partition, own) if key < own else KeyRange(prefix_end(own), prefix_end(partition))

    def range_for(self, primary: bytes) -> KeyRange:
        """See Place."""
        own = self.prefix + primary[: column_end(primary)] + self.mark
        return KeyRange(own, prefix_end(own))
