"""The history of a table, which lists the releases that have called `create`.

This is a stored format. A client removes the fields that it does not know when it writes the history.
"""

from collections import Counter
from collections.abc import Mapping
from fnmatch import fnmatchcase
from hashlib import blake2b
from typing import Final, Literal, Self

import msgspec
from msgspec import Struct, structs

RELEASES_MAX: Final = 16
"""The most record types, migrations, and revisions of one index that a history keeps. `passed` may be twice as long."""


def digest(*parts: object) -> str:
    """A short hash of values that have the same `repr` in every process."""
    return blake2b(ascii(parts).encode(), digest_size=8).hexdigest()


class TypeField(Struct, frozen=True, array_like=True):
    """A field of a stored record type: the members of its union, and a hash of its default if it has a default."""

    types: tuple[str, ...]
    default: str | None
    """The hash of the default, "" if it has none, or None if the field is required."""
    position: int | None = None
    omits_default: bool = False
    is_closed: bool = False
    """`position`, `omits_default` and `is_closed` follow from options of the field's class.

    In a Struct, these options are `array_like`, `omit_defaults` and `forbid_unknown_fields`.
    """
    is_computed: bool = False
    """Whether the field's default comes from a `default_factory` such as `uuid4`, and so may differ in each read."""

    def has_default_of(self, earlier: TypeField) -> bool:
        """Whether the default is unchanged. A history of 0.10 has no hash for the result of a factory."""
        return self.default == earlier.default or (self.is_computed and earlier.is_computed and earlier.default == "")


class Step(Struct, frozen=True):
    """What a migration declares. `changes` is None if the migration has no such argument."""

    changes: tuple[str, ...] | None
    renamed: dict[str, str]
    is_reversible: bool

    @property
    def may_change(self) -> tuple[str, ...]:
        """The fields that the migration may change. Without `changes`, these are all fields."""
        return ("*",) if self.changes is None else self.changes


class StoredType(Struct, frozen=True, omit_defaults=True):
    """The record type of a release. `fields` has paths such as "lines.price", with "*" for the keys of a dict."""

    version: int
    fields: dict[str, TypeField]
    root: tuple[str, ...] = ()
    """The record type itself as text, with one item for each member if the type is a union.

    It is empty if a client of 0.5 has stored the type. Such a client also stores no constraints such as `max_length`.
    """
    steps: dict[int, Step] = {}
    state: Literal["started", "restarted", "retired"] = "started"
    """A release is restarted if it has called `create` again after another release."""
    in_use: tuple[str, ...] = ()
    """Fields that writers must not erase, whatever the `state`. Only `retire_other_releases` clears them."""


class MigrationIdentity(Struct, frozen=True):
    """Identifies a migration, so that a later release can notice that it was edited.

    `code` is a hash of its code and variables. `results` maps the hash of a stored record to the hash of the converted
    record.
    """

    code: str
    results: dict[str, str] = {}
    logic: str = ""
    """The version of Python, and a hash of the code without the values of its variables; see `inference.COMPILER`."""


