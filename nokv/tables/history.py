"""The history of a table, which lists the releases that have called `create`.

This is a stored format. A client removes the fields that it does not know when it writes the history.
"""

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from hashlib import blake2b
from typing import Final, Literal, Self

import msgspec
from msgspec import Struct, structs

RELEASES_MAX: Final = 16
"""The most record types, migrations, and codes of one index that a history keeps. `passed` may be twice as long."""


def digest(*parts: object) -> str:
    """A short hash of values that have the same `repr` in every process."""
    return blake2b(ascii(parts).encode(), digest_size=8).hexdigest()


class TypeField(Struct, frozen=True, array_like=True):
    """A field of a stored record type: the members of its union, and a hash of its default if it has a default."""

    types: tuple[str, ...]
    default: str | None
    """The hash of the default, or None if the field is required."""
    position: int | None = None
    omits_default: bool = False
    is_closed: bool = False
    """`position`, `omits_default` and `is_closed` follow from options of the field's class.

    In a Struct, these options are `array_like`, `omit_defaults` and `forbid_unknown_fields`.
    """
    is_computed: bool = False
    """Whether the field's default comes from a `default_factory` such as `uuid4`, and so may differ in each read."""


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
    """The fields of a restarted release that a later release lacked at the time of the restart.

    Writers must not erase these fields.
    """

    def siblings(self, path: str) -> set[str]:
        """The fields of the object to which a path belongs."""
        owner = path.rpartition(".")[0]
        return {other for other in self.fields if other.rpartition(".")[0] == owner}

    def has_paths_of(self, other: StoredType) -> bool:
        """Whether both types have the same version and fields.

        NoKV 0.5 did not list the fields of some classes, such as a NamedTuple. So nested objects are compared only if
        `other` lists their fields.
        """
        described = {path.rpartition(".")[0] for path in other.fields}
        own = {path for path in self.fields if path.rpartition(".")[0] in described or "." not in path}
        return self.version == other.version and own == other.fields.keys()


class Suspect(Struct, frozen=True, array_like=True):
    """An index entry that may be wrong for the programs of `version`.

    A trial has found a difference between the entry and its record, but did not apply the migrations, which may remove
    the difference. Writers and lookups repeat the comparison with the migrations before they use the index.
    """

    version: int
    index: str
    primary: bytes
    entry: bytes


