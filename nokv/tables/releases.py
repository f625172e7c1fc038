"""The trial of a release: whether it may use a table, from the table's history and from all its records.

- compatibility.py compares the release with each stored release that may still run.
- rehearsal.py tries it on the records.
- An index is *doubtful* unless the annex shows that the release computes the stored entries.
- `create` needs the records once if a migration has no `changes`, or if no migration has them and an index is
  doubtful. The history remembers the releases that have passed.
"""

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Any, Final, Generic, TypeVar

from msgspec import structs

from nokv.client.errors import NokvError
from nokv.tables import compatibility
from nokv.tables.compatibility import IndexChange, Severity
from nokv.tables.declaration import missing_indexes, raised, with_indexes
from nokv.tables.definition import Annex, Definition, StoredField
from nokv.tables.errors import RecordError, TableError, subject
from nokv.tables.history import RELEASES_MAX, History, StoredType
from nokv.tables.inference import Inference
from nokv.tables.rehearsal import Rehearsal
from nokv.tables.results import Difference, TablePlan
from nokv.tables.schema import Schema, log
from nokv.tables.values import type_name

R = TypeVar("R")

EARLIER: Final = "beside an earlier release; call retire_other_releases() if it runs no longer"


class Trial(Generic[R]):
    """One release against one state of a table. Raises TableError or UsageError if its declaration does not fit."""

    def __init__(
        self, schema: Schema[Any, R], definition: Definition, annex: Annex, history: History, restored: set[str]
    ) -> None:
        self.schema, self.definition, self.annex, self.history = schema, definition, annex, history
        self.added = missing_indexes(schema, definition, annex, restored)
        self._doubtful = schema.doubtful(definition, annex, history)
        after = raised(schema, definition, annex)
        self._missing = missing_indexes(schema, *after, restored)
        final, final_annex = with_indexes(schema, *after, self._missing, "building")
        indexers, self._read_only = [], dict[str, Severity]()
        for name in (name for name, index in final.indexes.items() if index.state != "dropping"):
            try:
                indexers.append(schema.indexer(final, final_annex, name))
            except TableError as error:  # a program that only reads needs no functions
                self._read_only[f"this release cannot write, because {error}"] = Severity.RISK
        self._inference = Inference(schema.versions, definition, history)
        self._by_type, searched = schema.doubtful_by_type(definition, annex), schema.searched(definition, history)
        self.rehearsal = Rehearsal(schema, (definition, final), indexers, self._by_type, searched, self._inference)
        self.mismatches: list[Difference] = []
        self.duplicates: list[NokvError] = []

    @property
    def is_needed(self) -> bool:
        """Whether only the records can show that the release fits."""
        versions = self.schema.versions
        infers = any(one.changes is None for to, one in versions.migrations.items() if to > self.definition.oldest)
        has_doubts = infers or (self._doubtful and not versions.has_declarations)
        return bool(has_doubts) and self.schema.fingerprint(self.definition) not in self.history.passed

    @property
    def is_new(self) -> bool:
        """Whether the release starts for the first time, or adds an index. An upgrade of NoKV makes no new release."""
        own, history = self.schema.stored_type, self.history
        has_run_with_0_5 = history.position(own) is None and any(
            not one.root and (one.version, one.fields.keys()) == (own.version, own.fields.keys())
            for one in history.types
            if not compatibility.obstacles(one, own, ())
        )
        return bool(self.added) or not (has_run_with_0_5 or self.schema.fingerprint(self.definition) in history.passed)

    @cached_property
    def _changed(self) -> list[tuple[str, str, bool]]:
        """The indexed values that a migration without `changes` changes, and an older program may still write: the
        index, a description, and whether the migration renames the value. REQUIRES: all records were added."""
        schema, definition, found = self.schema, self.definition, []
        if schema.versions.are_declared(definition.version) or not (self.is_new or self.rehearsal.older):
            return []
        for name, index in definition.indexes.items():
            if index.state == "dropping" or name in schema.replaced(definition):
                continue
            paths = schema.stored_paths(schema.index(definition, name, may_differ=True))
            for field, now in zip(index.used_fields, paths, strict=False):
                stored = self.annex.fields.get(field, StoredField())
                for old, new, is_renamed in self._inference.changed_values(stored.path or field, now):
                    if not stored.types or type_name(old) in stored.types:
                        text = f"would have {old!r:.40} where the migration gives {new!r:.40}"
                        found.append((name, text, is_renamed))
        return found

    def admit(self, *, is_strict: bool) -> None:
        """Raises the first refusal. Failed records and obstacles are logged, or with `is_strict` refused."""
        for error in (*self.refusals(), *(self.rehearsal.failures.values() if is_strict else ())):
            raise error
        found = self._obstacles() if self.is_new else {}
        if obstacles := [text for text, severity in found.items() if severity >= Severity.WARNING]:
            text = f"cannot serve this release beside the previous release: {'; '.join(obstacles)}"
            if is_strict and Severity.STOPS in found.values():
                raise TableError(text, table=self.schema.layout.name)
            log.warning("%s %s", subject(self.schema.layout.name), text)
        for to in sorted(self._inference.reconfigured):
            log.warning("the migration to version %d gives other results, because a variable has changed", to)
        for error in list(self.rehearsal.failures.values())[:1]:
            log.warning("%d records fail in this release, such as: %s", self.rehearsal.failed, error)

    def indexes_to_compare(self) -> set[str]:
        """The doubtful indexes whose entries the records have not proved. REQUIRES: all records were added."""
        return self._doubtful & self._by_type.union(one.name for one in self.rehearsal.tried)

    def add_differences(self, differences: Iterable[Difference]) -> None:
        """Note the wrong entries. A second entry of a record is only stale: a restore of 0.4 may have left it."""
        for one in differences:
            if one.kind == "missing" or (one.kind == "stale" and not self.definition.indexes[one.index].has_one_entry):
                self.mismatches.append(one)

    def refusals(self, *, beside_older: bool = True) -> list[NokvError]:
        """The reasons why the release would give wrong results."""
        table, is_newer = self.schema.layout.name, self.definition.version < self.schema.versions.newest
        found: list[NokvError] = self.rehearsal.moved.copy()
        if is_newer and self.rehearsal.older and self.rehearsal.unknown is None:
            found += [error for error in self.rehearsal.failures.values() if isinstance(error, RecordError)][:1]
        if is_newer and self.rehearsal.unknown:
            names = ", ".join(sorted(self.rehearsal.unknown))
            text = f"has stored fields that the record type lacks after the migrations ({names}): rename or remove them"
            found.append(TableError(f"{text} in a migration, by their stored names", table=table))
        for to in sorted(to for to in self._inference.edited if to <= self.rehearsal.highest):
            text = f"has run a migration to version {to} with other results: restore it, and add a new version"
            found.append(TableError(text, table=table, code="version"))
        used = self._doubtful if self.rehearsal.older else self._doubtful & self.schema.indexes.keys()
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

    def _obstacles(self) -> dict[str, Severity]:
        """Why the stored releases cannot run beside this release."""
        rehearsal, found = self.rehearsal, []
        for name, is_stored in rehearsal.renamed.items():
            if not is_stored and not any(name in one.fields for one in self.history.types):
                found.append(f"no record has the field {name!r} of a Rename, so the name may be mistyped")
        for name, text in {name: text for name, text, _ in self._changed}.items():
            found.append(f"the index {name!r} {text}, so each lookup in it reads all records until migrate()")
        found += [
            f"this release computes other entries for the index {name!r}, which it does not declare"
            for name in sorted({one.index for one in self.mismatches} - self.schema.indexes.keys())
        ]
        if count := rehearsal.unstable:
            found.append(f"a migration gives {count:,} records other values in each read, so they need migrate()")
        by_records = dict(rehearsal.obstacles.values()) | self._read_only
        return by_records | self._by_rules() | dict.fromkeys(found, Severity.STOPS)

    def _by_rules(self) -> dict[str, Severity]:
        """The obstacles of all stored releases that may still run. A program need not retire a release, so only the
        release that has called `create` last can stop this one."""
        stored, version = self.history.types, self.definition.version
        releases = [one for one in stored if one.state != "retired" and one.version >= version]
        if self.definition.created_ts and not any(one.version <= version for one in stored):
            releases.append(StoredType(version, {}))  # a release with NoKV 0.4
        found: dict[str, Severity] = {}
        earlier: dict[str, Severity] = {}
        for one in releases:
            obstacles = self._obstacles_with(one)
            if not one.fields or one is stored[self.history.latest]:
                found |= obstacles
            elif one.state == "restarted" or one is stored[-1]:
                found = {text: min(severity, Severity.WARNING) for text, severity in obstacles.items()} | found
            else:
                earlier |= obstacles
        return found | {f"{text} ({EARLIER})": Severity.RISK for text in earlier if text not in found}

    def _obstacles_with(self, other: StoredType) -> dict[str, Severity]:
        own = self.schema.stored_type
        if other.version > own.version:
            steps = [other.steps.get(to) for to in range(own.version + 1, other.version + 1)]
            return compatibility.obstacles(own, other, list(filter(None, steps))) if all(steps) else {}
        between = {to: step for to, step in own.steps.items() if to > other.version}
        indexes = list(self._index_changes(is_typed=bool(other.fields) or not self.history.types))
        found = compatibility.obstacles(other, own, list(between.values()), indexes)
        if any(step.changes is None for step in between.values()) and between.keys() <= self.rehearsal.paths.keys():
            # The records show only a part of what such a migration changes, so a field of only one type proves nothing.
            single = [self.schema.versions.name_now(other.version, path) for path in other.fields] ^ own.fields.keys()
            seen = [structs.replace(one, changes=(*self.rehearsal.paths[to], *single)) for to, one in between.items()]
            found = dict.fromkeys(compatibility.obstacles(other, own, seen), Severity.RISK) | found
        return found

    def _index_changes(self, *, is_typed: bool) -> Iterator[IndexChange]:
        schema, definition = self.schema, self.definition
        if definition.version < schema.versions.newest:
            for name in sorted(schema.searched(definition, History()) - schema.replaced(definition).keys()):
                yield IndexChange(name, has_changed_field=True)
        has_local = any(index.local for index in definition.indexes.values())
        for name in self.added:
            index = schema.indexes[name].definition
            fields = {field: schema.stored_field(field, each) for field, each in index.used_fields.items()}
            opaque = [one.path or field for field, one in fields.items() if not one.readable().read_as]
            yield IndexChange(
                name,
                is_first_local=index.local and not has_local,
                needs_function=index.needs_function,
                opaque_fields=tuple(opaque if is_typed and schema.stored_type.fields else ()),
            )

    def report(self) -> TablePlan:
        """The result for a program."""
        return TablePlan(
            self.schema.layout.name,
            records=self.rehearsal.records,
            to_convert=self.rehearsal.older,
            builds=tuple(self.added),
            waiting=tuple(name for name in self._missing if name not in self.added),
            failed=self.rehearsal.failed,
            failures={key: str(error) for key, error in self.rehearsal.failures.items()},
            refusals=tuple(map(str, self.refusals())),
            obstacles=tuple(self._obstacles()),
        )

    def recorded(self, history: History, definition: Definition, now_ts: int) -> tuple[History, Definition]:
        """The history with this release. The definition changes if running programs must read the history again."""
        schema = self.schema
        pinned = sorted({*history.pinned, *schema.changed_defaults(self.definition, self.annex)})
        names = {name for name, _, _ in self._changed}.union(history.searched.get(schema.versions.newest, ()))
        searched = history.searched | ({schema.versions.newest: sorted(names)} if names else {})
        if (pinned, searched) != (history.pinned, history.searched):
            definition = structs.replace(definition, created_ts=now_ts)
        passed, own = [] if self._inference.edited else history.passed, schema.fingerprint(definition)
        passed = passed if own in passed else [*passed, own][-RELEASES_MAX:]
        migrations = self._inference.recorded(history.migrations, definition.oldest)
        is_complete = history.is_complete or not self.definition.created_ts
        after = History(history.types, migrations, passed, pinned, searched, is_complete)
        return after.after_start(schema.stored_type), definition
