"""Reads JSON objects as rows: one object on each line (NDJSON), or one array of objects of any length."""

import json
import re
from collections.abc import Iterator
from itertools import accumulate, chain, pairwise
from typing import Final

import msgspec

from nokv.exchange.formats import DEPTH_MAX, ROW_VALUES_MAX, FileError, RowError
from nokv.exchange.text import BLANK, Row, cut_after, split_rows
from nokv.tables.records.envelopes import object_of

_TO_LINES: Final = "write one object on each line, as jq -c does"
_STRING: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
_TO_BRACKET: Final = re.compile(rf'(?:[^"\[\]{{}}]++|{_STRING.pattern})*+(.?)', re.DOTALL)
_STEPS: Final = {"[": 1, "{": 1, "]": -1, "}": -1, "": 0}
_FOLLOWERS: Final = {"[": ("{", "]"), "{": (",", "]"), ",": ("{",), "]": ()}
"""What may follow each part of an array. The brace stands for a whole object."""
_EXPECTED: Final = {"[": "an object", "{": "a comma or ]", ",": "an object", "]": "nothing after the array"}
_decode_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def read_objects(head: str, texts: Iterator[str], chars_max: int) -> Iterator[Row]:
    """The objects of the file that begins with the chunk `head`. Raises FileError."""
    before, bracket, after = head.partition("[")
    if bracket and not before.strip(BLANK):
        objects = _elements(chain([before + after], texts), chars_max)
    else:
        objects = split_rows(chain([head], texts), cut_after(r"[^\r\n]*+"), chars_max)
    for line, text in objects:
        if text := text.strip(BLANK):
            try:
                yield Row(line, text, fields_of(text))
            except ValueError as error:
                yield Row(line, text, {}, str(error))


def fields_of(text: str) -> dict[str, msgspec.Raw]:
    """The fields of an object. Raises ValueError, also if a name occurs twice."""
    check_size(text)
    try:
        fields = _decode_object(text)
    except msgspec.DecodeError as error:
        position = re.search(r"\(byte ([0-9]+)\)$", str(error))
        place = f", at {text.encode()[int(position[1]) :][:20].decode(errors='replace')!r}" if position else ""
        raise RowError(f"{error}: {_TO_LINES}" if not text.endswith("}") else f"{error}{place}") from error
    if text.count(":") > len(fields):  # otherwise the text has no further field
        json.loads(text, object_pairs_hook=object_of, parse_int=str, parse_float=str)
    return fields


def check_size(text: str) -> None:
    """Raise RowError if a JSON text has too many values or levels."""
    if len(text) <= ROW_VALUES_MAX and text.count("[") + text.count("{") <= DEPTH_MAX:
        return
    outline, strings = _STRING.subn("", text, count=2 * ROW_VALUES_MAX + 1)
    if strings > 2 * ROW_VALUES_MAX or outline.count(",") >= ROW_VALUES_MAX:
        raise RowError(f"the JSON text has more than {ROW_VALUES_MAX:,} values")
    steps = (_STEPS[found[0]] for found in re.finditer(r"[\[\]{}]", outline))
    if any(depth > DEPTH_MAX for depth in accumulate(steps)):
        raise RowError(f"the JSON text is nested more than {DEPTH_MAX} levels deep")


def _elements(texts: Iterator[str], chars_max: int) -> Iterator[tuple[int, str]]:
    """The elements of an array whose opening bracket is removed, each with its first line."""
    line = 1
    before = "["
    for line, text in split_rows(texts, _cut_elements, chars_max):
        if not (token := text.strip(BLANK)):
            continue
        kind = "{" if token.startswith("{") else token
        if kind not in _FOLLOWERS[before]:
            raise FileError(line, f"expected {_EXPECTED[before]}, but found {token[:20]!r}")
        if kind == "{":
            yield line, token
        before = kind
    if before != "]":
        raise FileError(line, f"expected {_EXPECTED[before]}, but found the end of the file")


def _cut_elements(text: str) -> list[str]:
    """Cuts before and after the brackets of each element. An element beyond the limits takes all the text."""
    ends = [0]
    depth = count = 0
    for found in _TO_BRACKET.finditer(text):
        step = _STEPS[found[1]]
        depth += step
        count += 1
        if depth > DEPTH_MAX or count > 2 * ROW_VALUES_MAX:
            ends.append(len(text))
            break
        if step and depth <= max(0, step):
            ends.append(found.start(1) if step > 0 else found.end())
            depth = max(0, depth)
            count = 0
    return [text[start:end] for start, end in pairwise([*ends, len(text)])]
