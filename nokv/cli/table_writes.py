"""`nokv table put` and `nokv table delete`: writes through the table object of a program.

A write without that object could store a record that the program cannot read, or miss the entries of an index with a
function. The commands never call `create()`, because that would register the program as a new release.
"""

import asyncio
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from importlib import import_module
from typing import Any, BinaryIO, Final, NamedTuple, NoReturn

import click

import nokv
from nokv.cli.common.entry import CommandError, client_failure
from nokv.cli.common.output import counted, emit_json, one_line
from nokv.cli.common.questions import warn
from nokv.cli.table_reports import RECORD_SCHEMA, stored_definition, stored_keys
from nokv.cli.tables.text import TextError, read_lines
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_USAGE
from nokv.tables import values
from nokv.tables._async import corrections as async_corrections
from nokv.tables._sync import corrections
from nokv.tables.definition import Layout
from nokv.tables.records.printed import Correction, Edited

AnyTable = nokv.Table[Any, Any] | nokv.AsyncTable[Any, Any]

_ENVELOPE_FIELDS: Final = frozenset({"schema", "ts", "table", "version", "record", "omitted"})
_SPACE: Final = re.compile(r"\s*")
_CLUSTER_ERRORS: Final = (nokv.ConnectError, nokv.TimeoutError, nokv.UnavailableError, nokv.CommitUnknownError)


def load_table(app: str) -> AnyTable:
    """Import the table that `module:name` names. The module may lie in the working directory. Raises CommandError."""
    module, _, name = app.partition(":")
    if not module or not name:
        raise CommandError(f"--app {app!r:.80} is not module:name, such as shop.store:users", EXIT_USAGE)
    sys.path.insert(0, os.getcwd())
    try:
        found: object = reduce(getattr, name.split("."), import_module(module))
    except Exception as error:
        raise CommandError(f"--app {app}: {type(error).__name__}: {error}", EXIT_USAGE) from error
    if not isinstance(found, nokv.Table | nokv.AsyncTable):
        raise CommandError(f"--app {app} is a {type(found).__name__}, not a Table or an AsyncTable", EXIT_USAGE)
    return found


class _Writer(NamedTuple):
    """The writes of a program's table, on the cluster of the command."""

    put: Callable[[Edited], Correction]
    delete: Callable[[object], bool]


@contextmanager
def _writer(table: AnyTable, db: nokv.Client, connect: Callable[[], nokv.AsyncClient]) -> Iterator[_Writer]:
    if isinstance(table, nokv.Table):
        yield _Writer(lambda edited: corrections.put_printed(table, db, edited), table.on(db).delete)
        return
    with asyncio.Runner() as runner:
        twin = connect()
        try:
            yield _Writer(
                lambda edited: runner.run(async_corrections.put_printed(table, twin, edited)),
                lambda key: runner.run(table.on(twin).delete(key)),
            )
        finally:
            runner.run(twin.close())


def put_records(
    table: AnyTable, db: nokv.Client, connect: Callable[[], nokv.AsyncClient], file: BinaryIO, *, as_json: bool
) -> None:
    """Put the records of a file one by one, up to the first that is refused. Raises CommandError."""
    key_fields = stored_definition(db, Layout(table.name)).key
    records = list(_records_in(file, table.name, key_fields))
    if not records:
        raise CommandError("the input has no record: pipe the output of nokv table get --json into it", EXIT_DEGRADED)

    with _writer(table, db, connect) as writer:
        for done, (line, edited) in enumerate(records):
            try:
                key, result, lost_time_zones = writer.put(edited)
            except Exception as error:  # an index function or a subclass of the program may raise any error
                failure = client_failure(error) if isinstance(error, _CLUSTER_ERRORS) else None
                cause = str(error) if isinstance(error, nokv.NokvError) else f"{type(error).__name__}: {error}"
                rest = f"\n{counted(done, 'earlier record')} done, and no later record" if len(records) > 1 else ""
                message = f"line {line}: {failure.message if failure else cause}{rest}"
                raise CommandError(message, failure.ending if failure else EXIT_DEGRADED) from error
            _tell("nokv.table.put.v1", table.name, key, result, as_json=as_json)
            for path in lost_time_zones:
                fault = f"line {line}: the time at `{one_line(path)}` has lost its zone"
                warn(f"{fault}, so lookups by times with a zone miss it: add Z or an offset, and put the record again")


