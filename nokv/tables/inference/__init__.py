"""Derives from the code of a program what the program does not declare. It exists so that programs of 0.5 keep their
results, and it gets no further features. Other modules import only this one.

- A migration with `changes` never reaches this package.
- A migration counts as edited only if both its code and its results differ. Results to which it adds a time are not
  compared, because they may come from the clock.

code      a summary of the bytecode of functions
made_up   calls of migrations with made-up records
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec import structs

from nokv.client.errors import CodecError
from nokv.tables.definition import Definition
from nokv.tables.history import RELEASES_MAX, History, MigrationIdentity, digest
from nokv.tables.inference import made_up
from nokv.tables.inference.code import instructions, validators
from nokv.tables.inference.code import may_change as may_change
from nokv.tables.records.unknown_fields import canonical
from nokv.tables.records.versions import Versions

RESULTS_MAX: Final = 256
EXAMPLES_MAX: Final = 4
EXAMPLE_BYTES_MAX: Final = 2048
"""Limits that keep the history small: the results and examples of each migration."""
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.]+)?|datetime\([\d, ]+|\b[12](\d{3}){3,6}\b(\.\d+)?")
"""A date or a Unix time in the text of a document."""


def code_digest(versions: Versions, classes: Sequence[type], functions: object) -> str:
    """A hash of a program's migrations, and unless it has declarations, of its validators and index functions."""
    if versions.has_declarations:
        return digest(_codes(versions))
    parts = [instructions(validators(kind), kind) for kind in classes]
    return digest(_codes(versions), parts, instructions(functions, next(iter(classes), object)))


def check_repeatable(versions: Versions, raw: bytes, body: bytes) -> None:
    """Raises CodecError if the migrations give a record other values than `body` each time, apart from times."""
    if body != (second := versions.upgraded(raw)):
        texts = [_TIME.sub("", ascii(versions.format.decode(one))) for one in (body, second, versions.upgraded(raw))]
        if texts[0] != texts[1] != texts[2]:  # one difference may be the tick of a clock
            raise CodecError("its migration gives other values in each read: call migrate(), which stores them")


class Inference:
    """What one trial finds out about the migrations without `changes`."""

    def __init__(self, versions: Versions, definition: Definition, history: History) -> None:
        self._versions, self._version, self._history = versions, definition.version, history
        logic = _codes(versions, with_variables=False)
        self._own = {to: MigrationIdentity(code, logic=logic[to]) for to, code in _codes(versions).items()}
        self._former = {to: one for to, one in history.migrations.items() if one.code != self._own.get(to, one).code}
        self._highest_key = dict.fromkeys(self._own, "g")
        self._body: bytes | None = None
        """A record of the table's version."""
        self.edited: Final[set[int]] = set()
        self.reconfigured: Final[set[int]] = set()
        """The versions whose migrations give other results than before: with other code, or with other variables."""
        for to, former in self._former.items():
            is_done = to <= definition.oldest  # such a migration may fail, do nothing, or see other variables
            for body, result in () if is_done and former.logic == logic[to] else former.examples:
                if self._result(to, body) not in (result, None, is_done and self._hash(body)):
                    self._note_other_result(to)

    def add(self, to: int, body: bytes, converted: bytes) -> None:
        """Add a stored record before and after the migration to a version."""
        self._body = body if to == self._version + 1 else self._body
        if (own := self._own.get(to)) is None:
            return
        form, former = self._versions.format, self._former[to].results if to in self._former else {}
        if (key := digest(body)) > self._highest_key[to] and key not in former:
            return
        before, after = (len(_TIME.findall(ascii(form.decode(one)))) for one in (body, converted))
        if after > before or converted != self._versions.step(to, body):
            return
        result = own.results[key] = self._hash(converted)
        if former.get(key, result) != result:
            self._note_other_result(to)
        if len(own.results) > 2 * RESULTS_MAX:  # the lowest hashes are spread over the whole table
            for extra in sorted(own.results)[RESULTS_MAX:]:
                del own.results[extra]
            self._highest_key[to] = max(own.results)
        if len(own.examples) < EXAMPLES_MAX and len(own.results) < RESULTS_MAX and len(body) <= EXAMPLE_BYTES_MAX:
            outcome = self._result(to, example := form.encode(made_up.masked(form.decode(body))))
            if outcome and (example, outcome) not in own.examples and outcome == self._result(to, example):
                own.examples.append((example, outcome))

    def changed_values(self, field: str, now: str) -> Iterator[tuple[object, object, bool]]:
        """See `made_up.changed_values`. REQUIRES: all records were added."""
        fields = self._history.types[-1].fields if self._history.types else {}
        sample = {path: {"str": "1", "int": 1, "float": 1.0}.get(one.types[-1]) for path, one in fields.items()}
        body = self._body or self._versions.format.encode(sample)
        return made_up.changed_values(self._versions, self._version, body, field, now)

    def recorded(self, stored: Mapping[int, MigrationIdentity], oldest: int) -> dict[int, MigrationIdentity]:
        """The identities of the history after this release. `oldest`: the version of the oldest record."""
        migrations = dict(stored)
        for to, own in self._own.items():
            if own.results or to in self.edited:
                migrations[to] = structs.replace(own, results=dict(sorted(own.results.items())[:RESULTS_MAX]))
            elif to <= oldest and to in migrations:  # no record is left for these hashes
                migrations[to] = structs.replace(migrations[to], results={})
        return dict(sorted(migrations.items())[-RELEASES_MAX:])

    def _note_other_result(self, to: int) -> None:
        (self.reconfigured if self._former[to].logic == self._own[to].logic else self.edited).add(to)

    def _result(self, to: int, body: bytes) -> str | None:
        converted = made_up.converted(self._versions, to, body)
        return None if converted is None else self._hash(converted)

    def _hash(self, body: bytes) -> str:
        return digest(canonical(self._versions.format.decode(body)))


def _codes(versions: Versions, *, with_variables: bool = True) -> dict[int, str]:
    """A hash of the code of each upgrade without `changes`."""
    undeclared = {to: one.upgrade for to, one in versions.migrations.items() if one.changes is None}
    return {to: digest(instructions(one, with_variables=with_variables)) for to, one in undeclared.items()}
