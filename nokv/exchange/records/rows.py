"""Turns a row of a file into a record: the cells of a table, or the fields of a JSON object.

A row is refused if any of its values would be lost or guessed, such as a column that the record type lacks.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, get_args

import msgspec

from nokv.client.errors import CodecError
from nokv.exchange.csv_rows import Doubtful
from nokv.exchange.formats import NULL_WORDS, RowError
from nokv.exchange.records.columns import Column, Columns, Document, set_defaults
from nokv.exchange.records.nested import NestedValues
from nokv.exchange.records.texts import JSON_STARTS, POSTGRES_BYTES, DecimalMark, Kind, Parser, parse_json, parsers
from nokv.tables.definition import DECODE_ERRORS
from nokv.tables.records.envelopes import Number
from nokv.tables.schema import Schema

HEADERS_MAX: Final = 1000
"""The most lists of names whose columns a reader remembers. Each JSON object can have a list of its own."""

_IGNORED_IN_NAMES: Final = re.compile(r"[\s_-]+")
_NUMBERS: Final = (Kind.INT, Kind.FLOAT, Kind.DECIMAL)
_decode: Final = msgspec.json.Decoder(float_hook=Number).decode
_FIELD_IN_MESSAGE: Final = re.compile(r" - at `\$\.([^.\[`]+)")


class Incoming(NamedTuple):
    """A record of a file, and the columns that the file has. None stands for all columns."""

    record: Any
    names: Collection[str] | None
    document: Document | None = None
    """What the record was made of."""
    fault: RowError | None = None
    """Why the row is no record without the other fields of the stored record."""


class Spelling(NamedTuple):
    """How a file writes its values."""

    decimal_mark: DecimalMark | None = None
    date_formats: Sequence[str] = ()
    empty_as_text: bool = False
    """Whether a missing value becomes the empty text in a text field that forbids None."""


Header = dict[str, Column]
"""The columns of a row, in its order."""


class RowReader:
    """Reads rows for one table. If it `may_complete` rows from stored records, they may lack required fields."""

    def __init__(
        self, schema: Schema[Any, Any], columns: Columns, spelling: Spelling, *, may_complete: bool = False
    ) -> None:
        self.key_names: Final = [columns.name_of(field.partition(".")[0]) for field in schema.key.fields]
        self.nested: Final = NestedValues(columns, schema.records.description.fields)
        self._columns = columns
        self._may_complete = may_complete
        self._empty_as_text = spelling.empty_as_text
        self._parsers = {mark: parsers(mark, spelling.date_formats) for mark in get_args(DecimalMark)}
        self._headers: dict[tuple[str, ...], Header] = {}
        self._spellings: dict[str, set[str]] = {}
        aliases = [pair for shape in columns.shapes for pair in (shape.attributes | shape.aliases).items()]
        for alias, name in [*aliases, *zip(columns.by_name, columns.by_name, strict=True)]:
            self._spellings.setdefault(_folded(alias), set()).add(name)

    def name_of(self, text: str) -> str:
        """The column that a name in a file stands for. It may be the name of the attribute, and may differ in case,
        spaces, hyphens and underscores. Any other name is returned unchanged."""
        names = self._spellings.get(_folded(text), ())
        return text if text in self._columns.by_name or len(names) != 1 else next(iter(names))

    def header(self, texts: Iterable[str]) -> Header:
        """The columns for the names in a file. Raises RowError unless they are known and include the primary key."""
        header: Header = {}
        for text in texts:
            name = self.name_of(text)
            if (column := self._columns.get(name)) is None:
                fields = ", ".join(self._columns.by_name)
                raise RowError(
                    f"the record type has no such field, only {fields}: rename it, or give --ignore-column", text
                )
            if name in header:
                raise RowError(f"the field {name!r} occurs twice", text)
            header[name] = column
        for name in self.key_names:
            if name not in header:
                raise RowError("it is missing, but belongs to the primary key: add it to the file", name)
        return header

    def of_cells(self, header: Header, decimal_mark: DecimalMark, cells: Iterable[str | None]) -> Incoming:
        """The record in a row of a table. Raises RowError."""
        document: Document = {}
        parser_of = self._parsers[decimal_mark].get
        for (name, column), cell in zip(header.items(), cells, strict=True):
            parse = parser_of(column.kind)
            if type(cell) is Doubtful:
                cell = _as_text(name, column, cell)
            if cell is None or parse is None or (column.kind is Kind.CLASS and not cell.startswith(JSON_STARTS)):
                document[name] = cell
            elif (text := cell.strip()) or column.kind is Kind.BYTES:
                document[name] = _parsed(name, parse, text)
            else:
                document[name] = None  # some programs quote all cells
        return self._incoming(header, document)

    def of_json(self, fields: Mapping[str, msgspec.Raw]) -> Incoming:
        """The record in a JSON object. Raises RowError."""
        if (header := self._headers.get(texts := tuple(fields))) is None:
            if len(self._headers) >= HEADERS_MAX:
                self._headers.clear()
            header = self._headers[texts] = self.header(texts)
        pairs = zip(header.items(), fields.values(), strict=True)
        return self._incoming(header, {name: self._json_value(name, column, raw) for (name, column), raw in pairs})

    def completed(self, row: Incoming, old: object) -> Incoming:
        """The row with the values of `old` in the columns that it lacks. Raises RowError."""
        columns = self._columns
        if row.document is None or row.names is None:
            return row
        if len(columns.shapes) > 1 and columns.shape_of(old) not in columns.fitting(_with_plain_scalars(row.document)):
            return row
        if not (kept := {name: one for name, one in columns.document(old).items() if name not in row.names}):
            return row
        record = self._record(kept | row.document)
        untyped = [name for name in kept if (column := columns.get(name)) and column.kind is Kind.JSON]
        return Incoming(columns.with_values_of(record, old, untyped), row.names, kept | row.document)

    def _json_value(self, name: str, column: Column, raw: msgspec.Raw) -> object:
        kind = column.kind
        if kind is Kind.JSON or kind is Kind.CLASS:
            return None if bytes(raw) == b"null" else raw
        try:
            value = _decode(raw)
        except DECODE_ERRORS as error:
            raise RowError(str(error), name) from error
        if type(value) is Number or (type(value) is int and kind is Kind.FLOAT):
            return _parsed(name, self._parsers["."][kind if kind in _NUMBERS else Kind.FLOAT], str(value))
        if type(value) is not str or kind is Kind.TEXT:
            return value
        if kind is Kind.BYTES and not value.startswith(POSTGRES_BYTES):
            return value  # the library reads its own form
        return _parsed(name, self._parsers["."][kind], value)

    def _incoming(self, header: Header, document: Document) -> Incoming:
        if len(self._columns.shapes) > 1 or None in document.values():
            self._fit(header, document)
        try:
            return Incoming(self._record(document), header, document)
        except RowError as error:
            name = error.column or ""
            if name in header and header[name].kind is Kind.CLASS and type(document.get(name)) is str:
                with suppress(ValueError):  # a class that refuses the text may take a number or a boolean
                    return self._incoming(header, document | {name: parse_json(document[name])})
            if self._may_complete and not self._columns.by_name.keys() <= header.keys():
                return Incoming(None, header, document, error)
            raise

    def _record(self, document: Document) -> Any:
        columns = self._columns
        nested = {name: one for name, one in document.items() if type(one) is msgspec.Raw} if columns.has_json else {}
        try:
            record = columns.record(document | self.nested.for_library(nested) if nested else document)
        except CodecError as error:
            raise _refusal(error) from error

        if len(columns.shapes) > 1:
            self._check_class(record, document)
        if nested or len(document) < len(columns.by_name):
            set_defaults(record)
        if nested:
            self.nested.check(nested, record)
        return record

    def _check_class(self, record: object, document: Document) -> None:
        """Refuse values for the fields that only other classes of a union have."""
        if (shape := self._columns.shape_of(record)) is not None and not shape.has_extras:
            for name in document.keys() - shape.columns.keys():
                if document[name] is not None:
                    raise RowError(f"a record of the class {shape.kind.__name__} has no such field", name)

    def _fit(self, header: Header, document: Document) -> None:
        """Decide what each None means in the class of the row."""
        shapes = self._columns.fitting(_with_plain_scalars(document))
        own = shapes[0].columns if len(shapes) == 1 else {}
        for name, value in list(document.items()):
            column = own.get(name, header[name])
            is_foreign = bool(own) and name not in own and name in self._columns.by_name
            if value is not None or (column.is_nullable and not is_foreign):
                continue
            if is_foreign or column.may_be_absent or (not own and self._columns.by_name):
                del document[name]
            elif column.kind is not Kind.TEXT:
                raise RowError("it has no value, but the field cannot be None", name)
            elif self._empty_as_text:
                document[name] = ""
            else:
                raise RowError("it has no value, but the field cannot be None: give --empty-as-text to store ''", name)


def _folded(name: str) -> str:
    return _IGNORED_IN_NAMES.sub("", name).casefold()


def _parsed(name: str, parse: Parser, text: str) -> object:
    try:
        return parse(text)
    except ValueError as error:
        raise RowError(f"{text[:80]!r} {error}", name) from error


def _as_text(name: str, column: Column, cell: Doubtful) -> str:
    """The text of a cell, if it cannot stand for None. Raises RowError."""
    if column.is_nullable and (cell in NULL_WORDS or column.kind in (Kind.TEXT, Kind.BYTES)):
        written = cell or '""'
        remedy = (
            f"give --null '{written}' if it stands for None, or --null '' if it is a text, as in exports of NoKV 0.10"
        )
        raise RowError(f"{written} is ambiguous: {remedy}", name)
    return str(cell)


def _with_plain_scalars(document: Document) -> Document:
    """The values that can be tags. A tag is `Raw` if the classes of a union have tags of different types."""
    plain = dict(document)
    for name, value in document.items():
        if type(value) is msgspec.Raw and not bytes(value).startswith((b"{", b"[")):
            with suppress(msgspec.DecodeError):
                plain[name] = msgspec.json.decode(value)
    return plain


def _refusal(error: CodecError) -> RowError:
    """The error of msgspec or pydantic in one line, with its column."""
    details: list[dict[str, Any]] = getattr(error.__cause__, "errors", list)()
    if details:
        path = [str(step) for step in details[0]["loc"]]
        place = f" - at `$.{'.'.join(path)}`" if len(path) > 1 else ""
        return RowError(f"{details[0]['msg']}{place}", path[0] if path else None)
    found = _FIELD_IN_MESSAGE.search(str(error))
    return RowError(str(error), found[1] if found else None)
