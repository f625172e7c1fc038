"""The JSON line of a stored record, as `nokv table find --json` prints it. It has the record in the field "record",
beside its table, its version and what the JSON omits."""

import json
import time
from collections.abc import Iterable, Sequence
from typing import Any, Final, NoReturn

import msgspec

from nokv.proto.key_text import EXPIRY
from nokv.tables.definition import CodecName
from nokv.tables.records.printed import Edited, Origin, printed, shows_types

SCHEMA: Final = "nokv.table.record.v1"
Stored = tuple[bytes, bytes, int]
"""The encoded primary key of a record, its bytes, and its expiry time or 0."""

_FIELDS: Final = frozenset({"schema", "ts", "table", "version", "record", "omitted", EXPIRY})


def wrapped(
    table: str, codec: CodecName, records: Iterable[Stored], *, for_edit: bool = False
) -> list[tuple[bytes, int]]:
    """The JSON object for each record, with its expiry time."""
    head = {"schema": SCHEMA, "ts": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "table": table}
    objects = []
    for primary, raw, expire_ms in records:
        version, text = printed(raw, codec)
        fields: dict[str, object] = {**head, "version": version, "record": msgspec.Raw(text)}
        if omitted := ["expiry"] * bool(expire_ms) + ["types"] * (not shows_types(raw, codec)):
            fields["omitted"] = omitted
        if for_edit:
            fields["edit"] = Origin.of(primary, raw, codec).text()
        objects.append((msgspec.json.encode(fields), expire_ms))
    return objects


def unwrapped(document: Any, key_fields: Sequence[str], table: str | None) -> Edited | None:
    """The record in a decoded line, or None if the document is a record itself. Raises ValueError."""
    if not isinstance(document, dict) or "record" not in document:
        return None
    origin = Origin.parse(document.get("edit"))
    added = document.keys() - _FIELDS - ({"edit"} if origin else set())
    has_key = any(one.partition(".")[0] in document for one in key_fields)
    if document.get("schema") != SCHEMA and (added or has_key):
        return None

    if added == {"edit"}:
        raise ValueError('the field "edit" is not as it was printed')
    if added:
        raise ValueError(f'the field {min(added)!r:.80} is outside of "record"')
    if table is not None and (named := document.get("table", table)) != table:
        raise ValueError(f'the record is from the table {json_text(named):.80}, but --app names "{table}"')
    version = document.get("version")
    if version is not None and (type(version) is not int or not 0 < version < 10**9):
        raise ValueError(f"the version must be a whole number from 1, not {json_text(version):.80}")
    if not isinstance(omitted := document.get("omitted", []), list):
        raise ValueError(f'"omitted" must be a list, not {json_text(omitted):.80}')
    return Edited(json_text(document["record"]).encode(), version, tuple(map(str, omitted)), origin)


class Number(str):
    """A number of JSON with its digits as they were written, so that a decimal loses none."""


def object_of(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """A hook for the module `json`. Raises ValueError if a name occurs twice."""
    found: dict[str, object] = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"the field {name!r:.80} occurs twice: remove one of them")
        found[name] = value
    return found


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is no valid JSON")


DECODER: Final = json.JSONDecoder(object_pairs_hook=object_of, parse_float=Number, parse_constant=_refuse_constant)


def json_text(value: object) -> str:
    """The inverse of `DECODER`."""
    if isinstance(value, dict):
        return f"{{{','.join(f'{json.dumps(name)}:{json_text(one)}' for name, one in value.items())}}}"
    if isinstance(value, list):
        return f"[{','.join(map(json_text, value))}]"
    return value if isinstance(value, Number) else json.dumps(value)
