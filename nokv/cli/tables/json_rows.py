"""Reads JSON objects as the rows of a table: one object on each line (NDJSON), or one array of objects.

- Fields that are not wanted are ignored. Names are compared exactly, or else without regard to case.
- A string gives its text. An object, array, number or boolean gives its JSON text as the file has it, but
  without white space if the text has several lines.
- null is refused, because it could mean an empty text, the text "null" or a missing value.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

import msgspec

from nokv.cli.tables.rows import Row
from nokv.cli.tables.text import LINE_CHARS_MAX, MARK, PADDING, TextError

ARRAY_CHARS_MAX: Final = 4 * LINE_CHARS_MAX
"""Maximum length of an array, which is read into memory as a whole."""

_BLANK: Final = " \t\r\n" + PADDING + MARK
_TO_LINES: Final = "write one object on each line"
_decode_array: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_string: Final = msgspec.json.Decoder(str).decode


def read_json_rows(lines: Iterator[str], wanted: Sequence[str]) -> Iterator[Row]:
    """A row with the `wanted` fields for each object.

    Raises:
        TextError: an array is invalid or too long; see also `read_lines`.
    """
    for line, text in read_json_texts(lines):
        yield _row(line, text, wanted)


def read_json_texts(lines: Iterator[str]) -> Iterator[tuple[int, bytes]]:
    """The text of each object, with its first line. Raises as `read_json_rows` does."""
    is_first = True
    for number, line in enumerate(lines, start=1):
        text = line.strip(_BLANK)
        if not text:
            continue
        if is_first and text.startswith("["):
            yield from _elements(chain([line], lines), number)
            return
        is_first = False
        yield number, text.encode()


def fields_of(text: bytes) -> dict[str, msgspec.Raw]:
    """The fields of an object. Raises ValueError, also if a name occurs twice."""
    try:
        fields = _fields(text)
    except ValueError as error:
        if position := re.search(r"\(byte ([0-9]+)\)$", str(error)):
            raise ValueError(f"{error}, at {text[int(position[1]) :][:20].decode(errors='replace')!r}") from error
        raise
    compact_size = sum(map(len, fields)) + sum(map(len, fields.values())) + len('"":,') * len(fields) + 1
    if compact_size != len(text):  # otherwise the text has no room for a further field
        json.loads(text, object_pairs_hook=object_of, parse_int=str)
    return fields


def object_of(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """A hook for the module `json`. Raises ValueError if a name occurs twice."""
    found: dict[str, object] = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"the field {name!r:.80} occurs twice")
        found[name] = value
    return found


def _fields(text: bytes) -> dict[str, msgspec.Raw]:
    try:
        return _decode_object(text)
    except msgspec.DecodeError as error:
        raise ValueError(f"{error}: {_TO_LINES}, as jq -c does" if "truncated" in str(error) else str(error)) from error


def _elements(lines: Iterator[str], number: int) -> Iterator[tuple[int, bytes]]:
    """The elements of an array that begins in line `number`, each with its first line."""
    parts = []
    chars = 0
    for line in lines:
        # Replacing the line ends changes no value, because JSON has line breaks only between its tokens.
        parts.append(line.rstrip("\r\n").encode())
        chars += len(line)
        if chars > ARRAY_CHARS_MAX:
            size = f"{ARRAY_CHARS_MAX >> 20} MiB"
            raise TextError(f"the JSON array is longer than {size}: {_TO_LINES}, as jq -c '.[]' does", number)
    array = b"\n".join(parts)
    try:
        elements = _decode_array(array)
    except (msgspec.DecodeError, RecursionError) as error:
        raise TextError(f"in the array that begins here: {error}", number) from error
    at = array.index(b"[") + 1
    for element in map(bytes, elements):
        begin = array.index(element, at)
        number += array.count(b"\n", at, begin)
        yield number, element
        number += element.count(b"\n")
        at = begin + len(element)


def _row(line: int, text: bytes, wanted: Sequence[str]) -> Row:
    try:
        fields = _fields(text)
        return Row(line, [_text_of(fields, name) for name in wanted])
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        return Row(line, [], str(error))


def _text_of(fields: Mapping[str, msgspec.Raw], name: str) -> str:
    """The text of a field.

    Raises:
        ValueError: the field is missing or null.
    """
    names = [name] if name in fields else [found for found in fields if found.casefold() == name.casefold()]
    if len(names) != 1:
        found = f"the fields are {', '.join(fields)}" if fields else "the object is empty"
        raise ValueError(f"no field is called {name}: {found}; name the fields with --key-column and --value-column")
    text = bytes(fields[names[0]])
    if text == b"null":
        raise ValueError(f'the field {name} is null: write "" for an empty text, or remove the object')
    if text.startswith(b'"'):
        return _decode_string(text)
    return (msgspec.json.format(text, indent=-1) if b"\n" in text else text).decode()
