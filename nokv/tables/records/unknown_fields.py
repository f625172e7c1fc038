"""Keeps the stored fields that the record type of a writer lacks, so that an older program does not erase them.

Three documents are compared: the stored record, the same record after decoding and encoding it with the type (`known`),
and the new record. A field that only the first one has is unknown.
"""

from collections.abc import Iterator
from typing import Any

from nokv.client.errors import CodecError


def may_lose_fields(stored: object, new: object) -> bool:
    """Whether `stored` has a field that `new` lacks. This needs no `known`, and is false for most writes."""
    if isinstance(stored, dict) and isinstance(new, dict):
        for key, value in stored.items():
            if key not in new or (value != new[key] and may_lose_fields(value, new[key])):
                return True
    return isinstance(stored, list) and stored != new and any(isinstance(one, dict | list) for one in stored)


def unknown_paths(stored: object, known: object, path: str = "") -> Iterator[str]:
    """The unknown fields, such as "home.zip"."""
    if isinstance(stored, dict) and isinstance(known, dict):
        for key, value in stored.items():
            yield from unknown_paths(value, known[key], f"{path}{key}.") if key in known else [f"{path}{key}"]
    elif isinstance(stored, list) and isinstance(known, list):
        for value, seen in zip(stored, known, strict=False):
            yield from unknown_paths(value, seen, path)


def with_unknown_fields(stored: Any, known: Any, new: Any, typed: tuple[object, object], path: str = "") -> Any:
    """The new document with the unknown fields of the stored one. `typed`: the objects of `known` and `new`, as far as
    they are known. An object of another class, such as another member of a union, inherits nothing.

    Raises:
        CodecError: an element of a list has unknown fields, and may have been changed.
    """
    if typed[0] is not None and typed[1] is not None and type(typed[0]) is not type(typed[1]):
        return new
    if isinstance(stored, dict) and isinstance(known, dict) and isinstance(new, dict):
        merged = {key: value for key, value in stored.items() if key not in known}
        for key, value in new.items():
            parts = _part(typed[0], key), _part(typed[1], key)
            merged[key] = with_unknown_fields(stored.get(key), known.get(key), value, parts, f"{path}.{key}")
        return merged
    if isinstance(stored, list) and isinstance(known, list) and isinstance(new, list) and len(stored) == len(known):
        return _elements(stored, known, new, path)
    return new


def _part(typed: object, key: object) -> object:
    return typed.get(key) if isinstance(typed, dict) else getattr(typed, str(key), None)


def _without_none(document: Any) -> Any:
    if isinstance(document, dict):
        return {key: _without_none(value) for key, value in document.items() if value is not None}
    return list(map(_without_none, document)) if isinstance(document, list) else document


def _elements(stored: list[Any], known: list[Any], new: list[Any], path: str) -> list[Any]:
    """Elements have no identity, so only an unchanged element keeps its unknown fields. None counts as no field."""
    whole = [with_unknown_fields(old, seen, seen, (None, None), path) for old, seen in zip(stored, known, strict=True)]
    if whole == known:
        return new
    left, result, has_others = known.copy(), [], False
    for element in new:
        if element in left:
            at = left.index(element)
            result.append(whole.pop(at))
            del left[at]
        else:
            result.append(element)
            has_others = True
    if has_others and _without_none(whole) != _without_none(left):
        text = "has fields that the record type of this program lacks, and the write would erase them"
        remedy = "update the program, or pass unknown_fields='drop' to the table"
        raise CodecError(f"a changed element of the list {path[1:]!r} {text}: {remedy}")
    return result
