"""Exports records as CSV with a column for each field, or as NDJSON.

With the table of a program, the records are those that the program reads. Without it, they are the stored ones, and CSV
is refused if its columns would hide a difference between the records.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

import msgspec

from nokv.client.spaces.conversions import data_fields
from nokv.client.spaces.round_trip import difference
from nokv.exchange.formats import ExportError, RowError
from nokv.exchange.records.columns import Columns, Document
from nokv.exchange.records.rows import Header, Incoming, RowReader, Spelling
from nokv.exchange.records.texts import JSON_STARTS, POSTGRES_BYTES, Kind, float_text, interval_text
from nokv.exchange.writer import Writer
from nokv.proto.key_text import EXPIRY, hex_text
from nokv.tables import values
from nokv.tables.definition import FORMATS, CodecName
from nokv.tables.records.envelopes import Stored, wrapped
from nokv.tables.records.printed import ignored_fields, printed, shows_types
from nokv.tables.schema import Schema

_TYPES: Final = "values whose types JSON lacks"
_CELL_TYPES: Final = "the types of its cells, which an import needs"
_CHANGED: Final = "values that an import would change or refuse"
_UNKNOWN_FIELDS: Final = "stored fields that the record type lacks"
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_text: Final = msgspec.json.Decoder(str).decode


def export_records(
    name: str, codec: CodecName, schema: Schema[Any, Any] | None, chunks: Iterable[list[Stored]], writer: Writer
) -> Iterator[tuple[str, int]]:
    """The text of a file in parts, each with its number of records. `schema` is that of the program.

    Raises:
        ExportError, TableError, CodecError: a record cannot be read, or does not fit the format.
    """

    def stored_lines(chunk: list[Stored]) -> str:
        writer.losses[_TYPES] += sum(not shows_types(raw, codec) for _primary, raw, _expire_ms in chunk)
        return writer.objects(wrapped(name, codec, chunk))

    if schema is not None:
        typed = _TypedRecords(schema, writer)
        lines = typed.json_lines if writer.form == "ndjson" else typed.table_lines
    else:
        lines = stored_lines if writer.form == "ndjson" else _StoredRecords(codec, writer).table_lines
    try:
        yield from ((lines(chunk), len(chunk)) for chunk in chunks)
    except TypeError as error:
        raise ExportError(f"a record has a value that JSON cannot express: {error}") from error
    yield lines([]), 0  # the header, if there was no record


class _TypedRecords:
    """Formats records as a program reads them."""

    def __init__(self, schema: Schema[Any, Any], writer: Writer) -> None:
        self._schema = schema
        self._columns = columns = Columns(schema.record_type if schema.codec_name in FORMATS else list)
        if not columns.has_names:
            fault = f'the records of table "{schema.layout.name}" have no named fields, or a codec of the program'
            raise ExportError(f"{fault}: export them as NDJSON without --app")
        self._writer = writer
        self._for_postgres = writer.form == "postgres"
        self._encode = FORMATS[schema.codec_name].encode
        self._reader = RowReader(schema, columns, Spelling())
        self._may_change = columns.is_pydantic or (columns.has_json and schema.codec_name == "msgpack")
        """Whether any record may come back differently: through the code of a model, or with values that JSON lacks."""
        self._header: Header = {}
        """The columns of the file. They are known when the header is written."""

    def json_lines(self, chunk: list[Stored]) -> str:
        """One object with all fields for each record."""
        lines = []
        for _primary, record, document, expire_ms in self._read(chunk):
            line = self._columns.json_of(document)
            lines.append((line, expire_ms))
            if self._may_change:
                self._read_back(record, partial(self._reader.of_json, _decode_fields(line)))
        return self._writer.objects(lines)

    def table_lines(self, chunk: list[Stored]) -> str:
        """One row for each record, after the header if that is not written yet."""
        lines = []
        if not self._header and self._columns.other is None:
            lines.append(self._header_line(self._columns.by_name))
        for primary, record, document, expire_ms in self._read(chunk):
            if not self._header:
                lines.append(self._header_line({**self._columns.by_name, **document}))
            is_complete = document.keys() == self._header.keys()
            if not is_complete and (not self._columns.by_name or not document.keys() <= self._header.keys()):
                fault = _other_fields(primary, document, self._header)
                raise ExportError(f"{fault}: export the table as NDJSON")

            cells = [self._cell(column.kind, document.get(name)) for name, column in self._header.items()]
            lines.append(self._writer.row(cells, expire_ms))
            if self._columns.is_untyped:
                self._writer.losses[_CELL_TYPES] += 1
            elif self._may_change or not is_complete:
                self._read_back(record, partial(self._reader.of_cells, self._header, ".", cells))
        return "".join(lines)

    def _read(self, chunk: list[Stored]) -> Iterable[tuple[bytes, Any, Document, int]]:
        records = self._schema.records
        for primary, raw, expire_ms in chunk:
            record = records.typed(primary, raw)
            document = self._columns.document(record)
            if self._encode(document) != raw and ignored_fields(records, raw):
                self._writer.losses[_UNKNOWN_FIELDS] += 1
            if EXPIRY in document:
                raise ExportError(f"a record has the field {EXPIRY}: export the table as NDJSON without --app")
            yield primary, record, document, expire_ms

    def _read_back(self, record: object, read: Callable[[], Incoming]) -> None:
        with suppress(RowError):
            if difference(record, read().record, data_fields) is None:
                return
        self._writer.losses[_CHANGED] += 1

    def _header_line(self, names: Iterable[str]) -> str:
        self._header = {name: column for name in names if (column := self._columns.get(name))}
        return self._writer.header(list(self._header))

    def _cell(self, kind: Kind, value: object) -> str | None:
        if value is None:
            return None
        if kind is Kind.JSON and not self._columns.is_untyped:
            return msgspec.json.encode(value).decode()
        match value:
            case str() if kind is Kind.CLASS and value.startswith(JSON_STARTS):
                return msgspec.json.encode(value).decode()
            case str() if kind is Kind.DURATION and self._for_postgres:
                with suppress(msgspec.ValidationError):  # the program has a form of its own
                    return interval_text(msgspec.convert(value, timedelta))
                return value
            case str():
                return value
            case float():
                return float_text(value)
            case bytes() | bytearray():
                return POSTGRES_BYTES + value.hex() if self._for_postgres else hex_text(bytes(value))
        return msgspec.json.encode(value).decode()


class _StoredRecords:
    """Formats records as they are stored. The first record decides the columns."""

    def __init__(self, codec: CodecName, writer: Writer) -> None:
        self._codec: CodecName = codec
        self._writer = writer
        self._version = 0
        self._names: dict[str, None] = {}

    def table_lines(self, chunk: list[Stored]) -> str:
        """One row for each record, after the header if that is not written yet."""
        self._writer.losses[_CELL_TYPES] += len(chunk)
        lines = []
        for primary, raw, expire_ms in chunk:
            version, text = printed(raw, self._codec)
            if not text.startswith(b'{"'):
                raise _needs_app(f"the record {values.shown(primary)!r:.80} has no field names")
            if not shows_types(raw, self._codec):
                raise _needs_app(f"the record {values.shown(primary)!r:.80} has {_TYPES}, such as bytes or times")

            fields = _decode_fields(text)
            if not self._version:
                self._version = version
                self._names = dict.fromkeys(fields)
                lines.append(self._writer.header(list(fields)))
            if version != self._version:
                raise _needs_app(f"the records have the versions {self._version} and {version}")
            if fields.keys() != self._names.keys():
                raise _needs_app(_other_fields(primary, fields, self._names))
            lines.append(self._writer.row([_stored_cell(bytes(fields[name])) for name in self._names], expire_ms))
        return "".join(lines)


def _stored_cell(text: bytes) -> str | None:
    if text.startswith(b'"'):
        return _decode_text(text)
    return None if text == b"null" else text.decode()


def _other_fields(primary: bytes, fields: Mapping[str, object], header: Mapping[str, object]) -> str:
    name = min(fields.keys() ^ header.keys())
    verb = "has" if name in fields else "lacks"
    return f"the record {values.shown(primary)!r:.80} {verb} the field {name!r:.80}, unlike the first record"


def _needs_app(fault: str) -> ExportError:
    return ExportError(f"{fault}: give --app with the table of your program, or export NDJSON")
