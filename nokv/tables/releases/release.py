"""Compares a release of a program with its stored table, and decides whether `create` must read the records.

A release is checked at its first start, unless `plan` has done that. A later start only compares the indexes for which
other code has started since, or whose code is not understood completely.
"""

from functools import cached_property
from typing import Any, Final

from nokv.tables.definition import Annex, Definition
from nokv.tables.errors import TableError
from nokv.tables.history import History, digest
from nokv.tables.indexers import Indexers
from nokv.tables.indexes import Indexer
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
        self.restored: Final = restored
        self.is_newer: Final = definition.version < schema.versions.newest
        self.added: Final = missing_indexes(schema, definition, annex, restored)
        """The indexes that `create` builds."""

        schema.check_functions(definition, history)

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
    def fingerprint(self) -> str:
        """A hash of the record type, the migrations and the indexes. It stands for the release in the history."""
        schema = self.schema
        return digest(schema.records.stored_type, schema.code_digest, sorted(schema.index_codes.items()))

    @property
    def is_new(self) -> bool:
        """Whether the release starts for the first time, or adds an index."""
        return bool(self.added) or self.fingerprint not in self.history.passed

    @property
    def has_new_declaration(self) -> bool:
        """Whether the release differs from all accepted ones in more than its code, or its version of Python."""
        own = self.schema.records.stored_type
        at = self.history.position(own)
        return bool(self.added) or at is None or self.history.types[at].steps != own.steps

    def plan_fingerprint(self, *, is_clean: bool) -> str:
        """Stands in `History.passed` for a plan without refusals. It lapses when any release with other code starts.

        A plan is clean if the records have shown no failure and no obstacle either.
        """
        history = self.history
        types = [(one.version, one.fields) for one in history.types]
        migrations = [one.code for one in history.migrations.values()]
        return digest(self.fingerprint, types, migrations, sorted(history.index_codes.items()), is_clean)

    def is_planned(self, *, is_strict: bool) -> bool:
        """Whether `plan` has done the check for this start."""
        return any(self.plan_fingerprint(is_clean=one) in self.history.passed for one in (True, is_strict))

    @cached_property
    def stale(self) -> set[str]:
        """The declared indexes into which other code may have written since this release has last started."""
        return {
            name
            for name, (own, is_understood) in self.schema.index_codes.items()
            if name in self.doubtful and not (is_understood and self.history.index_codes.get(name) == own)
        }

    @property
    def unfinished(self) -> set[str]:
        """The stale indexes that can be compared only after their builds."""
        return {name for name in self.stale if self.definition.indexes[name].state == "building"}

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
