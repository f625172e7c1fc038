"""`nokv table export`: the records of one snapshot as CSV with a column for each field, or as NDJSON.

With the table of a program, the records are those that the program reads. Without it, they are the stored ones, and CSV
is refused if its columns would hide a difference between the records.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import IO, Any, Final, Literal

import msgspec

import nokv
from nokv.cli.common.entry import CommandError, exit_on
from nokv.cli.common.output import counted, one_line
from nokv.cli.common.progress import counting
from nokv.cli.common.questions import warn
from nokv.cli.records.listing import record_lines
from nokv.cli.records.lookups import Lookup, Stored, Wanted
from nokv.cli.records.program import AnyTable
from nokv.cli.tables.cells import TableWriter
from nokv.client.spaces.conversions import data_fields
from nokv.client.spaces.round_trip import difference
from nokv.proto.key_text import hex_text
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_USAGE
from nokv.tables import values
from nokv.tables._sync import definitions
from nokv.tables.definition import FORMATS, CodecName
from nokv.tables.exchange.columns import Columns, Document
from nokv.tables.exchange.rows import Header, Incoming, RowError, RowReader
from nokv.tables.exchange.texts import POSTGRES_BYTES, Kind, float_text, interval_text
from nokv.tables.indexes import SearchedOrder
from nokv.tables.records.printed import ignored_fields, printed, shows_types
from nokv.tables.schema import Schema

Form = Literal["ndjson", "csv", "postgres"]
Lines = Callable[[list[Stored]], str]
"""Formats some records."""

_EXPIRY: Final = "an expiry"
_TYPES: Final = "values whose types JSON lacks"
_CELL_TYPES: Final = "the types of its cells, which an import needs"
_CHANGED: Final = "values that an import would change or refuse"
_UNKNOWN_FIELDS: Final = "stored fields that the record type lacks"
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_text: Final = msgspec.json.Decoder(str).decode


class Export:
    """One export. `program` is the table of `--app`."""

    def __init__(self, name: str, program: AnyTable | None, form: Form, separator: str) -> None:
        if program is not None and program.name != name:
            raise CommandError(f'--app names the table "{program.name}", not "{name}"', EXIT_USAGE)
        self._name = name
        self._schema = None if program is None else program._schema
        self._form = form
        self._cells = TableWriter(separator, marks=form == "csv")

        self.count = 0
        self._losses = Counter[str]()
        """For each thing that the file cannot carry, the number of records that have it."""

    def run(self, db: nokv.Client, wanted: Wanted, target: IO[str]) -> None:
        """Write the selected records. Raises CommandError."""
        with (
            nokv.low_priority(),
            db.snapshot(purpose="export") as snapshot,
            exit_on(nokv.TableError, nokv.CodecError, code=EXIT_DEGRADED),
            counting(f"{self._name}: records exported", is_shown=not target.isatty()) as add,
        ):
            lookup = Lookup(snapshot, self._name, wanted)
            if self._schema is not None:
                _check_order(snapshot, self._schema, wanted.index)
            lines = self._lines(lookup.definition.codec)
            for chunk in lookup.chunks():
                with exit_on(TypeError, code=EXIT_DEGRADED, subject="a record has a value that JSON cannot express"):
                    target.write(lines(chunk))
                self._losses[_EXPIRY] += sum(expires for _primary, _raw, expires in chunk)
                self.count += len(chunk)
                add(len(chunk))
            target.write(lines([]))  # the header, if there was no record
        if wanted.texts and not self.count:
            fields = ", ".join(lookup.order.index.fields) or "a function"
            warn(f"no record has these values for {fields}: write them as nokv table find prints them")

    @property
    def marked(self) -> int:
        """The number of cells that a spreadsheet would have taken for formulas."""
        return self._cells.marked

    @property
    def losses(self) -> dict[str, int]:
        """What the file cannot carry, each with its number of records."""
        return dict(+self._losses)

    def notes(self) -> list[str]:
        """What a user must know about the file."""
        notes = [f"the file cannot carry {loss}: {counted(count, 'record')}" for loss, count in self.losses.items()]
        if self.marked:
            remedy = "nokv table import removes the marks, and --format postgres writes none"
            notes.append(f"marked {counted(self.marked, 'cell')} that a spreadsheet would evaluate: {remedy}")
        return notes

    def _lines(self, codec: CodecName) -> Lines:
        if self._schema is not None:
            typed = _TypedRecords(self._schema, self._form, self._cells, self._losses)
            return typed.json_lines if self._form == "ndjson" else typed.table_lines
        if self._form != "ndjson":
            return _StoredRecords(codec, self._cells, self._losses).table_lines

        def json_lines(chunk: list[Stored]) -> str:
            self._losses[_TYPES] += sum(not shows_types(raw, codec) for _primary, raw, _expires in chunk)
            return record_lines(self._name, codec, chunk)

        return json_lines


def _check_order(snapshot: nokv.Snapshot, schema: Schema[Any, Any], index: str | None) -> None:
    """Raises TableError if the program cannot read the table, and CommandError if it would select other records."""
    order = definitions.order_of(snapshot, schema, definitions.read(snapshot, schema), index)
    if isinstance(order, SearchedOrder) or order.name != index:
        fault = f'a pending migration may change the values of the index "{index}"'
        raise CommandError(f"{fault}: call migrate() in the program first, or export without --index", EXIT_DEGRADED)


class _TypedRecords:
    """Formats records as a program reads them. It adds to `losses`."""

    def __init__(self, schema: Schema[Any, Any], form: Form, cells: TableWriter, losses: Counter[str]) -> None:
        self._schema = schema
        self._columns = columns = Columns(schema.record_type if schema.codec_name in FORMATS else list)
        if not columns.has_names:
            fault = f'the records of table "{schema.layout.name}" have no named fields, or a codec of the program'
            raise CommandError(f"{fault}: export them as NDJSON without --app", EXIT_DEGRADED)
        self._cells = cells
        self._losses = losses
        self._for_postgres = form == "postgres"
        self._encode = FORMATS[schema.codec_name].encode
        self._reader = RowReader(schema, columns)
        self._may_change = columns.is_pydantic or (columns.has_json and schema.codec_name == "msgpack")
        """Whether any record may come back differently: through the code of a model, or with values that JSON lacks."""
        self._header: Header = {}
        """The columns of the file. They are known when the header is written."""

    def json_lines(self, chunk: list[Stored]) -> str:
        """One object with all fields for each record."""
        lines = []
        for _primary, record, document in self._read(chunk):
            lines.append(line := self._columns.json_of(document))
            if self._may_change:
                self._read_back(record, partial(self._reader.of_json, _decode_fields(line)))
        return one_line(b"\n".join([*lines, b""]).decode())

    def table_lines(self, chunk: list[Stored]) -> str:
        """One row for each record, after the header if that is not written yet."""
        lines = []
        if not self._header and self._columns.other is None:
            lines.append(self._header_line(self._columns.by_name))
        for primary, record, document in self._read(chunk):
            if not self._header:
                lines.append(self._header_line({**self._columns.by_name, **document}))
            is_complete = document.keys() == self._header.keys()
            if not is_complete and (not self._columns.by_name or not document.keys() <= self._header.keys()):
                fault = _other_fields(primary, document, self._header)
                raise CommandError(f"{fault}: export the table as NDJSON", EXIT_DEGRADED)

            cells = [self._cell(column.kind, document.get(name)) for name, column in self._header.items()]
            lines.append(self._cells.row(cells))
            if self._columns.is_untyped:
                self._losses[_CELL_TYPES] += 1
            elif self._may_change or not is_complete:
                self._read_back(record, partial(self._reader.of_cells, self._header, cells, "."))
        return "".join(lines)

    def _read(self, chunk: list[Stored]) -> Iterable[tuple[bytes, Any, Document]]:
        records = self._schema.records
        for primary, raw, _expires in chunk:
            record = records.typed(primary, raw)
            document = self._columns.document(record)
            if self._encode(document) != raw and ignored_fields(records, raw):
                self._losses[_UNKNOWN_FIELDS] += 1
            yield primary, record, document

    def _read_back(self, record: object, read: Callable[[], Incoming]) -> None:
        with suppress(RowError):
            if difference(record, read().record, data_fields) is None:
                return
        self._losses[_CHANGED] += 1

    def _header_line(self, names: Iterable[str]) -> str:
        self._header = {name: column for name in names if (column := self._columns.get(name))}
        return self._cells.header(list(self._header))

    def _cell(self, kind: Kind, value: object) -> str | None:
        if value is None:
            return None
        if kind is Kind.JSON and not self._columns.is_untyped:
            return msgspec.json.encode(value).decode()
        match value:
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

    def __init__(self, codec: CodecName, cells: TableWriter, losses: Counter[str]) -> None:
        self._codec: CodecName = codec
        self._losses = losses
        self._cells = cells
        self._version = 0
        self._names: dict[str, None] = {}

    def table_lines(self, chunk: list[Stored]) -> str:
        """One row for each record, after the header if that is not written yet."""
        self._losses[_CELL_TYPES] += len(chunk)
        lines = []
        for primary, raw, _expires in chunk:
            version, text = printed(raw, self._codec)
            if not text.startswith(b'{"'):
                raise _needs_app(f"the record {values.shown(primary)!r:.80} has no field names")
            if not shows_types(raw, self._codec):
                raise _needs_app(f"the record {values.shown(primary)!r:.80} has {_TYPES}, such as bytes or times")

            fields = _decode_fields(text)
            if not self._version:
                self._version = version
                self._names = dict.fromkeys(fields)
                lines.append(self._cells.header(list(fields)))
            if version != self._version:
                raise _needs_app(f"the records have the versions {self._version} and {version}")
            if fields.keys() != self._names.keys():
                raise _needs_app(_other_fields(primary, fields, self._names))
            lines.append(self._cells.row([_stored_cell(bytes(fields[name])) for name in self._names]))
        return "".join(lines)


def _stored_cell(text: bytes) -> str | None:
    if text.startswith(b'"'):
        return _decode_text(text)
    return None if text == b"null" else text.decode()


def _other_fields(primary: bytes, fields: Mapping[str, object], header: Mapping[str, object]) -> str:
    name = min(fields.keys() ^ header.keys())
    verb = "has" if name in fields else "lacks"
    return f"the record {values.shown(primary)!r:.80} {verb} the field {name!r:.80}, unlike the first record"


def _needs_app(fault: str) -> CommandError:
    return CommandError(f"{fault}: give --app with the table of your program, or export NDJSON", EXIT_DEGRADED)
