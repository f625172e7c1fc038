"""Shows stored records as JSON for people, and reads such JSON back after a person has edited it.

JSON cannot express everything that MessagePack stores, such as bytes, times, or keys that are not texts. So an edited
record takes such values from the stored record, and is refused if their types are not known.
"""

import base64
import decimal
import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from fnmatch import fnmatchcase
from typing import Annotated, Any, Final, Literal, NamedTuple, Self, get_args

import msgspec

from nokv.client.errors import CodecError, UsageError
from nokv.proto import key_text
from nokv.tables.definition import DECODE_ERRORS, FORMATS, CodecName
from nokv.tables.records.codec import RecordCodec
from nokv.tables.records.unknown_fields import canonical, unknown_values
from nokv.tables.records.versions import Versions, header_of

_AwareTime = Annotated[datetime, msgspec.Meta(tz=True)]
"""MessagePack stores only such times as times, and others as texts."""
_NaiveTime = Annotated[datetime, msgspec.Meta(tz=False)]

_HEADERS: Final = {codec: Versions({}, codec) for codec in get_args(CodecName)}
_ORIGIN: Final = re.compile(r"([A-Za-z0-9_-]+)\.([0-9a-f]{20})\.([0-9a-f]{20})")
_ALL_DIGITS: Final = decimal.Context(decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX, traps=[])


class Printed(NamedTuple):
    """A record as JSON text, and its version."""

    version: int
    text: bytes


class Origin(NamedTuple):
    """Identifies the stored record that a person has begun to edit. It travels as a text beside the printed record."""

    primary: bytes
    stored: str
    """A hash of the stored bytes."""
    shown: str
    """A hash of the printed values. It stays the same if a program only reformats the JSON."""

    @classmethod
    def of(cls, primary: bytes, raw: bytes, codec: CodecName) -> Self:
        """The origin for a stored record."""
        return cls(primary, _digest(raw), _digest_of_values(printed(raw, codec)))

    @classmethod
    def parse(cls, text: object) -> Self | None:
        """The inverse of `text`. Returns None for any other value."""
        if isinstance(text, str) and (found := _ORIGIN.fullmatch(text)):
            with suppress(ValueError):
                return cls(base64.urlsafe_b64decode(found[1] + "=="), found[2], found[3])
        return None

    def text(self) -> str:
        """The text in the field "edit" of a printed record."""
        return f"{base64.urlsafe_b64encode(self.primary).decode().rstrip('=')}.{self.stored}.{self.shown}"

    def is_stored(self, raw: bytes | None) -> bool:
        """Whether the record still has the bytes that were printed."""
        return raw is not None and _digest(raw) == self.stored

    def is_shown(self, given: Printed) -> bool:
        """Whether a record is the printed one, so that nobody has edited it."""
        return _digest_of_values(given) == self.shown


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=10).hexdigest()


def _digest_of_values(record: Printed) -> str:
    def number(text: str) -> decimal.Decimal:  # jq and JavaScript print 1.0 as 1
        return _ALL_DIGITS.create_decimal(text).normalize(_ALL_DIGITS)

    document = json.loads(record.text, parse_int=number, parse_float=number)
    return _digest(f"{record.version}:{canonical(document)}".encode())


class Edited(NamedTuple):
    """A printed record that a person wants to write."""

    text: bytes
    version: int | None = None
    omitted: tuple[str, ...] = ()
    """What the JSON does not show, so that it must come from the stored record: "expiry" or "types"."""
    origin: Origin | None = None


class Correction(NamedTuple):
    """The primary key of a record, and what was done."""

    key: object
    result: Literal["created", "updated", "unchanged", "skipped"]
    differs: bool = False
    """Whether a skipped record differs from the stored record, or is not stored."""


type PutMode = Literal["put", "check", "replace"]
""""check" refuses the same records as "put", but writes nothing. "replace" writes whatever is stored."""


class LossError(UsageError):
    """A write of an edited record would lose data."""


def printed(raw: bytes, codec: CodecName) -> Printed:
    """A stored record without defaults and migrations. Bytes that are not a document become one text."""
    version, body = _HEADERS[codec].of(raw)
    try:
        return Printed(version, msgspec.json.encode(FORMATS[codec].decode(body)))
    except (*DECODE_ERRORS, KeyError, TypeError):  # the record has a custom codec, or is damaged
        return Printed(version, msgspec.json.encode(key_text.encode(body)))


def shows_types(raw: bytes, codec: CodecName) -> bool:
    """Whether the printed record has the same types as the stored one."""
    try:
        return codec != "msgpack" or _is_exact(msgspec.msgpack.decode(_HEADERS[codec].of(raw)[1]))
    except DECODE_ERRORS:
        return False


def is_unedited(given: Printed, raw: bytes, codec: CodecName) -> bool:
    """Whether a record has the same version and values as a stored record."""
    stored = printed(raw, codec)
    return given.version == stored.version and _are_equal(*map(msgspec.json.decode, (given.text, stored.text)))


def stored_form(given: Printed, codec: CodecName, old: bytes | None = None) -> bytes:
    """The inverse of `printed`. `old` is the stored record that was edited. Raises CodecError."""
    try:
        document = msgspec.json.decode(given.text)
        if codec == "json":
            body = given.text
        elif codec == "msgpack":
            body = msgspec.msgpack.encode(document if old is None else _with_types_of(old, given.version, document))
        elif isinstance(document, str):
            return key_text.decode(document)
        else:
            raise CodecError("the table has a codec of the program, so the record must be a text with its bytes")
    except CodecError:
        raise
    except (*DECODE_ERRORS, OverflowError) as error:
        raise CodecError(str(error)) from error
    return body if given.version == 1 else header_of(given.version) + body


