"""The output of `nokv table`: the tables of a snapshot, their definitions and records, and the results of checks and
drops.

`get` and `find` do not know the Python type of the records. So an argument matches all values that can be written that
way: 42 finds both the number 42 and the text "42".
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, islice
from typing import Final
from uuid import UUID

import click
import msgspec
from msgspec import structs

import nokv
from nokv.access.rights import rights_of
from nokv.cli.common.entry import CommandError, unread
from nokv.cli.common.output import counted, emit_json, table, write_line
from nokv.cli.common.progress import counting
from nokv.cli.common.questions import ask_to_continue
from nokv.client._sync.space_calls import Readable
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Query
from nokv.proto import key_text
from nokv.proto.key_text import escaped
from nokv.proto.region import KEY_BYTES_MAX
from nokv.runtime.exit_codes import EXIT_DEGRADED
from nokv.tables import values
from nokv.tables._sync.batches import Steps
from nokv.tables._sync.catalog import TABLES_END, definitions
from nokv.tables._sync.check import check
from nokv.tables._sync.drops import drop
from nokv.tables._sync.walks import Walk, count_in
from nokv.tables.comparison import DIFFERENCES_MAX
from nokv.tables.definition import (
    DECODE_ERRORS,
    TABLES,
    BuildPosition,
    CodecName,
    Definition,
    IndexDefinition,
    Layout,
    checked_name,
)
from nokv.tables.errors import subject
from nokv.tables.placement import Place
from nokv.tables.records.printed import printed, shows_types

CHUNK: Final = 256
"""Maximum number of records that one request reads."""
RECORD_SCHEMA: Final = "nokv.table.record.v1"
_decode_json: Final = msgspec.json.Decoder(float_hook=Decimal).decode


def _readable_tables(db: nokv.Client, snapshot: nokv.Snapshot) -> dict[str, Definition]:
    """The tables that the client may read, by name."""
    try:
        return definitions(snapshot)
    except nokv.PermissionDeniedError:
        reply = db.access.read()
        if (user := reply.policy.user(reply.user)) is None:
            raise
    found: dict[str, Definition] = {}
    for start, end in rights_of(reply.policy, user).read.parts_of(TABLES, TABLES_END):
        found |= definitions(snapshot, start, end or TABLES_END)
    return dict(sorted(found.items()))


def print_list(db: nokv.Client, snapshot: nokv.Snapshot, *, as_json: bool) -> None:
    """Print one line for each table."""
    rows = []
    for name, definition in _readable_tables(db, snapshot).items():
        if as_json:
            emit_json("nokv.table.v1", {"table": name, **structs.asdict(definition)})
        indexes = ", ".join(_with_state(index, stored.state) for index, stored in definition.indexes.items())
        rows.append([_with_state(name, definition.state), _harmless(", ".join(definition.key)), _harmless(indexes)])
    if not as_json:
        click.echo(table(["TABLE", "KEY", "INDEXES"], rows) if rows else "no tables", err=not rows)


def print_table(snapshot: nokv.Snapshot, name: str, *, as_json: bool, counts: bool = True) -> None:
    """Print the definition of a table and, if `counts` is set, its number of records."""
    layout = Layout(name)
    definition = stored_definition(snapshot, layout)
    built = {
        index: BuildPosition.decode(snapshot.get(layout.build_position(index))).records
        for index, stored in definition.indexes.items()
        if stored.state == "building"
    }
    spanning = [
        index for index, stored in definition.indexes.items() if not stored.local and stored.state != "dropping"
    ]

    def count() -> int:
        return count_in(snapshot, layout.record_place, layout.record_place.range, definition)

    if as_json:
        numbers = {"records": count() if counts else None, "built": built, "global_indexes": spanning}
        emit_json("nokv.table.show.v1", {"table": name, **structs.asdict(definition), **numbers})
        return

    click.echo(f"table    {_with_state(name, definition.state)}")
    click.echo(f"key      {_harmless(', '.join(definition.key))}")
    click.echo(f"codec    {definition.codec}")
    if definition.version > 1:
        older = f", with records from version {definition.oldest} until migrate() has completed"
        click.echo(f"version  {definition.version}{older if definition.oldest < definition.version else ''}")
    # A person sees the slow count last. Scripts rely on the order of the lines.
    counts_last = sys.stdout.isatty()
    if counts and not counts_last:
        click.echo(f"records  {count():,}")
    _print_indexes(definition, built, spanning)
    if counts and counts_last:
        click.echo("\nrecords  " if definition.indexes else "records  ", nl=False)
        click.echo(f"{count():,}")


def _print_indexes(definition: Definition, built: dict[str, int], spanning: list[str]) -> None:
    if len(definition.key) > 1 and definition.indexes:
        kept = f"not local, because of the global {'index' if len(spanning) == 1 else 'indexes'} {', '.join(spanning)}"
        click.echo(_harmless(f"writes   {kept if spanning else f'local to each {definition.key[0]}'}"))
    rows = []
    for index, stored in definition.indexes.items():
        state = f"building, {built[index]:,} records done" if index in built else stored.state
        rows.append([_harmless(index), _harmless(stored.describe()), state])
    if rows:
        click.echo("\n" + table(["INDEX", "DEFINITION", "STATE"], rows))


def print_checks(db: nokv.Client, snapshot: nokv.Snapshot, names: Sequence[str], *, as_json: bool) -> bool:
    """Check these tables, or all tables, and print the results. Returns whether no difference was found."""
    layouts = [Layout(name) for name in names]
    for layout in layouts:
        stored_definition(snapshot, layout)
    if not names:
        layouts = [Layout(name) for name, stored in _readable_tables(db, snapshot).items() if stored.state == "ready"]
    if not layouts:
        click.echo("no tables", err=True)
    is_fine = True
    for layout in layouts:
        with counting(f"{layout.name}: records and entries read") as add:
            report = check(snapshot, layout, on_read=add)
        is_fine &= report.ok
        (_print_json if as_json else _print_text)(report)
    return is_fine


def print_drop(db: nokv.Client, name: str, index: str | None, *, yes: bool, as_json: bool) -> None:
    """Drop a table or one of its indexes after a question, and print the result."""
    layout = Layout(name)
    definition = stored_definition(db, layout)
    dropped = subject(name, index if index is None else checked_name("an index", index))
    if index is not None and index not in definition.indexes:
        raise CommandError(f"{dropped} does not exist: nokv table show {name} shows the indexes", EXIT_DEGRADED)
    ask_to_continue(f"Drop the {dropped}{' with all its records' if index is None else ''}?", yes=yes)
    try:
        with counting(f"{dropped}: keys deleted") as add, Steps(db, is_resumable=True) as steps:
            drop(steps, layout, index, add)
    except KeyboardInterrupt:
        click.echo(f"the {dropped} may be partly deleted: run the command again to finish the drop", err=True)
        raise
    if as_json:
        emit_json("nokv.table.drop.v1", {"table": name, "index": index})
    else:
        click.echo(f"dropped the {dropped}")


def _print_json(report: nokv.CheckReport) -> None:
    differences = [{**structs.asdict(one), "key": repr(one.key)} for one in report.differences]
    fields = {"table": report.table, "ok": report.ok, "snapshot_ts": report.ts, "records": report.records}
    fields |= {"entries": report.entries, "differences": differences, "unchecked": report.unchecked}
    emit_json("nokv.table.check.v1", fields)


def _print_text(report: nokv.CheckReport) -> None:
    count = len(report.differences)
    found = counted(count, "difference") if count else "no differences"
    more = " or more" if count == DIFFERENCES_MAX else ""
    click.echo(f"{report.table}: {counted(report.records, 'record')}, {found}{more}")
    for difference in report.differences:
        click.echo(_harmless(f"  {difference}"))
    for index, what in report.unchecked.items():
        click.echo(_harmless(f'  index "{index}": not checked: {what}' if index else f"  not checked: {what}"))


def stored_definition(view: Readable, layout: Layout) -> Definition:
    """The definition of a table. Raises CommandError if the table does not exist."""
    raw = view.get(layout.definition)
    if raw is None:
        raise CommandError(f'table "{layout.name}" does not exist: nokv table list shows the tables', EXIT_DEGRADED)
    return layout.decoded(raw)


def _with_state(name: str, state: str) -> str:
    return name if state == "ready" else f"{name} ({state})"


def _harmless(text: str) -> str:
    """Escape stored text so that it cannot control a terminal."""
    return text if text.isprintable() else escaped(text.encode(errors="backslashreplace"))


# ---- lookups --------------------------------------------------------------------------------------------------------


def print_records(
    snapshot: nokv.Snapshot,
    name: str,
    index: str | None,
    texts: Sequence[str],
    limit: int | None,
    *,
    as_json: bool,
    is_whole_key: bool = False,
) -> None:
    """Print the records whose first fields in `index`, or else in the primary key, have the values `texts`. Raises
    CommandError if no record matches."""
    layout = Layout(name)
    definition = stored_definition(snapshot, layout)
    order = _ready_order(name, definition, index)
    place = layout.place(index, order)

    prefixes = _stored_prefixes(snapshot, place, order, texts)
    ranges = (KeyRange(prefix, prefix_end(prefix)) for prefix in prefixes)
    pairs = chain.from_iterable(Walk(snapshot, place, keys, keys_only=index is None) for keys in ranges)
    found = (key if index is None else layout.records + value[1:] for key, value in pairs)
    record_keys = islice(prefixes if is_whole_key else found, limit)

    count = 0
    while not unread() and (chunk := list(islice(record_keys, CHUNK))):
        stored = snapshot.lookup(Query(list(dict.fromkeys(chunk))))
        for key in chunk:
            if (raw := stored.values[key]) is not None:
                _print_record(name, raw, definition.codec, expires=bool(stored.expiries.get(key)), as_json=as_json)
                count += 1

    if not count:
        has_other_fields = texts and not order.has_function and len(order.fields) != len(texts)
        hint = f": the fields are {list(order.fields)}" if has_other_fields else ""
        raise CommandError(f"not found{hint}", EXIT_DEGRADED)


def stored_keys(snapshot: nokv.Snapshot, name: str, texts: Sequence[str]) -> list[bytes]:
    """The keys of the records that a primary key in `texts` can stand for. Raises CommandError."""
    layout = Layout(name)
    order = _ready_order(name, stored_definition(snapshot, layout), None)
    return _stored_prefixes(snapshot, layout.record_place, order, texts)


def _ready_order(name: str, definition: Definition, index: str | None) -> IndexDefinition:
    """The definition of an index, or of the primary key if `index` is None. Raises CommandError unless it is ready."""
    order: IndexDefinition | None
    if index is None:
        order = IndexDefinition(definition.key, True, 0, "ready")
    else:
        order = definition.indexes.get(checked_name("an index", index))

    if order is None or order.state != "ready" or definition.state != "ready":
        fault = "does not exist" if order is None else "is not ready"
        raise CommandError(f"{subject(name, index)} {fault}: see nokv table show {name}", EXIT_DEGRADED)
    return order


def _stored_prefixes(
    snapshot: nokv.Snapshot, place: Place, order: IndexDefinition, texts: Sequence[str]
) -> list[bytes]:
    """The key prefixes that `texts` can stand for, and with which a stored key begins."""
    rows = [b""]
    for at, text in enumerate(texts):
        columns = sorted({values.inverted(column) if at in order.descending else column for column in _columns(text)})
        longer = [row + column for row in rows for column in columns if len(place.key(row + column)) <= KEY_BYTES_MAX]
        rows = [row for row in longer if list(snapshot.scan(prefix=place.key(row), limit=1, keys_only=True))]
    return list(map(place.key, rows))


def _columns(text: str) -> Iterator[bytes]:
    """Parse an argument as each type that accepts it, and yield the encoded values."""
    for kind in (str, date, datetime, time, timedelta, UUID):
        with suppress(*DECODE_ERRORS):
            yield values.encode([msgspec.convert(text, kind)])
    with suppress(ValueError):
        yield values.encode([key_text.decode(text)])
    with suppress(*DECODE_ERRORS, TypeError, ArithmeticError):
        value = _decode_json(os.fsencode(text))
        yield values.encode([tuple(value) if isinstance(value, list) else value])


def _print_record(table: str, raw: bytes, codec: CodecName, *, expires: bool, as_json: bool) -> None:
    version, text = printed(raw, codec)
    if as_json:
        omitted = ["expiry"] * expires + ["types"] * (not shows_types(raw, codec))
        fields = {"table": table, "version": version, "record": msgspec.Raw(text)}
        emit_json(RECORD_SCHEMA, fields | {"omitted": omitted} if omitted else fields)
    else:
        write_line((text,), as_hex=False)
