"""Decides whether a release of a program may use a table, from the table's history and a trial on all its records.

- An index is *doubtful* unless the annex shows that the release computes the stored entries. A release needs one trial
  if it has such an index, or a migration. The history remembers the releases that have passed.
- A migration counts as edited only if both its code and its results differ. Results to which it adds a time are not
  compared, because they may come from the clock.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, Generic, TypeVar

from msgspec import structs

from nokv.client.errors import CodecError, NokvError
from nokv.tables.comparison import DIFFERENCES_MAX
from nokv.tables.declaration import missing_indexes, raised, with_indexes
from nokv.tables.definition import FORMATS, Annex, Definition, History, MigrationIdentity, TypeField
from nokv.tables.errors import RecordError, TableError, subject
from nokv.tables.indexes import BAD_RECORD, Indexer
from nokv.tables.records.code import digest
from nokv.tables.records.unknown_fields import canonical
from nokv.tables.results import Difference, TablePlan
from nokv.tables.schema import Schema, log
from nokv.tables.values import are_same, shown

R = TypeVar("R")

RELEASES_MAX: Final = 16
RESULTS_MAX: Final = 256
EXAMPLES_MAX: Final = 4
EXAMPLE_BYTES_MAX: Final = 2048
"""Limits that keep the history small: types and trials of a table, and results and examples of each migration."""
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d|datetime\(|\b[12](?:\d{3}){3,6}\b")
"""A date or a Unix time in the text of a document."""


class Trial(Generic[R]):
    """One release against one state of a table. Raises TableError or UsageError if its declaration does not fit."""

    def __init__(
        self, schema: Schema[Any, R], definition: Definition, annex: Annex, history: History, restored: set[str]
    ) -> None:
        self.schema, self.definition, self.annex, self.history = schema, definition, annex, history
        self.added = missing_indexes(schema, definition, annex, restored)
        self.searched = history.searched_by(schema.versions.newest, definition)
        self._doubtful = schema.doubtful(definition, annex, history)
        after = raised(schema, definition, annex)
        self._missing = missing_indexes(schema, *after, restored)
        self._final, self._final_annex = with_indexes(schema, *after, self._missing, "building")
        self.indexers: list[Indexer[R]] = []
        """Those of the table after `migrate`."""
        for name in self._final.indexes:
            with suppress(TableError):  # a program that only reads needs no functions
                self.indexers.append(schema.indexer(self._final, self._final_annex, name))
        self.failures: dict[object, NokvError] = {}
        self.mismatches: list[Difference] = []
        self.duplicates: list[NokvError] = []
        self._records = self._older = self._failed = self._unstable = 0
        self._unwritable: list[str] = []
        self._moved: list[NokvError] = []
        """The error of a record whose primary key a migration changes."""
        self._body: bytes | None = None
        """A record of the table's version."""
        self._renamed: dict[str, bool] = {}
        """For each field that a Rename names, whether a record has it."""
        self._overwriting: dict[str, object] = {}
        """The fields whose new name is in use, each with the primary key of such a record."""
        self._highest = definition.version
        self._unknown: set[str] | None = None
        """The stored fields that all converted records have, and the record type lacks."""
        logic = schema.versions.codes(with_variables=False)
        self._identities = {to: MigrationIdentity(one, logic=logic[to]) for to, one in schema.versions.codes().items()}
        self._takes_examples = set(filter(schema.versions.takes_examples, self._identities))
        self._edited = {to for to in self._identities if self._changes_examples(to)}

    @property
    def is_needed(self) -> bool:
        """Whether only the records can show that the release fits."""
        has_doubts = bool(self._doubtful) or self.definition.oldest < self.schema.versions.newest
        return has_doubts and self.schema.fingerprint(self.definition) not in self.history.passed

    @property
    def is_new(self) -> bool:
        """Whether the release starts for the first time, or adds an index."""
        return bool(self.added) or self.schema.fingerprint(self.definition) not in self.history.passed

    @cached_property
    def _changed(self) -> list[tuple[str, str, bool]]:
        """See `Schema.changed_values`. REQUIRES: all records were added."""
        if self.schema.versions.only_rename(self.definition.version) or not (self.is_new or self._body):
            return []
        fields = self.history.types[-1].fields if self.history.types else {}
        sample = {path: {"str": "1", "int": 1, "float": 1.0}.get(one.types[-1]) for path, one in fields.items()}
        body = self._body or FORMATS[self.schema.codec_name].encode(sample)
        return list(self.schema.changed_values(self.definition, self.annex, body))

    def admit(self, *, is_strict: bool) -> None:
        """Raises the first refusal. Failed records and obstacles are logged, or with `is_strict` refused."""
        for error in (*self.refusals(), *(self.failures.values() if is_strict else ())):
            raise error
        if self.is_new and (obstacles := self.report().obstacles):
            text = f"cannot serve this release beside the previous release: {'; '.join(obstacles)}"
            if is_strict:
                raise TableError(text, table=self.schema.layout.name)
            log.warning("%s %s", subject(self.schema.layout.name), text)
        for error in list(self.failures.values())[:1]:
            log.warning("%d records fail in this release, such as: %s", self._failed, error)

    def add(self, primary: bytes, raw: bytes) -> None:
        """Try a stored record."""
        schema, (version, body) = self.schema, self.schema.versions.of(raw)
        self._records += 1
        self._older += version < schema.versions.newest
        self._highest = max(self._highest, version)
        try:
            record = schema.decoded(primary, raw)
            if version < schema.versions.newest:
                unknown = schema.unknown_fields(raw) if self._unknown != set() else set()
                self._unknown = unknown if self._unknown is None else self._unknown & unknown
                self._add_results(primary, raw)
                self._body = body if version == self.definition.version else self._body
                if not are_same([(key := schema.key_of(record.typed),)], [(shown(primary),)]):
                    self._moved = [schema.layout.record_error(primary, f"the migration changes its key to {key!r:.80}")]
                schema.to_store(converted := schema.converted(primary, raw), raw, self._final)
                try:
                    schema.to_store(converted, raw, self.definition)
                except RecordError as error:
                    self._unwritable = [f"writes fail until migrate(): {error}"]
            again = schema.decoded(primary, raw)
            for indexer in self.indexers:
                indexer.check_stable(indexer.entries(record), again)
        except BAD_RECORD as error:
            self._failed += 1
            if len(self.failures) < DIFFERENCES_MAX:
                self.failures[shown(primary)] = error

    def refusals(self, *, beside_older: bool = True) -> list[NokvError]:
        """The reasons why the release would give wrong results."""
        table, is_newer = self.schema.layout.name, self.definition.version < self.schema.versions.newest
        found: list[NokvError] = self._moved.copy()
        if is_newer and self._older and self._unknown is None:
            found += [error for error in self.failures.values() if isinstance(error, RecordError)][:1]
        if is_newer and self._unknown:
            names = ", ".join(sorted(self._unknown))
            text = f"has stored fields that the record type lacks after the migrations ({names}): rename or remove them"
            found.append(TableError(f"{text} in a migration, by their stored names", table=table))
        for to in sorted(to for to in self._edited if to <= self._highest):
            text = f"has run a migration to version {to} with other results: restore it, and add a new version"
            found.append(TableError(text, table=table, code="version"))
        used = self._doubtful if self._older else self._doubtful & self.schema.indexes.keys()
        for name, one in {one.index: one for one in self.mismatches[::-1] if one.index in used}.items():
            text = (
                f"disagrees with this program about the record {one.key!r} under the value {one.detail}, because a "
                "migration, default or function has changed it: drop the index, or add a reversible migration and "
                "declare the index under a new name"
            )
            found.append(TableError(text, table=table, index=name))
        if is_newer and beside_older and self.is_new and not found:
            for name, text in {name: text for name, text, is_renamed in self._changed if is_renamed}.items():
                found.append(TableError(f"{text}: declare the index under a new name", table=table, index=name))
        return found + self.duplicates

    def obstacles(self) -> list[str]:
        """The reasons why the last stored release and this release cannot run side by side."""
        versions, own, version = self.schema.versions, self.schema.stored_type.fields, self.definition.version
        found = self._unwritable + ["a migration has no downgrade"] * (not versions.is_reversible(version))
        for name, text in {name: text for name, text, _ in self._changed}.items():
            found.append(f"the index {name!r} {text}, so each lookup in it reads all records until migrate()")
        for name, is_stored in self._renamed.items():
            if not is_stored and not any(name in one.fields for one in self.history.types):
                found.append(f"no record has the field {name!r} of a Rename, so the name may be mistyped")
        for name, key in self._overwriting.items():
            found.append(f"the Rename of {name!r} overwrites another value in the record {key!r:.80}")
        older, last = {}, self.history.types[-1] if self.history.types else None
        if last and version <= last.version <= versions.newest and versions.only_rename(last.version):
            older = {versions.name_now(last.version, path): field for path, field in last.fields.items()}
        for path in sorted(own.keys() | older.keys()) if own and older else ():
            found += [f"the field {path!r} {text}" for text in _field_obstacles(path, older, own)]
        for name in sorted({one.index for one in self.mismatches} & self._doubtful - self.schema.indexes.keys()):
            found.append(f"this release computes other entries for the index {name!r}, which it does not declare")
        has_local = any(index.local for index in self.definition.indexes.values())
        for name in self.added if self.definition.created_ts else ():
            index = self.schema.indexes[name].definition
            if index.local and not has_local:
                found.append(f"programs with NoKV 0.5 or older cannot use a table with the local index {name!r}")
            if index.needs_function:
                found.append(f"older writers lack the function of the index {name!r}")
            for field, each in index.used_fields.items() if own and (last is None or older) else ():
                one = self.schema.stored_field(field, each)
                if not one.readable().read_as and (one.path or field) not in older:
                    found.append(f"older writers that lack the field {field!r} cannot maintain the index {name!r}")
        return found

    def report(self) -> TablePlan:
        """The result for a program."""
        unstable = f"a migration gives {self._unstable:,} records other values in each read, so they need migrate()"
        return TablePlan(
            self.schema.layout.name,
            records=self._records,
            to_convert=self._older,
            builds=tuple(self.added),
            waiting=tuple(name for name in self._missing if name not in self.added),
            failed=self._failed,
            failures={key: str(error) for key, error in self.failures.items()},
            refusals=tuple(map(str, self.refusals())),
            obstacles=(*self.obstacles(), *[unstable] * bool(self._unstable)),
        )

    def recorded(self, history: History, definition: Definition, now_ts: int) -> tuple[History, Definition]:
        """The history with this release. The definition changes if running programs must read the history again."""
        schema, migrations = self.schema, history.migrations.copy()
        pinned = sorted({*history.pinned, *schema.changed_defaults(self.definition, self.annex)})
        names = {name for name, _, _ in self._changed}.union(history.searched.get(schema.versions.newest, ()))
        searched = history.searched | ({schema.versions.newest: sorted(names)} if names else {})
        if (pinned, searched) != (history.pinned, history.searched):
            definition = structs.replace(definition, created_ts=now_ts)
        for to, own in self._identities.items():
            if own.results or to in self._edited:
                migrations[to] = structs.replace(own, results=dict(sorted(own.results.items())[:RESULTS_MAX]))
            elif to <= definition.oldest and to in migrations:  # no record is left for these hashes
                migrations[to] = structs.replace(migrations[to], results={})
        types = _with(history.types, schema.stored_type)
        passed = _with([] if self._edited else history.passed, schema.fingerprint(definition))
        is_complete = (history.is_complete or not self.definition.created_ts) and len(types) < RELEASES_MAX
        migrations = dict(sorted(migrations.items())[-RELEASES_MAX:])
        return History(types, migrations, passed, pinned, searched, is_complete), definition

    def _former(self, to: int) -> MigrationIdentity:
        """The stored identity of a migration if its code differs, and otherwise an empty identity."""
        stored = self.history.migrations.get(to)
        return stored if stored and stored.code != self._identities[to].code else MigrationIdentity("")

    def _changes_examples(self, to: int) -> bool:
        """A migration that has no records left may fail, do nothing, or see other values of its variables."""
        former, is_done = self._former(to), to <= self.definition.oldest
        examples = [] if is_done and former.logic == self._identities[to].logic else former.examples
        return any(self._result(to, one) not in (result, None, is_done and self._hash(one)) for one, result in examples)

    def _add_results(self, primary: bytes, raw: bytes) -> None:
        versions, form = self.schema.versions, FORMATS[self.schema.codec_name]
        version, body = versions.of(raw)
        for to in range(version + 1, versions.newest + 1):
            own, key, converted = self._identities[to], digest(body), versions.step(to, body)
            for field, is_stored, overwrites in versions.renames(to, body):
                self._renamed[field] = is_stored or self._renamed.get(field, False)
                if overwrites:
                    self._overwriting.setdefault(field, shown(primary))
            if converted != versions.step(to, body):
                self._unstable += 1
                return
            before, after = (len(_TIME.findall(ascii(form.decode(one)))) for one in (body, converted))
            if after > before:
                body = converted
                continue
            result = own.results[key] = self._hash(converted)
            if self._former(to).results.get(key, result) != result:
                self._edited.add(to)
            if len(own.results) > 2 * RESULTS_MAX:  # the lowest hashes are spread over the whole table
                for extra in sorted(own.results)[RESULTS_MAX:]:
                    del own.results[extra]
            if len(own.examples) < EXAMPLES_MAX and len(own.results) < RESULTS_MAX and len(body) <= EXAMPLE_BYTES_MAX:
                outcome = self._result(to, example := form.encode(_masked(form.decode(body))))
                if outcome and (example, outcome) not in own.examples and outcome == self._result(to, example):
                    own.examples.append((example, outcome))
            body = converted

    def _result(self, to: int, body: bytes) -> str | None:
        with suppress(CodecError):
            return self._hash(self.schema.versions.step(to, body)) if to in self._takes_examples else None
        return None

    def _hash(self, body: bytes) -> str:
        return digest(canonical(FORMATS[self.schema.codec_name].decode(body)))