class StartedCode(Struct, frozen=True, array_like=True):
    """The hash of the code with which a release has computed the values of an index."""

    code: str
    agreed_after: tuple[str, ...] = ()
    """The other hashes that had started when a comparison found that this code agrees with the stored entries."""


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
    passed: list[str] = []
    """The fingerprints of the releases that have passed their trials; see releases/release.py."""
    pinned: list[str] = []
    """The indexes with a field whose default differs between releases.

    Every write stores the fields of these indexes explicitly. Otherwise each release would fill in its own default, and
    compute another entry.
    """
    searched: dict[int, list[str]] = {}
    """Maps a version to the indexes whose values the migrations up to that version may change.

    Until all records are converted, programs with these migrations scan the records instead of using these indexes.
    """
    is_complete: bool = False
    """Whether `types` begins with the type that has created the table."""
    latest: int = -1
    """The position of the release that has called `create` last, counted from the end of `types`."""
    index_codes: dict[str, str] = {}
    """For each index, a hash of the code that computes its values in the release that has called `create` last."""
    suspects: list[Suspect] = []
    started_codes: dict[str, list[StartedCode]] = {}
    """The hashes of each index without a function that has had several `index_codes`, ordered by their last start."""

    def codes_of(self, index: str) -> dict[str, tuple[str, ...]]:
        """Map each hash of an index to its `StartedCode.agreed_after`, in the order of the last starts."""
        if index in self.started_codes:
            return {one.code: one.agreed_after for one in self.started_codes[index]}
        return {self.index_codes[index]: ()} if index in self.index_codes else {}

    def trusts(self, index: str, code: str) -> bool:
        """Whether this code has started before, and trusts all hashes that have started since.

        Two hashes trust each other once each has agreed with the stored entries after the other's start.
        """
        agreed_after = self.codes_of(index)
        for other in reversed(agreed_after):
            if other == code:
                return True
            if code not in agreed_after[other] or other not in agreed_after.get(code, ()):
                return False
        return False

    def with_code(self, index: str, code: str, agreed_after: Iterable[str]) -> Self:
        """The history after a release has started with this code for an index."""
        others = [item for item in self.codes_of(index).items() if item[0] != code]
        kept = dict([*others, (code, tuple(agreed_after))][-RELEASES_MAX:])
        started = [StartedCode(one, tuple(sorted((kept.keys() - {one}) & set(after)))) for one, after in kept.items()]
        started_codes = self.started_codes | {index: started} if others else self.started_codes
        return structs.replace(self, index_codes=self.index_codes | {index: code}, started_codes=started_codes)

    def with_findings_of(self, other: History) -> Self:
        """This history, with the pinned and searched indexes and the suspects of another history too."""
        searched = self.searched.copy()
        for version, names in other.searched.items():
            searched[version] = sorted({*names, *searched.get(version, ())})
        pinned = sorted({*self.pinned, *other.pinned})
        suspects = list(dict.fromkeys([*self.suspects, *other.suspects]))
        return structs.replace(self, pinned=pinned, searched=searched, suspects=suspects)

    def with_identities(self, identities: Mapping[int, MigrationIdentity], oldest: int) -> Self:
        """A copy of the history with `identities` added to `migrations`.

        `oldest` is the version of the oldest record.
        """
        migrations = self.migrations.copy()
        for to, identity in self.migrations.items():
            if to <= oldest:  # all records are converted, so the results can no longer be compared
                migrations[to] = structs.replace(identity, results={})
        migrations.update(identities)
        return structs.replace(self, migrations=dict(sorted(migrations.items())[-RELEASES_MAX:]))

    def running(self, version: int) -> list[StoredType]:
        """The releases that may still use an existing table of this version."""
        releases = [one for one in self.types if one.state != "retired" and one.version >= version]
        if not any(one.version <= version for one in self.types):
            releases.append(StoredType(version, {}))  # a release with NoKV 0.4 stores no type
        return releases

    def before_upgrade(self, own: StoredType) -> StoredType | None:
        """Find the type that the program with the type `own` has stored while it still used NoKV 0.5.

        NoKV 0.5 describes the same type differently, so the types are matched by their version and field names.

        Only the first release that matches a type of 0.5 counts as the same release. Later matches are new releases.
        """
        if not own.root:
            return None

        def equal_fields(stored: StoredType) -> int:
            return sum(field == own.fields[path] for path, field in stored.fields.items())

        alike = [one for one in self.types if not one.root and own.has_paths_of(one)]
        former = max(alike, key=equal_fields, default=None)
        if former is None:
            return None
        successor = next((one for one in self.types if one.root and one.has_paths_of(former)), own)
        return former if successor.fields == own.fields else None

    def position(self, own: StoredType) -> int | None:
        """The position of a type in `types`."""
        identities = [(one.version, one.fields, one.root) for one in self.types]
        return identities.index(identity) if (identity := (own.version, own.fields, own.root)) in identities else None

    def after_start(self, own: StoredType) -> Self:
        """The history after the release with the type `own` has called `create`.

        A known release keeps its position in `types`, even if it now uses a newer version of NoKV.
        """
        types = self.types.copy()
        at = self.position(own)
        if at is None:
            at = len(types)
        else:
            del types[at]
        if (former := self.before_upgrade(own)) is not None:
            at = min(at, types.index(former) + 1)
        if later := types[at:]:
            lacking = {path for one in later if one.fields for path in own.fields.keys() - one.fields.keys()}
            own = structs.replace(own, state="restarted", in_use=tuple(sorted(lacking)))
        types.insert(at, own)
        is_complete = self.is_complete and len(types) < RELEASES_MAX
        return structs.replace(self, types=types[-RELEASES_MAX:], is_complete=is_complete, latest=at - len(types))

    def after_retirement(self, own: StoredType, *, of_all: bool) -> Self:
        """The history after retiring other releases.

        With `of_all`, all other releases are retired. Otherwise this retires the releases with a lower version, and the
        earlier releases that have not restarted.
        """
        started = self.after_start(own)
        types = started.types.copy()
        own_at = started.position(own) or 0
        for at, one in enumerate(types):
            if at != own_at and (of_all or one.version < own.version or (at < own_at and one.state == "started")):
                types[at] = structs.replace(one, state="retired", in_use=())
        return structs.replace(started, types=types)

    def is_default(self, path: str, value: object) -> bool:
        """Whether `value` is the default of the field `path` in every release that has the field and is not retired."""
        running = [one.fields for one in self.types if one.state != "retired"]
        defaults = {one[name].default for one in running for name in one if fnmatchcase(path, name)}
        return defaults == {digest(value)}

    def removed_by(self, own: StoredType) -> set[str]:
        """The fields that a write of this type may erase: only retired or earlier releases have them."""
        lacking = {path for one in self.types for path in one.fields} - own.fields.keys()
        running = {path for one in self.types if one.state != "retired" for path in one.fields}
        in_use = {path for one in self.types for path in one.in_use}
        return {path for path in lacking - in_use if path not in running or self._is_only_earlier(path, own)}

    def _is_only_earlier(self, path: str, own: StoredType) -> bool:
        """Whether only releases before `own` have the field `path`.

        The *form* of the object that contains the field is the set of its fields. This finds the first release with the
        same form as `own`, and checks that no release since then has the field.

        So if `own` has the same form as an earlier release, it counts as a rollback to that release, and its writes
        keep the fields that were added in between.
        """
        first = self.types[0].fields.get(path)
        if not self.is_complete and first is not None and first.default is not None:
            # A release that is missing from the history may have had the form of `own`, so `own` may be a rollback.
            return False
        form = own.siblings(path)
        since = next((at for at, one in enumerate(self.types) if one.siblings(path) == form), 0)
        return not any(path in one.fields for one in self.types[since:])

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
