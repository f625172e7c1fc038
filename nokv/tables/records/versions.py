"""The versions of the records of a table, and the functions that convert a stored record between them.

A *document* is a record as JSON or MessagePack decode it without a type. A program has the version of its last
migration. The table has the version of its oldest writers, which only `migrate` raises.

- A record above version 1 begins with a header that names its version. No JSON or MessagePack begins like that.
- A program writes the lowest version that it can reach without going below that of the table. So older programs can
  read its records during a rollout, if the migrations can be reversed.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from itertools import product
from typing import Any, Final

from nokv.client.errors import CodecError, UsageError
from nokv.tables.definition import DECODE_ERRORS, FORMATS, CodecName, Constant
from nokv.tables.errors import call_program
from nokv.tables.records.code import digest, instructions

Convert = Callable[[Any], Any]

_MARK: Final = b"\xc1"
_HEADER: Final = re.compile(_MARK + rb"v([0-9]{1,9}):")


class Migration:
    """Converts a stored record of the previous version, which is usually a dict.

    Each function changes its argument, or returns a new record. `Migration()` only raises the version.

    Args:
        upgrade: converts a record of the previous version to this version.
        downgrade: reverses `upgrade`, so that programs of both versions can use the table at the same time.

    Raises:
        TypeError: an argument is not a function.
    """

    def __init__(self, upgrade: Convert | None = None, downgrade: Convert | None = None) -> None:
        for function in (upgrade, downgrade):
            if function is not None and (not callable(function) or function in (Migration, Rename)):
                raise TypeError(f"a migration takes functions, not {function!r:.80}")
        self.upgrade: Final = upgrade
        self.downgrade: Final = downgrade
        self.renamed: Mapping[str, str] | None = {} if upgrade is None and downgrade is None else None
        """The new name of each renamed field. None: the migration may do more than that."""


class Rename(Migration):
    """A migration that renames fields, also in the indexes: `Rename({"name": "title", "home.zip": "home.postcode"})`.

    Raises:
        TypeError: the argument does not map names to names.
        UsageError: a field moves to another level, or a name occurs twice.
    """

    def __init__(self, fields: Mapping[str, str]) -> None:
        if not isinstance(fields, Mapping) or not all(isinstance(name, str) for name in (*fields, *fields.values())):
            raise TypeError(f"Rename takes a dict from old to new names, not {fields!r:.80}")
        names = [*fields, *fields.values()]
        for old, new in fields.items():
            if old.rpartition(".")[0] != new.rpartition(".")[0]:
                raise UsageError(f"{old!r} and {new!r} are not fields of the same object: use a function")
        for name in names:
            if sum(_is_within(other, name) for other in names) > 1:
                raise UsageError(f"{name!r} occurs twice in one Rename: use two versions")
        back = {new: old for old, new in fields.items()}
        super().__init__(partial(_rename_all, dict(fields)), partial(_rename_all, back))
        self.renamed = dict(fields)


Migrations = Mapping[int, Migration | Convert]
"""The migration to each version from the one before it. A function stands for `Migration(function)`."""


class OtherVersionError(CodecError):
    """A record has a version that the program cannot convert."""


class Versions:
    """The migrations of one program."""

    def __init__(self, migrations: Migrations, codec: CodecName, *, version: int | None = None) -> None:
        """`version` None: that of the last migration, or 1. Raises TypeError or UsageError."""
        if version is not None and (type(version) is not int or version < 1):
            raise UsageError(f"the version of a table must be an int from 1, not {version!r:.80}")
        if not isinstance(migrations, Mapping) or not all(type(number) is int for number in migrations):
            raise TypeError(f"migrations must map versions to migrations, as in {{2: upgrade}}, not {migrations!r:.80}")
        self.newest: Final = version or max(migrations, default=1)
        self.oldest: Final = self.newest - len(migrations)
        """The oldest version that the program can read."""
        if self.oldest < 1 or sorted(migrations) != list(range(self.oldest + 1, self.newest + 1)):
            text = f"a table begins with version 1, so number them from 2 up to its version {self.newest} without gaps"
            raise UsageError(f"the migrations have the versions {sorted(migrations)}: {text}")
        if self.newest > 1 and codec not in FORMATS:
            raise UsageError("migrations need the codec nokv.Json or nokv.Msgpack")
        self._steps = {to: step if isinstance(step, Migration) else Migration(step) for to, step in migrations.items()}
        self._format = FORMATS.get(codec)
        self.has_functions: Final = not self.only_rename(0)

    @cached_property
    def codes(self) -> dict[int, str]:
        """A hash of the code of each upgrade."""
        return {to: digest(instructions(step.upgrade)) for to, step in self._steps.items()}

    def of(self, raw: bytes) -> tuple[int, bytes]:
        """The version of a stored record, and its bytes without the header."""
        header = _HEADER.match(raw) if self._format is not None else None
        return (1, raw) if header is None else (int(header[1]), raw[header.end() :])

    def upgraded(self, raw: bytes) -> bytes:
        """The bytes that the codec of the program decodes. Raises CodecError."""
        version, body = self.of(raw) if raw[:1] == _MARK else (1, raw)
        if version == self.newest:
            return body
        if version > self.newest:
            raise OtherVersionError(f"it has version {version}, but this program has {self.newest}: update the program")
        if version < self.oldest:
            raise OtherVersionError(f"it has version {version}, but this program has no migration to {version + 1}")
        for to in range(version + 1, self.newest + 1):
            body = self.step(to, body)
        return body

    def step(self, to: int, body: bytes) -> bytes:
        """Apply one upgrade. Raises CodecError."""
        return self._converted(body, self._steps[to].upgrade, f"the migration to version {to}")

    def is_reversible(self, version: int) -> bool:
        """Whether the program can write records of an older version."""
        return all(step.downgrade or not step.upgrade for to, step in self._steps.items() if to > version)

    def stored(self, body: bytes, table_version: int) -> bytes:
        """The bytes to store for those of the program's codec. Raises CodecError if a downgrade loses data."""
        version = self.newest
        while version > table_version and ((step := self._steps[version]).downgrade or not step.upgrade):
            assert self._format is not None
            older = self._converted(body, step.downgrade, f"the downgrade from version {version}")
            again = self.step(version, older)
            if self._format.decode(again) != self._format.decode(body):
                text = "would lose data: correct the migration, or write such records only after migrate()"
                raise CodecError(f"the downgrade from version {version} {text}")
            version, body = version - 1, older
        return body if version == 1 else _MARK + b"v%d:%s" % (version, body)

    def renamed_values(self, version: int, document: Any, fields: Iterable[str]) -> Iterator[tuple[object, object]]:
        """The constants of the next migration that it exchanges in a field of a record of `version`, and restores."""
        step, form = self._steps.get(version + 1), self._format
        if step is None or step.downgrade is None or form is None:
            return
        texts = sorted({text for kind, text in instructions(step.upgrade) if kind == "constant"})
        for field, old in product(fields, texts):
            with suppress(CodecError, LookupError, TypeError):
                new = form.decode(body := self.step(version + 1, form.encode(document | {field: old})))[field]
                if new != old and new in texts and form.decode(self._converted(body, step.downgrade, ""))[field] == old:
                    yield old, new

    def only_rename(self, version: int) -> bool:
        """Whether the migrations above a version do nothing but rename fields."""
        return all(step.renamed is not None for to, step in self._steps.items() if to > version)

    def name_now(self, version: int, field: str) -> str:
        """The name in this program of a field of an older version."""
        for to in range(version + 1, self.newest + 1):
            field = _renamed(field, self._steps[to].renamed or {})
        return field

    def name_in(self, version: int, field: str) -> str:
        """The reverse of `name_now`."""
        for to in range(self.newest, version, -1):
            field = _renamed(field, {new: old for old, new in (self._steps[to].renamed or {}).items()})
        return field

    def _converted(self, body: bytes, function: Convert | None, subject: str) -> bytes:
        assert self._format is not None
        if function is None:
            return body
        try:
            result = call_program(function, document := self._format.decode(body))
            is_changed_in_place = isinstance(result, Constant)  # such as the result of `pop`
            return self._format.encode(document if is_changed_in_place else result)
        except (*DECODE_ERRORS, TypeError, OverflowError) as error:
            raise CodecError(f"{subject} has failed: {error}") from error


def _is_within(field: str, outer: str) -> bool:
    return f"{field}.".startswith(f"{outer}.")


def _renamed(field: str, names: Mapping[str, str]) -> str:
    return next((new + field[len(old) :] for old, new in names.items() if _is_within(field, old)), field)


def _rename_all(names: Mapping[str, str], document: object) -> None:
    for old, new in names.items():
        _rename(document, old.split("."), new.rpartition(".")[2])


def _rename(found: object, path: list[str], new: str) -> None:
    if isinstance(found, list):
        for element in found:
            _rename(element, path, new)
    elif isinstance(found, dict) and path[0] in found:
        if len(path) > 1:
            _rename(found[path[0]], path[1:], new)
        else:
            found[new] = found.pop(path[0])
