"""Estimates what a user's migrations, validators and index functions do, where the program does not declare it.

Such code can change an indexed value, and lookups then miss records. So a table must know which fields the code
changes, and whether the code was edited since the last release of the program. This package reads bytecode and calls
migrations to find that out. It is an exception to the rule that NoKV does not inspect a user's functions, and exists
for two reasons:

- Programs for NoKV 0.5 have migrations without the argument `changes`, and these programs must keep their results. If
  all migrations of a program declare `changes`, no migration is inspected or called with made-up records.
- A validator cannot declare its changes, and a user may edit an index function without raising the index's `version`.
  So validators and index functions are inspected in every program, even if all its migrations declare `changes`.

What depends on this package
----------------------------
Every result is an estimate. Each item names the code that uses a result, and the effect of a wrong result.

- `Inferred.changed_indexes` (releases/trial.py) makes lookups read the records instead of an index until `migrate`. If
  an index is missing there, a lookup may miss records that an older program writes. If an index is listed needlessly,
  its lookups are slow and `create(require_compatible=True)` refuses the release. For an index in `renamed_values`,
  a plain `create` refuses the release too.
- `Inferred.edited` (releases/trial.py) refuses a release that has edited a migration which is already in use. If an
  edit is missed, the table mixes the results of the old and the new migration. To avoid wrong refusals, both the code
  and a result must differ. Results to which the migration has added a date or time are not compared, because that value
  may come from the clock.
- The `*_digest` functions (releases/release.py) tell `create` whether code has changed. A needless difference makes
  `create` read the records again. If an edit is missed, `create` does not compare the indexes with the records, and
  only the samples of _async/samples.py can still stop a program whose lookups miss records.
- `may_change` (records/field_types.py) decides whether a field can be indexed without running the validators. After a
  wrong False, programs may compute different entries for one record. After a wrong True, a program whose record type
  lacks the field cannot write.
- `check_repeatable` (records/codec.py) makes a read fail if a migration gives other values each time, such as a random
  id. If the check misses such a migration, the reads of one record differ until the record is written again.

If programs compute different entries, a unique index may also accept duplicates. `Table.check` finds wrong entries by
comparing them with the records. Dropping the index and creating it again repairs them.

Modules
-------
Other packages import only from this file.

code      summarises bytecode. Its docstring lists what to check for each new version of Python
made_up   calls migrations with made-up records. A side effect that code.py overlooks then happens with made-up values
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Final, NamedTuple

from msgspec import structs

from nokv.client.errors import CodecError
from nokv.tables.definition import Definition
from nokv.tables.history import History, MigrationIdentity, Step, StoredType, digest
from nokv.tables.inference import made_up
from nokv.tables.inference.code import instructions, validators
from nokv.tables.inference.code import may_change as may_change
from nokv.tables.records.unknown_fields import canonical
from nokv.tables.records.versions import Versions, renamed
from nokv.tables.values import type_name

RESULTS_MAX: Final = 256
EXAMPLES_MAX: Final = 4
EXAMPLE_BYTES_MAX: Final = 2048
"""Limits for the results and examples that are stored for each migration. They keep the history small."""
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.]+)?|datetime\([\d, ]+|\b[12](\d{3}){3,6}\b(\.\d+)?")
"""A date or a Unix time in the text of a document."""


class IndexedField(NamedTuple):
    """A field of a stored index, with its stored paths in the table's version and in the program."""

    index_name: str
    stored_path: str
    own_path: str
    types: tuple[str, ...]


class Inferred(NamedTuple):
    """What `Inference` has found out about the migrations of a release, including the `changes` they do not declare."""

    paths: Mapping[int, Set[str]]
    """For each migration that has converted a record, the fields that it has changed."""
    changed_indexes: dict[str, str]
    """The indexes in which an older program may write a value that a migration changes, each with an example."""
    renamed_values: dict[str, str]
    """The items of `changed_indexes` whose migration replaces one constant by another, such as "new" by "open"."""
    edited: set[int]
    reconfigured: set[int]
    """The versions whose migrations give other results than before.

    In `edited`, the code has changed. In `reconfigured`, only the values of variables have changed.
    """
    identities: dict[int, MigrationIdentity]
    """For each migration, the hashes of its code and results. The history stores them to detect later edits."""

    def steps_between(self, older: StoredType, own: StoredType) -> list[Step]:
        """The migrations from `older` to `own`.

        If a migration has no `changes`, the fields that changed in the stored records take their place, if known.
        """
        steps = {to: step for to, step in own.steps.items() if to > older.version}
        if all(step.changes is not None for step in steps.values()) or not steps.keys() <= self.paths.keys():
            return list(steps.values())
        older_paths = set(older.fields)
        for step in steps.values():
            older_paths = {renamed(path, step.renamed) for path in older_paths}
        # The stored records may not trigger every change that a migration can make. So also assume that it changes each
        # field that only one of the two record types has.
        single = older_paths ^ own.fields.keys()
        return [structs.replace(step, changes=(*self.paths[to], *single)) for to, step in steps.items()]


def needs_records(versions: Versions, oldest: int) -> bool:
    """Whether a migration above the version `oldest` has no `changes`, so that only the records show its effect."""
    return any(one.changes is None for to, one in versions.migrations.items() if to > oldest)


def migrations_digest(versions: Versions) -> str:
    """A hash of the migrations without `changes`."""
    return digest(_codes(versions))


def code_digest(versions: Versions, classes: Sequence[type], functions: object) -> str:
    """A hash of the migrations without `changes`, of the validators of the record's classes, and of index functions."""
    return digest(_codes(versions), _validator_codes(classes), instructions(functions, next(iter(classes), object)))


