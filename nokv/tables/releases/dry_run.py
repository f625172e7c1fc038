"""Tries a release of a program on each stored record, without writing anything.

It decodes and converts the record, verifies the `changes` of the migrations and the values that the record gets, and
computes the index entries. trial.py judges the findings.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from nokv.client.errors import CodecError, NokvError
from nokv.tables.comparison import DIFFERENCES_MAX, SeenEntries
from nokv.tables.errors import RecordError, TableError, call_program
from nokv.tables.indexes import BAD_RECORD
from nokv.tables.inference import check_repeatable
from nokv.tables.records.codec import Record
from nokv.tables.records.unknown_fields import may_lose_fields
from nokv.tables.records.versions import changed_paths, header_of, is_declared, overlaps
from nokv.tables.releases.old_values import OldValues
from nokv.tables.releases.release import Release
from nokv.tables.values import are_same, shown

PATHS_MAX: Final = 1000
"""The most changed fields that are noted for one migration. Each key of a dict counts as a field, so there can be any
number of them.
"""


class DryRun[R]:
    """The findings of one pass over the records. `on_step` gets a version, and a record before and after its
    migration."""

    def __init__(self, release: Release[R], on_step: Callable[[int, bytes, bytes], None]) -> None:
        # Constant
        self._schema = schema = release.schema
        self._versions = schema.versions
        self._on_step = on_step
        self._definition = release.definition
        self._final = release.final
        self._indexers = indexers = release.final_indexers
        version = self._definition.version
        self._is_reversible = version < schema.versions.newest and schema.versions.is_reversible(version)
        self._old_values = OldValues(schema, release.history)
        self._may_change_key = bool(schema.validators_of(schema.named_fields(schema.key.index)))

        # Volatile
        unproved = [one for one in indexers if one.is_building or one.name in release.searched]
        self.migrated: Final[set[str]] = set()
        """The indexes with a field that a migration has changed in a record."""
        self._may_vary = [one for one in indexers if one.is_building or one.name in release.doubtful_by_type]
        self.tried: Final = dict.fromkeys([*unproved, *self._may_vary])
        """The indexers that may fail for a record, or give it other entries."""
        self.seen: Final = {one: SeenEntries() for one in unproved if one.index.unique}
        """The entries of the unique indexes that may have duplicates."""
        self.records = self.older = self.failed = self.unstable = 0
        self.highest = version
        self.failures: Final[dict[object, NokvError]] = {}
        self.wrong: Final[dict[str, NokvError]] = {}
        """For each way in which a migration gives a wrong result, the error of the first such record."""
        self.changed_value: TableError | None = None
        """The error of the first record to which the record type gives another value than earlier releases did."""
        self.unknown: set[str] | None = None
        """The stored fields that all converted records have, and the record type lacks."""
        self.paths: Final[dict[int, set[str]]] = {}
        """For each migration that has converted a record, the fields that it has changed."""
        self.renamed: Final[dict[str, bool]] = {}
        """For each field that a Rename names, whether a record has it."""
        self.random_value: RecordError | None = None
        self.failed_downgrade: RecordError | None = None

    def add(self, primary: bytes, raw: bytes) -> None:
        """Try a stored record."""
        schema = self._schema
        version, body = self._versions.of(raw)
        self.records += 1
        self.older += version < self._versions.newest
        self.highest = max(self.highest, version)
        try:
            is_older = self._versions.oldest <= version < self._versions.newest
            changed = set[str]()
            if is_older:
                record, is_complete = self._converted(primary, version, body, changed)
            else:
                record = schema.records.decoded(primary, raw)
                is_complete = False
            if self.changed_value is None:
                self.changed_value = self._old_values.error(record, version, changed, is_complete=is_complete)
            if self.changed_value is None and self._may_change_key:
                self.changed_value = self._changed_key(record)
            again = schema.records.decoded(primary, raw) if self._may_vary else record
            for indexer in self.tried:
                entries = indexer.entries(record)
                if indexer in self._may_vary:
                    indexer.check_stable(entries, again)
                if indexer in self.seen:
                    self.seen[indexer].add(entries)
        except BAD_RECORD as error:
            self.failed += 1
            if len(self.failures) < DIFFERENCES_MAX:
                self.failures[shown(primary)] = error

    def _changed_key(self, record: Record[R]) -> TableError | None:
        """The refusal for a record that a lookup by its primary key would miss. Raises BAD_RECORD."""
        key = self._schema.records.key_of(record.typed)
        with suppress(TypeError):  # `definitions.prepare` reports a key of another type
            if self._schema.key.encode(key) != record.primary:
                text = (
                    f"has the primary key {shown(record.primary)!r:.80}, which a validator changes to {key!r:.80}: "
                    "delete the record and put it again, before you call create()"
                )
                return TableError(text, table=self._schema.layout.name)
        return None

    def _converted(self, primary: bytes, version: int, stored: bytes, changed: set[str]) -> tuple[Record[R], bool]:
        """Convert an older record, add the fields that differ to `changed`, and try to write it. Raises BAD_RECORD.

        Also returns whether the record type encodes the converted record to the same bytes.
        """
        schema = self._schema
        versions = self._versions
        body = stored
        try:
            for to in range(version + 1, versions.newest + 1):
                body, document = self._upgraded(primary, to, body, changed)
            record = Record(primary, header_of(versions.newest) + body, call_program(schema.codec.decode, body))
            written = self._written(record)
            is_complete = written == body
            # A plain record needs no `_try_writes` (ops/bench/table_changes.py).
            is_plain = is_complete or not (
                written is None or may_lose_fields(document, versions.format.decode(written))
            )
            # Convert again to see whether the result is repeatable. This is unnecessary if `_written` has already
            # downgraded the record and upgraded it to the same result.
            if not (is_plain and self._is_reversible):
                self._convert_again(primary, header_of(version) + stored, body)
        except CodecError as error:
            raise schema.layout.record_error(primary, str(error)) from error
        if self.unknown != set():
            unknown = schema.records.unknown_fields(record.raw)
            self.unknown = unknown if self.unknown is None else self.unknown & unknown
        if not is_plain:
            self._try_writes(record)
        return record, is_complete

    def _convert_again(self, primary: bytes, raw: bytes, body: bytes) -> None:
        if body == self._versions.upgraded(raw):
            return
        self.unstable += 1
        if not self._versions.has_undeclared_functions:  # otherwise each read of the record raises this error
            try:
                check_repeatable(self._versions, raw, body)
            except CodecError as error:
                self.random_value = self.random_value or self._schema.layout.record_error(primary, str(error))

    def _upgraded(self, primary: bytes, to: int, body: bytes, changed: set[str]) -> tuple[bytes, object]:
        """The bytes and the document after one migration. Raises CodecError."""
        versions = self._versions
        step = self._versions.steps[to]
        paths = self.paths.setdefault(to, set())
        converted = versions.step(to, body)
        document = versions.format.decode(converted)
        for field, is_stored, overwrites in versions.renames(to, body):
            self.renamed[field] = is_stored or self.renamed.get(field, False)
            if overwrites:
                remedy = "choose another name, or remove that value in an earlier migration"
                self._note_wrong("Rename", primary, f"the Rename of {field!r} overwrites another value: {remedy}")
        if not step.renamed:
            for path in changed_paths(versions.format.decode(body), document):
                changed.add(versions.name_now(to, path) or "*")
                if path not in paths:
                    self._note_change(primary, to, path)
        self._on_step(to, body, converted)
        return converted, document

    def _note_wrong(self, kind: str, primary: bytes, text: str) -> None:
        self.wrong.setdefault(kind, self._schema.layout.record_error(primary, text))

    def _note_change(self, primary: bytes, to: int, path: str) -> None:
        if not is_declared(path, self._versions.steps[to].may_change):
            text = f"the migration to version {to} changes {path or '*'!r}, which is not in its changes: add it there"
            self._note_wrong("changes", primary, text)
        self.paths[to].add(path if len(self.paths[to]) < PATHS_MAX else "*")
        now = [self._versions.name_now(to, path) or "*"]
        for indexer in self._indexers:
            paths = self._schema.stored_paths(indexer.index)
            if any(overlaps(one, now) for one in paths):
                self.migrated.add(indexer.name)
                if indexer not in self.tried:
                    self.tried[indexer] = None
                    self._may_vary.append(indexer)

    def _written(self, record: Record[R]) -> bytes | None:
        """The record as its type encodes it, or None if it cannot be stored under its key before `migrate`."""
        schema = self._schema
        try:
            body = schema.codec.encode(record.typed)
            self._versions.stored(body, self._definition.version, schema.records.decode)
            has_key = schema.key.encode(schema.records.key_of(record.typed)) == record.primary
        except (*BAD_RECORD, TypeError):
            return None
        return body if has_key else None

    def _try_writes(self, record: Record[R]) -> None:
        """Try what `migrate` does with a record, and a write of the record before `migrate`. Raises BAD_RECORD."""
        schema = self._schema
        primary = record.primary
        key = schema.records.key_of(record.typed)
        if not are_same([(key,)], [(shown(primary),)]):
            self._note_wrong("key", primary, f"the migration changes its key to {key!r:.80}")
        converted = schema.records.converted(primary, record.raw)
        schema.records.to_store(converted, record.raw, self._final)
        try:
            schema.records.to_store(converted, record.raw, self._definition)
        except RecordError as error:
            self.failed_downgrade = self.failed_downgrade or error
