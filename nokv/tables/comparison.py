"""Compares an index with the records in bounded memory, from sequential scans of both.

A *fact* is the tuple (primary key, key of the entry, expiry time). A record and its entry must give the same fact. The
first pass adds the hash of each record's fact to a bucket, and subtracts the hash of each entry's fact. All sums are 0
if the index is correct. Otherwise a second pass collects the facts of some buckets that differ, and names the records.

Without a record type, a check reads the fields as the annex describes them. If it cannot compute the values of an
index, it still confirms that each entry has a record, and that each record has one entry unless the index has `each` or
`where`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from itertools import islice
from typing import Any, Final, NamedTuple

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

BUCKETS: Final = 1 << 16
"""The number of buckets for each index. Their sums take up to 7 MB."""
DIFFERENCES_MAX: Final = 100
"""The most differences that a check reports."""
FACTS_MAX: Final = 100_000
"""Facts that the second pass collects for each index, unless one bucket has more."""
MARK_BITS: Final = 24
CANDIDATES_MAX: Final = 200_000
"""Limits for the search for duplicates.

Its Bloom filter has `2 ** MARK_BITS` bytes, and its second pass examines at most CANDIDATES_MAX hashes.
"""
DUPLICATES_MAX: Final = 100
"""The most duplicate values that a failed build reports, and the most records that it lists for each value."""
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
        """The buckets whose sums are not 0, but only as many as the second pass can hold in memory."""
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


class _Outcome(Enum):
    """The result of comparing an entry with the record that it names, in `Findings.add_followed`."""

    AGREES = auto()
    STALE = auto()
    """The record is missing, or has another value than the entry."""
    LEFT_TO_PASSES = auto()
    """The record is missing. `Findings.end_pass` will report this entry, so `add_followed` must not report it too."""
    UNDECIDED = auto()
    """The record exists, but this check cannot tell which value it has in the index."""


class _IndexCheck[R]:
    """The state of the check of one ready index."""

    def __init__(self, indexer: Indexer[R] | None, reason: str = "") -> None:
        self.indexer: Final = indexer
        """Computes the entries of a record. It is None if this check cannot compute them, and `reason` says why."""
        self.reason: Final = reason
        self.is_followed = False
        """Whether the check reads the record of each entry, and compares both in `Findings.add_followed`."""
        self.current_pass: Sums | Details | None = None
        """The pass that collects the facts. It is None if the index needs no further pass."""
        self.entries = 0
        self.undecided = 0
        """The number of entries for which `add_followed` could not tell whether they match their records."""
        self.unreadable: Final[set[bytes]] = set()
        """The primary keys of the records that cannot be decoded or indexed. The passes ignore their entries."""
        self.wrong_entries: Final[list[tuple[Difference, Fact]]] = []


class Findings[R]:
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
        self._indexes: dict[str, _IndexCheck[R]] = {}
        self._records = self._other_versions = 0
        self._differences: dict[str, Difference] = {}
        """The differences, keyed by their text because both passes may find the same difference."""
        self._unchecked: dict[str, str] = {}
        """The texts for `CheckReport.unchecked`, which also cover the records and the indexes that are not ready."""

    @property
    def passes(self) -> list[str]:
        """The names of the indexes whose entries the current pass needs."""
        return [name for name, check in self._indexes.items() if check.current_pass is not None]

    @property
    def wrong_entries(self) -> dict[str, list[tuple[Difference, Fact]]]:
        """The differences which show that the program computes other entries, for each index that has any."""
        return {name: check.wrong_entries for name, check in self._indexes.items() if check.wrong_entries}

    def add_index(self, name: str) -> bool:
        """Include an index in the check. Returns whether the caller must pass all its entries to `add_followed`."""
        index = self._definition.indexes[name]
        if index.state != "ready":
            self._unchecked[name] = f"everything, because the index is {index.state}"
            return False
        check = self._indexes[name] = self._new_check(name)
        if check.indexer is not None or index.has_one_entry:
            check.current_pass = Sums()
        if check.indexer is None:
            check.is_followed = self._is_comparable(name) or not index.has_one_entry
            if not check.is_followed:
                self._unchecked[name] = f"the values, because {check.reason}"
        return check.is_followed

    def add_followed(self, name: str, pairs: list[KV], found: Mapping[bytes, bytes]) -> None:
        """Compare stored entries with their records in `found`, for an index whose entries cannot be computed."""
        check = self._indexes[name]
        is_comparable = self._is_comparable(name)
        check.entries += len(pairs)
        for entry, holder in pairs:
            value = self.places[name].value(entry)
            raw = found.get(self.layout.records + primary_in(holder))
            outcome = self._outcome(name, value, raw, is_comparable=is_comparable)
            if outcome is _Outcome.UNDECIDED:
                check.undecided += 1
            elif outcome is _Outcome.STALE:
                self._note(name, primary_in(holder), "stale", repr(shown(value)))
        if check.undecided:
            part = f"{check.undecided:,} of " if is_comparable else ""
            self._unchecked[name] = f"{part}the values, because {check.reason}"

    def begin_pass(self) -> None:
        """Begin a pass. The caller adds all records, and then the entries of each index in `passes`."""
        self._records = 0
        for name in self.passes:
            self._indexes[name].entries = 0

    def add_record(self, pair: KV) -> None:
        """Check a record, and add its facts to each pass."""
        self._records += 1
        primary = pair.key[len(self.layout.records) :]
        if (record := self._decoded(primary, pair.value)) is not None and self._checks_keys:
            self._check_key(record)
        for check in self._indexes.values():
            if check.current_pass is not None:
                for entry in self._entries_of(check, primary, record):
                    check.current_pass.add_record(Fact(primary, entry, pair.expire_ms))

    def add_entry(self, name: str, pair: KV) -> None:
        """Record that the index has this entry. REQUIRES: the index is in `passes`."""
        check = self._indexes[name]
        assert check.current_pass is not None
        check.entries += 1
        primary = primary_in(pair.value)
        if primary not in check.unreadable:
            entry = b"" if check.indexer is None else pair.key
            check.current_pass.add_entry(Fact(primary, entry, pair.expire_ms))

    def end_pass(self) -> None:
        """Evaluate the passes. Afterwards, `passes` has only the indexes that need a second pass."""
        if self._other_versions:
            self._unchecked[""] = f"{self._other_versions:,} of the records, because they have another version"
            self._other_versions = 0
        for name, check in self._indexes.items():
            ended = check.current_pass
            if ended is None:
                continue
            check.current_pass = None
            if len(check.unreadable) > FACTS_MAX:
                self._unchecked[name] = f"everything, because more than {FACTS_MAX:,} records cannot be read"
            elif isinstance(ended, Details):
                for difference, fact in ended.differences(name, self.places[name]):
                    self._report(difference)
                    # Decide whether the difference shows that this program computes other entries. A missing entry
                    # does. A stale entry may be only a leftover of a restore by NoKV 0.4. So it counts only in an index
                    # with `each` or `where`, in which a wrong program need not cause a missing entry.
                    is_extra = difference.kind == "stale" and not self._definition.indexes[name].has_one_entry
                    if difference.kind == "missing" or is_extra:
                        check.wrong_entries.append((difference, fact))
            elif buckets := ended.differing(self._records):
                check.current_pass = Details(buckets)

    def report(self, ts: int) -> CheckReport:
        """The result of the check. It lists the indexes in the order in which they were read."""
        followed_first = sorted(self._indexes, key=lambda name: not self._indexes[name].is_followed)
        entries = {name: self._indexes[name].entries for name in followed_first}
        differences = tuple(self._differences.values())
        return CheckReport(self.layout.name, ts, self._records, entries, differences, self._unchecked)

    def _new_check(self, name: str) -> _IndexCheck[R]:
        index = self._definition.indexes[name]
        if not self._has_type:
            if index.needs_function:
                return _IndexCheck(None, "the function is needed")
            if not self._are_described(index.used_fields):
                return _IndexCheck(None, "the record type is needed")
        try:
            return _IndexCheck(Indexers(self._schema, self._definition, self._annex).of(name))
        except TableError as error:
            return _IndexCheck(None, str(error))

    def _outcome(self, name: str, value: bytes, raw: bytes | None, *, is_comparable: bool) -> _Outcome:
        """Compare the value of an entry with its stored record `raw`, which is None if the record is missing."""
        if raw is None:
            # A comparable index is also checked with `Sums` and `Details`, which will report this entry.
            return _Outcome.LEFT_TO_PASSES if is_comparable else _Outcome.STALE
        if not is_comparable:
            return _Outcome.UNDECIDED
        try:
            return _compare_untyped(value, self._definition.indexes[name].fields, self._schema.records.document(raw))
        except (*DECODE_ERRORS, CodecError):  # `add_record` reports the unreadable record
            return _Outcome.UNDECIDED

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

    def _entries_of(self, check: _IndexCheck[R], primary: bytes, record: Record[R] | None) -> list[bytes]:
        """The keys of the entries that a record must have. b"" stands for an entry whose value is not known."""
        if check.indexer is None:
            return [b""]
        if record is not None:
            try:
                return check.indexer.entries(record)
            except BAD_RECORD as error:
                self._note(check.indexer.name, primary, "unreadable", error)
        if len(check.unreadable) <= FACTS_MAX:
            check.unreadable.add(primary)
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


class Duplicates[R]:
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


def _compare_untyped(value: bytes, fields: Sequence[str], document: object) -> _Outcome:
    """Compare an encoded index value with a record that was decoded without its type.

    This is needed for indexes that NoKV 0.3 has created, because the annex does not describe their fields.

    The outcome is UNDECIDED if only the record type can tell, for example because a field has a default, or a datetime
    is stored as text.
    """
    columns = values.columns_of(shown(value))
    if len(columns) != len(fields):
        return _Outcome.UNDECIDED
    outcome = _Outcome.AGREES
    for column, field in zip(columns, fields, strict=True):
        found = document
        for name in field.split("."):
            found = found.get(name, ...) if isinstance(found, dict) else None if found is None else ...
        if not any(isinstance(column, kind | None) and isinstance(found, kind | None) for kind in (str, int | float)):
            outcome = _Outcome.UNDECIDED
        elif found != column:
            return _Outcome.STALE
    return outcome
