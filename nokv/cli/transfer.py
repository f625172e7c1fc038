"""Connects the imports and exports of `nokv.exchange` to a shell: standard streams, messages and exit codes."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial
from io import BufferedReader
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, cast, get_args

import click

import nokv
from nokv.backup.selection import Selection, SelectionError
from nokv.cli.common.entry import CommandError, exit_on, standard_input, standard_output, unread
from nokv.cli.common.output import counted, emit_json
from nokv.cli.common.progress import Progress
from nokv.cli.common.questions import note, warn
from nokv.client.key_range import KeyRange
from nokv.exchange.formats import JSON_ENDINGS, OTHER_ENDINGS, SEPARATOR_OF, ExportError, FileError, Form, ending_of
from nokv.exchange.keys import KeyImport, any_expires, export_keys
from nokv.exchange.loop import Import, Result
from nokv.exchange.text import Source
from nokv.exchange.writer import Writer, needs_expiry, new_file
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_UNEXPECTED, EXIT_USAGE
from nokv.system.paths import exists, is_file
lazy from nokv.cli.records import lookups, program
lazy from nokv.exchange.records.exports import export_records
lazy from nokv.exchange.records.imports import RecordImport

_STDIN: Final = frozenset({"-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"})
_STDOUT: Final = frozenset({"-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"})
_DESCRIPTORS: Final = ("/dev/fd/", "/proc/self/fd/", "/dev/stderr")
_OMISSIONS: Final = {"expiry": "the expiry", "types": "the types of values without a declared type"}
tell: Final = partial(click.echo, err=True)


class Target(NamedTuple):
    """The options of an export. Without `form`, the name of the file decides."""

    path: Path | None
    form: Form | None
    expiry: bool | None
    as_json: bool


def export_pairs(db: nokv.Client, selection: Selection, target: Target, *, records: bool) -> None:
    """`nokv export`. Raises CommandError."""

    async def first_key(keys: KeyRange) -> bytes | None:
        return next((key for key, _value in db.scan(keys.start, keys.end or None, limit=1, keys_only=True)), None)

    # `first_key` never suspends, so one `send` runs the whole coroutine, and no event loop is needed.
    with exit_on(SelectionError, code=EXIT_DEGRADED), suppress(StopIteration):
        selection.check("the cluster", first_key, warn).send(None)
    ranges = list(selection.keys.parts_of(b"", None))
    with nokv.low_priority(), db.snapshot(purpose="export") as snapshot:
        parts = partial(export_keys, snapshot, ranges, records)
        count, _writer = _export(target, "keys", partial(any_expires, snapshot, ranges), parts)
    if target.as_json and target.path is not None:
        emit_json("nokv.export.v1", {"pairs": count, "file": str(target.path)})
    else:
        tell(f"{count:,} pairs")


def export_table(
    db: nokv.Client, name: str, table: program.AnyTable | None, wanted: lookups.Wanted, target: Target
) -> None:
    """`nokv table export`. Raises CommandError."""
    if table is not None and table.name != name:
        raise CommandError(f'--app names the table "{table.name}", not "{name}"', EXIT_USAGE)
    schema = None if table is None else table._schema
    unreadable = exit_on(nokv.TableError, nokv.CodecError, code=EXIT_DEGRADED)
    with nokv.low_priority(), db.snapshot(purpose="export") as snapshot, unreadable:
        lookup = lookups.Lookup(snapshot, name, wanted)
        if schema is not None:
            lookup.check_order(schema)
        parts = partial(export_records, name, lookup.definition.codec, schema, lookup.chunks())
        count, writer = _export(target, "records", lookup.any_expires, parts)

    if wanted.texts and not count:
        fields = ", ".join(lookup.order.index.fields) or "a function"
        warn(f"no record has these values for {fields}: write them as nokv table find prints them")
    for loss, records in (+writer.losses).items():
        note(f"the file cannot carry {loss}: {counted(records, 'record')}")
    if writer.marked:
        remedy = "nokv table import removes the marks, and --format postgres writes none"
        note(f"marked {counted(writer.marked, 'cell')} that a spreadsheet would evaluate: {remedy}")
    if target.as_json and target.path is not None:
        report = {"records": count, "marked": writer.marked, "not_carried": dict(+writer.losses)}
        emit_json("nokv.table.export.v1", {"table": name, "file": str(target.path), **report})
    else:
        tell(counted(count, "record"))


def _export(
    target: Target, unit: str, expires: Callable[[], bool], parts: Callable[[Writer], Iterator[tuple[str, int]]]
) -> tuple[int, Writer]:
    ending = ending_of(target.path)
    form = target.form or ("csv" if ending in SEPARATOR_OF else "ndjson")
    if ending in {*OTHER_ENDINGS, *(SEPARATOR_OF if form == "ndjson" else JSON_ENDINGS)}:
        warn(f"the name ends in {ending}, but the file gets the format {form}")

    total = 0
    with exit_on(ExportError, code=EXIT_DEGRADED), _errors_of(target.path):
        has_expiry = needs_expiry(form, expires) if target.expiry is None else target.expiry
        writer = Writer(form, SEPARATOR_OF.get(ending, ","), has_expiry=has_expiry)
        with _opened_target(target.path) as file, Progress("export", unit, is_shown=not file.isatty()) as progress:
            for text, count in parts(writer):
                file.write(text.encode())
                total += count
                progress.add(count)
                if unread():
                    break
    return total, writer


def _opened_target(path: Path | None) -> AbstractContextManager[BinaryIO]:
    if path is None or str(path) in _STDOUT:
        return nullcontext(standard_output())
    is_replaceable = not str(path).startswith(_DESCRIPTORS) and (is_file(path) or not exists(path))
    return new_file(path) if is_replaceable else open(path, "wb")


@contextmanager
def opened_source(path: Path | None) -> Iterator[BufferedReader]:
    """Open a file, a pipe or stdin for reading. Raises CommandError."""
    is_stdin = path is None or str(path) in _STDIN
    with _errors_of(path), nullcontext(standard_input()) if is_stdin else open(str(path), "rb") as file:
        yield cast("BufferedReader", file)


@contextmanager
def _errors_of(path: Path | None) -> Iterator[None]:
    try:
        yield
    except nokv.NokvError:  # some errors of the client are also OSErrors
        raise
    except OSError as error:
        raise CommandError(f"{path or '-'}: {error.strerror}", EXIT_UNEXPECTED) from error


def import_pairs(job: KeyImport, file: BufferedReader, source: Source, *, as_json: bool) -> None:
    """`nokv import`. Raises CommandError."""

    def report(why: str | None) -> None:
        written, expired = job.tally["created"], job.tally["expired"]
        done = job.skip + written + expired
        if as_json:
            fields = {"pairs": written, "expired": expired, "file": source.path and str(source.path)}
            emit_json("nokv.import.v1", fields | ({"error": why} if why else {}))
        if why is not None:
            how = f": to continue after them, repeat the command with --skip {done}" if done else ""
            tell(f"{written:,} rows were written{how}")
        elif not as_json:
            tell(f"{written:,} pairs" + (f", and {expired:,} that have expired" if expired else ""))

    _import(job, file, source, report)
    for name in job.tables.damaged():
        remedy = f"see nokv table check {name}. To repair an index, call drop_index() and then create() in the program"
        raise CommandError(f'the indexes of table "{name}" do not match its records: {remedy}', EXIT_DEGRADED)


def import_table(job: RecordImport, file: BufferedReader, source: Source, *, as_json: bool) -> None:
    """`nokv table import`. Raises CommandError."""
    options = job.options

    def report(why: str | None) -> None:
        tally = job.tally
        for omitted, count in job.omitted.items():
            warn(f"the file lacks {_OMISSIONS.get(omitted, omitted)} of {counted(count, 'record')}")
        if options.ttl is not None and (kept := tally["unchanged"] + tally["skipped"]):
            warn(f"--ttl does not change the expiry of records that were not written: {kept:,}")
        parts = ", ".join(f"{count:,} {result}" for result, count in sorted(tally.items()))
        text = counted(tally.total(), "row") + (parts and f": {parts}")
        if as_json:
            counts = {result: tally[result] for result in get_args(Result)}
            emit_json("nokv.table.import.v1", {"table": job.name, "dry_run": options.dry_run, **counts, "error": why})
        elif options.dry_run:
            tell(f"{text} (a dry run: nothing is written)")
        elif why is None or tally:
            tell(text if why is None else f"stopped after {text}. The same command continues the import")

    with closing(job):
        _import(job, file, source, report)


def _import(job: Import[Any], file: BufferedReader, source: Source, report: Callable[[str | None], None]) -> None:
    """Run an import, and report it, with the reason if it has ended early."""
    reason: str | None = "interrupted"
    try:
        with Progress("import", "rows", file=file) as progress:
            job.run(file, source, progress.add)
        reason = None
    except (FileError, nokv.TableError) as error:
        reason = str(error)
        raise CommandError(reason, EXIT_DEGRADED) from error.__cause__  # a missing permission has its own exit code
    except (OSError, nokv.NokvError) as error:
        reason = str(error)
        raise
    finally:
        report(reason)
