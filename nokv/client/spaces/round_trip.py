"""Compares a value with the value that a codec reads back, and names the first field that differs.

`==` alone cannot tell whether data was lost. It is false for NaN, for objects without `__eq__`, and for times of two
zones in the hour that repeats in autumn. It is true for records whose `__eq__` leaves out a field that was lost.

- Records are compared by their class and all their fields, and aware times by their instant.
- pydantic does not validate defaults, so a default may be read back with the type of its field.
- A description never contains a value, which may be a secret.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from nokv.client.spaces.pydantic_types import is_default, validated_default

Path = tuple[object, ...]
"""The names of fields, keys and positions that lead to a part of a value."""
Convert = Callable[[Path, Any, Any], tuple[object, object]]
"""Gets a given part and a read part, and returns the pair to compare instead."""

_SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None), date, UUID})
"""For these types, `==` suffices to show that nothing was lost."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MISSING: Final = object()


class Difference(NamedTuple):
    """A part of a value that is read back differently."""

    path: Path
    given: object
    read: object

    def __str__(self) -> str:
        given = type(self.given).__name__
        read = type(self.read).__name__
        if self.read is _MISSING:
            fault = "it would be lost"
        elif self.given is _MISSING:
            fault = "it would be added"
        elif given == read:
            fault = "its content would change"
        else:
            fault = f"its type would change from {given} to {'None' if self.read is None else read}"
        return f"{place(self.path)} would not be read as it is written: {fault}"


def place(path: Path) -> str:
    """A part of a value in the text of an error, such as "the field 'lines[0].price'"."""
    name = "".join(f".{step}" if isinstance(step, str) else f"[{step!r}]" for step in path).removeprefix(".")
    return f"the field {name!r:.200}" if path else "the value"


def difference(given: Any, read: Any, convert: Convert | None = None, path: Path = ()) -> Difference | None:
    """The first difference, or None if `read` is the same as `given`."""
    owner: type = type(given)
    if convert is not None and read is not _MISSING:
        given, read = convert(path, given, read)
    if given is read:
        return None
    kind: type = type(given)
    parts_of = _parts_reader(kind)
    given_parts = parts_of(given)
    read_parts = parts_of(read) if type(read) is kind else parts(read)
    if given_parts is None or read_parts is None:
        return None if _is_same(given, read, convert, path) else Difference(path, given, read)
    is_comparable = type(read) is kind or _is_same_container(given, read)
    if not is_comparable and not isinstance(given, type(read)):
        return Difference(path, given, read)
    if is_comparable and _SCALARS.issuperset(map(type, read_parts.values())) and _equal(given_parts, read_parts):
        return None
    if isinstance(read, Mapping) and given_parts.keys() != read_parts.keys():
        read_parts = _with_given_keys(given_parts, read_parts, convert, path)
    for step, part in given_parts.items():
        other = read_parts.get(step, _MISSING)
        if type(part) is type(other) and type(part) in _SCALARS and part == other:
            continue
        found = difference(part, other, convert, (*path, step))
        if found is not None and type(part) is not type(other) and is_default(owner, step, part):
            found = difference(validated_default(owner, step), other, convert, (*path, step))
        if found is not None:
            return found
    if len(read_parts) > len(given_parts):
        added = next(step for step in read_parts if step not in given_parts)
        return Difference((*path, added), _MISSING, read_parts[added])
    return None if is_comparable else Difference(path, given, read)


def is_same_flat_model(given: object, read: Any) -> bool:
    """Whether two pydantic models have only scalar fields, all equal. A shortcut: see ops/bench/codec_costs.py."""
    if type(given) is not type(read) or getattr(given, "__pydantic_extra__", True):
        return False
    return _SCALARS.issuperset(map(type, vars(read).values())) and bool(_equal(vars(given), vars(read)))


def parts(value: Any) -> Mapping[Any, object] | None:
    """The items of a mapping, the elements of a sequence by position, or the fields of a record. Returns None for any
    other value."""
    kind: type = type(value)
    return _parts_reader(kind)(value)


