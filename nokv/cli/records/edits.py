"""`nokv table put` and `nokv table delete`: corrections of single records, through the table object of a program."""

import json
import re
from collections.abc import Iterator, Sequence
from io import BufferedReader
from typing import Final

import click

import nokv
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import counted, emit_json
from nokv.cli.common.questions import note
from nokv.cli.records.lookups import Lookup, Wanted
from nokv.cli.records.program import AnyTable, Connect, Writer, write_failure, writer_of
from nokv.cli.table_reports import stored_definition
from nokv.exchange.formats import FileError
from nokv.exchange.text import PADDING, read_text
from nokv.proto.key_text import one_line
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_USAGE
from nokv.tables import values
from nokv.tables.definition import Layout
from nokv.tables.records.envelopes import DECODER, json_text, unwrapped
from nokv.tables.records.printed import Edited, LossError

_SPACE: Final = re.compile(r"\s*")


def put_records(
    table: AnyTable,
    db: nokv.Client,
    connect: Connect,
    file: BufferedReader,
    *,
    if_unchanged: bool,
    replace: bool,
    as_json: bool,
) -> None:
    """Put the records of a file one by one, up to the first that is refused. Raises CommandError."""
    key_fields = stored_definition(db, Layout(table.name)).key
    records = list(_records_in(file, table.name, key_fields))
    if not records:
        raise CommandError("the input has no record: pipe the output of nokv table get --json into it", EXIT_DEGRADED)
    if if_unchanged and (lines := [line for line, edited in records if edited.origin is None]):
        fault = f'line {lines[0]}: the field "edit" is missing, which --if-unchanged needs'
        raise CommandError(f"{fault}: list the records with --json, and keep that field", EXIT_DEGRADED)

    corrections = []
    with writer_of(table, db, connect) as writer:
        if len(records) > 1 and not replace:
            _refuse_losses(writer, records)
        for done, (line, edited) in enumerate(records):
            try:
                correction = writer.put(edited, "replace" if replace else "put")
            except Exception as error:  # an index function or a subclass of the program may raise any error
                failure = write_failure(error)
                rest = f"\n{counted(done, 'earlier record')} done, and no later record" if len(records) > 1 else ""
                raise CommandError(f"line {line}: {failure.message}{rest}", failure.ending) from error
            _tell("nokv.table.put.v1", table.name, correction.key, correction.result, as_json=as_json)
            corrections.append(correction)

    if differing := [one.key for one in corrections if one.differs]:
        text = one_line(
            f"skipped {counted(len(differing), 'unedited line')} whose stored record differs or is missing, the first "
            f"with the key {differing[0]!r}: to restore or copy such records, give --replace"
        )
        # A file without any edit was meant to restore or copy its records, so the command has failed.
        if not if_unchanged and all(one.result == "skipped" for one in corrections):
            raise CommandError(text, EXIT_DEGRADED)
        note(text)


def _refuse_losses(writer: Writer, records: Sequence[tuple[int, Edited]]) -> None:
    """Raise CommandError before the first write if a record would lose data."""
    for line, edited in records:
        try:
            writer.put(edited, "check")
        except LossError as error:
            raise CommandError(f"line {line}: {error}\nnothing was written", EXIT_DEGRADED) from error
        except Exception:  # noqa: BLE001 - the writes stop at this record at the latest, and report its error
            return


def delete_record(table: AnyTable, db: nokv.Client, connect: Connect, texts: Sequence[str], *, as_json: bool) -> None:
    """Delete the record whose primary key has the values `texts`. Raises CommandError unless there is exactly one."""
    layout = Layout(table.name)
    with db.snapshot() as snapshot:
        fields = stored_definition(snapshot, layout).key
        if len(texts) != len(fields):
            raise CommandError(f"{counted(len(texts), 'value')} for the key fields {list(fields)}", EXIT_USAGE)
        found = Lookup(snapshot, table.name, Wanted(texts=texts)).by_whole_key()
    keys = [values.shown(primary) for primary, _raw, _expires in found]
    if len(keys) > 1:
        text = f"the arguments match several keys: {', '.join(map(repr, keys))}"
        raise CommandError(f"{text}. Write a text in JSON quotes, or delete the record in a program", EXIT_DEGRADED)

    with writer_of(table, db, connect) as writer:
        try:
            is_deleted = bool(keys) and writer.delete(keys[0])
        except (TypeError, nokv.TableError, nokv.CodecError) as error:
            raise CommandError(str(error), EXIT_DEGRADED) from error
    if not is_deleted:
        raise CommandError("not found", EXIT_DEGRADED)
    _tell("nokv.table.delete.v1", table.name, keys[0], "deleted", as_json=as_json)


def _tell(schema: str, table: str, key: object, result: str, *, as_json: bool) -> None:
    if as_json:
        emit_json(schema, {"table": table, "key": repr(key), "result": result})
    else:
        click.echo(one_line(f"{result} {key!r}"))


# ---- input ----------------------------------------------------------------------------------------------------------


def _records_in(file: BufferedReader, table: str, key_fields: Sequence[str]) -> Iterator[tuple[int, Edited]]:
    """Each record with the number of its first line. A record may take several lines, as jq prints it."""
    try:
        text = "".join(read_text(file)).rstrip(PADDING)
    except FileError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error

    end = at = 0
    line = 1
    while (space := _SPACE.match(text, end)) and space.end() < len(text):
        line += text.count("\n", at, space.end())
        at = space.end()
        try:
            document, end = DECODER.raw_decode(text, at)
            edited = unwrapped(document, key_fields, table) or Edited(json_text(document).encode())
        except json.JSONDecodeError as error:
            raise CommandError(f"line {error.lineno}: no valid JSON: {error.msg}", EXIT_DEGRADED) from error
        except (ValueError, RecursionError) as error:
            raise CommandError(f"line {line}: {error}", EXIT_DEGRADED) from error
        yield line, edited
