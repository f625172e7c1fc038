"""Reads the rows of a file in any format, as programs save it."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from io import BufferedReader
from typing import Final

import msgspec

from nokv.exchange.csv_rows import Wanted, read_table
from nokv.exchange.formats import JSON_ENDINGS, ending_of
from nokv.exchange.json_rows import read_objects
from nokv.exchange.text import Row, Sheet, Source, read_text
from nokv.proto.key_text import EXPIRY

_JSON_START: Final = re.compile(r"\s*+(\{|\[\s*+(\{|\]?\s*+$))")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def read_sheet(file: BufferedReader, source: Source, wanted: Wanted) -> Sheet:
    """The rows of a file. Unless `source` has a format, the file is JSON if it has such an ending, or begins with an
    object or an array of objects. Any other file is CSV.

    Raises:
        FileError, OSError: also while the rows are read.
    """
    texts = read_text(file, source.encoding)
    head = next(texts, "")
    seems_json = _JSON_START.match(head) or ending_of(source.path) in JSON_ENDINGS
    is_json = source.form == "ndjson" if source.form else seems_json
    sheet = (
        Sheet(read_objects(head, texts, source.row_chars_max)) if is_json else read_table(head, texts, source, wanted)
    )
    return sheet._replace(rows=_with_expiries(sheet, source, wanted))


def _with_expiries(sheet: Sheet, source: Source, wanted: Wanted) -> Iterator[Row]:
    ignored = set(map(wanted.key_of, source.ignored)) if sheet.names is None else ()
    for row in sheet.rows:
        if ignored:
            row = row._replace(
                fields={name: one for name, one in row.fields.items() if wanted.key_of(name) not in ignored}
            )
        yield _with_expiry(row) if EXPIRY in row.fields else row


def _with_expiry(row: Row) -> Row:
    text = row.fields.pop(EXPIRY)
    try:
        if type(text) is msgspec.Raw:
            text = msgspec.json.decode(text, type=str | None)
        expire_ms = max(1, (datetime.fromisoformat(text) - _EPOCH) // timedelta(milliseconds=1)) if text else 0
    except ValueError, TypeError:  # the subtraction refuses a time without a zone
        return row._replace(fault=f"{EXPIRY} is no time with a zone, such as 2030-01-31T08:00:00Z")
    return row._replace(expire_ms=expire_ms)
