"""Compares an index with the records in bounded memory, from sequential scans of both.

A record and its entry must agree in a *fact*: the primary key, the key of the entry, and the expiry time. The first
pass adds the hash of each record's fact to a bucket, and subtracts the hash of each entry's fact. All sums are 0 if the
index is correct. Otherwise a second pass collects the facts of some buckets that differ, and names the records.

Without a record type, a check reads the fields as the annex describes them. If it cannot compute the values of an
index, it still confirms that each entry has a record, and that each record has one entry where that must be so.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, TypeVar

from nokv.client.errors import CodecError
from nokv.client.results import KV
from nokv.client.spaces.codecs import Json, Msgpack, Raw
from nokv.tables import values
from nokv.tables.definition import DECODE_ERRORS, FORMATS, Annex, Definition, Layout, primary_in
from nokv.tables.errors import RecordError, TableError, UniqueError
from nokv.tables.indexers import Indexers
from nokv.tables.indexes import BAD_RECORD, Indexer
from nokv.tables.placement import Place
from nokv.tables.records.codec import Record
from nokv.tables.records.fields import MissingFieldError, rows_reader
from nokv.tables.records.versions import OtherVersionError
from nokv.tables.results import CheckReport, Difference, DifferenceKind
from nokv.tables.schema import Schema
from nokv.tables.values import shown

R = TypeVar("R")

BUCKETS: Final = 1 << 16
"""Sums for each index, which take up to 7 MB."""
DIFFERENCES_MAX: Final = 100
"""Differences that a check names."""
FACTS_MAX: Final = 100_000
"""Facts that the second pass collects for each index, unless one bucket has more."""
MARK_BITS: Final = 24
CANDIDATES_MAX: Final = 200_000
"""The search for duplicates marks hashes in 16 MB, and then collects the entries of at most this many hashes."""
DUPLICATES_MAX: Final = 100
"""Values that a failed build reports, and records of each value."""
NAMED_MAX: Final = 10
"""The duplicate values that the text of the error names."""


class Fact(NamedTuple):
    """What a record and its entry must agree in. `entry` is b"" if the check cannot compute the values of the index."""

    primary: bytes
    entry: bytes
    expire_ms: int


class Sums:
    """The first pass, which sums up the hashes of the facts in each bucket."""

    def __init__(self) -> None:
        self._sums: defaultdict[int, int] = defaultdict(int)
        self.entries = 0

    def add_record(self, fact: Fact) -> None:
        """Record that the index must have this entry."""
        self._sums[hash(fact.primary) % BUCKETS] += hash(b"%s%s%d" % fact)

    def add_entry(self, fact: Fact) -> None:
        """Record that the index has this entry."""
        self._sums[hash(fact.primary) % BUCKETS] -= hash(b"%s%s%d" % fact)
        self.entries += 1

    def differing(self, records: int) -> set[int]:
        """The buckets for the second pass."""
        count = max(1, min(DIFFERENCES_MAX, FACTS_MAX * BUCKETS // (records + self.entries + 1)))
        return set(islice((bucket for bucket, total in self._sums.items() if total), count))


class Details:
    """The second pass, which compares the individual facts in the buckets that differ."""

    def __init__(self, buckets: set[int]) -> None:
        self._buckets = buckets
        self._expected: dict[tuple[bytes, bytes], int] = {}
        self._faults: list[tuple[Fact, DifferenceKind]] = []

    def add_record(self, fact: Fact) -> None:
        """Record that the index must have this entry. All records come before the entries."""
        if hash(fact.primary) % BUCKETS in self._buckets:
            self._expected[fact.primary, fact.entry] = fact.expire_ms

    def add_entry(self, fact: Fact) -> None:
        """Record that the index has this entry."""
        if hash(fact.primary) % BUCKETS in self._buckets:
            expire_ms = self._expected.pop((fact.primary, fact.entry), None)
            if expire_ms != fact.expire_ms and len(self._faults) < DIFFERENCES_MAX:
                self._faults.append((fact, "stale" if expire_ms is None else "expiry"))

    def differences(self, index: str, place: Place) -> Iterator[tuple[Difference, Fact]]:
        """The differences of an index, each with its encoded keys."""
        missing: list[tuple[Fact, DifferenceKind]] = [(Fact(*keys, 0), "missing") for keys in self._expected]
        for fact, kind in (*missing, *self._faults):
            value = repr(shown(place.value(fact.entry))) if fact.entry else ""
            yield Difference(index, shown(fact.primary), kind, value), fact


class Findings(Generic[R]):
    """The state of one check. `_async/check.py` reads the records and entries, and adds them."""

    def __init__(self, schema: Schema[Any, R], definition: Definition, annex: Annex, *, has_type: bool = True) -> None:
        # Constant
        self.layout: Final = schema.layout
        self.places: Final = {name: schema.layout.place(name, index) for name, index in definition.indexes.items()}
        self._schema = schema
        self._definition = definition
        self._annex = annex
        self._has_type = has_type
        self._key_of = rows_reader(schema.key.index, {} if has_type else annex.fields)
        self._checks_keys = has_type or self._are_described(definition.key)

        # Volatile
        self.passes: dict[str, Sums | Details] = {}
        """The current pass of each index that is compared by facts."""
        self._indexers: dict[str, Indexer[R]] = {}
        self._unknown: dict[str, set[bytes]] = {}
        """For each of these indexes, the primary keys whose entries cannot be computed."""
        self._records = self._other_versions = 0
        self._entries: dict[str, int] = {}
        self._differences: dict[str, Difference] = {}
        """The differences, keyed by their text because both passes may find the same difference."""
        self.wrong_entries: Final[dict[str, list[tuple[Difference, Fact]]]] = {}
        """For each index, the differences that show that the program computes other entries."""
        self._unchecked: dict[str, str] = {}
        self._reasons: dict[str, str] = {}
        self._undecided: Counter[str] = Counter()
        """For each index that `add_followed` checks, `_reasons` says why its entries cannot be computed, and
        `_undecided` counts the values that could not be compared.
        """

    def add_index(self, name: str) -> bool:
        """Include an index in the check. Returns whether it needs `add_followed` for all its entries."""
        index = self._definition.indexes[name]
        if index.state != "ready":
            self._unchecked[name] = f"everything, because the index is {index.state}"
        elif (reason := self._add_indexer(name)) is None:
            self.passes[name] = Sums()
        else:
            if index.has_one_entry:
                self.passes[name] = Sums()
            if self._is_comparable(name) or not index.has_one_entry:
                self._reasons[name] = reason
                self._entries[name] = 0
            else:
                self._unchecked[name] = f"the values, because {reason}"
        return name in self._reasons

    def add_followed(self, name: str, pairs: list[KV], found: Mapping[bytes, bytes]) -> None:
        """Compare entries that cannot be computed with their records in `found`."""
        compares = self._is_comparable(name)
        self._entries[name] += len(pairs)
        for entry, holder in pairs:
            value = self.places[name].value(entry)
            outcome = None
            if (raw := found.get(self.layout.records + primary_in(holder))) is None:
                # If the index has one entry for each record, the sums already report the missing record.
                outcome = compares
            elif compares:
                with suppress(*DECODE_ERRORS, CodecError):  # the scan of the records reports it
                    outcome = _agrees(value, self._definition.indexes[name].fields, self._schema.records.document(raw))
            self._undecided[name] += outcome is None
            if outcome is False:
                self._note(name, primary_in(holder), "stale", repr(shown(value)))
        if count := self._undecided[name]:
            self._unchecked[name] = f"{f'{count:,} of ' if compares else ''}the values, because {self._reasons[name]}"

    def begin_pass(self) -> None:
        """Prepare for all records, and then for the entries of each index in `passes`."""
        self._records = 0
        self._entries.update(dict.fromkeys(self.passes, 0))

    def add_record(self, pair: KV) -> None:
        """Check a record, and add its facts to each pass."""
        self._records += 1
        primary = pair.key[len(self.layout.records) :]
        if (record := self._decoded(primary, pair.value)) is not None and self._checks_keys:
            self._check_key(record)
        for name, sink in self.passes.items():
            for entry in self._entries_of(name, primary, record):
                sink.add_record(Fact(primary, entry, pair.expire_ms))

    def add_entry(self, name: str, pair: KV) -> None:
        """Add the fact of an entry to the pass of its index."""
        self._entries[name] += 1
        if (primary := primary_in(pair.value)) not in self._unknown.get(name, ()):
            self.passes[name].add_entry(Fact(primary, pair.key if name in self._indexers else b"", pair.expire_ms))

    def end_pass(self) -> None:
        """Evaluate the passes. Afterwards, `passes` has only the indexes that need a second pass."""
        ended = self.passes
        self.passes = {}
        if self._other_versions:
            self._unchecked[""] = f"{self._other_versions:,} of the records, because they have another version"
            self._other_versions = 0
        for name, one in ended.items():
            if len(self._unknown.get(name, ())) > FACTS_MAX:
                self._unchecked[name] = f"everything, because more than {FACTS_MAX:,} records cannot be read"
            elif isinstance(one, Details):
                for difference, fact in one.differences(name, self.places[name]):
                    self._report(difference)
                    # A restore of 0.4 may have left a second entry of a record, which says nothing about the program.
                    is_extra = difference.kind == "stale" and not self._definition.indexes[name].has_one_entry
                    if difference.kind == "missing" or is_extra:
                        self.wrong_entries.setdefault(name, []).append((difference, fact))
            elif buckets := one.differing(self._records):
                self.passes[name] = Details(buckets)

    def report(self, ts: int) -> CheckReport:
        """The result for a program."""
        differences = tuple(self._differences.values())
        return CheckReport(self.layout.name, ts, self._records, self._entries, differences, self._unchecked)

    def _add_indexer(self, name: str) -> str | None:
        """Returns the reason if the entries of an index cannot be computed."""
        index = self._definition.indexes[name]
        reason = "the function is needed" if index.needs_function else "the record type is needed"
        if self._has_type or (not index.needs_function and self._are_described(index.used_fields)):
            try:
                self._indexers[name] = Indexers(self._schema, self._definition, self._annex).of(name)
                self._unknown[name] = set()
                return None
            except TableError as error:
                reason = str(error)
        return reason

    def _is_comparable(self, name: str) -> bool:
        """Whether an index that the annex does not describe can be compared with the stored fields."""
        index = self._definition.indexes[name]
        is_old = not index.has_function and self._annex.fields.keys().isdisjoint(
            set(index.fields) - {*self._definition.key}
        )
        return is_old and index.has_one_entry and self._definition.codec in FORMATS

    def _are_described(self, fields: Mapping[str, object] | tuple[str, ...]) -> bool:
        return all(field in self._annex.fields and self._annex.fields[field].read_as for field in fields)

    def _decoded(self, primary: bytes, raw: bytes) -> Record[R] | None:
        try:
            return self._schema.records.decoded(primary, raw)
        except RecordError as error:
            if isinstance(error.__cause__, OtherVersionError):
                self._other_versions += 1
            else:
                self._note("", primary, "unreadable", error.__cause__)
            return None

    def _check_key(self, record: Record[R]) -> None:
        try:
            (own,) = self._key_of(record.typed)
            if values.encode(own) != record.primary:
                self._note("", record.primary, "key", repr(values.value_of(own)))
        except MissingFieldError as error:
            self._note("", record.primary, "unreadable", f"it has no field {error.args[0]!r}")
        except (*DECODE_ERRORS, TypeError) as error:
            self._note("", record.primary, "unreadable", error)

    def _entries_of(self, name: str, primary: bytes, record: Record[R] | None) -> list[bytes]:
        """The keys of the entries that a record must have. b"" stands for an entry whose value is not known."""
        if name not in self._indexers:
            return [b""]
        if record is not None:
            try:
                return self._indexers[name].entries(record)
            except BAD_RECORD as error:
                self._note(name, primary, "unreadable", error)
        if len(self._unknown[name]) <= FACTS_MAX:
            self._unknown[name].add(primary)
        return []

    def _note(self, index: str, primary: bytes, kind: DifferenceKind, detail: object) -> None:
        self._report(Difference(index, shown(primary), kind, str(detail)))

    def _report(self, difference: Difference) -> None:
        if len(self._differences) < DIFFERENCES_MAX:
            self._differences[str(difference)] = difference


def untyped_schema(layout: Layout, definition: Definition) -> Schema[Any, Any]:
    """A declaration of a stored table for a check without the record type."""
    codec: Any = {"json": Json(object), "msgpack": Msgpack(object), "other": Raw()}[definition.codec]
    return Schema(layout.name, codec, definition.key, {}, {}, version=definition.version)


class SeenEntries:
    """The first pass of a search for duplicates.

    It adds each entry to a Bloom filter. If the filter already has the entry, its hash becomes a candidate for the
    second pass.
    """

    def __init__(self) -> None:
        self._marks = bytearray()
        self.candidates: Final[set[int]] = set()

    def add(self, entries: Iterable[bytes]) -> None:
        """Add the entries of a record."""
        marks = self._marks = self._marks or bytearray(1 << MARK_BITS)
        for code in map(hash, entries):
            first = code % len(marks)
            second = (code >> MARK_BITS) % len(marks)
            bit = 1 << (code >> 2 * MARK_BITS & 7)
            if marks[first] & marks[second] & bit and len(self.candidates) < CANDIDATES_MAX:
                self.candidates.add(code)
            marks[first] |= bit
            marks[second] |= bit


class Duplicates(Generic[R]):
    """A search for the records that have the same entry. `seen` is the result of the first pass, if there was one."""

    def __init__(self, schema: Schema[Any, R], indexer: Indexer[R], seen: SeenEntries | None) -> None:
        self._schema = schema
        self._indexer = indexer
        self.seen: Final = seen or SeenEntries()
        self._holders: defaultdict[bytes, list[bytes]] = defaultdict(list)

    def entries(self, key: bytes, raw: bytes) -> list[bytes]:
        """The entries of a stored record. An unreadable record has none, because a later build reports it."""
        try:
            return self._indexer.entries(self._schema.records.decoded(key[len(self._schema.layout.records) :], raw))
        except BAD_RECORD:
            return []

    def collect(self, key: bytes, raw: bytes) -> None:
        """Add a stored record in the second pass."""
        for entry in self.entries(key, raw):
            if hash(entry) in self.seen.candidates and len(keys := self._holders[entry]) < DUPLICATES_MAX:
                keys.append(key[len(self._schema.layout.records) :])

    def error(self) -> UniqueError | None:
        """The error for the entries that several records have."""
        if not (found := [(entry, keys) for entry, keys in self._holders.items() if len(keys) > 1]):
            return None
        error = self._indexer.duplicate(found[0][0], *found[0][1][:2])
        for entry, keys in found[:DUPLICATES_MAX]:
            error.duplicates[shown(self._indexer.place.value(entry))] = list(map(shown, keys))
        named = [f"{value!r} in the records {keys!r:.200}" for value, keys in error.duplicates.items()][:NAMED_MAX]
        more = f", and {len(found) - NAMED_MAX:,} more" if len(found) > NAMED_MAX else ""
        error.args = (f"{error}. Duplicates: {'; '.join(named)}{more}",)
        return error


def _agrees(value: bytes, fields: Sequence[str], document: object) -> bool | None:
    """Whether an encoded index value matches a record that was decoded without its type.

    This is needed for indexes that NoKV 0.3 has created, because the annex does not describe their fields.

    Returns None if only the record type can tell, e.g. because a field has a default, or a datetime is stored as text.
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
