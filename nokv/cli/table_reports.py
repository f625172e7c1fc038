"""The output of `nokv table`: the tables of a snapshot, their definitions, and the results of checks and drops."""

import sys
from collections.abc import Sequence

import click
from msgspec import structs

import nokv
from nokv.access.rights import rights_of
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import counted, emit_json, table
from nokv.cli.common.progress import Progress
from nokv.cli.common.questions import ask_to_continue
from nokv.client._sync.space_calls import Readable
from nokv.proto.key_text import escaped
from nokv.runtime.exit_codes import EXIT_DEGRADED
from nokv.tables._sync.batches import Steps
from nokv.tables._sync.catalog import TABLES_END, definitions
from nokv.tables._sync.check import check
from nokv.tables._sync.drops import drop
from nokv.tables._sync.walks import count_in
from nokv.tables.comparison import DIFFERENCES_MAX
from nokv.tables.definition import (
    TABLES,
    BuildPosition,
    Definition,
    Layout,
    checked_name,
)
from nokv.tables.errors import subject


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
        with Progress(layout.name, "records and entries read") as progress:
            report = check(snapshot, layout, on_read=progress.add)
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
        with Progress(dropped, "keys deleted") as progress, Steps(db, is_resumable=True) as steps:
            drop(steps, layout, index, progress.add)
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
