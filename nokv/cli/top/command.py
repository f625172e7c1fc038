"""`nokv-node top`: workers, regions, requests, nodes, events and users of a cluster as they change.

On a terminal the command shows an interactive screen. With -b, --once, --csv or --json, or on a pipe, it prints one
table after the other. All metrics come from the manifest processes, so a busy worker is shown, too.
"""

import os
import shutil
import sys
import time
from collections.abc import Sequence

import click

from nokv.cli.common.entry import exit_on, unread
from nokv.cli.common.hints import complete
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json, table
from nokv.cli.common.quantities import timeout_type
from nokv.cli.common.reach import Reach, why_unasked
from nokv.cli.top.causes import with_causes
from nokv.cli.top.events import events
from nokv.cli.top.poll import take_sample
from nokv.cli.top.rows import Board, ClusterSample, compare
from nokv.cli.top.views import VIEWS, Column, FilterError, Row, View, arrange, as_csv, fitted, parse_filter
from nokv.runtime.exit_codes import EXIT_FINE, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.status.health import ClusterHealth, HealthState, problem_lines
lazy from nokv.cli.top.screen import Top


@click.command("top")
@reach_options
@click.option(
    "-d", "delay", type=timeout_type(1, 0.1), default=1.0, show_default=True, help="Time between two updates."
)
@click.option("-n", "updates", type=click.IntRange(min=0), default=0, help="Number of updates; 0: until interrupted.")
@click.option("-b", "batch", is_flag=True, help="Print tables instead of a full-screen view.")
@click.option("--once", is_flag=True, help="Print once: -b -n 1.")
@click.option("--view", "view_name", type=click.Choice(list(VIEWS)), default="workers", show_default=True)
@click.option(
    "-s", "--sort", "sort", default="", metavar="COLUMN", help="Sort by this column; -COLUMN: in descending order."
)
@click.option("-f", "--fields", "fields", default="", metavar="LIST", help="Columns to show, e.g. node,wrk,cpu,ops.")
@click.option("-F", "--filter", "wanted", default="", metavar="TEST", help="Rows to show, e.g. 'cpu>80,state!=up'.")
@click.option("--csv", "csv_rows", is_flag=True, help="Print CSV with a time in each row.")
@timeout_option(1.0)
@json_option
def top(
    url: str,
    topology: str,
    delay: float,
    updates: int,
    batch: bool,
    once: bool,
    view_name: str,
    sort: str,
    fields: str,
    wanted: str,
    csv_rows: bool,
    timeout: float,
    as_json: bool,
) -> int:
    """Show load, queues, logs and databases of the workers as they change; --once --json for scripts."""
    view = VIEWS[view_name]
    columns, sort = checked(view, fields=fields, sort=sort, wanted=wanted)
    timeout_ms = int(timeout * 1000)
    with Reach(url, topology) as reach:
        if not (batch or once or csv_rows or as_json) and sys.stdout.isatty():
            forget_screen_size()
            chosen = {"view": view_name, "sort": sort, "fields": fields, "wanted": wanted}
            Top(lambda: take_sample(reach, timeout_ms=timeout_ms), delay_s=delay, updates_max=updates, **chosen).run()
            return EXIT_FINE
        output = Output(view, columns, sort=sort, wanted=wanted, as_csv=csv_rows, as_json=as_json)
        return run_batch(reach, output, delay_s=delay, updates=1 if once else updates, timeout_ms=timeout_ms)


def forget_screen_size() -> None:
    """Remove COLUMNS and LINES from the environment, so that the terminal is asked for its size at each resize. Some
    shells export these variables, and their values do not change with the window."""
    for name in ("COLUMNS", "LINES"):
        os.environ.pop(name, None)


def checked(view: View, *, fields: str, sort: str, wanted: str) -> tuple[tuple[Column, ...], str]:
    """The columns and the sort order. All names are checked first.

    Raises:
        CommandError: a name is not that of a column (exit code 2).
    """
    with exit_on(FilterError, code=EXIT_USAGE):
        if sort:
            view.column(sort.removeprefix("-"))
        parse_filter(view, wanted)
        return view.fields(fields), sort or view.sort


def run_batch(reach: Reach, output: Output, *, delay_s: float, updates: int, timeout_ms: int) -> int:
    """Print `updates` updates, or print until the command is interrupted if `updates` is 0. End if the output is not
    read."""
    before = take_sample(reach, timeout_ms=timeout_ms)
    seen = 0
    while (not updates or seen < updates) and not unread():
        time.sleep(delay_s)
        after = take_sample(reach, timeout_ms=timeout_ms)
        if not after.statuses():
            click.echo(f"no node answers{why_unasked(after.answers.values())}", err=True)
            return EXIT_UNREACHABLE
        output.show(before, after)
        before = after
        seen = seen + 1
    return EXIT_FINE


class Output:
    """Prints one view for each update."""

    def __init__(
        self, view: View, columns: tuple[Column, ...], *, sort: str, wanted: str, as_csv: bool, as_json: bool
    ) -> None:
        self._view = view
        self._columns = columns
        self._sort = sort
        self._wanted = wanted
        self._as_csv = as_csv
        self._as_json = as_json

        self._headed = False
        self._last: Board | None = None

    def show(self, before: ClusterSample, after: ClusterSample) -> None:
        """Print an update as a JSON object, as CSV rows, or as a table."""
        self._last = board = with_causes(compare(before, after, self._last))
        found: Sequence[Row] = events(before, after) if self._view.name == "events" else self._view.rows(board)
        rows = arrange(self._view, found, sort=self._sort, wanted=self._wanted)
        health = after.health()
        if self._as_json:
            fields = {"seconds": round(board.seconds, 3), self._view.name: rows}
            emit_json("nokv.top.v1", {**fields, "state": health.state.value, "problems": health.problems})
        elif self._as_csv:
            ts = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(after.wall_s))
            click.echo(as_csv(self._columns, rows, header=not self._headed, ts=ts), nl=False)
            self._headed = True
        else:
            self._table(board, rows, health)

    def _table(self, board: Board, rows: Sequence[Row], health: ClusterHealth) -> None:
        ops = sum(row.ops_per_s for row in board.workers)
        down = sum(row.state != "up" for row in board.workers)
        click.echo(f"{len(board.workers)} workers, {down} not up   ops {ops:,.0f}/s{board.gateways_text()}")
        fits = sys.stdout.isatty() and self._columns is self._view.columns  # a script gets all columns
        shown = fitted(self._columns, rows, shutil.get_terminal_size().columns, raw=True) if fits else self._columns
        cells = [[_cell(column, row) for column in shown] for row in rows]
        click.echo(table([column.title for column in shown], cells, gap=" " if fits else "  "))
        if hidden := [column.name for column in self._columns if column not in shown]:
            click.echo(f"no space for the columns {', '.join(hidden)}: choose with -f")
        for worker in board.workers:
            if worker.cause and self._view.name == "workers":
                click.echo(complete(f"worker {worker.worker_id} of node {worker.store_id} {worker.cause}"))
        if health.state is not HealthState.HEALTHY:
            click.echo("\n".join([f"{health.state.value}  {health.sentence}", *map(complete, problem_lines(health))]))


def _cell(column: Column, row: Row) -> object:
    """A value for an aligned table. Numbers are rounded to the digits of their column."""
    value = column.of(row)
    if isinstance(value, str):
        return value
    return round(value, column.digits) if column.digits else round(value)