def delete_record(
    table: AnyTable, db: nokv.Client, connect: Callable[[], nokv.AsyncClient], texts: Sequence[str], *, as_json: bool
) -> None:
    """Delete the record whose primary key has the values `texts`. Raises CommandError unless there is exactly one."""
    layout = Layout(table.name)
    with db.snapshot() as snapshot:
        fields = stored_definition(snapshot, layout).key
        if len(texts) != len(fields):
            raise CommandError(f"{counted(len(texts), 'value')} for the key fields {list(fields)}", EXIT_USAGE)
        found = snapshot.get_many(stored_keys(snapshot, table.name, texts))
    keys = [values.shown(key.removeprefix(layout.records)) for key in found]
    if len(keys) > 1:
        text = f"the arguments match several keys: {', '.join(map(repr, keys))}"
        raise CommandError(f"{text}. Write a text in JSON quotes, or delete the record in a program", EXIT_DEGRADED)

    with _writer(table, db, connect) as writer:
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


class _Number(str):
    """A number with its digits as they were written, so that a decimal loses none."""


def _records_in(file: BinaryIO, table: str, key_fields: Sequence[str]) -> Iterator[tuple[int, Edited]]:
    """Each record with the number of its first line. A record may take several lines, as jq prints it."""
    try:
        text = "".join(read_lines(file))
    except TextError as error:
        raise CommandError(f"line {error.line}: {error}", EXIT_DEGRADED) from error

    decoder = json.JSONDecoder(object_pairs_hook=_object_of, parse_float=_Number, parse_constant=_refuse_constant)
    end = at = 0
    line = 1
    while (space := _SPACE.match(text, end)) and space.end() < len(text):
        line += text.count("\n", at, space.end())
        at = space.end()
        try:
            document, end = decoder.raw_decode(text, at)
            edited = _unwrapped(document, table, key_fields)
        except json.JSONDecodeError as error:
            raise CommandError(f"line {error.lineno}: no valid JSON: {error.msg}", EXIT_DEGRADED) from error
        except (ValueError, RecursionError) as error:
            raise CommandError(f"line {line}: {error}", EXIT_DEGRADED) from error
        yield line, edited


def _unwrapped(document: object, table: str, key_fields: Sequence[str]) -> Edited:
    """The record in the output of `get --json`, or else the document itself. Raises ValueError."""
    if not isinstance(document, dict) or "record" not in document:
        return Edited(_as_json(document).encode())
    added = document.keys() - _ENVELOPE_FIELDS
    has_key = any(one.partition(".")[0] in document for one in key_fields)
    if document.get("schema") != RECORD_SCHEMA and (added or has_key):
        return Edited(_as_json(document).encode())

    if added:
        raise ValueError(f'the field {min(added)!r:.80} is outside of "record"')
    if (origin := document.get("table", table)) != table:
        raise ValueError(f'the record is from the table {_as_json(origin):.80}, but --app names "{table}"')
    version = document.get("version")
    if version is not None and (type(version) is not int or not 0 < version < 10**9):
        raise ValueError(f"the version must be a whole number from 1, not {_as_json(version):.80}")
    if not isinstance(omitted := document.get("omitted", []), list):
        raise ValueError(f'"omitted" must be a list, not {_as_json(omitted):.80}')
    return Edited(_as_json(document["record"]).encode(), version, tuple(map(str, omitted)))


def _object_of(pairs: list[tuple[str, object]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"the field {name!r:.80} occurs twice")
        found[name] = value
    return found


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is no valid JSON")


def _as_json(value: object) -> str:
    if isinstance(value, dict):
        return f"{{{','.join(f'{json.dumps(name)}:{_as_json(one)}' for name, one in value.items())}}}"
    if isinstance(value, list):
        return f"[{','.join(map(_as_json, value))}]"
    return value if isinstance(value, _Number) else json.dumps(value)
