"""Compares an index with the records in bounded memory, from sequential scans of both.

A record and its entry must agree in a *fact*: the primary key, the key of the entry, and the expiry time. The first
pass adds the hash of each record's fact to a bucket, and subtracts the hash of each entry's fact. All sums are 0 if the
index is correct. Otherwise a second pass collects the facts of some buckets that differ, and names the records.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from nokv.tables import values
from nokv.tables.placement import Place
from nokv.tables.results import Difference, DifferenceKind
from nokv.tables.values import shown

BUCKETS: Final = 1 << 16
"""Sums for each index, which take up to 7 MB."""
DIFFERENCES_MAX: Final = 100
"""Differences that a check names."""
FACTS_MAX: Final = 100_000
"""Facts that the second pass collects for each index, unless one bucket has more."""
MARK_BITS: Final = 24
CANDIDATES_MAX: Final = 200_000
"""The search for duplicates marks hashes in 16 MB, and then collects the entries of at most this many hashes."""


class Fact(NamedTuple):
    """What a record and its entry must agree in. `entry` is b"" if the check cannot compute the values of the index."""

    primary: bytes
    entry: bytes
    expire_ms: int


class Sums:
    """The first pass."""

    def __init__(self) -> None:
        self._sums: defaultdict[int, int] = defaultdict(int)
        self.entries = 0

    def add_record(self, fact: Fact) -> None:
        """Add the fact of a record."""
        self._sums[hash(fact.primary) % BUCKETS] += hash(b"%s%s%d" % fact)

    def add_entry(self, fact: Fact) -> None:
        """Add the fact of an entry."""
        self._sums[hash(fact.primary) % BUCKETS] -= hash(b"%s%s%d" % fact)
        self.entries += 1

    def differing(self, records: int) -> set[int]:
        """The buckets for the second pass."""
        count = max(1, min(DIFFERENCES_MAX, FACTS_MAX * BUCKETS // (records + self.entries + 1)))
        return set(islice((bucket for bucket, total in self._sums.items() if total), count))


class Details:
    """The second pass."""

    def __init__(self, buckets: set[int]) -> None:
        self._buckets = buckets
        self._expected: dict[tuple[bytes, bytes], int] = {}
        self._faults: list[tuple[Fact, DifferenceKind]] = []

    def add_record(self, fact: Fact) -> None:
        """Add the fact of a record. All records come before the entries."""
        if hash(fact.primary) % BUCKETS in self._buckets:
            self._expected[fact.primary, fact.entry] = fact.expire_ms

    def add_entry(self, fact: Fact) -> None:
        """Add the fact of an entry."""
        if hash(fact.primary) % BUCKETS in self._buckets:
            expire_ms = self._expected.pop((fact.primary, fact.entry), None)
            if expire_ms != fact.expire_ms and len(self._faults) < DIFFERENCES_MAX:
                self._faults.append((fact, "stale" if expire_ms is None else "expiry"))

    def differences(self, index: str, place: Place) -> Iterator[Difference]:
        """The differences of an index."""
        missing: list[tuple[Fact, DifferenceKind]] = [(Fact(*keys, 0), "missing") for keys in self._expected]
        for (primary, entry, _), kind in (*missing, *self._faults):
            yield Difference(index, shown(primary), kind, repr(shown(place.value(entry))) if entry else "")


class SeenEntries:
    """The first pass of a search for duplicates: a Bloom filter, and the hashes of entries that it has had before."""

    def __init__(self) -> None:
        self._marks = bytearray()
        self.candidates: Final[set[int]] = set()

    def add(self, entries: Iterable[bytes]) -> None:
        """Add the entries of a record."""
        marks = self._marks = self._marks or bytearray(1 << MARK_BITS)
        for code in map(hash, entries):
            first, second = code % len(marks), (code >> MARK_BITS) % len(marks)
            bit = 1 << (code >> 2 * MARK_BITS & 7)
            if marks[first] & marks[second] & bit and len(self.candidates) < CANDIDATES_MAX:
                self.candidates.add(code)
            marks[first] |= bit
            marks[second] |= bit


def agrees(value: bytes, fields: Sequence[str], document: object) -> bool | None:
    """Whether an encoded index value is that of a record that was decoded without its type, in an index of 0.3, whose
    fields the annex does not describe.

    None: only the type can tell, e.g. because a field has a default, or a datetime is stored as text.
    """
    columns = values.columns_of(shown(value))
    if len(columns) != len(fields):
        return None
    outcome: bool | None = True
    for column, field in zip(columns, fields, strict=True):
        found = document
        for name in field.split("."):
            found = found.get(name, ...) if isinstance(found, dict) else None if found is None else ...
        if not any(isinstance(column, kind | None) and isinstance(found, kind | None) for kind in (str, int | float)):
            outcome = None
        elif found != column:
            return False
    return outcome
