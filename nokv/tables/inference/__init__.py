"""Tells whether a program's migrations, validators and index functions have changed, and which fields they may change.

Such code can change an indexed value, and lookups then miss records. A validator cannot declare its changes, and a user
may edit an index function without raising the index's `version`. So this package reads bytecode, as an exception to the
rule that NoKV does not inspect a user's functions. It calls them only with stored records.

- `index_code` and `code_digest` (releases/release.py) tell `create` whether to read the records. Code that is not
  understood completely is compared at every start.
- `function_code` refuses an index function that was edited under the same `version` and `revision`.
- `validator_digests` (releases/validators.py) does the same for the validators that may change an indexed field.
- `read_fields` (schema.py) tells whether a migration or a validator can change the input of an index function.
- `may_vary` (releases/old_values.py) finds a `default_factory` that gives an old record no lasting value.
- `may_change` (records/field_types.py) decides whether a field can be indexed without running the validators. In doubt
  it cannot, and a program whose record type lacks the field cannot write.
- `Inferred.edited` (releases/trial.py) refuses a release that has edited a migration whose records exist. The table
  would mix the results of both. An edit of a migration with `changes` counts only if it changes a result.
- `check_repeatable` (records/codec.py) makes a read fail if a migration gives other values each time, such as a random
  id.

Other packages import only from this file.
"""

import re
import sys
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Final, NamedTuple

from msgspec import structs

from nokv.client.errors import CodecError
from nokv.tables.definition import Definition
from nokv.tables.history import History, MigrationIdentity, Step, StoredType, digest
from nokv.tables.inference.code import Summary, is_of_library, summary, validators
from nokv.tables.inference.code import may_change as may_change
from nokv.tables.inference.code import may_vary as may_vary
from nokv.tables.inference.field_validators import validator_digests as validator_digests
from nokv.tables.records.stored_types import Description
from nokv.tables.records.unknown_fields import canonical
from nokv.tables.records.versions import Migration, Versions, renamed

