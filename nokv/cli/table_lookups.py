"""`nokv table get` and `find`: lookups without the record type. An argument does not say its type, so it matches all
values that it can spell: 42 finds the number and the text."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, islice
from typing import Final
from uuid import UUID

import msgspec

import nokv
from nokv.cli.common.entry import CommandError, unread
from nokv.cli.common.output import emit_json, write_line
from nokv.cli.table_reports import stored_definition
from nokv.client.routing.key_range import KeyRange, prefix_end
from nokv.proto import key_text
from nokv.proto.region import KEY_BYTES_MAX
from nokv.runtime.exit_codes import EXIT_DEGRADED
from nokv.tables import values
from nokv.tables._sync.walks import Walk
from nokv.tables.definition import DECODE_ERRORS, FORMATS, CodecName, IndexDefinition, Layout, checked_name
from nokv.tables.errors import subject
from nokv.tables.records.versions import Versions

CHUNK: Final = 256
"""Records in one request."""
_decode_json: Final = msgspec.json.Decoder(float_hook=Decimal).decode


def print_records(
    snapshot: nokv.Snapshot, name: str, index: str | None, texts: Sequence[str], limit: int | None, *, as_json: bool
) -> None:
    """Print the records with these first values in an index, or with this primary key. Raises CommandError if none."""
    layout, count = Layout(name), 0
    definition = stored_definition(snapshot, layout)
    if index is not None:
        checked_name("an index", index)
    order = IndexDefinition(definition.key, True, 0, "ready") if index is None else definition.indexes.get(index)
    if order is None or order.state != "ready" or definition.state != "ready":
        fault = "does not exist" if order is None else "is not ready"
        raise CommandError(f"{subject(name, index)} {fault}: see nokv table show {name}", EXIT_DEGRADED)
    place, rows = layout.place(index, order), [b""]
    for at, text in enumerate(texts):
        columns = sorted({values.inverted(one) if at in order.descending else one for one in _columns(text)})
        longer = [row + one for row in rows for one in columns if len(place.key(row + one)) <= KEY_BYTES_MAX]
        rows = [row for row in longer if list(snapshot.scan(prefix=place.key(row), limit=1, keys_only=True))]
    prefixes = list(map(place.key, rows))
    walks = (Walk(snapshot, place, KeyRange(one, prefix_end(one)), keys_only=index is None) for one in prefixes)
    pairs = chain.from_iterable(walks)
    found = (key if index is None else layout.records + value[1:] for key, value in pairs)
    keys = islice(prefixes if index is None and texts else found, limit)
    while not unread() and (chunk := list(islice(keys, CHUNK))):
        stored = snapshot.get_many(chunk)
        for raw in (stored[key] for key in chunk if key in stored):
            _print_record(raw, definition.codec, as_json=as_json)
            count += 1
    if not count:
        hint = f": the fields are {list(order.fields)}" if texts and len(order.fields) not in (0, len(texts)) else ""
        raise CommandError(f"not found{hint}", EXIT_DEGRADED)


def _columns(text: str) -> Iterator[bytes]:
    """The encoded values that an argument can spell."""
    for kind in (str, date, datetime, time, timedelta, UUID):
        with suppress(*DECODE_ERRORS):
            yield values.encode([msgspec.convert(text, kind)])
    with suppress(ValueError):
        yield values.encode([key_text.decode(text)])
    with suppress(*DECODE_ERRORS, TypeError, ArithmeticError):
        value = _decode_json(os.fsencode(text))
        yield values.encode([tuple(value) if isinstance(value, list) else value])


def _print_record(raw: bytes, codec: CodecName, *, as_json: bool) -> None:
    version, body = Versions({}, codec).of(raw)
    try:
        text = msgspec.json.encode(FORMATS[codec].decode(body))
    except (*DECODE_ERRORS, KeyError, TypeError):  # a codec of the program, or a damaged record
        text = msgspec.json.encode(key_text.encode(body))
    if as_json:
        emit_json("nokv.table.record.v1", {"version": version, "record": msgspec.Raw(text)})
    else:
        write_line((text,), as_hex=False)
