"""The sizes of entries, for the byte limits of messages and of applying.

Byte limits count an entry as the size of its etcd encoding, so that etcd's published test cases with byte limits give
the same results. An entry never counts as 0 bytes, so a byte limit also bounds the number of entries.
"""

from collections.abc import Iterable, Sequence

from nokv.proto.raft import Entry


def entry_bytes(entry: Entry) -> int:
    """Size of one entry in bytes:

    a field tag and a variable-length integer each for type, term, index and length, and the data.
    """
    # `_varint_bytes` is inlined, because each replica measures each entry several times.
    size = 4 + ((entry.term.bit_length() + 6) // 7 or 1) + ((entry.index.bit_length() + 6) // 7 or 1)
    data_bytes = len(entry.data)
    return size + 1 + (data_bytes.bit_length() + 6) // 7 + data_bytes if data_bytes else size


def _varint_bytes(value: int) -> int:
    """Size of an integer in bytes, if each byte holds seven bits."""
    return (value.bit_length() + 6) // 7 or 1


def entries_bytes(entries: Sequence[Entry]) -> int:
    """Total size of entries in bytes. REQUIRES: the entries are in the order of the log."""
    if not entries:
        return 0
    first = entries[0]
    last = entries[-1]
    if first is last:
        return entry_bytes(first)
    index_bytes = _varint_bytes(last.index)
    term_bytes = _varint_bytes(last.term)
    if _varint_bytes(first.index) != index_bytes or _varint_bytes(first.term) != term_bytes:
        return sum(map(entry_bytes, entries))
    # Terms and indexes never decrease along the log, so if the first and the last entry have equal widths, all entries
    # between them have the same widths.
    total = (4 + index_bytes + term_bytes) * len(entries)
    for entry in entries:
        data_bytes = len(entry.data)
        if data_bytes:
            total += data_bytes + 1 + (1 if data_bytes < 128 else _varint_bytes(data_bytes))
    return total


def payload_bytes(entries: Iterable[Entry]) -> int:
    """Size of the entries' data in bytes. An empty entry has size 0, so no limit refuses it."""
    total = 0
    for entry in entries:
        total += len(entry.data)
    return total


def limit_entries(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """The longest prefix within `max_bytes`, but at least one entry if there is any."""
    if len(entries) == 1 or entries_bytes(entries) <= max_bytes:
        return entries
    total = 0
    for count, entry in enumerate(entries):
        total += entry_bytes(entry)
        if total > max_bytes and count:
            return entries[:count]
    return entries
