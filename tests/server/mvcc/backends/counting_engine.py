"""An engine that counts its calls, for tests of the cost of requests."""

from collections import Counter
from collections.abc import Iterator

from nokv.storage.engine import Block, ColumnFamily, first_block
from nokv.storage.memory_engine import MemoryEngine


class CountingEngine(MemoryEngine):
    """An engine that counts its calls. Each record of a scan counts as a call too."""

    __slots__ = ("calls",)

    def __init__(self) -> None:
        super().__init__()
        self.calls: Counter[str] = Counter()

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        self.calls["get"] += 1
        return super().get(cf, key)

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        self.calls["seek"] += 1
        return super().seek(cf, key)

    def seek_back(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        self.calls["seek"] += 1
        return super().seek_back(cf, key)

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for pair in super().scan(cf, start, end, reverse=reverse):
            self.calls["step"] += 1
            yield pair

    def record_sizes(
        self, cf: ColumnFamily, start: bytes, end: bytes, cost: int
    ) -> tuple[list[tuple[bytes, int]], bytes]:
        """Not counted: a worker measures its regions in the background, not for a request."""
        steps = self.calls["step"]
        found = super().record_sizes(cf, start, end, cost)
        self.calls["step"] = steps
        return found

    def read_block_uncached(self, cf: ColumnFamily, start: bytes, end: bytes, *limits: int) -> Block:
        """Not counted: only the summaries of buckets and the scrub read this way, both in the background."""
        return first_block(super().scan(cf, start, end), *limits)

    def put(self, cf: ColumnFamily, key: bytes, value: bytes) -> None:
        self.calls["put"] += 1
        super().put(cf, key, value)

    def delete(self, cf: ColumnFamily, key: bytes) -> bool:
        self.calls["delete"] += 1
        return super().delete(cf, key)
