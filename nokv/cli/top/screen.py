"""The screen of `nokv-node top`: tabs, a table, details of the selected row, and keys.

The cluster is asked in a thread, so the keys work while the cluster does not answer. A paused screen asks nothing. When
the order of rows changes, the cursor stays on its row. If the cluster does not answer, the last metrics stay on the
screen, with their age.
"""

import math
import time
from collections.abc import Callable, Sequence
from typing import ClassVar, Final

from rich.text import Text
from textual import work
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical
from textual.screen import ModalScreen
from textual.widgets import DataTable, Footer, Input, Sparkline, Static, Tab, Tabs

from nokv.cli.common.hints import complete
from nokv.cli.common.reach import why_unasked
from nokv.cli.top.causes import with_causes
from nokv.cli.top.detail import describe
from nokv.cli.top.events import Event, events
from nokv.cli.top.history import History
from nokv.cli.top.rows import Board, ClusterSample, NodeRow, RegionRow, TxnRow, UserRow, WorkerRow, compare
from nokv.cli.top.views import VIEWS, Column, FilterError, Row, View, arrange, as_csv, brief, fitted
from nokv.status.health import ClusterHealth, HealthState, problem_lines

EVENTS_MAX: Final = 1_000
"""Maximum number of events that are kept. A cluster with problems produces about this number in an hour."""
DELAYS_S: Final = (0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)
MARGIN_CHARS: Final = 3
"""Width reserved for the scroll bar and for the arrow that shows the sort order."""
SPARK_COLUMN: Final = "60s"
SPARK_CHARS: Final = 15
CLOCK_S: Final = 0.5
"""Time between two updates of the displayed age of the metrics."""

HELP: Final = """\
[b]1-6[/b]      workers, regions, transactions, nodes, events, users
[b]< >[/b]      sort by the column to the left or right       [b]r[/b]  reverse
[b]/[/b]        filter: cpu>80, state!=up, or any text        [b]f[/b]  columns: node,wrk,cpu,ops
[b]Enter[/b]    explain the chosen row                        [b]b[/b]  raw numbers
[b]space[/b]    pause      [b]+ -[/b]  slower, faster                [b]e[/b]  CSV of this view in a file
[b]q[/b]        quit

LOOP% is the share of time in which a worker's loop was not waiting for work: near 100 the worker is full.
DISK% is the share of time in which it waited for data that was not in memory.
BLOCKms is the longest time in the last second in which the loop did not run its timers.
"""


class HelpScreen(ModalScreen[None]):
    """The help with all keys."""

    DEFAULT_CSS = (
        "HelpScreen { align: center middle; } #help { width: auto; height: auto; border: round $accent; padding: 1 2; }"
    )
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,q,question_mark,enter", "dismiss", "close")]

    def compose(self) -> ComposeResult:
        """Create the box with the text."""
        yield Static(HELP, id="help")


