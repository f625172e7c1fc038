"""`nokv table import`: writes the rows of a file through the table object of a program.

- It ends at the first row that cannot be written, after it has written all rows before it.
- A row that the table already has counts as done, so the same command continues after any failure.
- It waits for a cluster that stops answering, for example while a node restarts.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import BinaryIO, Final, Literal, NamedTuple, get_args
lazy import sqlite3

import click
import msgspec

import nokv
from nokv.cli.common.entry import CommandError, client_failure, exit_on
from nokv.cli.common.output import counted, emit_json
from nokv.cli.common.progress import counting, share_read
from nokv.cli.common.questions import note, warn
from nokv.cli.records.edits import edited_in
from nokv.cli.records.program import AnyTable, Connect, write_failure, writer_of
from nokv.cli.tables.cells import unmarked
from nokv.cli.tables.json_rows import fields_of, read_json_texts
from nokv.cli.tables.rows import HeaderError, read_exact_table
from nokv.cli.tables.text import TextError, read_lines
from nokv.cli.transfer import BATCH_BYTES, Source, patiently, with_form
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_USAGE
from nokv.tables._sync import definitions
from nokv.tables._sync.writes import PART_RECORDS
from nokv.tables.definition import FORMATS
from nokv.tables.exchange.batches import DryRun, ExistingRecordError, Import, OnDifference, Result, Tally
from nokv.tables.exchange.columns import Columns
from nokv.tables.exchange.rows import Incoming, RowError, RowReader
from nokv.tables.exchange.texts import DecimalMark, Kind
from nokv.tables.records.printed import Edited, Printed, decoded, ignored_fields, stored_form

_OMISSIONS: Final = {"expiry": "the expiry", "types": "the types of values without a declared type"}
_NULL_WORDS: Final = frozenset({"\\N", "NULL", "NA"})
"""What the text format of PostgreSQL, other databases and R write for a missing value."""
_ROW_ERRORS: Final = (nokv.UniqueError, nokv.CodecError, nokv.LimitError, nokv.UsageError, nokv.PermissionDeniedError)
"""The errors of NoKV that a single row can cause."""


class Options(NamedTuple):
    """The options of an import, besides those of its `Source`."""

    on_difference: OnDifference = "refuse"
    ttl: float | None = None
    dry_run: bool = False
    empty_as_text: bool = False
    decimal_mark: Literal[".", ","] | None = None


class _Row(NamedTuple):
    """A record with its first line, and its approximate size in the file."""

    line: int
    size: int
    incoming: Incoming


class TableImport:
    """One import."""

    def __init__(self, table: AnyTable, options: Options) -> None:
        self._table = table
        self._schema = schema = table._schema
        self._options = options
        self._columns = Columns(schema.record_type if schema.codec_name in FORMATS else list)
        self._reader = RowReader(schema, self._columns, empty_as_text=options.empty_as_text)

        self._tally = Tally()
        self._batch_rows = PART_RECORDS
        self._omitted = Counter[str]()
        """What the lines of `find --json` could not show."""
        self._absent_columns: set[str] = set()

    def run(self, db: nokv.Client, connect: Connect, file: BinaryIO, source: Source) -> None:
        """Write all rows. Raises CommandError."""
        options = self._options
        with exit_on(nokv.TableError, code=EXIT_DEGRADED):
            definitions.read(db, self._schema)  # fails at once if no cluster answers
        with ExitStack() as stack:
            dry_run = None
            if options.dry_run:
                dry_run = DryRun(self._schema.layout, stack.enter_context(closing(sqlite3.connect(""))))
            job = Import(self._schema, self._columns, options.on_difference, options.ttl, dry_run)
            writer = stack.enter_context(writer_of(self._table, db, connect))
            stack.callback(self._warn)
            add = stack.enter_context(counting(f"{self._table.name}: rows", share=share_read(file)))

            for batch in self._batches(self._rows(file, source)):
                self._write(lambda rows: writer.import_batch(job, rows), batch)
                add(len(batch))

    def report(self, failure: str | None, *, as_json: bool) -> None:
        """Print the number of rows with each result. `failure` says why the import has ended early."""
        tally = self._tally
        if as_json:
            counts = {result: tally[result] for result in get_args(Result)}
            fields = {"table": self._table.name, "dry_run": self._options.dry_run, **counts, "error": failure}
            emit_json("nokv.table.import.v1", fields)
            return
        parts = ", ".join(f"{count:,} {result}" for result, count in sorted(tally.items()))
        text = counted(tally.total(), "row") + (parts and f": {parts}")
        if self._options.dry_run:
            text += " (a dry run: nothing is written)"
        elif failure is not None:
            text = f"stopped after {text}. The same command continues the import"
        if failure is None or tally:
            click.echo(text, err=True)

    def _warn(self) -> None:
        for omitted, count in self._omitted.items():
            warn(f"the file lacks {_OMISSIONS.get(omitted, omitted)} of {counted(count, 'record')}")
        if self._options.ttl is not None and (kept := self._tally["unchanged"] + self._tally["skipped"]):
            warn(f"--ttl does not change the expiry of records that were not written: {kept:,}")
        if self._tally["replaced"] and self._absent_columns:
            warn(f"the file has no column {', '.join(sorted(self._absent_columns))}: replaced records get the default")

    # ---- writing ----------------------------------------------------------------------------------------------------

    def _batches(self, rows: Iterator[_Row]) -> Iterator[list[_Row]]:
        """The rows in batches. An error of the file is raised after the batch that precedes it."""
        batch: list[_Row] = []
        size = 0
        try:
            for row in rows:
                batch.append(row)
                size += row.size
                if len(batch) >= self._batch_rows or size >= BATCH_BYTES:
                    yield batch
                    batch = []
                    size = 0
        except CommandError:
            if batch:
                yield batch
            raise
        if batch:
            yield batch

    def _write(self, write: Callable[[list[Incoming]], Tally], batch: list[_Row]) -> None:
        """Write a batch. If a row is refused, halve the batch until that row is found."""
        try:
            self._tally.update(patiently(lambda: write([row.incoming for row in batch])))
            return
        except Exception as error:  # an index function or a subclass of the program may raise any error
            if isinstance(error, nokv.TableError):
                raise write_failure(error) from error
            if isinstance(error, nokv.NokvError) and not isinstance(error, _ROW_ERRORS):
                raise client_failure(error) from error
            if len(batch) == 1:
                reason = str(error) if isinstance(error, ExistingRecordError) else write_failure(error).message
                raise _refused(batch[0].line, reason) from error
            half = len(batch) // 2
            if isinstance(error, nokv.LimitError):
                self._batch_rows = min(self._batch_rows, half)
        self._write(write, batch[:half])
        self._write(write, batch[half:])

    # ---- reading ----------------------------------------------------------------------------------------------------

    def _rows(self, file: BinaryIO, source: Source) -> Iterator[_Row]:
        try:
            lines, form = with_form(read_lines(file, source.encoding, notice=note), source)
            yield from self._json_rows(lines) if form == "ndjson" else self._table_rows(lines, form)
        except TextError as error:
            raise _refused(error.line, str(error)) from error
        except HeaderError as error:
            remedy = "the file must begin with the names of its fields, including those of the primary key"
            raise _refused(error.line, f"{error}: {remedy}") from error

    def _table_rows(self, lines: Iterator[str], form: str) -> Iterator[_Row]:
        if not self._columns.has_names or self._columns.is_untyped:
            fault = (
                f'the records of table "{self._table.name}" have no declared fields, so the text of a cell is ambiguous'
            )
            raise CommandError(f"{fault}: import NDJSON, or declare a class for the records", EXIT_USAGE)
        has_marks = form != "postgres"
        reader = self._reader
        table = read_exact_table(
            lines, reader.key_names, lambda text: reader.name_of(unmarked(text)), is_plain=not has_marks
        )
        if table is None:
            return
        if table.skipped:
            note(f"the header is in line {table.line}, and the text above it is skipped")
        try:
            header = reader.header(map(unmarked, table.names))
        except RowError as error:
            raise _refused(table.line, str(error)) from error
        self._absent_columns = self._columns.by_name.keys() - header.keys()

        # Spreadsheets separate cells with semicolons where the decimal mark is a comma.
        mark: DecimalMark = self._options.decimal_mark or ("unknown" if table.separator == ";" else ".")
        doubtful = _NULL_WORDS | {""} if table.has_quoted_header else _NULL_WORDS
        watched = {
            at: name for at, (name, one) in enumerate(header.items()) if one.kind is Kind.TEXT and one.is_nullable
        }
        for line, size, cells, fault in table.rows:
            if fault:
                raise _refused(line, fault)
            for at in [at for at in watched if cells[at] in doubtful]:
                remedy = "if it stands for None, write an empty cell without quotes"
                place = f"line {line}: column {watched.pop(at)!r}"
                warn(f"{place}: {cells[at]!r} is read as a text, here and below: {remedy}")
            try:
                texts = [cell and unmarked(cell) for cell in cells] if has_marks else cells
                yield _Row(line, size, reader.of_cells(header, texts, mark))
            except RowError as error:
                raise _refused(line, str(error)) from error

    def _json_rows(self, lines: Iterator[str]) -> Iterator[_Row]:
        for line, text in read_json_texts(lines):
            try:
                fields = fields_of(text)
                edited = edited_in(text, self._schema.key.fields) if "record" in fields else None
                incoming = self._plain(fields) if edited is None else self._listed(edited)
            except (ValueError, RecursionError) as error:
                raise _refused(line, str(error)) from error
            yield _Row(line, len(text), incoming)

    def _plain(self, fields: dict[str, msgspec.Raw]) -> Incoming:
        if not self._columns.has_names:
            raise RowError("the records have no named fields: import the lines of nokv table export without --app")
        incoming = self._reader.of_json(fields)
        if len(fields) < len(self._columns.by_name) and len(self._columns.shapes) == 1:
            self._absent_columns |= self._columns.by_name.keys() - set(incoming.names or ())
        return incoming

    def _listed(self, edited: Edited) -> Incoming:
        """The record in a line of `find --json`, after its migrations. Raises CodecError or RowError."""
        schema = self._schema
        given = Printed(edited.version or schema.versions.newest, edited.text)
        record, is_exact = decoded(schema.records, given, schema.codec_name, schema.versions.newest)
        if is_exact and (unknown := ignored_fields(schema.records, stored_form(given, schema.codec_name))):
            raise RowError("the record type has no such field", min(unknown)[0])
        self._omitted.update(edited.omitted)

        if given.version < schema.versions.newest or not given.text.startswith(b"{") or not self._columns.has_names:
            return Incoming(record, None)
        return Incoming(record, self._reader.header(fields_of(given.text)))


def _refused(line: int, reason: str) -> CommandError:
    return CommandError(f"line {line}: {reason}", EXIT_DEGRADED)