class History(Struct, frozen=True, omit_defaults=True):
    """The stored history."""

    types: list[StoredType] = []
    """The record types of the releases, in the order of their first start."""
    migrations: dict[int, MigrationIdentity] = {}
    planned: dict[int, MigrationIdentity] = {}
    """The migrations of the last plan. The start of that release reads no record, and takes these results."""
    passed: list[str] = []
    """The fingerprints of the releases that have passed the check; see releases/release.py."""
    pinned: list[str] = []
    """The indexes with a field whose default differs between releases.

    Every write stores the fields of these indexes explicitly. Otherwise each release would fill in its own default, and
    compute another entry.
    """
    searched: dict[int, list[str]] = {}
    """Maps a version to the indexes whose values the migrations up to that version may change.

    Until all records are converted, programs with these migrations scan the records instead of using these indexes.
    """
    latest: int = -1
    """The position of the release that has called `create` last, counted from the end of `types`."""
    index_codes: dict[str, str] = {}
    """For each index, a hash of the code that computes its values in the release that has called `create` last."""
    functions: dict[str, dict[str, str]] = {}
    """For each index with a function, the hash of that function under each `inference.FunctionCode.label`."""
    validators: dict[str, dict[str, list[str]]] = {}
    """For each field, the hashes of the validators that releases may use; see releases/validators.py."""
    mixed: list[str] = []
    """The indexes whose code has changed since the last `migrate`, so that their entries may be of two releases."""
    unenforced: list[str] = []
    """The unique indexes that wait for `migrate`, and without which a release has agreed to run."""

    def with_findings_of(self, other: History) -> Self:
        """This history, with the pinned and searched indexes of another history too."""
        searched = self.searched.copy()
        for version, names in other.searched.items():
            searched[version] = sorted({*names, *searched.get(version, ())})
        pinned = sorted({*self.pinned, *other.pinned})
        return structs.replace(self, pinned=pinned, searched=searched)

    def with_identities(self, identities: Mapping[int, MigrationIdentity], oldest: int) -> Self:
        """A copy of the history with `identities` added to `migrations`.

        `oldest` is the version of the oldest record.
        """
        migrations = self.migrations.copy()
        for to, identity in self.migrations.items():
            if to <= oldest:  # all records are converted, so the results can no longer be compared
                migrations[to] = structs.replace(identity, results={})
        migrations.update(identities)
        planned = {to: one for to, one in self.planned.items() if to > oldest and one != migrations.get(to)}
        return structs.replace(self, migrations=dict(sorted(migrations.items())[-RELEASES_MAX:]), planned=planned)

    def running(self, version: int) -> list[StoredType]:
        """The releases that may still use an existing table of this version."""
        releases = [one for one in self.types if one.state != "retired" and one.version >= version]
        if not any(one.version <= version for one in self.types):
            releases.append(StoredType(version, {}))  # a release with NoKV 0.4 stores no type
        return releases

    def position(self, own: StoredType) -> int | None:
        """The position of a type in `types`."""
        identities = [(one.version, one.fields, one.root) for one in self.types]
        return identities.index(identity) if (identity := (own.version, own.fields, own.root)) in identities else None

    def after_start(self, own: StoredType) -> Self:
        """The history after the release with the type `own` has called `create`. A known type keeps its position."""
        types = self.types.copy()
        at = self.position(own)
        if at is None:
            at = len(types)
        else:
            del types[at]
        if later := types[at:]:
            lacking = {path for one in later if one.fields for path in own.fields.keys() - one.fields.keys()}
            own = structs.replace(own, state="restarted", in_use=tuple(sorted(lacking)))
        types.insert(at, own)
        return structs.replace(self, types=types[-RELEASES_MAX:], latest=at - len(types))

    def after_retirement(self, own: StoredType, *, of_all: bool) -> Self:
        """The history after retiring other releases.

        With `of_all`, all other releases are retired, and their fields may be erased. Otherwise this retires the
        releases with a lower version, and the earlier releases that have not restarted. Their fields stay in use,
        because they may belong to another service.
        """
        types = self.types.copy()
        own_at = self.position(own)
        for at, one in enumerate(types):
            is_earlier = one.version < own.version or (at < (own_at or 0) and one.state == "started")
            if at != own_at and (of_all or (is_earlier and one.state != "retired")):
                in_use = () if of_all else tuple(sorted(one.fields.keys() - own.fields.keys()))
                types[at] = structs.replace(one, state="retired", in_use=in_use)
        return structs.replace(self, types=types)

    def is_default(self, path: str, value: object) -> bool:
        """Whether `value` is the default of the field `path` in every release that uses the field."""
        defaults = {one.fields[name].default for one in self.types for name in _used(one) if fnmatchcase(path, name)}
        return defaults == {digest(value)}

    def disputed(self) -> set[str]:
        """The fields whose default differs between releases. No writer omits them, since any release may return."""
        fields = [item for one in self.types for item in one.fields.items()]
        defaults = {(path, field.default) for path, field in fields if field.default is not None}
        return {path for path, count in Counter(path for path, _ in defaults).items() if count > 1}

    def removed_by(self, own: StoredType) -> set[str]:
        """The fields that a write of this type may erase: their releases are retired, or a migration names them."""
        removed = {path for one in self.types for path in one.fields} - own.fields.keys()
        for one in self.types:
            named = {name for to, step in own.steps.items() if to > one.version for name in step.changes or ()}
            removed -= set(_used(one)) - named
        return removed

    def encode(self) -> bytes:
        """The stored bytes."""
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, raw: bytes) -> Self:
        """The history in stored bytes, without the empty type that ends those of 0.6 to 0.10.

        Raises msgspec.DecodeError.
        """
        stored = msgspec.json.decode(raw, type=cls)
        return structs.replace(stored, types=[one for one in stored.types if one.version])


def _used(stored: StoredType) -> tuple[str, ...]:
    return stored.in_use if stored.state == "retired" else tuple(stored.fields)
