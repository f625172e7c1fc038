"""`nokv`: read and write keys from a shell.

Data goes to stdout, messages go to stderr. `get` of a missing key ends with exit code 3. Exit code 4: no node could be
reached in time.
"""

import codecs
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from datetime import datetime
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Literal

import click

import nokv
from nokv.cli.common.entry import (
    EXIT_CODES,
    CommandError,
    client_failure,
    exit_code_of,
    exit_on,
    run,
    standard_input,
    unread,
)
from nokv.cli.common.options import NODES, listen_address, prefix_option, table_option
from nokv.cli.common.output import (
    emit_json,
    from_argument,
    in_json,
    key_from_argument,
    write_line,
    write_value,
)
from nokv.cli.common.paths import LocalPath
from nokv.cli.common.quantities import Duration, timeout_type
from nokv.cli.common.questions import warn, yes_option
from nokv.proto.key_text import B64, HEX
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
lazy from nokv import Client
lazy from nokv.backup.continuous.moments import parse_moment, time_of
lazy from nokv.backup.selection import Selection
lazy from nokv.cli import queue_reports, redis_keys, table_reports, transfer
lazy from nokv.cli.common.doubts import warn_of_key, warn_of_prefix
lazy from nokv.cli.records import edits, listing, lookups, program
lazy from nokv.client.limits import ReadModeName
lazy from nokv.exchange.formats import Form
lazy from nokv.exchange.keys import KeyImport
lazy from nokv.exchange.records.batches import OnDifference
lazy from nokv.exchange.records.imports import Options, RecordImport
lazy from nokv.exchange.records.rows import Spelling
lazy from nokv.exchange.records.texts import check_date_format
lazy from nokv.exchange.text import Source
lazy from nokv.recipes.jobs.states import JobState

FROM_STDIN = "-"
DOUBTED_TTL_S = 10 * 365 * 86_400
"""A longer --ttl without a unit causes a warning, because it is probably a Unix time or milliseconds."""


