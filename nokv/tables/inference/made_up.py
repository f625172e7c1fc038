"""Calls migrations with made-up records. A migration may never end for a value that no record has, so each call has a
limited number of steps, and a migration with regular expressions gets only short texts."""

import gc
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from operator import getitem
from typing import Any, Final, cast

from nokv.client.errors import CodecError
from nokv.tables.definition import DECODE_ERRORS
from nokv.tables.inference.code import PURE_MODULES, instructions, is_self_contained
from nokv.tables.records.versions import Migration, Versions, header_of

_PROBES: Final = ("", " aB  +1-(ä)@Cd.e/ ", "007", "x" * 300, 0, -7, 10_007, -1.23456789, 1e4 + 0.5, False, True)
"""Values that typical migrations change, for example by stripping, shortening or rounding them.

The numbers are small, because a migration may use them as sizes.
"""
_LINES_MAX: Final = 20_000
_MATCHED_CHARACTERS_MAX: Final = 18
"""The longest text for a migration that uses `re`. Matching n characters may take 2 ** n steps."""


class _TooLong(BaseException):
    """Stops a migration that runs too long. It is a BaseException so that `except Exception` does not catch it."""


def converted(versions: Versions, to: int, body: bytes) -> bytes | None:
    """The result of one migration for a made-up record.

    Returns None if the migration fails or may have side effects.
    """
    if _is_pure(versions.migrations[to]):
        with suppress(CodecError, _TooLong), _limited():
            return versions.step(to, body)
    return None


def changed_values(
    versions: Versions, version: int, body: bytes, field: str, now: str
) -> Iterator[tuple[object, object, bool]]:
    """Find values of a field that the migrations change.

    This puts each of `_PROBES` and each constant of the migrations into `field` of the record `body`, and converts the
    record. `now` is the name of the field after the migrations. For each changed value, it yields the old value, the
    new value, and whether the new value is a constant that the downgrade turns back into the old value.
    """
    form = versions.format
    steps = [one for to, one in versions.migrations.items() if to > version]
    if not all(map(_is_pure, steps)):
        return
    texts = sorted({text for kind, text in instructions([one.upgrade for one in steps]) if kind == "constant"})
    may_match = not all(_is_pure(one, PURE_MODULES - {"re"}) for one in steps)
    for old in (*_PROBES, *texts, *(int(text) for text in texts if re.fullmatch(r"-?\d{1,4}", text))):
        if may_match and len(str(old)) > _MATCHED_CHARACTERS_MAX:
            continue
        found = None
        with suppress(*DECODE_ERRORS, LookupError, TypeError, OverflowError, _TooLong), _limited():
            owner, key = _place(document := form.decode(body), field)
            if owner[key] is None or type(owner[key]) is type(old):
                owner[key] = old
                after = versions.upgraded(header_of(version) + form.encode(document))
                if (new := getitem(*_place(form.decode(after), now))) != old:
                    back = form.decode(versions.of(versions.stored(after, version))[1] if new in texts else after)
                    found = old, new, new in texts and getitem(*_place(back, field)) == old
        if found:
            yield found


def masked(document: object) -> object:
    """A document of the same form, with placeholders for its values.

    The history stores the result, and must not keep a user's data after the record is deleted. A date or time becomes
    another valid date or time.
    """
    if isinstance(document, dict):
        return {key: masked(value) for key, value in document.items()}
    if isinstance(document, list):
        return list(map(masked, document[:2]))
    if isinstance(document, str):
        letters = re.sub(r"(?!(?<=\d)[TZ])[^\W\d]", lambda found: "A" if found[0].isupper() else "a", document)
        return re.sub(r"\d", "1", letters)
    return type(document)(7) if isinstance(document, int | float | bytes) else None


def _is_pure(step: Migration, modules: set[str] = PURE_MODULES) -> bool:
    """Whether a migration has no side effects. Only such a migration may be called with made-up records."""
    return step.renamed is not None or is_self_contained((step.upgrade, step.downgrade), pure=modules)


@contextmanager
def _limited() -> Iterator[None]:
    """Raises _TooLong in a function that the block calls, after _LINES_MAX lines."""
    lines = iter(range(_LINES_MAX))
    outer = sys.gettrace()

    def count(*_event: object) -> Any:
        if next(lines, None) is None:
            raise _TooLong
        return count

    # A finalizer of an unrelated object would swallow _TooLong, and Python would then stop counting.
    collects = gc.isenabled()
    gc.disable()
    sys.settrace(count)
    try:
        yield
    finally:
        sys.settrace(outer)
        if collects:
            gc.enable()


def _place(document: Any, field: str) -> tuple[Any, str | int]:
    """The object that has a field, and its key. A list stands for its first element. Missing parts are added."""
    owner, key = cast("tuple[Any, Any]", ([document], 0))
    for name in field.split("."):
        owner[key] = {} if owner[key] is None else owner[key]
        owner = owner[key]
        key = name
        if isinstance(dict.setdefault(owner, key, None), list):
            owner[key] = owner[key] or [None]
            owner = owner[key]
            key = 0
    return owner, key
