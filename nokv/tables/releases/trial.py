"""Judges what was found out about a release, and adds the release to the history of its table.

The package documentation has the table of refusals, failures and obstacles.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from msgspec import structs

from nokv.client.errors import NokvError
from nokv.tables.definition import Definition
from nokv.tables.errors import RecordError, TableError, log, subject
from nokv.tables.history import RELEASES_MAX, History, StoredType
from nokv.tables.inference import Inferred
from nokv.tables.records.field_types import lacks
from nokv.tables.records.versions import overlaps
from nokv.tables.releases import compatibility
from nokv.tables.releases.compatibility import IndexChange, Severity
from nokv.tables.releases.dry_run import DryRun
from nokv.tables.releases.release import Release
from nokv.tables.releases.validators import edited_validators, recorded_validators
from nokv.tables.results import Difference, TablePlan

EARLIER: Final = "beside an earlier release; call retire_other_releases() if it runs no longer"


@dataclass(frozen=True)
class Trial[R]:
    """The findings about a release."""

    release: Release[R]
    dry_run: DryRun[R]
    inferred: Inferred
    mismatches: dict[str, Difference]
    """The first wrong entry of each index."""
    duplicates: list[NokvError]
    is_partial: bool = False
    """Whether the user may read only some of the records."""

    @property
    def migrated_indexes(self) -> set[str]:
        """The stored indexes whose values a pending migration may change."""
        return self.release.searched | self.release.possibly_migrated

    def admit(self, *, is_strict: bool) -> None:
        """Decide whether `create` may continue.

        Failed records and obstacles are logged. With `is_strict`, a failed record or an obstacle of the severity STOPS
        raises an error.
        """
        failures = list(self.dry_run.failures.values())
        if refusals := self._refusals():
            raise refusals[0]
        if failures and is_strict:
            failures[0].args = (f"{failures[0]}; repair the record, or start without require_compatible=True",)
            raise failures[0]
        found = self._obstacles(by_rules=self.release.has_new_declaration) if self.release.is_new else {}
        if obstacles := [text for text, severity in found.items() if severity >= Severity.WARNING]:
            text = f"cannot serve this release beside the previous release: {'; '.join(obstacles)}"
            if is_strict and Severity.STOPS in found.values():
                raise TableError(text, table=self._table)
            log.warning("%s %s", subject(self._table), text)
        definition = self.release.definition
        is_undeclared = not self.release.schema.versions.are_declared(definition.oldest)
        if is_undeclared and definition.indexes and self.release.is_new:
            text = "%s has a migration without `changes`, so each lookup in an index reads the records until migrate()"
            log.warning(text, subject(self._table))
        if failures:
            log.warning("%d records fail in this release, such as: %s", self.dry_run.failed, failures[0])

    def admit_migration(self) -> None:
        """Raise an error if `migrate` must not run.

        Faulty records and index entries prevent only the start of a migration. An interrupted migration may resume,
        because the conversion itself reports faulty records and corrects wrong entries.
        """
        errors = self._wrong_values()
        if self.release.is_newer:
            errors = [*self.dry_run.failures.values(), *errors, *self.wrong_indexes(), *self.duplicates]
        errors += self._edited_validators()
        if errors:
            raise errors[0]

    def report(self) -> TablePlan:
        """The result of `plan`."""
        return TablePlan(
            self._table,
            records=self.dry_run.records,
            to_convert=self.dry_run.older,
            builds=tuple(self.release.added),
            waiting=self.release.waiting,
            failed=self.dry_run.failed,
            failures={key: str(error) for key, error in self.dry_run.failures.items()},
            refusals=tuple(map(str, self._refusals())),
            obstacles=tuple(self._obstacles(by_rules=True)),
        )

    def planned(self, history: History) -> History:
        """The history with the pass of a plan. The release itself is not added."""
        if self._refusals() or self.is_partial or self.release.unfinished:
            return history
        is_clean = not self.dry_run.failed and not any(self._by_records())
        history = structs.replace(history, planned=self.inferred.identities)
        return _with_pass(history, self.release.plan_fingerprint(is_clean=is_clean))

    def recorded(self, history: History, definition: Definition, now_ts: int) -> tuple[History, Definition]:
        """Return the history with this release added, and the definition to store with it.

        Running programs cache the history until the definition changes. So if they need the new findings, the
        definition gets a new `created_ts`.
        """
        release = self.release
        schema = release.schema
        changed = sorted(release.possibly_migrated)
        searched = {schema.versions.newest: changed} if changed else {}
        waiting = [name for name in release.waiting if schema.indexes[name].definition.unique]
        after = history.with_findings_of(History(pinned=list(release.changed_defaults), searched=searched))
        after = after.after_start(schema.records.stored_type)
        if (after.pinned, after.searched, after.disputed()) != (history.pinned, history.searched, history.disputed()):
            definition = structs.replace(definition, created_ts=now_ts)

        unenforced = sorted({*history.unenforced, *waiting} - definition.indexes.keys())
        plans = {release.plan_fingerprint(is_clean=one) for one in (True, False)}
        passed = [] if self.inferred.edited else [one for one in history.passed if one not in plans]
        after = structs.replace(after, unenforced=unenforced, passed=passed)
        if not self.is_partial and not self.wrong_indexes():
            after = self._with_codes(_with_pass(after, release.fingerprint), definition)
        return after.with_identities(self.inferred.identities, definition.oldest), definition

    def _with_codes(self, history: History, definition: Definition) -> History:
        """Add the hashes of this release's indexes to the history, and remove those of dropped indexes."""
        release = self.release
        codes = {name: one for name, one in history.index_codes.items() if name in definition.maintained}
        functions = {name: one for name, one in history.functions.items() if name in definition.maintained}
        mixed = definition.maintained.keys() & history.mixed
        for name in sorted((release.schema.indexes.keys() & definition.maintained.keys()) - release.unfinished):
            code = release.schema.index_codes[name].digest
            if name in release.doubtful and codes.get(name, code) != code:
                mixed.add(name)
            codes[name] = code
            if own := release.schema.function_codes.get(name):
                known = functions.get(name, {})
                functions[name] = dict(list((known | {own.label: own.digest}).items())[-RELEASES_MAX:])
        validators = recorded_validators(release.schema, definition, history)
        return structs.replace(
            history, index_codes=codes, functions=functions, validators=validators, mixed=sorted(mixed)
        )

    @property
    def _table(self) -> str:
        return self.release.schema.layout.name

    # ---- refusals ---------------------------------------------------------------------------------------------------

    def wrong_indexes(self) -> list[NokvError]:
        """An error for each index whose stored entries differ from the entries that this release computes.

        An index that the release does not declare counts only if the release has records to convert.
        """
        errors: list[NokvError] = []
        for name, first in self.mismatches.items():
            if self.dry_run.older or name in self.release.schema.indexes:
                text = (
                    f"disagrees with this program about the record {first.key!r} under the value {first.detail}, "
                    "because a migration, default or function has changed it: drop the index, or add a reversible "
                    "migration and declare the index under a new name"
                )
                errors.append(TableError(text, table=self._table, index=name))
        return errors

    def _wrong_values(self) -> list[NokvError]:
        dry_run = self.dry_run
        errors = [*dry_run.wrong.values(), *filter(None, [dry_run.changed_value])]
        fails_for_all = dry_run.older and dry_run.unknown is None
        if self.release.is_newer and fails_for_all:
            errors += [error for error in dry_run.failures.values() if isinstance(error, RecordError)][:1]
        if self.release.is_newer and (names := ", ".join(self._unconverted_fields())):
            text = f"has stored fields that the record type lacks after the migrations ({names}): rename or remove them"
            errors.append(TableError(f"{text} in a migration, by their stored names", table=self._table))
        for to in sorted(self.inferred.edited):
            if to <= dry_run.highest:
                remedy = "restore it, and add a new version"
                if self.release.schema.versions.steps[to].changes is None:
                    remedy += ". If the edit keeps its results, declare its `changes`"
                text = f"has run a migration to version {to} with other code or variables: {remedy}"
                errors.append(TableError(text, table=self._table, code="version"))
        return errors

    def _unconverted_fields(self) -> list[str]:
        """The fields that all converted records have and the record type lacks, as after a mistyped `Rename`.

        A field does not count if the previous release had already removed it, and no migration writes it.
        """
        versions = self.release.schema.versions
        unknown = sorted(self.dry_run.unknown or ())
        older = [one for one in self.release.history.types if one.version < versions.newest]
        if not older or not older[-1].fields:
            return unknown

        previous = [versions.name_now(older[-1].version, path) for path in older[-1].fields]
        written = [versions.name_now(to, path) or "*" for to, paths in self.dry_run.paths.items() for path in paths]
        return [path for path in unknown if overlaps(path, written) or any(fnmatchcase(path, one) for one in previous)]

    def _refusals(self) -> list[NokvError]:
        return [
            *self._wrong_values(),
            *filter(None, [self.dry_run.random_value]),
            *self.wrong_indexes(),
            *self.duplicates,
            *self._edited_validators(),
        ]

    def _edited_validators(self) -> list[TableError]:
        release = self.release
        return edited_validators(release.schema, release.definition, release.history, release.added)

    # ---- obstacles --------------------------------------------------------------------------------------------------

    def _obstacles(self, *, by_rules: bool) -> dict[str, Severity]:
        found = {}
        for error in self.release.write_errors:
            found[f"this release cannot write, because {error}"] = Severity.RISK
        if by_rules:
            found |= dict.fromkeys(self._failing_writes(), Severity.WARNING) | self._by_rules()
        return found | dict.fromkeys(self._by_records(), Severity.STOPS)

    def _failing_writes(self) -> Iterator[str]:
        """The reasons why this release can store only some of its new records."""
        schema = self.release.schema
        definition = self.release.definition
        if schema.versions.is_reversible(definition.version):
            for path in schema.records.stored_type.fields:
                if schema.reuses_name(path, definition.version):
                    yield f"writes fail until migrate(), because the new field {path!r} has the name of a renamed field"

        for name, stored in definition.maintained.items():
            index = schema.in_own_names(stored, definition)
            if not index.unique or index.needs_function or index.where:
                continue
            may_repeat = any(None in self.release.annex.field(field).defaults.values() for field in stored.fields)
            if not may_repeat and all(lacks(schema.record_type, field, index.each) for field in index.fields):
                yield f"inserts fail, because this release lacks the fields of the unique index {name!r}: drop it first"

    def _by_records(self) -> Iterator[str]:
        if error := self.dry_run.failed_downgrade:
            yield f"writes fail until migrate(): {error}"
        for name, is_stored in self.dry_run.renamed.items():
            if not is_stored and not any(name in one.fields for one in self.release.history.types):
                yield f"no record has the field {name!r} of a Rename, so the name may be mistyped"
        for name in sorted(self.mismatches.keys() - self.release.schema.indexes.keys()):
            yield f"this release computes other entries for the index {name!r}, which it does not declare"
        if count := self.dry_run.unstable:
            yield f"a migration gives {count:,} records other values in each read, so they need migrate()"

    def _by_rules(self) -> dict[str, Severity]:
        """The obstacles of all stored releases that may still run.

        Programs need not retire their old releases, so most stored releases have probably ended. Therefore an obstacle
        keeps the severity STOPS only if it concerns the release that has called `create` last, or a release whose
        fields are unknown.
        """
        history = self.release.history
        if not self.release.definition.created_ts:
            return {}
        found: dict[str, Severity] = {}
        earlier: dict[str, Severity] = {}
        for other in history.running(self.release.definition.version):
            obstacles = self._obstacles_with(other)
            if not other.fields or other is history.types[history.latest]:
                found |= obstacles
            elif other.state == "restarted" or other is history.types[-1]:
                found = {text: min(severity, Severity.WARNING) for text, severity in obstacles.items()} | found
            else:
                earlier |= obstacles
        return found | {f"{text} ({EARLIER})": Severity.RISK for text in earlier if text not in found}

    def _obstacles_with(self, other: StoredType) -> dict[str, Severity]:
        own = self.release.schema.records.stored_type
        if other.version > own.version:
            steps = [other.steps.get(to) for to in range(own.version + 1, other.version + 1)]
            return compatibility.obstacles(own, other, list(filter(None, steps))) if all(steps) else {}
        between = [step for to, step in own.steps.items() if to > other.version]
        indexes = list(self._index_changes(is_typed=bool(other.fields) or not self.release.history.types))
        risks = compatibility.obstacles(other, own, self.inferred.steps_between(other, own))
        return dict.fromkeys(risks, Severity.RISK) | compatibility.obstacles(other, own, between, indexes)

    def _index_changes(self, *, is_typed: bool) -> Iterator[IndexChange]:
        schema = self.release.schema
        definition = self.release.definition
        if self.release.is_newer:
            for name in sorted(schema.searched(definition, History()) - schema.replaced(definition).keys()):
                yield IndexChange(name, has_changed_field=True)
        for name in self.release.added:
            index = schema.indexes[name].definition
            fields = {field: schema.stored_field(field, each) for field, each in index.used_fields.items()}
            opaque = [one.path or field for field, one in fields.items() if not one.readable().read_as]
            yield IndexChange(
                name,
                needs_function=index.needs_function,
                opaque_fields=tuple(opaque if is_typed and schema.records.stored_type.fields else ()),
            )


def _with_pass(history: History, fingerprint: str) -> History:
    return structs.replace(history, passed=list(dict.fromkeys([*history.passed, fingerprint]))[-2 * RELEASES_MAX :])
