"""An engine that counts how many bytes are read from it."""

from collections.abc import Iterator

from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine


class ReadEngine(MemoryEngine):
    """Counts the bytes of the values that the engine returns. A real engine copies and checks values, which takes 2 ms
    for a MiB."""

    def __init__(self) -> None:
        super().__init__()
        self.read_bytes = 0

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for key, value in super().scan(cf, start, end, reverse=reverse):
            self.read_bytes += len(value)
            yield key, value

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        value = super().get(cf, key)
        self.read_bytes += len(value or b"")
        return value

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        found = super().seek(cf, key)
        self.read_bytes += len(found[1]) if found else 0
        return found

    def seek_key(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        return next(self.tables[cf].irange(key), None)