@click.group(epilog=EXIT_CODES, result_callback=exit_code_of, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(nokv.__version__, prog_name="nokv")
def data() -> None:
    """Read and write keys of a NoKV cluster."""


def _connecting[Command: Callable[..., Any]](command: Command) -> Command:
    """Options of every command."""
    options = (
        click.option("--url", help=f"{NODES}  [default: $NOKV_URL, else the local node]"),
        click.option("--timeout", type=timeout_type(5), help="Longest time to wait.  [default: the URL's, else 5]"),
    )
    for option in reversed(options):
        command = option(command)
    return command


def _reaching[Command: Callable[..., Any]](command: Command) -> Command:
    """Options of every command whose output has no fixed format."""
    as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON, one object on each line.")
    return _connecting(as_json(command))


def _common[Command: Callable[..., Any]](command: Command) -> Command:
    """Options of every command that reads or writes single keys."""
    as_hex = click.option(
        "--hex", "as_hex", is_flag=True, help="Keys and values are hexadecimal, in arguments and output."
    )
    return _reaching(as_hex(command))


@data.command()
@click.argument("key")
@click.option(
    "--read-mode",
    type=click.Choice(["lease", "read-index", "follower"]),
    default="lease",
    show_default=True,
    help="How to read: from the leader by its lease, from the leader after a quorum round, or from a follower.",
)
@_common
def get(key: str, read_mode: ReadModeName, url: str | None, timeout: float | None, as_json: bool, as_hex: bool) -> None:
    """Print the value of KEY; exit code 3 if it has none."""
    wanted = key_from_argument(key, as_hex=as_hex)
    with _client(url, timeout) as db:
        value = redis_keys.get(db, wanted, read_mode)
    if as_json:
        shown = None if value is None else in_json(value, as_hex=as_hex)
        emit_json("nokv.get.v1", {"key": in_json(wanted, as_hex=as_hex), "found": value is not None, "value": shown})
    elif value is not None:
        write_value(value, as_hex=as_hex)
    if value is None:
        warn_of_key(key)
        raise CommandError("not found", EXIT_DEGRADED)


@data.command()
@click.argument("key")
@click.argument("value", default=FROM_STDIN)
@click.option("--ttl", type=Duration(1e-6, doubt_s=DOUBTED_TTL_S), help="Time until the value expires.")
@_common
def put(
    key: str, value: str, ttl: float | None, url: str | None, timeout: float | None, as_json: bool, as_hex: bool
) -> None:
    """Set KEY to VALUE, or to the standard input if VALUE is missing or "-"."""
    wanted = key_from_argument(key, as_hex=as_hex)
    if value == FROM_STDIN:
        content = standard_input().read()
        if as_hex:
            content = from_argument(os.fsdecode(content), as_hex=True)
    else:
        content = from_argument(value, as_hex=as_hex)
        if value.startswith((HEX, B64)):
            warn(f"the value is stored as text, with its {value[: len(HEX)]} at the start: for bytes, use --hex")
    with _client(url, timeout) as db:
        db.put(wanted, content, ttl=ttl)
    if as_json:
        emit_json("nokv.put.v1", {"key": in_json(wanted, as_hex=as_hex), "value_bytes": len(content)})


@data.command("del")
@click.argument("keys", nargs=-1, required=True, metavar="KEY...")
@_common
def delete(keys: tuple[str, ...], url: str | None, timeout: float | None, as_json: bool, as_hex: bool) -> None:
    """Delete keys, including Redis collections, one after the other. A key without a value is not an error."""
    wanted = [key_from_argument(key, as_hex=as_hex) for key in keys]
    for text in keys:
        warn_of_key(text)
    with _client(url, timeout) as db:
        for key in wanted:
            redis_keys.delete(db, key)
            if as_json:
                emit_json("nokv.del.v1", {"key": in_json(key, as_hex=as_hex)})


@data.command()
@click.argument("start", default="")
@click.argument("end", required=False)
@click.option("--prefix", help="Only keys with this prefix.")
@click.option("--limit", type=click.IntRange(min=1), help="Largest number of keys.")
@click.option("--reverse", is_flag=True, help="In descending order.")
@click.option("--keys-only", is_flag=True, help="Without values.")
@_common
def scan(
    start: str,
    end: str | None,
    prefix: str | None,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    url: str | None,
    timeout: float | None,
    as_json: bool,
    as_hex: bool,
) -> None:
    """Print keys and values from START to END (exclusive) in key order, separated by a tab."""
    low = key_from_argument(start, as_hex=as_hex)
    high = None if end is None else key_from_argument(end, as_hex=as_hex)
    warn_of_key(start)
    warn_of_key(end or "")
    warn_of_prefix(prefix or "")
    if high and high <= low:
        warn("the range has no keys, because END is not above START: give the lower key first, also with --reverse")
    with _client(url, timeout) as db:
        pairs = db.scan(
            low,
            high,
            prefix=None if prefix is None else key_from_argument(prefix, as_hex=as_hex),
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
        )
        for key, value in pairs:
            if unread():
                break
            if as_json:
                shown = None if keys_only else in_json(value, as_hex=as_hex)
                emit_json("nokv.pair.v1", {"key": in_json(key, as_hex=as_hex), "value": shown})
            else:
                write_line((key,) if keys_only else (key, value), as_hex=as_hex)


def _moment(text: str) -> int | datetime:
    """A timestamp of the store, a time such as 2027-01-15T08:30:00Z, or an age such as 5min."""
    if text.isdecimal():
        return int(text)
    return datetime.fromisoformat(time_of(parse_moment(text, time.time_ns() // 1_000_000)))


@data.command()
@click.argument("prefix", default="")
@click.option(
    "--since", type=_moment, metavar="TS", help="Begin after this commit_ts, ISO 8601 time or age instead of now."
)
@click.option("--limit", type=click.IntRange(min=1), help="End after this number of changes.")
@_common
def watch(
    prefix: str,
    since: int | datetime | None,
    limit: int | None,
    url: str | None,
    timeout: float | None,
    as_json: bool,
    as_hex: bool,
) -> None:
    """Print changes of all keys with PREFIX as they happen: put, delete or expire, the key, and the new value.

    With --json, each change has the timestamp (commit_ts) after which --since can begin. Changes of the last 10 minutes
    are available (gc.lifetime_ms).
    """
    wanted = key_from_argument(prefix, as_hex=as_hex)
    warn_of_prefix(prefix)
    with _client(url, timeout) as db, db.watch(prefix=wanted, since=since) as changes:
        for change in islice(changes, limit):
            if as_json:
                value = None if change.value is None else in_json(change.value, as_hex=as_hex)
                shown = {"kind": change.kind, "key": in_json(change.key, as_hex=as_hex), "value": value}
                emit_json("nokv.change.v1", {**shown, "commit_ts": change.commit_ts})
            else:
                click.echo(f"{change.kind}\t", nl=False)
                write_line((change.key,) if change.value is None else (change.key, change.value), as_hex=as_hex)
            if unread():
                break


_expiry_option = click.option(
    "--expiry/--no-expiry", default=None, help="Write the expiry times, or omit them.  [default: if anything expires]"
)


@data.command("export")
@click.argument("file", required=False, type=LocalPath(dir_okay=False, path_type=Path))
@prefix_option
@table_option
@click.option(
    "--format", "form", type=click.Choice(["ndjson", "csv"]), help="[default: by the file's name, else ndjson]"
)
@click.option("--records", is_flag=True, help="Add a column with the text of migrated records to CSV.")
@_expiry_option
@_reaching
def export_file(
    file: Path | None,
    prefixes: tuple[str, ...],
    tables: tuple[str, ...],
    form: Form | None,
    records: bool,
    expiry: bool | None,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Write all keys and values of one snapshot to FILE or the standard output.

    Bytes that are not text are written as hex:... or b64:... In a table, text that a spreadsheet would take for a
    formula gets a mark, which the import removes. Names that end in .gz are compressed. Expiry times are in the
    field or column nokv.expires_at.
    """
    with _client(url, timeout) as db:
        selection = Selection([key_from_argument(prefix, as_hex=False) for prefix in prefixes], tables)
        transfer.export_pairs(db, selection, transfer.Target(file, form, expiry, as_json), records=records)


def _encoding(_ctx: click.Context, _param: click.Parameter, name: str | None) -> str | None:
    try:
        if name is not None:
            "".encode(name)  # refuses codecs that are not for text, such as hex
            codecs.getincrementaldecoder(name)
        return name
    except LookupError, UnicodeError:
        raise click.BadParameter(f"unknown encoding {name!r:.80}: try utf-8, utf-16, cp1252 or cp850") from None


_encoding_option = click.option(
    "--encoding",
    callback=_encoding,
    help="Encoding of the file, such as cp1252.  [default: UTF-8, or UTF-16 with its mark]",
)


@data.command("import")
@click.argument("file", required=False, type=LocalPath(dir_okay=False, path_type=Path))
@click.option("--format", "form", type=click.Choice(["ndjson", "csv"]), help="[default: by the content and the name]")
@click.option(
    "--ttl", type=Duration(0.001, doubt_s=DOUBTED_TTL_S), help="Lifetime of the values that have no expiry time."
)
@click.option("--skip", type=click.IntRange(min=0), default=0, metavar="ROWS", help="Rows to skip at the start.")
@click.option("--key-column", default="key", show_default=True, help="Column or JSON field that has the keys.")
@click.option("--value-column", default="value", show_default=True, help="Column or JSON field that has the values.")
@_encoding_option
@click.option(
    "--keep-definitions", is_flag=True, expose_value=False, help="Never change a table's definition (default)."
)
@_reaching
def import_file(
    file: Path | None,
    form: Form | None,
    ttl: float | None,
    skip: int,
    key_column: str,
    value_column: str,
    encoding: str | None,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Write the keys and values of FILE or the standard input into the cluster.

    FILE is NDJSON or a table with the columns key and value (CSV), as programs save it: with any usual separator and
    order of columns, with or without gzip. Texts that begin with hex: or b64: are read as bytes. JSON may also be one
    array of objects. A value that is not a string is stored as its JSON text. Other fields are ignored, except the
    expiry time of an export.

    The import ends at the first row that cannot be written, and tells how to continue after it has written all rows
    before it. If the cluster stops answering in between, the import waits for it up to 2 minutes.

    An import can create a table, but refuses to change the definition of an existing table, or to bypass its indexes.
    `nokv table import` writes records through your program's table instead.
    """
    if key_column.lower() == value_column.lower():
        warn(f"keys and values are both read from the column {key_column}")
    with transfer.opened_source(file) as opened, _client(url, timeout) as db:
        job = KeyImport(db, transfer.tell, (key_column, value_column), ttl, skip)
        transfer.import_pairs(job, opened, Source(file, form, encoding), as_json=as_json)


@data.group()
def table() -> None:
    """List, show, read, correct, export, import, check and drop the tables that programs have created."""


@table.command("list")
@_reaching
def list_tables(url: str | None, timeout: float | None, as_json: bool) -> None:
    """Print all tables with their primary keys and indexes."""
    with _client(url, timeout) as db, db.snapshot() as snapshot:
        table_reports.print_list(db, snapshot, as_json=as_json)


@table.command("show")
@click.argument("name")
@click.option("--no-count", is_flag=True, help="Do not count the records, which takes long in a large table.")
@_reaching
def show_table(name: str, no_count: bool, url: str | None, timeout: float | None, as_json: bool) -> None:
    """Print the definition of the table NAME, its number of records, and how far its indexes are built."""
    with _client(url, timeout) as db, db.snapshot() as snapshot:
        table_reports.print_table(snapshot, name, as_json=as_json, counts=not no_count)


_for_edit_option = click.option("--for-edit", is_flag=True, help="The same as --json, whose output `put` accepts.")
_key_option = click.option(
    "--key",
    multiple=True,
    metavar="VALUE",
    help='A value for the next field of the primary key, instead of an index; "" is the empty text.',
)
_APP = "The Table or AsyncTable of a program, as in shop.store:users."
_app_option = click.option("--app", required=True, metavar="MODULE:NAME", help=_APP)
_file_argument = click.argument("file", required=False, type=LocalPath(dir_okay=False, path_type=Path))
_RECORD_FORMS = click.Choice(["ndjson", "csv", "postgres"])


def _bounded[Command: Callable[..., Any]](command: Command) -> Command:
    """Options that limit the field after those with given values."""
    options = (
        click.option("--start", metavar="VALUE", help='Lowest value of the next field; "" is the empty text.'),
        click.option("--end", metavar="VALUE", help="Only lower values of the next field than this one."),
        click.option("--reverse", is_flag=True, help="In the opposite order."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def _check_key_or_index(key: tuple[str, ...], index: str | None) -> None:
    if key and index is not None:
        raise click.UsageError(f"--key cannot be combined with the index {index!r:.80}: repeat --key for each field")


@table.command("get")
@click.argument("name")
@click.argument("key", nargs=-1, required=True)
@_for_edit_option
@_reaching
def get_record(
    name: str, key: tuple[str, ...], for_edit: bool, url: str | None, timeout: float | None, as_json: bool
) -> None:
    """Print the record with this primary key, one KEY for each field; exit code 3 if there is none."""
    wanted = lookups.Wanted(texts=key)
    with _client(url, timeout) as db, db.snapshot() as snapshot:
        listing.print_records(snapshot, name, wanted, as_json=as_json or for_edit, is_whole_key=True)


@table.command("find")
@click.argument("name")
@click.argument("index", required=False)
@click.argument("value", nargs=-1)
@_key_option
@_bounded
@click.option("--limit", type=click.IntRange(1, sys.maxsize), help="Largest number of records.")
@_for_edit_option
@_reaching
def find_records(
    name: str,
    index: str | None,
    value: tuple[str, ...],
    key: tuple[str, ...],
    start: str | None,
    end: str | None,
    reverse: bool,
    limit: int | None,
    for_edit: bool,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Print the records with these values in the first fields of INDEX, or all; exit code 3 if there are none."""
    _check_key_or_index(key, index)
    wanted = lookups.Wanted(index, key or value, start, end, reverse, limit)
    with _client(url, timeout) as db, db.snapshot() as snapshot:
        listing.print_records(snapshot, name, wanted, as_json=as_json or for_edit)


@table.command("put")
@_file_argument
@_app_option
@click.option(
    "--if-unchanged", is_flag=True, help='The default for lines with the field "edit"; refuse lines without it.'
)
@click.option("--replace", is_flag=True, help="Write each line, even if its record has changed since it was listed.")
@_reaching
def put_records(
    file: Path | None,
    app: str,
    if_unchanged: bool,
    replace: bool,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Write the records of FILE or the standard input through the table of a program.

    The input is what `nokv table get` or `find` prints with --json, or plain records. Unedited lines are skipped, and
    an edit of a record that has changed meanwhile is refused. Each record is one transaction, and keeps its expiry. The
    command ends with exit code 3 at the first record that is refused.
    """
    if if_unchanged and replace:
        raise click.UsageError("give either --if-unchanged or --replace")
    target = program.load_table(app)
    connect = partial(_async_client, url, timeout)
    with transfer.opened_source(file) as opened, _client(url, timeout) as db:
        edits.put_records(target, db, connect, opened, if_unchanged=if_unchanged, replace=replace, as_json=as_json)


@table.command("delete")
@click.argument("key", nargs=-1, required=True)
@_app_option
@_reaching
def delete_record(key: tuple[str, ...], app: str, url: str | None, timeout: float | None, as_json: bool) -> None:
    """Remove a record through the table of a program, one KEY for each field; exit code 3 if there is none."""
    target = program.load_table(app)
    with _client(url, timeout) as db:
        edits.delete_record(target, db, partial(_async_client, url, timeout), key, as_json=as_json)


@table.command("export")
@click.argument("name")
@_file_argument
@click.option("--app", metavar="MODULE:NAME", help=f"{_APP} Its migrations, defaults and types apply.")
@click.option("--format", "form", type=_RECORD_FORMS, help="[default: by the file's name, else ndjson]")
@click.option("--index", metavar="INDEX", help="Select and order the records by this index.")
@click.option("--value", multiple=True, help='A value for the next field of the index; "" is the empty text.')
@_key_option
@_bounded
@_expiry_option
@_reaching
def export_records(
    name: str,
    file: Path | None,
    app: str | None,
    form: Form | None,
    index: str | None,
    value: tuple[str, ...],
    key: tuple[str, ...],
    start: str | None,
    end: str | None,
    reverse: bool,
    expiry: bool | None,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Write the records of one snapshot of the table NAME to FILE or the standard output.

    CSV has a column for each field, and nested values as JSON. Text that a spreadsheet would take for a formula gets a
    mark, which `nokv table import` removes. The format postgres is CSV without marks. Names that end in .gz are
    compressed. Expiry times are in the field or column nokv.expires_at. The command names what the file cannot carry.
    """
    _check_key_or_index(key, index)
    if value and index is None:
        raise click.UsageError("--value needs --index: give --key for the fields of the primary key")
    with redirect_stdout(sys.stderr):  # the module may print, and stdout may be the file
        program_table = None if app is None else program.load_table(app)
    with _client(url, timeout) as db:
        wanted = lookups.Wanted(index, key or value, start, end, reverse)
        transfer.export_table(db, name, program_table, wanted, transfer.Target(file, form, expiry, as_json))


def _date_formats(_ctx: click.Context, _param: click.Parameter, formats: tuple[str, ...]) -> tuple[str, ...]:
    for form in formats:
        try:
            check_date_format(form)
        except ValueError as error:
            raise click.BadParameter(f"{form!r:.80} {error}") from None
    return formats


@table.command("import")
@_file_argument
@_app_option
@click.option("--format", "form", type=_RECORD_FORMS, help="[default: by the content and the name]")
@click.option("--replace", is_flag=True, help="Give existing records the values of the file's columns.")
@click.option("--skip-existing", is_flag=True, help="Keep records that exist with other values.")
@click.option("--dry-run", is_flag=True, help="Check all rows, and write nothing.")
@click.option(
    "--ttl",
    type=Duration(0.001, doubt_s=DOUBTED_TTL_S),
    help="Lifetime of the written records that have no expiry time.",
)
@click.option("--empty-as-text", is_flag=True, help="Store '' for an empty cell if its text field forbids None.")
@click.option("--decimal-mark", type=click.Choice([".", ","]), help="The sign before a fraction in CSV.  [default: .]")
@click.option(
    "--date-format",
    "date_formats",
    multiple=True,
    callback=_date_formats,
    metavar="FORMAT",
    help="A form of dates or times, such as %d/%m/%Y.",
)
@click.option(
    "--null", metavar="TEXT", help='The cell that stands for None in CSV, such as NULL; "" is the empty cell.'
)
@click.option(
    "--ignore-column",
    "ignored",
    multiple=True,
    metavar="NAME",
    help='A column that is not imported; "" is one without a name.',
)
@_encoding_option
@_reaching
def import_records(
    file: Path | None,
    app: str,
    form: Form | None,
    replace: bool,
    skip_existing: bool,
    dry_run: bool,
    ttl: float | None,
    empty_as_text: bool,
    decimal_mark: Literal[".", ","] | None,
    date_formats: tuple[str, ...],
    null: str | None,
    ignored: tuple[str, ...],
    encoding: str | None,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Write the rows of FILE or the standard input as records, through the table of a program.

    FILE is CSV with a header, NDJSON or a JSON array, with or without gzip. It must have the primary key. The record
    type decides how each text is read, and an empty cell without quotes is None.

    The import ends with exit code 3 at the first row that is refused, after it has written all rows before it. Rows
    that the table already has count as done, so the same command continues an import.
    """
    if replace and skip_existing:
        raise click.UsageError("give either --replace or --skip-existing")
    on_difference: OnDifference = "replace" if replace else "skip" if skip_existing else "refuse"
    target = program.load_table(app)
    options = Options(on_difference, ttl, dry_run, Spelling(decimal_mark, date_formats, empty_as_text), bool(ignored))
    with (
        transfer.opened_source(file) as opened,
        _client(url, timeout) as db,
        program.writer_of(target, db, partial(_async_client, url, timeout)) as writer,
    ):
        with exit_on(nokv.TableError, code=EXIT_DEGRADED):
            job = RecordImport(db, transfer.tell, target._schema, writer.put_decided, options)
        transfer.import_table(job, opened, Source(file, form, encoding, null, ignored), as_json=as_json)


@table.command("check")
@click.argument("names", nargs=-1, metavar="[NAME]...")
@_reaching
def check_tables(names: tuple[str, ...], url: str | None, timeout: float | None, as_json: bool) -> int:
    """Compare the indexes of these tables, or of all tables, with their records; exit code 3 if they differ.

    The command has neither the functions nor the record types of the programs, and says which values it could not
    compare without them. The method check() of a table compares all values.
    """
    with _client(url, timeout) as db, db.snapshot() as snapshot:
        return EXIT_FINE if table_reports.print_checks(db, snapshot, names, as_json=as_json) else EXIT_DEGRADED


@table.command("drop")
@click.argument("name")
@click.option("--index", metavar="INDEX", help="Drop only this index.")
@yes_option
@_reaching
def drop_table(name: str, index: str | None, yes: bool, url: str | None, timeout: float | None, as_json: bool) -> None:
    """Remove the table NAME with all its records, or one of its indexes. This also works on a full disk.

    After an interruption, run the command again. Exit code 3 if the table or index does not exist.
    """
    with _client(url, timeout) as db:
        table_reports.print_drop(db, name, index, yes=yes, as_json=as_json)


@data.group()
def queue() -> None:
    """Show the jobs of queues with their errors, run them again, and cancel them."""


@queue.command("show")
@click.argument("prefix")
@click.option("--limit", type=click.IntRange(min=1), help="Count at most this many due, delayed and dead jobs each.")
@_reaching
def show_queue(prefix: str, limit: int | None, url: str | None, timeout: float | None, as_json: bool) -> None:
    """Print the numbers of ready, running, delayed, retrying and dead jobs, and the oldest job that is due."""
    with _client(url, timeout) as db, db.snapshot() as snapshot:
        queue_reports.print_queue(snapshot, key_from_argument(prefix, as_hex=False), limit, as_json=as_json)


@queue.command("list")
@click.argument("prefix")
@click.option(
    "--state",
    type=click.Choice(["ready", "running", "delayed", "retrying", "dead", "finished", "cancelled"]),
    help="Only jobs in this state. Retrying jobs are delayed, too. The last two states list the kept outcomes.",
)
@click.option("--limit", type=click.IntRange(min=1), help="Largest number of jobs.")
@click.option("--after", metavar="POSITION", help="Continue behind the job that has this position in --json.")
@_reaching
def list_jobs(
    prefix: str,
    state: JobState | None,
    limit: int | None,
    after: str | None,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Print the jobs with their priorities, attempts, last errors and results, in the order of the queue."""
    with _client(url, timeout) as db:
        queue_reports.print_jobs(db, key_from_argument(prefix, as_hex=False), state, limit, after, as_json=as_json)


@queue.command("job")
@click.argument("prefix")
@click.argument("job_id", metavar="ID")
@click.option("--wait", "waits", is_flag=True, help="First wait until the job has ended.")
@_reaching
def show_job(prefix: str, job_id: str, waits: bool, url: str | None, timeout: float | None, as_json: bool) -> int:
    """Print a job of a queue that keeps outcomes, with its attempts and its result; exit code 3 if it is unknown."""
    with _client(url, timeout) as db:
        is_found = queue_reports.print_job(
            db, key_from_argument(prefix, as_hex=False), job_id, waits=waits, as_json=as_json
        )
    return EXIT_FINE if is_found else EXIT_DEGRADED


@queue.command()
@click.argument("prefix")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--all", "every", is_flag=True, help="All jobs that wait for a retry, as without an ID.")
@_reaching
def retry(prefix: str, ids: tuple[str, ...], every: bool, url: str | None, timeout: float | None, as_json: bool) -> int:
    """Make jobs that wait for a retry due now; exit code 3 if an ID does not wait for a retry."""
    if every and ids:
        raise click.UsageError("give either the ids of jobs or --all")
    with _client(url, timeout) as db:
        is_complete = queue_reports.print_retry(db, key_from_argument(prefix, as_hex=False), ids, as_json=as_json)
    return EXIT_FINE if is_complete else EXIT_DEGRADED


@queue.command()
@click.argument("prefix")
@click.option("--limit", type=click.IntRange(min=1), help="Largest number of jobs.")
@_reaching
def dead(prefix: str, limit: int | None, url: str | None, timeout: float | None, as_json: bool) -> None:
    """Print the dead jobs with their errors, oldest first."""
    with _client(url, timeout) as db:
        queue_reports.print_dead(db, key_from_argument(prefix, as_hex=False), limit, as_json=as_json)


@queue.command()
@click.argument("prefix")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--all", "every", is_flag=True, help="All dead jobs.")
@_reaching
def requeue(
    prefix: str, ids: tuple[str, ...], every: bool, url: str | None, timeout: float | None, as_json: bool
) -> int:
    """Move dead jobs to the end of the queue; exit code 3 if an ID is not a dead job."""
    if every == bool(ids):
        raise click.UsageError("give either the ids of dead jobs or --all")
    with _client(url, timeout) as db:
        is_complete = queue_reports.print_requeue(db, key_from_argument(prefix, as_hex=False), ids, as_json=as_json)
    return EXIT_FINE if is_complete else EXIT_DEGRADED


@queue.command()
@click.argument("prefix")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--all", "every", is_flag=True, help="All dead jobs.")
@_reaching
def discard(
    prefix: str, ids: tuple[str, ...], every: bool, url: str | None, timeout: float | None, as_json: bool
) -> int:
    """Delete dead jobs; exit code 3 if an ID is not a dead job."""
    if every == bool(ids):
        raise click.UsageError("give either the ids of dead jobs or --all")
    with _client(url, timeout) as db:
        is_complete = queue_reports.print_discard(db, key_from_argument(prefix, as_hex=False), ids, as_json=as_json)
    return EXIT_FINE if is_complete else EXIT_DEGRADED


@queue.command("metrics")
@click.argument("prefixes", nargs=-1, required=True, metavar="PREFIX...")
@click.option(
    "--metrics-addr", type=listen_address, metavar="HOST:PORT", help="Serve /metrics here until the process is stopped."
)
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=10_000,
    show_default=True,
    help="Count at most this many due, delayed and dead jobs each.",
)
@_connecting
def queue_metrics(
    prefixes: tuple[str, ...], metrics_addr: str | None, limit: int, url: str | None, timeout: float | None
) -> None:
    """Print the metrics of queues for Prometheus, or serve them."""
    address = None
    if metrics_addr is not None:
        host, _, port = metrics_addr.rpartition(":")
        address = host.strip("[]"), int(port)
    with _client(url, timeout) as db:
        queue_reports.print_metrics(db, [key_from_argument(one, as_hex=False) for one in prefixes], limit, address)


@queue.command("keys")
@click.argument("prefix")
@click.option("--limit", type=click.IntRange(min=1), help="Largest number of jobs.")
@_reaching
def queue_keys(prefix: str, limit: int | None, url: str | None, timeout: float | None, as_json: bool) -> None:
    """Print the jobs that have a key, in the order in which they are due."""
    with _client(url, timeout) as db:
        queue_reports.print_keys(db, key_from_argument(prefix, as_hex=False), limit, as_json=as_json)


@queue.command()
@click.argument("prefix")
@_reaching
def schedules(prefix: str, url: str | None, timeout: float | None, as_json: bool) -> None:
    """Print the schedules with the times of their next jobs."""
    with _client(url, timeout) as db:
        queue_reports.print_schedules(db, key_from_argument(prefix, as_hex=False), as_json=as_json)


@queue.command()
@click.argument("prefix")
@click.argument("names", nargs=-1, required=True, metavar="KEY...")
@click.option("--schedule", "of_schedules", is_flag=True, help="Remove the schedules with these names instead.")
@click.option(
    "--id", "by_id", is_flag=True, help="Remove the jobs with these ids instead, if the queue keeps outcomes."
)
@_reaching
def cancel(
    prefix: str,
    names: tuple[str, ...],
    of_schedules: bool,
    by_id: bool,
    url: str | None,
    timeout: float | None,
    as_json: bool,
) -> int:
    """Remove the waiting jobs with these keys; exit code 3 if a key has none."""
    if of_schedules and by_id:
        raise click.UsageError("give either --schedule or --id")
    start = key_from_argument(prefix, as_hex=False)
    with _client(url, timeout) as db:
        if by_id:
            is_complete = queue_reports.print_cancel_ids(db, start, names, as_json=as_json)
        else:
            is_complete = queue_reports.print_cancel(db, start, names, of_schedules=of_schedules, as_json=as_json)
    return EXIT_FINE if is_complete else EXIT_DEGRADED


@contextmanager
def _client(url: str | None, timeout: float | None) -> Iterator[Client]:
    """A client whose errors end the command with a message and an exit code."""
    try:
        with nokv.Client(url, timeout=timeout, client_name="nokv-cli") as db:
            yield db
    except nokv.NokvError as error:
        raise client_failure(error) from error


def _async_client(url: str | None, timeout: float | None) -> nokv.AsyncClient:
    return nokv.AsyncClient(url, timeout=timeout, client_name="nokv-cli")


def main() -> None:
    """Console script."""
    sys.exit(run(data, "nokv"))


if __name__ == "__main__":
    main()