def leaves(value: object, path: Path = ()) -> Iterator[tuple[Path, object]]:
    """All keys and all innermost values within a value, with their paths."""
    if isinstance(value, set | frozenset):
        value = list(value)
    if (inner := parts(value)) is None:
        yield path, value
        return
    for step, part in inner.items():
        yield path, step
        yield from leaves(part, (*path, step))


@lru_cache(maxsize=1024)
def _parts_reader(kind: Any) -> Callable[[Any], Mapping[Any, object] | None]:
    if issubclass(kind, Mapping):
        return lambda value: value
    if issubclass(kind, list | tuple | deque):
        return lambda value: dict(enumerate(value))
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.asdict
    if dataclasses.is_dataclass(kind):
        names = tuple(field.name for field in dataclasses.fields(kind))
    elif hasattr(kind, "__attrs_attrs__"):
        names = tuple(field.name for field in kind.__attrs_attrs__)
    elif hasattr(kind, "__pydantic_validator__"):
        names = tuple(kind.model_fields)
        return lambda model: {
            **{name: model.__dict__.get(name, _MISSING) for name in names},
            **(model.__pydantic_extra__ or {}),
            **(model.__pydantic_private__ or {}),
        }
    else:
        return lambda _value: None
    return lambda record: {name: getattr(record, name, _MISSING) for name in names}


def _is_same_container(given: object, read: object) -> bool:
    """Whether objects of two classes can be equal, as a dict and an OrderedDict, or `Page` and `Page[int]` can."""
    if any(isinstance(given, kind) and isinstance(read, kind) for kind in (Mapping, list, tuple, deque)):
        return True
    return generic_class(given) is generic_class(read)


def generic_class(value: object) -> type:
    """The class of a value without the arguments of a generic pydantic model."""
    return getattr(value, "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def _with_given_keys(
    given: Mapping[Any, object], read: Mapping[Any, object], convert: Convert | None, path: Path
) -> dict[object, object]:
    """The items of `read`, in which each key is replaced by the key of `given` that corresponds to it."""
    lacking = deque(key for key in given if key not in read)
    renamed = {}
    for key, value in read.items():
        if key not in given and lacking and difference(lacking[0], key, convert, path) is None:
            key = lacking.popleft()  # codecs keep the order of keys, so only the first missing key can match
        renamed[key] = value
    return renamed


def _is_same(given: Any, read: Any, convert: Convert | None, path: Path) -> bool:
    """Compares values without ordered or named parts."""
    if isinstance(given, datetime) and isinstance(read, datetime):
        if given.utcoffset() is not None and read.utcoffset() is not None:
            return given - _EPOCH == read - _EPOCH
    elif isinstance(given, set | frozenset) and isinstance(read, set | frozenset):
        return _are_same_elements(given, read, convert, (*path, 0))
    if is_equal := _equal(given, read):
        return True
    if type(given) is not type(read):
        return False
    if isinstance(given, float | Decimal):
        return str(given) == str(read)  # compare the texts, because NaN is not equal to itself
    if is_equal is None or given.__class__.__eq__ is object.__eq__:
        with suppress(TypeError):  # the object does not show its state
            return difference(given.__reduce_ex__(4)[1:3], read.__reduce_ex__(4)[1:3]) is None
    return False


def _are_same_elements(
    given: Collection[object], read: Collection[object], convert: Convert | None, path: Path
) -> bool:
    equal = {element: element for element in read}
    unmatched = [one for one in given if difference(one, equal.get(one, _MISSING), convert, path) is not None]
    candidates = [other for other in read if other not in given]
    for one in unmatched:
        matches = (at for at, other in enumerate(candidates) if difference(one, other, convert, path) is None)
        if (at := next(matches, None)) is None:
            return False
        del candidates[at]
    return not candidates


def _equal(given: object, read: object) -> bool | None:
    """The result of `==`, or None if the comparison has no truth value, as for arrays and for a signaling NaN."""
    try:
        return bool(given == read)
    except ValueError, ArithmeticError:
        return None