def _field_obstacles(path: str, older: dict[str, TypeField], own: dict[str, TypeField]) -> Iterator[str]:
    """Why two record types do not agree about a field that at least one of them has."""
    before, now, parent = older.get(path), own.get(path), path.rpartition(".")[0]
    if before and now:
        if before.types != now.types:
            yield f"changes from {' | '.join(before.types)} to {' | '.join(now.types)}"
        if before.position != now.position:
            yield "changes its position in a Struct with array_like"
        if before.default != now.default and any(one.omits_default and one.default for one in (before, now)):
            yield "changes its default, which omit_defaults does not store"
    elif parent in {"", *own.keys() & older}:
        field, lacking = (own[path], older) if now else (older[path], own)
        siblings = [one for name, one in lacking.items() if name.rpartition(".")[0] == parent]
        is_in_list = any("[" in "".join(one.types) for name, one in own.items() if path.startswith(f"{name}."))
        if field.default is None:
            yield "has no default, and only one of the releases writes it"
        elif any(one.is_closed for one in siblings):
            yield "is unknown to a release with forbid_unknown_fields"
        elif now and now.position is not None and (is_in_list or any(one.position == now.position for one in siblings)):
            yield "is in a Struct with array_like, where older writers erase it"


def _with(items: list[R], item: R) -> list[R]:
    return items if item in items else [*items, item][-RELEASES_MAX:]


def _masked(document: object) -> object:
    """A document of the same form without its values, which must not outlive their record. Times stay valid."""
    if isinstance(document, dict):
        return {key: _masked(value) for key, value in document.items()}
    if isinstance(document, list):
        return list(map(_masked, document[:2]))
    if isinstance(document, str):
        letters = re.sub(r"(?!(?<=\d)[TZ])[^\W\d]", lambda found: "A" if found[0].isupper() else "a", document)
        return re.sub(r"\d", "1", letters)
    return type(document)(7) if isinstance(document, int | float | bytes) else None
