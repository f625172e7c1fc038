"""Keeps the stored fields that the record type of a writer lacks, so that an older program does not erase them.

Three documents are compared: the stored record, the same record after decoding and encoding it with the type (`known`),
and the new record. A field that only the stored record has is unknown.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from msgspec import Struct

from nokv.client.errors import CodecError
from nokv.client.spaces.hints import DICTS

MayErase = Callable[[str, object], bool]
"""Whether a write may lose a value of the field with this path."""


class ErasingError(CodecError):
    """A write would erase unknown fields."""


def may_lose_fields(stored: object, new: object) -> bool:
    """Whether `stored` has a field that `new` lacks. This cheap test lets most writes skip the merge."""
    if isinstance(stored, dict) and isinstance(new, dict):
        for key, value in stored.items():
            if key not in new or (value != new[key] and may_lose_fields(value, new[key])):
                return True
    if isinstance(stored, list) and isinstance(new, list) and len(stored) > len(new):
        return True
    return isinstance(stored, list) and stored != new and any(isinstance(one, dict | list) for one in stored)


def unknown_values(stored: object, known: object, path: str = "") -> Iterator[tuple[str, object]]:
    """The unknown fields, such as "home.zip", with their values."""
    if isinstance(stored, dict) and isinstance(known, dict):
        for key, value in stored.items():
            yield from unknown_values(value, known[key], f"{path}{key}.") if key in known else [(f"{path}{key}", value)]
    elif isinstance(stored, list) and isinstance(known, list):
        for value, seen in zip(stored, known, strict=False):
            yield from unknown_values(value, seen, path)


def canonical(document: object) -> str:
    """A text that does not depend on the order of the fields."""
    if isinstance(document, dict):
        return f"{{{','.join(sorted(f'{key!a}:{canonical(value)}' for key, value in document.items()))}}}"
    return f"[{','.join(map(canonical, document))}]" if isinstance(document, list) else ascii(document)


def with_unknown_fields(stored: Any, known: Any, new: Any, typed: tuple[object, object], may_erase: MayErase) -> Any:
    """The new document with the unknown fields of the stored document.

    `typed` has the decoded objects of `known` and `new`, or None where decoding has failed. An object of another class,
    such as another member of a union, gets none of the unknown fields of the object that it replaces.

    Raises:
        ErasingError: an object has unknown fields, and was moved, or cannot be recognised in its list.
    """
    merged = _merged(stored, known, new, typed, "", may_erase)
    if stored != known:
        before = Counter(_objects(stored, known, "", may_erase))
        after = Counter(_objects(merged, new, "", may_erase))
        arrived = {seen: path for seen, _, path in after - before}
        stayed = {(extra, path) for _, extra, path in after if "[" not in path}
        for seen, extra, path in before - after:
            if extra and seen in arrived and (extra, path) not in stayed and (seen, extra, arrived[seen]) not in after:
                raise _refusal(f"an object that moves from {path[1:].replace('[', '')!r}")
    return merged


def _objects(whole: Any, known: Any, path: str, may_erase: MayErase) -> Iterator[tuple[str, str, str]]:
    """The known fields, the unknown fields and the path of each inner object. "[" marks the elements of a list."""
    if isinstance(whole, dict) and isinstance(known, dict):
        extra = _essential({key: whole[key] for key in whole.keys() - known}, path.replace("[", ""), may_erase)
        if path:
            yield canonical(known), canonical(extra) if extra else "", path
        for key, value in known.items():
            yield from _objects(whole.get(key), value, f"{path}.{key}", may_erase)
    elif isinstance(whole, list) and isinstance(known, list):
        for one, seen in zip(whole, known, strict=False):
            yield from _objects(one, seen, f"{path}[", may_erase)


def _merged(stored: Any, known: Any, new: Any, typed: tuple[object, object], path: str, may_erase: MayErase) -> Any:
    if typed[0] is not None and typed[1] is not None and type(typed[0]) is not type(typed[1]):
        return new
    if isinstance(stored, dict) and isinstance(known, dict) and isinstance(new, dict):
        merged = {key: value for key, value in stored.items() if key not in known}
        for key, value in new.items():
            parts = _part(typed[0], key), _part(typed[1], key)
            merged[key] = _merged(stored.get(key), known.get(key), value, parts, f"{path}.{key}", may_erase)
        return merged
    if isinstance(stored, list) and isinstance(known, list) and isinstance(new, list):
        if isinstance(owner := typed[0], Struct) and type(owner) is type(typed[1]):  # with array_like=True
            names = [""] * (owner.__struct_config__.tag is not None) + list(owner.__struct_encode_fields__)
            named = [dict(zip(names, one, strict=False)) for one in (stored[: len(known)], known, new)]
            fields = _merged(named[0], named[1], named[2], typed, path, may_erase)
            return [*fields.values(), *(stored[len(names) :] if len(new) == len(names) else ())]
        if len(stored) == len(known):
            return _elements(stored, known, new, path, may_erase)
    return new


def _part(typed: object, key: object) -> object:
    if isinstance(typed, Struct) and key in typed.__struct_encode_fields__:
        key = typed.__struct_fields__[typed.__struct_encode_fields__.index(key)]
    return typed.get(key) if isinstance(typed, DICTS) else getattr(typed, str(key), None)


def _essential(document: Any, path: str, may_erase: MayErase) -> Any:
    """A document without the fields that are None, or that a write may erase."""
    if isinstance(document, dict):
        kept = (key for key in document if not may_erase(f"{path}.{key}"[1:], document[key]))
        return {key: _essential(document[key], f"{path}.{key}", may_erase) for key in kept if document[key] is not None}
    return [_essential(one, path, may_erase) for one in document] if isinstance(document, list) else document


def _elements(stored: list[Any], known: list[Any], new: list[Any], path: str, may_erase: MayErase) -> list[Any]:
    """Merge the unknown fields into the elements of a list.

    A changed element cannot be matched with the stored element from which it came. So only an unchanged element keeps
    its unknown fields. A field whose value is None counts as absent.
    """
    whole = [_merged(old, seen, seen, (None, None), path, may_erase) for old, seen in zip(stored, known, strict=True)]
    if whole == known:
        return new
    left = known.copy()
    result = []
    has_others = False
    for element in new:
        if element in left:
            at = left.index(element)
            result.append(whole.pop(at))
            del left[at]
        else:
            result.append(element)
            has_others = True
    lost = _essential(whole, path, may_erase)
    kept = _essential(result, path, may_erase)
    if has_others and lost != _essential(left, path, may_erase):
        raise _refusal(f"a changed element of the list {path[1:]!r}")
    for seen, one in zip(left, lost, strict=True):
        if any(twin == seen and other != one for twin, other in zip(new, kept, strict=True)):
            raise _refusal(f"one of several equal elements of the list {path[1:]!r}")
    return result


def _refusal(subject: str) -> ErasingError:
    text = "has fields that the record type of this program lacks, and the write would erase them"
    return ErasingError(
        f"{subject} {text}: update the program, or call retire_other_releases() if no release uses them"
    )
