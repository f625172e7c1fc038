"""The size of a key range according to a full scan."""

from nokv.storage.engine import COUNTED_FAMILIES, ColumnFamily, Reader
from nokv.storage.keys import TS_BYTES, encode_bounds


def true_size(reader: Reader, start: bytes = b"", end: bytes = b"") -> tuple[int, int]:
    """The bytes and keys of the user keys start <= key < end."""
    low, high = encode_bounds(start, end)
    size_bytes = sum(len(key) + len(value) for cf in COUNTED_FAMILIES for key, value in reader.scan(cf, low, high))
    return size_bytes, len({key[:-TS_BYTES] for key, _value in reader.scan(ColumnFamily.WRITE, low, high)})