def index_digest(classes: Sequence[type], functions: Sequence[object]) -> str:
    """A hash of the functions of an index, or if it has none, of the validators that may change its fields."""
    if any(functions):
        return digest(instructions(functions, next(iter(classes), object)))
    return digest([code for code in _validator_codes(classes) if code])


def check_repeatable(versions: Versions, raw: bytes, body: bytes) -> None:
    """Raises CodecError if converting the stored record `raw` gives a different result each time.

    `body` is the result of the first conversion. Differences in dates and times are ignored.
    """
    if body != (second := versions.upgraded(raw)):
        texts = [_TIME.sub("", ascii(versions.format.decode(one))) for one in (body, second, versions.upgraded(raw))]
        if texts[0] != texts[1] != texts[2]:  # require two differences, because a clock may tick between two reads
            raise CodecError("its migration gives other values in each read: call migrate(), which stores them")


class Inference:
    """Observes the migrations without `changes` while they convert the stored records."""

    def __init__(self, versions: Versions, definition: Definition, history: History) -> None:
        self._versions = versions
        self._version = definition.version
        self._history = history
        logic = _codes(versions, with_variables=False)
        self._own = {to: MigrationIdentity(code, logic=logic[to]) for to, code in _codes(versions).items()}
        self._former = {to: one for to, one in history.migrations.items() if one.code != self._own.get(to, one).code}
        self._highest_key = dict.fromkeys(self._own, "g")
        """For each migration, the highest digest that a record may have to join the sample of results. Digests are
        hexadecimal, so the initial "g" sorts above all of them and admits every record."""
        self._body: bytes | None = None
        """A stored record in the table's version, which serves as the template for made-up records."""
        self._edited: Final[set[int]] = set()
        self._reconfigured: Final[set[int]] = set()
        for to, former in self._former.items():
            # Once a migration has converted all records, the program may replace it with a stub. So it does not count
            # as edited if it now fails or does nothing, or if only the values of its variables have changed.
            is_done = to <= definition.oldest
            if is_done and former.logic == logic[to]:
                continue
            for body, result in former.examples:
                if self._result(to, body) not in (result, None, is_done and self._hash(body)):
                    self._note_other_result(to)

    def add(self, to: int, body: bytes, converted: bytes) -> None:
        """Note that the migration to version `to` has turned the stored record `body` into `converted`."""
        self._body = body if to == self._version + 1 else self._body
        if (own := self._own.get(to)) is None:
            return
        form = self._versions.format
        former = self._former[to].results if to in self._former else {}
        if (key := digest(body)) > self._highest_key[to] and key not in former:
            return
        before, after = (len(_TIME.findall(ascii(form.decode(one)))) for one in (body, converted))
        if after > before or converted != self._versions.step(to, body):
            return
        result = own.results[key] = self._hash(converted)
        if former.get(key, result) != result:
            self._note_other_result(to)
        # Keep the records with the lowest hashes, which are an even sample of the whole table.
        if len(own.results) > 2 * RESULTS_MAX:
            for extra in sorted(own.results)[RESULTS_MAX:]:
                del own.results[extra]
            self._highest_key[to] = max(own.results)
        if len(own.examples) < EXAMPLES_MAX and len(own.results) < RESULTS_MAX and len(body) <= EXAMPLE_BYTES_MAX:
            outcome = self._result(to, example := form.encode(made_up.masked(form.decode(body))))
            if outcome and (example, outcome) not in own.examples and outcome == self._result(to, example):
                own.examples.append((example, outcome))

    def result(self, paths: Mapping[int, Set[str]], indexed: Iterable[IndexedField]) -> Inferred:
        """Return the findings. Call this after all records were passed to `add`.

        `paths` has the fields that each migration has changed in the records.
        """
        changed = {}
        exchanged = {}
        if not self._versions.are_declared(self._version):
            for field in indexed:
                for old, new, is_renamed in self._changed_values(field):
                    if not field.types or type_name(old) in field.types:
                        changed[field.index_name] = f"would have {old!r:.40} where the migration gives {new!r:.40}"
                        if is_renamed:
                            exchanged[field.index_name] = changed[field.index_name]
        identities = {
            to: structs.replace(own, results=dict(sorted(own.results.items())[:RESULTS_MAX]))
            for to, own in self._own.items()
            if own.results or to in self._edited
        }
        return Inferred(paths, changed, exchanged, self._edited, self._reconfigured, identities)

    def _changed_values(self, field: IndexedField) -> Iterator[tuple[object, object, bool]]:
        fields = self._history.types[-1].fields if self._history.types else {}
        sample = {path: {"str": "1", "int": 1, "float": 1.0}.get(one.types[-1]) for path, one in fields.items()}
        body = self._body or self._versions.format.encode(sample)
        return made_up.changed_values(self._versions, self._version, body, field.stored_path, field.own_path)

    def _note_other_result(self, to: int) -> None:
        (self._reconfigured if self._former[to].logic == self._own[to].logic else self._edited).add(to)

    def _result(self, to: int, body: bytes) -> str | None:
        converted = made_up.converted(self._versions, to, body)
        return None if converted is None else self._hash(converted)

    def _hash(self, body: bytes) -> str:
        return digest(canonical(self._versions.format.decode(body)))


def _validator_codes(classes: Sequence[type]) -> list[object]:
    return [instructions(validators(kind), kind) for kind in classes]


def _codes(versions: Versions, *, with_variables: bool = True) -> dict[int, str]:
    """A hash of the code of each upgrade without `changes`."""
    undeclared = {to: one.upgrade for to, one in versions.migrations.items() if one.changes is None}
    return {to: digest(instructions(one, with_variables=with_variables)) for to, one in undeclared.items()}