RESULTS_MAX: Final = 256
"""The most results that are stored for each migration. The limit keeps the history small."""
COMPILER: Final = "{}.{}.{}-O{}:".format(*sys.version_info[:3], sys.flags.optimize)
"""Begins `MigrationIdentity.logic`. Another version of Python may compile the same source to other bytecode."""
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.]+)?|datetime\([\d, ]+|\b[12](\d{3}){3,6}\b(\.\d+)?")
"""A date or a Unix time in the text of a document."""


class IndexCode(NamedTuple):
    """The code that computes the values of an index."""

    digest: str
    is_understood: bool
    """Whether an equal `digest` shows that the code is unchanged."""


class FunctionCode(NamedTuple):
    """The program's own code in the functions of an index. Two digests are comparable only under the same label."""

    label: str
    digest: str


class Inferred(NamedTuple):
    """What `Inference` has found out about the migrations of a release, including the `changes` they do not declare."""

    paths: Mapping[int, Set[str]]
    """For each migration that has converted a record, the fields that it has changed."""
    edited: set[int]
    """The versions whose migrations have other code, or give a stored record another result."""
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


def code_digest(versions: Versions, record: Description) -> str:
    """A hash of the migrations with their variables, and of the validators of the record type."""
    logic = list(map(_logic, versions.migrations.values()))
    codes = {to: _code(one) for to, one in versions.migrations.items()}
    return digest(codes, logic, [one.lines for one in _validator_summaries(record)])


def index_code(record: Description, functions: Sequence[object], fields: Set[str] | None) -> IndexCode:
    """The code of an index: its functions, and the validators of `fields`. None stands for all fields."""
    own = summary(functions, list(record.classes))
    summaries = [one for one in (own, *_validator_summaries(record, fields)) if one.lines]
    return IndexCode(digest([one.lines for one in summaries]), all(one.is_complete for one in summaries))


def function_code(record: Description, functions: Sequence[object], version: int, revision: int) -> FunctionCode:
    """Identify the functions of an index, without the installed packages and the values of variables."""
    lines = summary(functions, list(record.classes), with_variables=False).lines
    return FunctionCode(f"{COMPILER}{version}.{revision}", digest(lines))


def read_fields(record: Description, functions: Sequence[object], paths: Iterable[str]) -> list[str]:
    """The fields among `paths` that functions may read: those that they name, also in a spelling such as `userId`."""
    lines, is_complete = summary(functions, list(record.classes), with_sources=True)
    names = {"*", *(name.replace("_", "").lower() for _, text in lines for name in text.split("."))}
    return [path for path in paths if not is_complete or path.partition(".")[0].replace("_", "").lower() in names]


def check_repeatable(versions: Versions, raw: bytes, body: bytes) -> None:
    """Raises CodecError if converting the stored record `raw` gives a different result each time.

    `body` is the result of the first conversion. Differences in dates and times are ignored.
    """
    if body != (second := versions.upgraded(raw)):
        texts = [_TIME.sub("", ascii(versions.format.decode(one))) for one in (body, second, versions.upgraded(raw))]
        if texts[0] != texts[1] != texts[2]:  # require two differences, because a clock may tick between two reads
            raise CodecError("its migration gives other values in each read: call migrate(), which stores them")


class Inference:
    """Observes the migrations while they convert the stored records."""

    def __init__(self, versions: Versions, definition: Definition, history: History) -> None:
        self._versions = versions
        self._own = {
            to: MigrationIdentity(_code(migration), logic=_logic(migration))
            for to, migration in versions.migrations.items()
            if _is_guarded(to, versions, definition, history)
        }
        self._stored = history.migrations
        self._planned = history.planned
        self._former = {to: one for to, one in history.migrations.items() if one.code != self._own.get(to, one).code}
        self._highest_key = dict.fromkeys(self._own, "g")
        """For each migration, the highest digest that a record may have to join the sample of results. Digests are
        hexadecimal, so the initial "g" sorts above all of them and admits every record."""
        # The code of another compiler cannot be compared. `add` then finds an edit by the results for stored records.
        self._edited: Final = {
            to
            for to, former in self._former.items()
            if versions.migrations[to].changes is None
            and former.logic.startswith(COMPILER)
            and former.logic != self._own[to].logic
        }

    def add(self, to: int, body: bytes, converted: bytes) -> None:
        """Note that the migration to version `to` has turned the stored record `body` into `converted`."""
        if (own := self._own.get(to)) is None:
            return
        former = self._former[to].results if to in self._former else {}
        if (key := digest(body)) > self._highest_key[to] and key not in former:
            return
        times = self._count_times(converted)
        if (times and times > self._count_times(body)) or converted != self._versions.step(to, body):
            return
        result = own.results[key] = self._hash(converted)
        if former.get(key, result) != result:
            self._edited.add(to)
        # Keep the records with the lowest hashes, which are an even sample of the whole table.
        if len(own.results) > 2 * RESULTS_MAX:
            for extra in sorted(own.results)[RESULTS_MAX:]:
                del own.results[extra]
            self._highest_key[to] = max(own.results)

    def result(self, paths: Mapping[int, Set[str]]) -> Inferred:
        """Return the findings. Call this after all records were passed to `add`.

        `paths` has the fields that each migration has changed in the records.
        """
        identities = {}
        for to, own in self._own.items():
            stored = self._stored.get(to)
            planned = self._planned.get(to)
            if not own.results and planned is not None and planned.code == own.code:
                identities[to] = planned
            elif own.results or stored is None or stored.logic != own.logic:
                identities[to] = structs.replace(own, results=dict(sorted(own.results.items())[:RESULTS_MAX]))
        return Inferred(paths, self._edited, identities)

    def _count_times(self, body: bytes) -> int:
        return len(_TIME.findall(ascii(self._versions.format.decode(body))))

    def _hash(self, body: bytes) -> str:
        return digest(canonical(self._versions.format.decode(body)))


def _is_guarded(to: int, versions: Versions, definition: Definition, history: History) -> bool:
    """Whether an edit of the migration to version `to` matters.

    A complete migration may be replaced by `Migration()`. One that was complete at its first start has never run.
    """
    if to > definition.oldest:
        return True
    return to in history.migrations and versions.migrations[to].upgrade is not None


def _validator_summaries(record: Description, fields: Set[str] | None = None) -> list[Summary]:
    classes = list(record.classes)
    found = [summary(validators(kind, fields), [kind, *classes]) for kind in classes]
    in_classes = [one for kind in classes for one in validators(kind)]
    others = [one for one in record.functions if not is_of_library(one) and one not in in_classes]
    in_annotations = summary(others, classes)
    return [*found, in_annotations] if in_annotations.lines else found


def _code(migration: Migration) -> str:
    """A hash of the code and the variables of an upgrade."""
    lines, is_complete = summary([migration.upgrade])
    return digest(lines if is_complete else _logic(migration))


def _logic(migration: Migration) -> str:
    if migration.renamed is not None:
        return COMPILER + digest(sorted(migration.renamed.items()))
    return COMPILER + digest(summary([migration.upgrade], with_variables=False).lines)
