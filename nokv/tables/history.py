"""The history of a table: the releases that have called `create`. It is a stored format, which clients of 0.5 share.
They remove the fields that they do not know when they write it."""

from collections.abc import Iterator
from fnmatch import fnmatchcase
from hashlib import blake2b
from typing import Final, Literal, Self

import msgspec
from msgspec import Struct, structs

RELEASES_MAX: Final = 16
"""Types, migrations and passed trials that a table remembers."""


def digest(*parts: object) -> str:
    """A short hash of values that have the same `repr` in every process."""
    return blake2b(ascii(parts).encode(), digest_size=8).hexdigest()


class TypeField(Struct, frozen=True, array_like=True):
    """A field of a stored record type: the members of its union, and a hash of its default if it has a default."""

    types: tuple[str, ...]
    default: str | None
    """None: the field is required."""
    position: int | None = None
    omits_default: bool = False
    is_closed: bool = False
    """These follow from options of its class, such as `array_like`, `omit_defaults` and `forbid_unknown_fields`."""
    is_computed: bool = False
    """Whether a function gives its default."""


class Step(Struct, frozen=True):
    """What a migration declares. `changes` None: nothing."""

    changes: tuple[str, ...] | None
    renamed: dict[str, str]
    is_reversible: bool


class StoredType(Struct, frozen=True, omit_defaults=True):
    """The record type of a release. `fields` has paths such as "lines.price", with "*" for the keys of a dict."""

    version: int
    fields: dict[str, TypeField]
    root: tuple[str, ...] = ()
    """The members of the type itself. Empty: a client of 0.5 has stored the type, without the limits of its values."""
    steps: dict[int, Step] = {}
    state: Literal["started", "restarted", "retired"] = "started"
    """A release is restarted if it has called `create` again after another release."""
    in_use: tuple[str, ...] = ()
    """The fields that a later release has lacked at this restart."""


class MigrationIdentity(Struct, frozen=True):
    """The hash of a migration's code, and the hashes of its results for hashes of records and for masked records."""

    code: str
    results: dict[str, str] = {}
    examples: list[tuple[bytes, str]] = []
    logic: str = ""
    """Like `code`, without the values of variables."""


class History(Struct, frozen=True, omit_defaults=True):
    """It has its own key, because clients of 0.4 rewrite the annex."""

    types: list[StoredType] = []
    """In the order of their first start."""
    migrations: dict[int, MigrationIdentity] = {}
    passed: list[str] = []
    """See `Schema.fingerprint`."""
    pinned: list[str] = []
    """The indexes whose fields every write stores, because the releases have different defaults."""
    searched: dict[int, list[str]] = {}
    """For each version, the indexes in which its programs may compute other entries than older writers."""
    is_complete: bool = False
    """Whether `types` begins with the type that has created the table."""
    latest: int = -1
    """The position of the release that has called `create` last, counted from the end of `types`."""

    def position(self, own: StoredType) -> int | None:
        """The position of a type in `types`."""
        identities = [(one.version, one.fields, one.root) for one in self.types]
        return identities.index(identity) if (identity := (own.version, own.fields, own.root)) in identities else None

    def after_start(self, own: StoredType) -> Self:
        """The history after a call of `create`."""
        types, at = self.types.copy(), self.position(own)
        if at is None:
            types.append(own)
        elif later := types[at + 1 :]:
            lacking = {path for one in later if one.fields for path in own.fields.keys() - one.fields.keys()}
            types[at] = structs.replace(own, state="restarted", in_use=tuple(sorted(lacking)))
        else:
            types[at] = own
        is_complete, latest = self.is_complete and len(types) < RELEASES_MAX, -1 if at is None else at - len(types)
        return structs.replace(self, types=types[-RELEASES_MAX:], is_complete=is_complete, latest=latest)

    def after_retirement(self, own: StoredType, *, of_all: bool) -> Self:
        """The history in which all other releases are retired, or the earlier ones that have not restarted."""
        types = (started := self.after_start(own)).types.copy()
        own_at = started.position(own) or 0
        for at, one in enumerate(types):
            if at != own_at and (of_all or one.version < own.version or (at < own_at and one.state == "started")):
                types[at] = structs.replace(one, state="retired", in_use=())
        return structs.replace(started, types=types)

    def is_default(self, path: str, value: object) -> bool:
        """Whether all releases that have a field read this value if the field is missing."""
        running = [one.fields for one in self.types if one.state != "retired"]
        defaults = {one[name].default for one in running for name in one if fnmatchcase(path, name)}
        return defaults == {digest(value)}

    def removed_by(self, own: StoredType) -> set[str]:
        """The fields that a write of this type may erase: only retired or earlier releases have them."""
        stored = {path for one in self.types for path in one.fields} - own.fields.keys()
        running = {path for one in self.types if one.state != "retired" for path in one.fields}
        in_use = {path for one in self.types for path in one.in_use}
        return {*stored - running, *self._only_earlier(own, stored)} - in_use

    def _only_earlier(self, own: StoredType, paths: set[str]) -> Iterator[str]:
        """An object that returns to an earlier form is a rollback. Before an incomplete history, there may have been a
        form without any of the fields that have defaults."""
        changed = [{path.rpartition(".")[0] for path in one.fields.keys() ^ own.fields} for one in self.types]
        for path in paths:
            at = next((at for at, objects in enumerate(changed) if path.rpartition(".")[0] not in objects), 0)
            first = None if self.is_complete else self.types[0].fields.get(path)
            if not any(path in one.fields for one in self.types[at:]) and (first is None or first.default is None):
                yield path

    def encode(self) -> bytes:
        """The stored bytes. A client of 0.5 compares its type with the last one, and would misread the newer texts. So
        an empty type of version 0 follows."""
        return msgspec.json.encode(structs.replace(self, types=[*self.types, StoredType(0, {})]))

    @classmethod
    def decode(cls, raw: bytes) -> Self:
        """The history in stored bytes. Raises msgspec.DecodeError."""
        stored = msgspec.json.decode(raw, type=cls)
        return structs.replace(stored, types=[one for one in stored.types if one.version])
