"""The workloads A to F of YCSB (Yahoo! Cloud Serving Benchmark): which operation comes next, and on which record.

Records are chosen with a Zipf distribution, as YCSB does it: a few are requested very often. Workload D prefers the
newest records instead. The records are numbers, and their keys are hashes, so the popular records are spread over all
regions.
"""

from random import Random
from typing import Final, Literal

Operation = Literal["read", "update", "insert", "scan", "modify"]

MIXES: Final[dict[str, tuple[tuple[Operation, float], ...]]] = {
    "ycsb-a": (("read", 0.5), ("update", 0.5)),
    "ycsb-b": (("read", 0.95), ("update", 0.05)),
    "ycsb-c": (("read", 1.0),),
    "ycsb-d": (("read", 0.95), ("insert", 0.05)),
    "ycsb-e": (("scan", 0.95), ("insert", 0.05)),
    "ycsb-f": (("read", 0.5), ("modify", 0.5)),
}
"""The share of each operation. "modify" reads a record and writes it in one transaction."""
LATEST: Final = "ycsb-d"
"""The workload that prefers the newest records."""

SCAN_LENGTH_MAX: Final = 100
"""Scans have 1 to 100 records, each length equally often."""

THETA: Final = 0.99
"""The skew of YCSB: with 10,000 records the first one gets a tenth of all requests."""
EXACT_TERMS: Final = 10_000


class Zipf:
    """Draws numbers from 0 to `count` - 1. Lower numbers are more frequent (Gray et al., SIGMOD 1994)."""

    def __init__(self, count: int) -> None:
        assert count > 0
        self._count = count
        self._zeta = zeta(count)
        self._alpha = 1 / (1 - THETA)
        self._eta = (1 - (2 / count) ** (1 - THETA)) / (1 - zeta(2) / self._zeta) if count > 2 else 0.0

    def choose(self, random: Random) -> int:
        """The next number below `count`."""
        point = random.random()
        scaled = point * self._zeta
        if scaled < 1 or self._count == 1:
            return 0
        if scaled < 1 + 0.5**THETA or self._count == 2:
            return 1
        return min(int(self._count * (self._eta * point - self._eta + 1) ** self._alpha), self._count - 1)


def zeta(count: int) -> float:
    """The sum of 1 / i**THETA for i from 1 to `count`. Beyond EXACT_TERMS an integral replaces the sum."""
    exact = min(count, EXACT_TERMS)
    total = sum(1 / number**THETA for number in range(1, exact + 1))
    rest: float = ((count + 0.5) ** (1 - THETA) - (exact + 0.5) ** (1 - THETA)) / (1 - THETA)
    return total + rest


class Records:
    """The records that one client process knows: the initial records, and the records that this process has inserted.

    Inserted records have numbers that no other process uses.
    """

    def __init__(self, workload: str, first_count: int, process: int, processes: int) -> None:
        self._mix = MIXES[workload]
        self._latest = workload == LATEST
        self._first_count = first_count
        self._zipf = Zipf(first_count)
        self._next = first_count + process
        self._step = processes
        self._inserted: list[int] = []

    def operation(self, random: Random) -> Operation:
        """The next operation."""
        point = random.random()
        for operation, share in self._mix:
            point -= share
            if point < 0:
                return operation
        return self._mix[-1][0]

    def existing(self, random: Random) -> int:
        """The number of a record for any operation but an insert."""
        rank = self._zipf.choose(random)
        if not self._latest:
            return rank
        if rank < len(self._inserted):
            return self._inserted[-1 - rank]
        return self._first_count - 1 - (rank - len(self._inserted))

    def new(self) -> int:
        """The number of a record to insert."""
        self._next += self._step
        return self._next - self._step

    def inserted(self, number: int) -> None:
        """Note that the insert of a record has succeeded, so that `existing` may choose the record."""
        self._inserted.append(number)