class Top(App[None]):
    """The application. `take_sample` is called in a thread. If it raises an exception, the program ends."""

    CSS = """
    #head { height: 1; text-style: bold; }
    #trend { height: 1; }
    #health { display: none; height: auto; max-height: 6; color: $warning; }
    #health.failing { color: $error; }
    #health.shown { display: block; }
    #note { height: auto; max-height: 8; border-top: solid $surface-lighten-2; }
    #entry { display: none; border: none; height: 1; padding: 0; }
    #entry.shown { display: block; }
    DataTable { height: 1fr; }
    """
    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar[list[BindingType]] = [
        *(Binding(str(at), f"view('{name}')", name, show=False) for at, name in enumerate(VIEWS, start=1)),
        Binding("less_than_sign,comma", "sort(-1)", "sort", key_display="<"),
        Binding("greater_than_sign,full_stop", "sort(1)", "sort", key_display=">"),
        Binding("r", "reverse", "reverse"),
        Binding("slash", "ask('filter')", "filter", key_display="/"),
        Binding("f", "ask('fields')", "columns"),
        Binding("space", "pause", "pause"),
        Binding("plus,equals_sign", "slower(1)", "slower", key_display="+", show=False),
        Binding("minus", "slower(-1)", "faster", key_display="-", show=False),
        Binding("b", "raw", "raw", show=False),
        Binding("e", "export", "csv"),
        Binding("question_mark", "help", "help", key_display="?"),
        Binding("q", "quit", "quit"),
    ]

    def __init__(
        self,
        take_sample: Callable[[], ClusterSample],
        *,
        delay_s: float = 1.0,
        view: str = "workers",
        sort: str = "",
        fields: str = "",
        wanted: str = "",
        updates_max: int = 0,
    ) -> None:
        super().__init__()
        # Constants
        self._take_sample = take_sample
        self._updates_max = updates_max

        self._hidden: list[str] = []

        # Choices of the user: view, interval, and for each view its filter, sort order and columns
        self.view: View = VIEWS[view]
        self.delay_s = delay_s
        self.paused = False
        self.raw = False
        self.filters = {view: wanted}
        self.sorts = {name: known.sort for name, known in VIEWS.items()}
        self.columns: dict[str, tuple[Column, ...]] = {name: known.columns for name, known in VIEWS.items()}
        if sort:
            self.sorts[view] = sort
        if fields:
            self.columns[view] = self.view.fields(fields)
        self._asked = ""

        # Data of the cluster
        self.board: Board | None = None
        self.events: list[Event] = []
        self._sample: ClusterSample | None = None
        self._updates_shown = 0
        self._history = History()
        self._rows: list[Row] = []
        self._problem = ""

    @property
    def wanted(self) -> str:
        """The filter of the current view."""
        return self.filters.get(self.view.name, "")

    # ---- life ----

    def compose(self) -> ComposeResult:
        """Create the parts of the screen, from top to bottom."""
        yield Static("asking the cluster ...", id="head", markup=False)
        yield Sparkline([0.0], id="trend")
        yield Static("", id="health", markup=False)
        yield Tabs(*(Tab(f"{at} {name}", id=name) for at, name in enumerate(VIEWS, start=1)), active=self.view.name)
        table: DataTable[Text] = DataTable(cursor_type="row", zebra_stripes=True, cell_padding=0)
        with Vertical():
            yield table
        yield Static("", id="note", markup=False)
        yield Input(id="entry", compact=True)
        yield Footer()

    def on_mount(self) -> None:
        """Ask the cluster for the first time."""
        self.query_one(Tabs).can_focus = False
        self.query_one(DataTable).focus()
        self._schedule(0.0)

    def _schedule(self, delay_s: float) -> None:
        self.set_timer(max(delay_s, 0.01), self._next_update)

    def _next_update(self) -> None:
        if self.paused:
            self._schedule(CLOCK_S)
            self._show_head()
        else:
            self._refresh_sample()

    @work(thread=True, exclusive=True)
    def _refresh_sample(self) -> None:
        began = time.monotonic()
        sample = self._take_sample()
        took = time.monotonic() - began
        if self.is_running:
            self.call_from_thread(self._take_in, sample, took)

    def _take_in(self, sample: ClusterSample, took_s: float) -> None:
        if not self.query(DataTable):
            return  # the application is about to end, and its widgets do not exist any more
        before = self._sample
        self._sample = sample
        self._problem = "" if sample.statuses() else f"no node answers{why_unasked(sample.answers.values())}"
        self._show_health(sample.health())
        if before is not None and sample.statuses():
            self._note(before, sample)
            self._show()
        else:
            self._show_head()
        self._updates_shown += 1
        if self._updates_max and self._updates_shown > self._updates_max:
            self.exit()
            return
        self._schedule(self.delay_s - took_s)

    def _note(self, before: ClusterSample, sample: ClusterSample) -> None:
        self.board = board = with_causes(compare(before, sample, self.board))
        self.events[:0] = events(before, sample)
        del self.events[EVENTS_MAX:]
        for row in board.workers:
            self._history.note(("worker", row.store_id, row.worker_id), board.at_s, row.ops_per_s)
        for region in board.regions:
            self._history.note(("region", region.id), board.at_s, region.entries_per_s)
        self._history.note("ops", board.at_s, sum(row.ops_per_s for row in board.workers))

    # ---- showing ----

    def _show(self) -> None:
        self._show_head()
        if self.board is None:
            return
        try:
            rows: Sequence[Row] = self.events if self.view.name == "events" else self.view.rows(self.board)
            arranged = arrange(self.view, rows, sort=self.sorts[self.view.name], wanted=self.wanted)
            self._problem = ""
        except FilterError as error:
            self._problem = str(error)
            self._show_head()
            return
        self._show_table(arranged)
        self._show_note()

    def _show_head(self) -> None:
        """Show the number of workers, their load, the age of the metrics, and the load of the last minute."""
        parts = []
        if self.board is not None:
            workers = self.board.workers
            down = sum(row.state != "up" for row in workers)
            reads = sum(r.reads_per_s for r in workers)
            writes = sum(r.writes_per_s for r in workers)
            silent = sum(node.state == "DOWN" for node in self.board.nodes)
            parts.append(f"{len(self.board.nodes)} nodes" + (f" ({silent} DOWN)" if silent else ""))
            parts.append(f"{len(workers)} workers" + (f" ({down} not up)" if down else ""))
            parts.append(
                f"ops {brief(reads + writes)}/s (r {brief(reads)} w {brief(writes)}){self.board.gateways_text()}"
            )
            points = [value or 0.0 for value in self._history.buckets("ops", self.board.at_s, 60)]
            self.query_one(Sparkline).data = points
        parts.append("PAUSED" if self.paused else f"every {self.delay_s:g} s")
        if self.wanted:
            parts.append(f"filter {self.wanted}")
        if self._problem:
            parts.append(self._problem)
        self.query_one("#head", Static).update("   ".join(parts))

    def _show_health(self, health: ClusterHealth) -> None:
        """Show the problems of the cluster and their remedies, or nothing if it is healthy."""
        shown = self.query_one("#health", Static)
        shown.set_class(health.state is not HealthState.HEALTHY, "shown")
        shown.set_class(health.requests_fail, "failing")
        shown.update("\n".join([f"{health.state.value}  {health.sentence}", *map(complete, problem_lines(health))]))

    def _show_table(self, rows: list[Row]) -> None:
        table: DataTable[Text] = self.query_one(DataTable)
        chosen = self._key_of(self.chosen()) if self._rows else None
        wanted = self.columns[self.view.name]
        sort = self.sorts[self.view.name]
        width = self.size.width - MARGIN_CHARS
        widths = fitted(wanted, rows, width if wanted is self.view.columns else math.inf, raw=self.raw)
        spark = self.view.name in ("workers", "regions") and sum(widths.values()) + SPARK_CHARS < width
        self._hidden = [column.name for column in wanted if column not in widths]
        table.clear(columns=True)
        for column, chars in widths.items():
            arrow = "" if column.name != sort.lstrip("-") else "↓" if sort.startswith("-") else "↑"
            table.add_column(_cell(column, column.title + arrow), width=chars + len(arrow))
        table.add_columns(*([Text(f" {SPARK_COLUMN}")] if spark else []))
        for row in rows:
            cells = [_styled(_cell(column, column.show(row, raw=self.raw)), row) for column in widths]
            table.add_row(*cells, *([Text(" ") + self._spark(row)] if spark else []))
        self._rows = rows
        keys = [self._key_of(row) for row in rows]
        if chosen in keys:
            table.move_cursor(row=keys.index(chosen))

    def _spark(self, row: Row) -> Text:
        assert self.board is not None
        return Text(self._history.line(self._key_of(row), self.board.at_s, SPARK_CHARS))

    def _show_note(self) -> None:
        row = self.chosen()
        assert self.board is not None
        hidden = f"\nno space for the columns {', '.join(self._hidden)}: press f to choose" if self._hidden else ""
        self.query_one("#note", Static).update("" if row is None else describe(row, self.board) + hidden)

    def chosen(self) -> Row | None:
        """The selected row."""
        at = self.query_one(DataTable).cursor_row
        return self._rows[at] if 0 <= at < len(self._rows) else None

    def _key_of(self, row: Row | None) -> tuple[object, ...]:
        """The part of a row that identifies it while its metrics change."""
        match row:
            case None:
                return ()
            case Event():
                return ("event", row.wall_s, row.text)
            case WorkerRow():
                return ("worker", row.store_id, row.worker_id)
            case RegionRow():
                return ("region", row.id)
            case TxnRow():
                return ("txns", row.store_id)
            case UserRow():
                return ("user", row.user)
            case NodeRow():
                return ("node", row.address)

    # ---- keys ----

    def on_tabs_tab_activated(self, event: Tabs.TabActivated) -> None:
        """Show the view whose tab was chosen."""
        name = event.tab.id
        if name and name != self.view.name:
            self.view = VIEWS[name]
            self._rows = []
            self._show()

    def on_data_table_row_highlighted(self, _event: DataTable.RowHighlighted) -> None:
        """Show the details of the row that is selected now."""
        # the event may arrive after the widgets were removed
        if self.board is not None and self._rows and self.query(DataTable):
            self._show_note()

    def action_view(self, name: str) -> None:
        """Change to another view."""
        self.query_one(Tabs).active = name

    def action_sort(self, step: int) -> None:
        """Sort by the next column."""
        names = [column.name for column in self.columns[self.view.name]]
        sort = self.sorts[self.view.name]
        now = sort.lstrip("-")
        at = names.index(now) if now in names else -1 if step > 0 else 0
        chosen = names[(at + step) % len(names)]
        self.sorts[self.view.name] = ("-" if sort.startswith("-") else "") + chosen
        self._show()

    def action_reverse(self) -> None:
        """Reverse the sort order."""
        sort = self.sorts[self.view.name]
        self.sorts[self.view.name] = sort[1:] if sort.startswith("-") else f"-{sort}" if sort else ""
        self._show()

    def action_pause(self) -> None:
        """Pause the updates, or continue."""
        self.paused = not self.paused
        self._show_head()

    def action_slower(self, step: int) -> None:
        """Make the interval between updates longer or shorter."""
        nearest = min(range(len(DELAYS_S)), key=lambda at: abs(DELAYS_S[at] - self.delay_s))
        self.delay_s = DELAYS_S[max(0, min(len(DELAYS_S) - 1, nearest + step))]
        self._show_head()

    def action_raw(self) -> None:
        """Show complete numbers instead of short ones such as 1.4k, or the reverse."""
        self.raw = not self.raw
        self._show()

    def action_help(self) -> None:
        """Show the help."""
        self.push_screen(HelpScreen())

    def action_export(self) -> None:
        """Write the shown rows as CSV to a file in the current directory."""
        path = f"nokv-top-{self.view.name}-{time.strftime('%Y%m%d-%H%M%S')}.csv"
        try:
            with open(path, "w", encoding="utf-8") as file:
                file.write(as_csv(self.columns[self.view.name], self._rows))
        except OSError as error:
            self.notify(f"{path}: {error.strerror}", severity="error")
        else:
            self.notify(f"{len(self._rows)} rows in {path}")

    def action_ask(self, what: str) -> None:
        """Open the entry line for a filter or a list of columns."""
        self._asked = what
        entry = self.query_one("#entry", Input)
        entry.placeholder = "filter, e.g. cpu>80,state!=up" if what == "filter" else "columns, e.g. node,wrk,cpu,ops"
        entry.value = self.wanted if what == "filter" else ""
        entry.add_class("shown")
        entry.focus()

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Use the filter or the columns that were entered."""
        if self._asked == "filter":
            self.filters[self.view.name] = event.value.strip()
        else:
            try:
                self.columns[self.view.name] = self.view.fields(event.value)
            except FilterError as error:
                self.notify(str(error), severity="error")
        self._close_entry()

    def on_key(self, event: object) -> None:
        """Close the entry line without a change."""
        if getattr(event, "key", "") == "escape" and self.query_one("#entry", Input).has_class("shown"):
            self._close_entry()

    def _close_entry(self) -> None:
        self.query_one("#entry", Input).remove_class("shown")
        self.query_one(DataTable).focus()
        self._show()


def _cell(column: Column, text: str) -> Text:
    return Text(f" {text}", justify="left") if column.digits is None else Text(text, justify="right")


def _styled(cell: Text, row: Row) -> Text:
    """Colour only values that need attention."""
    if isinstance(row, WorkerRow):
        if row.state != "up":
            cell.stylize("bold red")
        elif row.cause:
            cell.stylize("yellow")
    elif getattr(row, "problem", "") or getattr(row, "state", "up") != "up":
        cell.stylize("bold red")
    return cell
