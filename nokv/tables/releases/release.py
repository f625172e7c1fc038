"""Compares a release of a program with its stored table, and decides what `create` must read before the release starts.

`create` reads records at the first start of a release, in these cases:

    a pending migration has no `changes`        it tries the release on all records
    an index is doubtful, and no declared       it compares that index with all records
      migration has records left to convert
    the code or a default of a doubtful index   it compares that index with the unconverted records, because it never
      has changed beside such a migration       calls a declared migration. The differences become suspects

The history remembers the fingerprints of the releases that have passed. An index is compared again if a release with
other code for this index has started since then, unless their validators trust each other (`History.trusts`). An index
whose code is not understood completely is compared at every start.
"""

from functools import cached_property
from typing import Any, Final

from nokv.tables import inference
from nokv.tables.definition import Annex, Definition
from nokv.tables.errors import TableError
from nokv.tables.history import History, digest
from nokv.tables.indexers import Indexers
from nokv.tables.indexes import Indexer
from nokv.tables.releases import compatibility
from nokv.tables.releases.declaration import missing_indexes, raised, with_indexes
from nokv.tables.schema import Schema


class Release[R]:
    """A release of a program, together with one stored state of its table.

    `restored` names the dropped indexes to add again. The constructor raises TableError or UsageError if the
    declaration does not fit the table.
    """

    def __init__(
        self, schema: Schema[Any, R], definition: Definition, annex: Annex, history: History, restored: set[str]
    ) -> None:
        self.schema: Final = schema
        self.definition: Final = definition
        self.annex: Final = annex
        self.history: Final = history
        self.is_newer: Final = definition.version < schema.versions.newest
        self.added: Final = missing_indexes(schema, definition, annex, restored)
        """The indexes that `create` builds."""

        indexers = Indexers(schema, definition, annex)
        self.doubtful: Final = indexers.doubtful(history)
        self.doubtful_by_type: Final = indexers.doubtful_by_type()
        self.changed_defaults: Final = set(indexers.changed_defaults())
        self.searched: Final = schema.searched(definition, history)

        after = raised(schema, definition, annex)
        missing = missing_indexes(schema, *after, restored)
        final, final_annex = with_indexes(schema, *after, missing, "building")
        self.waiting: Final = tuple(name for name in missing if name not in self.added)
        """The indexes that `migrate` builds."""
        self.final: Final = final
        """The definition after `migrate`."""
        self.final_indexers: Final[list[Indexer[R]]] = []
        self.write_errors: Final[list[TableError]] = []
        """Why the release cannot write. These errors do not refuse the release, because it may only want to read."""
        for name in final.maintained:
            try:
                self.final_indexers.append(Indexers(schema, final, final_annex).of(name))
            except TableError as error:
                self.write_errors.append(error)

    @cached_property
    def is_new(self) -> bool:
        """Whether the release starts for the first time, or adds an index.

        A program that has only upgraded NoKV does not count as new.
        """
        if self.added:
            return True
        own = self.schema.records.stored_type
        former = self.history.before_upgrade(own)
        if former and self.history.position(own) is None and not compatibility.obstacles(former, own, ()):
            return False
        return not self._has_started

    @property
    def needs_dry_run(self) -> bool:
        """Whether `create` tries the release on all records.

        If the migrations declare `changes`, `create` trusts them, and the user can call `plan` to try the records.
        """
        has_doubts = bool(self.doubtful) and not self.schema.versions.has_declarations
        return (self._needs_inference or has_doubts) and not self._has_started

    @property
    def may_convert(self) -> bool:
        """Whether `create` may run the migrations in memory, to compare older records with the indexes."""
        return self._needs_inference or self.schema.versions.only_rename(self.definition.oldest)

    @property
    def to_compare(self) -> set[str]:
        """The indexes that `create` compares with the records if it needs no dry run."""
        return self.unproved if self.may_convert else self.changed_indexes

    @cached_property
    def unproved(self) -> set[str]:
        """The declared indexes that may have other entries than this release computes."""
        names = self.doubtful & self.schema.indexes.keys()
        if names and self.code_fingerprint(self.definition) in self.history.passed:
            return self.changed_indexes
        return names

    @cached_property
    def changed_indexes(self) -> set[str]:
        """The doubtful indexes that this release may compute in another way than the previous release."""
        names = set() if self._has_started else self.changed_defaults.copy()
        for name in self.doubtful & self.schema.index_codes.keys():
            # No hash is stored if the index had plain fields, or if a client of 0.6 has written the history. A missing
            # or trusted hash counts as a change only at the first start of the release.
            stored = self.history.index_codes.get(name)
            own, is_understood = self.schema.index_codes[name]
            is_trusted = self._has_started and (stored is None or self.history.trusts(name, own))
            if not is_understood or (stored != own and not is_trusted):
                names.add(name)
        return names & self.doubtful & self.schema.indexes.keys()

    def may_have_run_with(self, name: str) -> bool:
        """Whether this release may already have used an index with a client of 0.6, which stored no hash of the index's
        code. An upgrade of NoKV must not stop such a program."""
        return self._has_started and name in self.schema.index_codes and name not in self.history.index_codes

    def fingerprint(self, definition: Definition) -> str:
        """A hash that identifies the release in `History.passed`.

        If a migration declares `changes`, the hash leaves out the code of validators and index functions.
        """
        if self.schema.versions.has_declarations:
            return self._fingerprint(self.schema.migrations_digest, definition)
        return self.code_fingerprint(definition)

    def code_fingerprint(self, definition: Definition) -> str:
        """A hash of everything that the comparison of the indexes depends on, except the records."""
        return self._fingerprint(self.schema.code_digest, definition)

    @property
    def possibly_migrated(self) -> set[str]:
        """The indexes on fields in which an older program may still write a value that a migration changes.

        These are all of them if a pending migration has no `changes`. `migrate` cannot correct an index with a
        function, so such an index stays doubtful.
        """
        if self.schema.versions.are_declared(self.definition.oldest):
            return set()
        names = {name for name, index in self.definition.maintained.items() if not index.needs_function}
        return names - self.schema.replaced(self.definition).keys()

    @property
    def _has_started(self) -> bool:
        return self.fingerprint(self.definition) in self.history.passed

    @property
    def _needs_inference(self) -> bool:
        return inference.needs_records(self.schema.versions, self.definition.oldest)

    def _fingerprint(self, code: str, definition: Definition) -> str:
        schema = self.schema
        program = digest(schema.records.stored_type, code)
        return digest(program, definition.created_ts, sorted(schema.indexes), sorted(schema.replaced(definition)))
