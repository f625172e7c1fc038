"""The versions of the records of a table, and the functions that convert a stored record between them.

A *document* is a record as JSON or MessagePack decode it without a type. A program has the version of its last
migration. The table has the version of its oldest writers, which only `migrate` raises.

- A record above version 1 begins with a header that names its version. No JSON or MessagePack begins like that.
- Before a program stores a record, it downgrades the record towards the table's version, as far as its migrations
  allow. So older programs can read its records during a rollout, if the migrations can be reversed.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from decimal import Decimal
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final, cast

from msgspec import UNSET

from nokv.client.errors import CodecError, UsageError
from nokv.client.spaces.round_trip import difference
from nokv.tables.definition import DECODE_ERRORS, FORMATS, CodecName, Constant
from nokv.tables.errors import call_program
from nokv.tables.history import Step

Convert = Callable[[Any], Any]

_MARK: Final = b"\xc1"
_HEADER: Final = re.compile(_MARK + rb"v([0-9]{1,9}):")


class Migration:
    """Converts a stored record of the previous version, which is usually a dict.

    Each function changes its argument, or returns a new record. `Migration()` only raises the version.

    Args:
        upgrade: converts a record of the previous version to this version.
        downgrade: reverses `upgrade`, so that programs of both versions can use the table at the same time.
        changes: the stored names of all fields that `upgrade` adds, removes or changes, such as "lines.price". "*"
            stands for any name. If it is None, each lookup in an index reads all records until `migrate`.

    Raises:
        TypeError: an argument has the wrong type.
    """

    def __init__(
        self, upgrade: Convert | None = None, downgrade: Convert | None = None, *, changes: Iterable[str] | None = None
    ) -> None:
        names = tuple(changes) if isinstance(changes, Iterable) and not isinstance(changes, str) else (changes,)
        if changes is not None and not all(isinstance(name, str) and all(name.split(".")) for name in names):
            raise TypeError(f'changes takes the names of fields, such as ("email",), not {changes!r:.80}')
        for function in (upgrade, downgrade):
            if function is not None and (not callable(function) or function in (Migration, Rename)):
                raise TypeError(f"a migration takes functions, not {function!r:.80}")
        self.upgrade: Final = upgrade
        self.downgrade: Final = downgrade
        self.changes: Final = None if changes is None else cast("tuple[str, ...]", names)
        self.renamed: Mapping[str, str] | None = {} if upgrade is None and downgrade is None else None
        """The new name of each renamed field. It is None if the migration may do more than rename fields."""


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
            if sum(is_declared(other, [name]) for other in names) > 1:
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
        """`version` defaults to the version of the last migration, or 1. Raises TypeError or UsageError."""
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
        self.migrations: Final = {
            to: one if isinstance(one, Migration) else Migration(one) for to, one in sorted(migrations.items())
        }
        self.steps: Final = {
            to: Step(
                one.changes if one.renamed is None else (),
                dict(one.renamed or {}),
                bool(one.downgrade or not one.upgrade),
            )
            for to, one in self.migrations.items()
        }
        self.format: Final = FORMATS.get(codec, FORMATS["json"])
        self._has_headers = codec in FORMATS
        self.has_functions: Final = not self.only_rename(0)
        self.has_undeclared_functions: Final = not self.are_declared(0)

    def of(self, raw: bytes) -> tuple[int, bytes]:
        """The version of a stored record, and its bytes without the header."""
        header = _HEADER.match(raw) if self._has_headers else None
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
        return self._converted(body, self.migrations[to].upgrade, f"the migration to version {to}")

    def renames(self, to: int, body: bytes) -> Iterator[tuple[str, bool, bool]]:
        """Yield a tuple for each field that the migration to version `to` renames.

        The tuple has the old name, whether the record has this field, and whether the rename overwrites another value.
        """
        for old, new in self.steps[to].renamed.items():
            owners = list(_owners(self.format.decode(body), path := old.split(".")))
            name = new.rpartition(".")[2]
            yield old, bool(owners), any(one.get(name) not in (None, one[path[-1]]) for one in owners)

    def is_reversible(self, version: int) -> bool:
        """Whether the program can write records of an older version."""
        return all(step.is_reversible for to, step in self.steps.items() if to > version)

    def stored(self, body: bytes, table_version: int, decode: Convert = bytes, *, is_exact: bool = True) -> bytes:
        """Convert the output of the program's codec to the bytes to store.

        Raises CodecError if a downgrade loses data. `decode` reads a stored record. Unless `is_exact`, a declared
        Decimal may lose or gain trailing zeros.
        """
        version = self.newest
        while version > table_version and self.steps[version].is_reversible:
            older = self._converted(body, self.migrations[version].downgrade, f"the downgrade from version {version}")
            if (again := self.step(version, older)) != body:
                given = self.format.decode(body)
                read = self.format.decode(again)
                header = header_of(version)
                # Decode with the type even if the documents are equal: 1.0 equals 1, but an int field refuses it.
                typed = decode(header + again)
                if given != read and (
                    is_exact
                    or difference(given, read, lambda _, one, other: (_as_number(one), _as_number(other)))
                    or difference(decode(header + body), typed)
                ):
                    text = "would lose data: correct the migration, or write such records only after migrate()"
                    raise CodecError(f"the downgrade from version {version} {text}")
            version = version - 1
            body = older
        return body if version == 1 else header_of(version) + body

    def only_rename(self, version: int) -> bool:
        """Whether the migrations above a version do nothing but rename fields."""
        return all(step.renamed is not None for to, step in self.migrations.items() if to > version)

    def are_declared(self, version: int) -> bool:
        """Whether it is known which fields the migrations above a version change."""
        return all(step.changes is not None for to, step in self.steps.items() if to > version)

    def changed_fields(self, version: int) -> list[str]:
        """The fields that the migrations above a version declare, by their names in this program."""
        return [self.name_now(to, one) for to, step in self.steps.items() if to > version for one in step.changes or ()]

    def changes(self, version: int, path: str) -> bool:
        """Whether a migration above a version declares a change of a field, or of a part of it."""
        return overlaps(path, self.changed_fields(version))

    def name_now(self, version: int, field: str) -> str:
        """Translate the name that a field has in `version` to its name in this program."""
        for to in range(version + 1, self.newest + 1):
            field = renamed(field, self.steps[to].renamed)
        return field

    def name_in(self, version: int, field: str) -> str:
        """The reverse of `name_now`."""
        for to in range(self.newest, version, -1):
            field = renamed(field, {new: old for old, new in self.steps[to].renamed.items()})
        return field

    def _converted(self, body: bytes, function: Convert | None, subject: str) -> bytes:
        if function is None:
            return body
        try:
            result = call_program(function, document := self.format.decode(body))
            # A scalar result, as from `lambda row: row.pop("x")`, is not the new record.
            is_changed_in_place = isinstance(result, Constant)
            return self.format.encode(document if is_changed_in_place else result)
        except (*DECODE_ERRORS, TypeError, OverflowError) as error:
            raise CodecError(f"{subject} has failed: {error}") from error


def header_of(version: int) -> bytes:
    """The first bytes of a record of a version."""
    return _MARK + b"v%d:" % version


def _as_number(value: object) -> object:
    return Decimal(value) if isinstance(value, str) and re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", value) else value


def is_declared(path: str, names: Iterable[str]) -> bool:
    """Whether the field `path` is in `names`, or is nested in such a field, as "home.zip" is in "home"."""
    return any(fnmatchcase(f"{path}.", f"{name.replace('[', '[[]')}.*") for name in names)


def overlaps(path: str, names: Collection[str]) -> bool:
    """Whether the field `path` is one of `names`, is nested in one of them, or contains one of them."""
    return is_declared(path, names) or any(name.startswith(f"{path}.") for name in names)


def renamed(field: str, names: Mapping[str, str]) -> str:
    """The name of a field after a Rename."""
    return next((new + field[len(old) :] for old, new in names.items() if f"{field}.".startswith(f"{old}.")), field)


def changed_paths(before: object, after: object, prefix: str = "") -> Iterator[str]:
    """The fields in which two documents differ."""
    if isinstance(before, dict) and isinstance(after, dict):
        for key in before | after:
            if (old := before.get(key, UNSET)) != (new := after.get(key, UNSET)):
                yield from changed_paths(old, new, f"{prefix}{key}.")
    elif isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        for old, new in zip(before, after, strict=True):
            yield from changed_paths(old, new, prefix)
    elif ascii(before) != ascii(after):  # NaN is not equal to itself
        yield prefix[:-1]


def _rename_all(names: Mapping[str, str], document: object) -> None:
    for old, new in names.items():
        for owner in _owners(document, path := old.split(".")):
            owner[new.rpartition(".")[2]] = owner.pop(path[-1])


def _owners(found: object, path: list[str]) -> Iterator[dict[str, object]]:
    """The objects that have the last field of a path."""
    if isinstance(found, list):
        for element in found:
            yield from _owners(element, path)
    elif isinstance(found, dict) and path[0] in found:
        yield from _owners(found[path[0]], path[1:]) if len(path) > 1 else [found]
