"""The versions of the records of a table, and the functions that convert a stored record between them.

A *document* is a record as JSON or MessagePack decode it without a type. A program has the version of its last
migration. The table has the version of its oldest writers, which only `migrate` raises.

- A record above version 1 begins with a header that names its version. No JSON or MessagePack begins like that.
- A program writes the lowest version that it can reach without going below that of the table. So older programs can
  read its records during a rollout, if the migrations can be reversed.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import partial
from operator import getitem
from typing import Any, Final, cast

from nokv.client.errors import CodecError, UsageError
from nokv.client.spaces.round_trip import difference
from nokv.tables.definition import DECODE_ERRORS, FORMATS, CodecName, Constant
from nokv.tables.errors import call_program
from nokv.tables.records.code import digest, instructions, is_self_contained

Convert = Callable[[Any], Any]

_MARK: Final = b"\xc1"
_HEADER: Final = re.compile(_MARK + rb"v([0-9]{1,9}):")
_PROBES: Final = ("", " aB  +1-(ä)@Cd.e/ ", "007", "x" * 300, 0, -7, 10_007, -1.23456789, 1e4 + 0.5, False, True)
"""Values that the usual corrections change. The numbers are small, because a migration may use them as sizes."""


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

    def codes(self, *, with_variables: bool = True) -> dict[int, str]:
        """A hash of the code of each upgrade."""
        return {to: digest(instructions(one.upgrade, with_variables=with_variables)) for to, one in self._steps.items()}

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

    def renames(self, to: int, body: bytes) -> Iterator[tuple[str, bool, bool]]:
        """Each field that one upgrade renames, whether a record has it, and whether it overwrites another value."""
        assert self._format is not None
        for old, new in (self._steps[to].renamed or {}).items():
            owners, name = list(_owners(self._format.decode(body), path := old.split("."))), new.rpartition(".")[2]
            yield old, bool(owners), any(one.get(name) not in (None, one[path[-1]]) for one in owners)

    def takes_examples(self, to: int) -> bool:
        """Whether a migration may get made-up records. One with side effects sees only stored records."""
        step = self._steps[to]
        return step.renamed is not None or is_self_contained((step.upgrade, step.downgrade))

    def is_reversible(self, version: int) -> bool:
        """Whether the program can write records of an older version."""
        return all(step.downgrade or not step.upgrade for to, step in self._steps.items() if to > version)

    def stored(self, body: bytes, table_version: int, decode: Convert | None = None) -> bytes:
        """The bytes to store for those of the program's codec. Raises CodecError if a downgrade loses data.
        `decode` reads a stored record. With it, a declared Decimal may lose or gain trailing zeros."""
        version = self.newest
        while version > table_version and ((step := self._steps[version]).downgrade or not step.upgrade):
            assert self._format is not None
            older = self._converted(body, step.downgrade, f"the downgrade from version {version}")
            again = self.step(version, older)
            given, read, header = self._format.decode(body), self._format.decode(again), _header(version)
            if given != read and (
                decode is None
                or difference(given, read, lambda _, one, other: (_as_number(one), _as_number(other)))
                or difference(decode(header + body), decode(header + again))
            ):
                text = "would lose data: correct the migration, or write such records only after migrate()"
                raise CodecError(f"the downgrade from version {version} {text}")
            version, body = version - 1, older
        return body if version == 1 else _header(version) + body

    def changed_values(self, version: int, body: bytes, field: str, now: str) -> Iterator[tuple[object, object, bool]]:
        """Tries `_PROBES` and the constants of the migrations in a field of a record, which is called `now` afterwards.
        Returns each changed value, its result, and whether they are two constants that a downgrade exchanges again."""
        assert self._format is not None
        if not all(self.takes_examples(to) for to in self._steps if to > version):
            return
        form, steps = self._format, [step.upgrade for to, step in self._steps.items() if to > version]
        texts = sorted({text for kind, text in instructions(steps) if kind == "constant"})
        for old in (*_PROBES, *texts, *(int(text) for text in texts if re.fullmatch(r"-?\d{1,4}", text))):
            with suppress(*DECODE_ERRORS, LookupError, TypeError, OverflowError):
                owner, key = _place(document := form.decode(body), field)
                if owner[key] is None or type(owner[key]) is type(old):
                    owner[key] = old
                    after = self.upgraded(_header(version) + form.encode(document))
                    if (new := getitem(*_place(form.decode(after), now))) != old:
                        back = form.decode(self.of(self.stored(after, version))[1] if new in texts else after)
                        yield old, new, new in texts and getitem(*_place(back, field)) == old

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


def _header(version: int) -> bytes:
    return _MARK + b"v%d:" % version


def _as_number(value: object) -> object:
    return Decimal(value) if isinstance(value, str) and re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", value) else value


def _place(document: Any, field: str) -> tuple[Any, str | int]:
    """The object that has a field, and its key. A list stands for its first element. Missing parts are added."""
    owner, key = cast("tuple[Any, Any]", ([document], 0))
    for name in field.split("."):
        owner[key] = {} if owner[key] is None else owner[key]
        owner, key = owner[key], name
        if isinstance(dict.setdefault(owner, key, None), list):
            owner[key] = owner[key] or [None]
            owner, key = owner[key], 0
    return owner, key


def _is_within(field: str, outer: str) -> bool:
    return f"{field}.".startswith(f"{outer}.")


def _renamed(field: str, names: Mapping[str, str]) -> str:
    return next((new + field[len(old) :] for old, new in names.items() if _is_within(field, old)), field)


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
