"""Turns a row of a file into a record: the cells of a table, or the fields of a JSON object.

A row is refused if any of its values would be lost or guessed, such as a column that the record type lacks.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple

import msgspec

from nokv.client.errors import CodecError
from nokv.tables.definition import DECODE_ERRORS
from nokv.tables.exchange.columns import Column, Columns, Document, set_defaults
from nokv.tables.exchange.texts import POSTGRES_BYTES, DecimalMark, Kind, parsers
from nokv.tables.records.unknown_fields import unknown_values
from nokv.tables.schema import Schema

HEADERS_MAX: Final = 1000
"""The most lists of names whose columns a reader remembers. Each JSON object can have a list of its own."""

_IGNORED_IN_NAMES: Final = re.compile(r"[\s_-]+")
_FIELD_IN_MESSAGE: Final = re.compile(r" - at `\$\.([^.\[`]+)")


class RowError(ValueError):
    """A row cannot become a record. The message begins with the column, if that is known."""

    def __init__(self, reason: str, column: str | None = None) -> None:
        super().__init__(reason if column is None else f"column {column!r:.80}: {reason}")


class Incoming(NamedTuple):
    """A record of a file, and the columns that the file has. None stands for all columns."""

    record: Any
    names: Collection[str] | None
    document: Document | None = None
    """What the record was made of."""


Header = dict[str, Column]
"""The columns of a row, in its order."""


class RowReader:
    """Reads rows for one table.

    With `empty_as_text`, a missing value becomes the empty text in a text field that forbids None.
    """

    def __init__(self, schema: Schema[Any, Any], columns: Columns, *, empty_as_text: bool = False) -> None:
        self.key_names: Final = [columns.name_of(field.partition(".")[0]) for field in schema.key.fields]
        self._columns = columns
        self._declared = schema.records.description.fields
        self._empty_as_text = empty_as_text
        self._rounds_decimals = columns.is_pydantic
        """Whether the library reads a JSON number as a float, even for a Decimal."""
        self._parsers = {mark: parsers(mark) for mark in (".", ",", "unknown")}
        self._headers: dict[tuple[str, ...], Header] = {}
        self._spellings: dict[str, set[str]] = {}
        aliases = [pair for shape in columns.shapes for pair in (shape.attributes | shape.aliases).items()]
        for spelling, name in [*aliases, *zip(columns.by_name, columns.by_name, strict=True)]:
            self._spellings.setdefault(_folded(spelling), set()).add(name)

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
                raise RowError(f"the record type has no such field, only {fields}: rename or remove the column", text)
            if name in header:
                raise RowError(f"the field {name!r} occurs twice", text)
            header[name] = column
        for name in self.key_names:
            if name not in header:
                raise RowError("it is missing, but belongs to the primary key: add it to the file", name)
        return header

    def of_cells(self, header: Header, cells: Sequence[str | None], decimal_mark: DecimalMark) -> Incoming:
        """The record in a row of a table. None stands for an empty cell without quotes. Raises RowError."""
        document: Document = {}
        for (name, column), cell in zip(header.items(), cells, strict=True):
            if cell is None or column.kind is Kind.TEXT:
                document[name] = cell
            elif (text := cell.strip()) or column.kind is Kind.BYTES:
                document[name] = self._parsed(name, column, text, decimal_mark)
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

    def _json_value(self, name: str, column: Column, raw: msgspec.Raw) -> object:
        if column.kind is Kind.JSON:
            return None if bytes(raw) == b"null" else raw
        try:
            value = msgspec.json.decode(raw)
        except DECODE_ERRORS as error:
            raise RowError(str(error), name) from error
        if type(value) is float and column.kind in (Kind.DECIMAL, Kind.INT):
            value = bytes(raw).decode()  # with all its digits
        if type(value) is not str or column.kind is Kind.TEXT:
            return value
        if column.kind is Kind.BYTES and not value.startswith(POSTGRES_BYTES):
            return value  # the library reads its own form
        return self._parsed(name, column, value, ".")

    def _parsed(self, name: str, column: Column, text: str, decimal_mark: DecimalMark) -> object:
        try:
            return self._parsers[decimal_mark][column.kind](text)
        except ValueError as error:
            raise RowError(f"{text!r:.80} {error}", name) from error

    def _incoming(self, header: Header, document: Document) -> Incoming:
        if len(self._columns.shapes) > 1 or None in document.values():
            self._fit(header, document)
        nested = {name: one for name, one in document.items() if type(one) is msgspec.Raw}
        if self._rounds_decimals:
            document |= {
                name: _with_long_numbers_as_texts(one) for name, one in nested.items() if self._has_decimals(name)
            }
        try:
            record = self._columns.record(document)
        except CodecError as error:
            raise _refusal(error) from error

        if len(self._columns.shapes) > 1:
            self._check_class(record, document)
        if nested or len(document) < len(self._columns.by_name):
            set_defaults(record)
        if objects := {name: one for name, one in nested.items() if b"{" in bytes(one)}:
            self._check_nested(objects, record)
        return Incoming(record, header, document)

    def _has_decimals(self, name: str) -> bool:
        return any(
            "Decimal" in kind
            for path, field in self._declared.items()
            if path.partition(".")[0] == name
            for kind in field.types
        )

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

    def _check_nested(self, nested: Mapping[str, msgspec.Raw], record: object) -> None:
        """Refuse fields of nested objects that their classes would drop."""
        known = self._columns.document(record)
        for name, raw in nested.items():
            with suppress(msgspec.DecodeError):  # a number that only its declared type can hold
                given = msgspec.json.decode(raw)
                kept = msgspec.json.decode(msgspec.json.encode(known.get(name)))
                for path, _value in unknown_values(given, kept, f"{name}."):
                    if not self._is_declared(path):
                        raise RowError(f"the record type has no field {path!r:.80}", name)

    def _is_declared(self, path: str) -> bool:
        """Whether a path is a field that is omitted as a default, or the key of a dict that has changed its form."""
        owner = path.rpartition(".")[0]
        return any(
            fnmatchcase(path, one) or (fnmatchcase(owner, one) and any(kind.startswith("dict") for kind in field.types))
            for one, field in self._declared.items()
        )


def _folded(name: str) -> str:
    return _IGNORED_IN_NAMES.sub("", name).casefold()


def _with_long_numbers_as_texts(raw: msgspec.Raw) -> msgspec.Raw:
    def number(text: str) -> object:
        return msgspec.Raw(text) if Decimal(text) == Decimal(repr(float(text))) else text

    return msgspec.Raw(msgspec.json.encode(msgspec.json.Decoder(float_hook=number).decode(raw)))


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