def decoded(records: RecordCodec[Any, Any], given: Printed, codec: CodecName, newest: int) -> tuple[Any, bool]:
    """Decode a printed record without the stored record. Raises CodecError.

    Also returns whether `stored_form` can be decoded. In MessagePack it cannot if the record has bytes, which the JSON
    shows as texts.
    """
    try:
        return records.decode(stored_form(given, codec)), True
    except CodecError:
        if codec != "msgpack" or given.version != newest:
            raise
        try:
            return msgspec.json.decode(given.text, type=records.record_type), False
        except DECODE_ERRORS as error:
            raise CodecError(str(error)) from error
        except TypeError:  # msgspec does not support the type
            pass
        raise


def ignored_fields(records: RecordCodec[Any, Any], raw: bytes | None) -> set[tuple[str, str]]:
    """The paths and the values of the fields of a record that the record type lacks."""
    try:
        unknown = [] if raw is None else list(unknown_values(records.document(raw), records.known_fields(raw)))
    except (*DECODE_ERRORS, KeyError, TypeError):
        return set()
    declared = records.description.fields  # a type may also leave out the fields that have their defaults
    return {(path, canonical(value)) for path, value in unknown if not any(fnmatchcase(path, one) for one in declared)}


def overwritten_fields(records: RecordCodec[Any, Any], given: Printed, raw: bytes, old: Printed) -> list[str]:
    """The fields that were added to a record of an older version, and to which the migrations give other values.

    `raw` is the stored form of `given`.
    """
    try:
        documents = msgspec.json.decode(given.text), msgspec.json.decode(old.text), records.document(raw)
    except (*DECODE_ERRORS, KeyError):
        return []
    edited, before, migrated = (one if isinstance(one, dict) else {} for one in documents)
    added = (edited.keys() - before.keys()) & migrated.keys()
    return sorted(name for name in added if not _are_equal(edited[name], migrated[name]))


def lost_time_zones(given: Printed, old: Printed) -> list[str]:
    """The paths at which an edit has replaced a time that has a zone by a time without one. The two kinds cannot be
    compared, so an index keeps them apart."""
    return list(_lost_time_zones(msgspec.json.decode(old.text), msgspec.json.decode(given.text), "$"))


def _lost_time_zones(old: object, new: object, path: str) -> Iterator[str]:
    if isinstance(old, dict) and isinstance(new, dict):
        for name, value in new.items():
            yield from _lost_time_zones(old.get(name), value, f"{path}.{name}")
    elif isinstance(old, list) and isinstance(new, list):
        for at, pair in enumerate(zip(old, new, strict=False)):
            yield from _lost_time_zones(*pair, f"{path}[{at}]")
    elif _converts(old, _AwareTime) and _converts(new, _NaiveTime):
        yield path


def _converts(value: object, type_: object) -> bool:
    try:
        msgspec.convert(value, type_)
    except msgspec.ValidationError:
        return False
    return True


def _with_types_of(old: bytes, version: int, document: object) -> object:
    old_version, body = _HEADERS["msgpack"].of(old)
    try:
        stored = msgspec.msgpack.decode(body)
    except DECODE_ERRORS:
        return document
    if old_version != version and not _is_exact(stored):
        raise CodecError(f"the stored record has version {old_version}, and values that JSON lacks: get it again")
    return _restored(stored, document, "$") if old_version == version else document


def _restored(stored: object, given: object, path: str) -> object:
    """The given value, with the types that the stored value at the same place has."""
    if _is_exact(stored):
        return given
    if _are_equal(_as_json(stored, path), given):
        return stored
    if isinstance(stored, dict) and isinstance(given, dict):
        keys = dict(zip(_as_json(dict.fromkeys(stored), path), stored, strict=False))
        has_texts = all(isinstance(key, str) for key in stored)
        if len(keys) == len(stored) and (has_texts or given.keys() <= keys.keys()):
            return {
                keys.get(name, name): _restored(stored.get(keys.get(name, name)), value, f"{path}.{name}")
                for name, value in given.items()
            }
    elif isinstance(stored, list) and isinstance(given, list):
        if len(stored) == len(given):
            return [_restored(*pair, f"{path}[{at}]") for at, pair in enumerate(zip(stored, given, strict=True))]
    elif isinstance(stored, bytes | datetime) and isinstance(given, str):
        try:
            return msgspec.convert(given, bytes if isinstance(stored, bytes) else _AwareTime)
        except DECODE_ERRORS as error:
            raise CodecError(f"{error} - at `{path}`") from error
    else:
        return given
    raise CodecError(f"JSON does not show the types of the added or moved values - at `{path}`")


def _as_json(value: object, path: str) -> Any:
    try:
        return msgspec.json.decode(msgspec.json.encode(value))
    except TypeError as error:
        raise CodecError(f"JSON cannot express the stored value - at `{path}`") from error


def _is_exact(value: object) -> bool:
    try:
        return _are_equal(_as_json(value, ""), value)
    except CodecError:
        return False


def _are_equal(first: object, second: object) -> bool:
    """Unlike `==`, this distinguishes 1, 1.0 and True."""
    return canonical(first) == canonical(second)
