"""Finds the end of a column in a key of a table without decoding it.

Clients and counting workers use this to tell local index entries from records, and nodes use it to split regions
between partitions.
`nokv.tables.values` has the encoding.
"""

import re
from typing import Final

_SCALAR: Final = re.compile(
    rb"[\x20\x21].*?\x00\x01|\x13...*?[%s]|\x11...*?[%s]|[\x30-\x34].{8}|\x40.{16}|[\x01\x10\x12\x14]"
    % (re.escape(bytes(range(0, 256, 16))), re.escape(bytes(range(15, 256, 16)))),
    re.DOTALL,
)
"""Matches one encoded column that is not a tuple: bytes or a text, a positive or a negative number, a time, a UUID, or
a constant."""
_TUPLE: Final = b"\x50"
_TUPLE_END: Final = b"\x00"
_INDEX_MARK: Final = re.compile(rb"\x00([A-Za-z0-9_.-]{1,64})/")


def column_end(data: bytes, at: int = 0) -> int:
    """The position after the ascending column that begins at `at`. Returns 0 if the bytes have no complete column
    there."""
    depth = 0
    while True:
        if (scalar := _SCALAR.match(data, at)) is not None:
            at = scalar.end()
        elif (tag := data[at : at + 1]) == _TUPLE or (depth and tag == _TUPLE_END):
            at = at + 1
            depth = depth + (1 if tag == _TUPLE else -1)
        else:
            return 0
        if not depth:
            return at


def local_index_of(key: bytes, records: bytes) -> str | None:
    """The name of the local index if a key is one of its entries. `records` is the prefix of a table's records."""
    at = len(records)
    if not key.startswith(records) or _INDEX_MARK.search(key, at) is None:  # faster than finding the column
        return None
    mark = _INDEX_MARK.match(key, end) if (end := column_end(key, at)) else None
    return None if mark is None else mark[1].decode()


def unfinished_table_name(prefix: bytes) -> str:
    """NAME if a prefix is `_table/NAME` and ends with no separator, so that it covers tables with longer names too.
    Otherwise ""."""
    found = re.fullmatch(rb"_table/([A-Za-z0-9_.-]*[A-Za-z0-9])", prefix)
    return found[1].decode() if found else ""
