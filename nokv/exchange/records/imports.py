"""Imports rows as records, through the table object of a program. A row that the table already has counts as done, so
the same import continues after any failure."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import nokv
from nokv.exchange.csv_rows import Wanted
from nokv.exchange.formats import FileError, RowError
from nokv.exchange.json_rows import fields_of
from nokv.exchange.loop import Import, Item, Result, Tell
from nokv.exchange.records.batches import DryRun, OnDifference, Rules
from nokv.exchange.records.columns import Columns
from nokv.exchange.records.rows import Incoming, RowReader, Spelling
from nokv.exchange.text import Row, Sheet
from nokv.tables._sync import definitions
from nokv.tables._sync.imports import Put
from nokv.tables.definition import FORMATS
from nokv.tables.records.envelopes import DECODER, unwrapped
from nokv.tables.records.printed import Edited, Printed, decoded, ignored_fields, stored_form
from nokv.tables.schema import Schema


class Options(NamedTuple):
    """The options of an import, besides those of its `Source`."""

    on_difference: OnDifference = "refuse"
    ttl: float | None = None
    dry_run: bool = False
    spelling: Spelling = Spelling()
    ignores_columns: bool = False


class RecordImport(Import[Incoming]):
    """One import. Raises TableError if the program cannot use the table."""

    def __init__(self, db: nokv.Client, tell: Tell, schema: Schema[Any, Any], put: Put, options: Options) -> None:
        super().__init__(db, tell, will_write=not options.dry_run)
        definitions.read(db, schema)
        self._schema = schema
        self._put_decided = put
        self.name: Final = schema.layout.name
        self.options: Final = options
        self._columns = columns = Columns(schema.record_type if schema.codec_name in FORMATS else list)
        self._reader = RowReader(schema, columns, options.spelling, may_complete=options.on_difference == "replace")
        dry_run = DryRun(schema.layout) if options.dry_run else None
        self._rules = Rules(schema, columns, self._reader, options.on_difference, options.ttl, dry_run)
        self.omitted: Final = Counter[str]()
        """What the lines of stored records could not show, with the number of these records."""

    def close(self) -> None:
        """Remove the temporary file of a dry run."""
        if self._rules.dry_run is not None:
            self._rules.dry_run.file.close()

    def _wanted(self) -> Wanted:
        remedy = "the file must begin with the names of its fields, including those of the primary key"
        return Wanted(self._reader.key_names, self._reader.name_of, True, remedy)

    def _put(self, items: list[Item[Incoming]]) -> list[Result]:
        remember = None if self._rules.dry_run is None else self._rules.dry_run.add
        return list(self._put_decided([item.key for item in items], partial(self._rules.decide, items), remember))

    def _items(self, sheet: Sheet) -> Iterator[Item[Incoming]]:
        line = sheet.line
        try:
            read = self._of_object if sheet.names is None else self._of_table(sheet)
            for row in sheet.rows:
                line = row.line
                if row.fault:
                    raise RowError(row.fault)
                incoming = read(row)
                yield Item(row, self._schema.layout.records + self._primary(incoming), incoming)
        except FileError:
            raise
        except (ValueError, TypeError, nokv.CodecError) as error:
            raise FileError(line, str(error)) from error

    def _primary(self, incoming: Incoming) -> bytes:
        if incoming.fault is None:
            return self._schema.key.encode(self._schema.records.key_of(incoming.record))
        with suppress(KeyError, TypeError, nokv.CodecError):
            key = tuple((incoming.document or {})[name] for name in self._reader.key_names)
            return self._schema.key.encode(key if len(key) > 1 else key[0])
        raise incoming.fault

    def _of_table(self, sheet: Sheet) -> Callable[[Row], Incoming]:
        if not self._columns.has_names or self._columns.is_untyped:
            fault = f'the records of table "{self.name}" have no declared fields, so a cell is ambiguous'
            raise nokv.UsageError(f"{fault}: import NDJSON, or declare a class for the records")
        # Spreadsheets separate cells with semicolons where the decimal mark is a comma.
        mark = self.options.spelling.decimal_mark or ("unknown" if sheet.separator == ";" else ".")
        read = partial(self._reader.of_cells, self._reader.header(sheet.names or ()), mark)
        return lambda row: read(row.fields.values())

    def _of_object(self, row: Row) -> Incoming:
        if "record" in row.fields and (edited := unwrapped(DECODER.decode(row.text), self._schema.key.fields, None)):
            if self.options.ignores_columns:
                raise RowError("--ignore-column does not apply to stored records: export them with --app")
            self.omitted.update(one for one in edited.omitted if one != "expiry" or row.expire_ms is None)
            return self._of_envelope(edited)
        if not self._columns.has_names:
            raise RowError("the records have no named fields: import the lines of nokv table export without --app")
        return self._reader.of_json(row.fields)

    def _of_envelope(self, edited: Edited) -> Incoming:
        """The record after its migrations. It replaces a stored record as a whole. Raises CodecError or RowError."""
        schema = self._schema
        given = Printed(edited.version or schema.versions.newest, edited.text)
        record, is_exact = decoded(schema.records, given, schema.codec_name, schema.versions.newest)
        if is_exact and (unknown := ignored_fields(schema.records, stored_form(given, schema.codec_name))):
            raise RowError("the record type has no such field", min(unknown)[0])
        if given.version < schema.versions.newest or not given.text.startswith(b"{") or not self._columns.has_names:
            return Incoming(record, None)

        fields = fields_of(given.text.decode())
        header = self._reader.header(fields)
        self._reader.nested.check(dict(zip(header, fields.values(), strict=True)), record)
        return Incoming(record, header)
