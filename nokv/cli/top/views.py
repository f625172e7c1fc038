"""The views of `top`: their columns, how values are shown, sorting and filtering, for the screen, tables and CSV.

Filters (`-F`, `/`) are conditions separated by commas; all of them must hold:

    condition := column operator value      operator := > < >= <= = != ~     (~: contains, ignoring case)
               | text                       any column shows the text

The name of a column is the same in -s, -f, -F and the CSV header. Its values have the unit in its title.
"""

import operator
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, Final

from msgspec import Struct

from nokv.cli.common.output import duration
from nokv.cli.top.events import Event
from nokv.cli.top.rows import Board, NodeRow, RegionRow, TxnRow, UserRow, WorkerRow
from nokv.exchange.writer import Writer

MIB: Final = 1 << 20
SPARE: Final = ("pid", "proposals", "log", "map", "epoch", "batch", "frames", "rss")
"""The columns that a narrow screen leaves out, in this order."""
Value = float | str
Row = WorkerRow | RegionRow | TxnRow | NodeRow | UserRow | Event


class FilterError(ValueError):
    """A filter or a list of columns is invalid, for example because a name is not that of a column."""


class Column(Struct, frozen=True):
    """One column. `digits` is the number of decimals, or None for text. `of` returns the value of a row in the unit of
    `title`."""

    name: str
    title: str
    of: Callable[[Any], Value]
    digits: int | None = 0
    big: bool = False
    """Whether large numbers are abbreviated, such as 1.4k, unless the user wants complete ones."""

    def show(self, row: object, *, raw: bool = False) -> str:
        """The text of the cell of a row."""
        value = self.of(row)
        if isinstance(value, str):
            return value
        if self.big and not raw:
            return brief(value)
        return f"{value:.{self.digits or 0}f}"


class View(Struct, frozen=True):
    """A table with its columns and its initial sort order, which is the name of a column, with "-" in front for
    descending."""

    name: str
    columns: tuple[Column, ...]
    sort: str
    rows: Callable[[Board], Sequence[Row]]

    def column(self, name: str) -> Column:
        """The column with this name.

        Raises:
            FilterError: there is no such column.
        """
        for column in self.columns:
            if column.name == name.lower():
                return column
        known = ", ".join(column.name for column in self.columns)
        raise FilterError(f"view {self.name} has no column {name!r:.80}; the columns are {known}")

    def fields(self, names: str) -> tuple[Column, ...]:
        """The columns in a comma-separated list. "" means all columns.

        Raises:
            FilterError: there is no column with one of the names.
        """
        listed = [name.strip() for name in names.split(",") if name.strip()]
        return tuple(self.column(name) for name in listed) or self.columns


def fitted(columns: Sequence[Column], rows: Sequence[Row], width: float, *, raw: bool) -> dict[Column, int]:
    """The widths of the columns, with a space before each. SPARE columns are left out until the others fit."""
    widths = {one: 1 + max([len(one.title), *(len(one.show(row, raw=raw)) for row in rows)]) for one in columns}
    for spare in (one for name in SPARE for one in columns if one.name == name):
        if sum(widths.values()) > width:
            del widths[spare]
    return widths


def brief(value: float) -> str:
    """Abbreviate a number to at most four characters: 940, 1.4k, 12k, 3.1M."""
    for limit, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= limit:
            scaled = value / limit
            return f"{scaled:.0f}{unit}" if scaled >= 10 else f"{scaled:.1f}{unit}"
    return f"{value:.0f}"


# ---- the views ------------------------------------------------------------------------------------------------------


WORKERS: Final = View(
    "workers",
    (
        Column("node", "NODE", lambda row: row.store_id),
        Column("wrk", "WRK", lambda row: row.worker_id),
        Column("pid", "PID", lambda row: row.pid),
        Column("state", "STATE", lambda row: row.state, None),
        Column("cpu", "CPU%", lambda row: row.cpu_share * 100),
        Column("loop", "LOOP%", lambda row: row.loop_share * 100),
        Column("ops", "OPS/S", lambda row: row.ops_per_s, 0, big=True),
        Column("read", "READ/S", lambda row: row.reads_per_s, 0, big=True),
        Column("write", "WRITE/S", lambda row: row.writes_per_s, 0, big=True),
        Column("p99", "P99ms", lambda row: row.p99_us / 1000, 1),
        Column("proposals", "PROP/S", lambda row: row.proposals_per_s, 0, big=True),
        Column("queue", "QUEUE", lambda row: row.queue, 0, big=True),
        Column("lag", "LAG", lambda row: row.apply_backlog, 0, big=True),
        Column("sync", "SYNCms", lambda row: row.sync_us_mean / 1000, 2),
        Column("block", "BLOCKms", lambda row: row.loop_lag_us_max / 1000, 0),
        Column("regions", "REG", lambda row: row.regions),
        Column("leaders", "LDR", lambda row: row.leaders),
        Column("locks", "LOCKS", lambda row: row.locks, 0, big=True),
        Column("map", "MAP%", lambda row: 100 * row.map_used_bytes / row.map_bytes if row.map_bytes else 0.0),
        Column("log", "LOGMiB", lambda row: row.wal_bytes / MIB),
        Column("rss", "RSSMiB", lambda row: row.rss_bytes / MIB),
        Column("watch", "WATCH", lambda row: row.watchers, 0, big=True),
        Column("wlag", "WLAGs", lambda row: row.watch_lag_ms / 1000, 1),
        Column("disk", "DISK%", lambda row: row.disk_wait_percent),
    ),
    "node",
    lambda board: board.workers,
)
REGIONS: Final = View(
    "regions",
    (
        Column("id", "ID", lambda row: row.id),
        Column("leader", "LEADER", lambda row: row.leader_store),
        Column("wrk", "WRK", lambda row: row.worker_id),
        Column("entries", "ENTRY/S", lambda row: row.entries_per_s, 1),
        Column("read", "READ/S", lambda row: row.reads_per_s, 0, big=True),
        Column("write", "WRITE/S", lambda row: row.writes_per_s, 0, big=True),
        Column("conflict", "CONFL/S", lambda row: row.conflicts_per_s, 0, big=True),
        Column("wait", "WAIT", lambda row: row.waiting, 0, big=True),
        Column("lag", "LAG", lambda row: row.lag_entries, 0, big=True),
        Column("log", "LOG", lambda row: row.log_entries, 0, big=True),
        Column("size", "SIZEMiB", lambda row: row.size_bytes / MIB, 0, big=True),
        Column("keys", "KEYS", lambda row: row.keys, 0, big=True),
        Column("up", "UP", lambda row: row.replicas_up),
        Column("of", "OF", lambda row: row.replicas),
        Column("epoch", "EPOCH", lambda row: row.epoch, None),
        Column("start", "START", lambda row: row.start, None),
        Column("end", "END", lambda row: row.end, None),
        Column("hot", "HOT KEY", lambda row: row.hot, None),
        Column("problem", "PROBLEM", lambda row: row.problem, None),
    ),
    "-entries",
    lambda board: board.regions,
)
TXNS: Final = View(
    "txns",
    (
        Column("node", "NODE", lambda row: row.store_id),
        Column("read", "READ/S", lambda row: row.reads_per_s, 0, big=True),
        Column("write", "WRITE/S", lambda row: row.writes_per_s, 0, big=True),
        Column("commit", "COMMIT/S", lambda row: row.commits_per_s, 0, big=True),
        Column("conflict", "CONFL/S", lambda row: row.conflicts_per_s, 1),
        Column("rollback", "ROLLB/S", lambda row: row.rolled_back_per_s, 1),
        Column("unknown", "UNKN/S", lambda row: row.unknown_per_s, 1),
        Column("refused", "REFUSED/S", lambda row: row.refusals_per_s, 1),
        Column("late", "LATE/S", lambda row: row.expired_per_s, 1),
        Column("locks", "LOCKS", lambda row: row.locks, 0, big=True),
        Column("oldest", "OLDESTs", lambda row: row.oldest_lock_ms / 1000, 1),
        Column("rp99", "R99ms", lambda row: row.read_p99_us / 1000, 1),
        Column("wp50", "W50ms", lambda row: row.write_p50_us / 1000, 1),
        Column("wp99", "W99ms", lambda row: row.write_p99_us / 1000, 1),
        Column("batch", "W/ENTRY", lambda row: row.writes_per_entry, 1),
        Column("lease", "LEASE%", lambda row: row.lease_share * 100),
        Column("tso", "TSO/S", lambda row: row.timestamps_per_s, 0, big=True),
    ),
    "node",
    lambda board: board.txns,
)
NODES: Final = View(
    "nodes",
    (
        Column("node", "NODE", lambda row: row.store_id),
        Column("address", "ADDRESS", lambda row: row.address, None),
        Column("state", "STATE", lambda row: row.state, None),
        Column("up", "UP", lambda row: duration(row.up_ms) if row.up_ms else "-", None),
        Column("workers", "WORKERS", lambda row: f"{row.workers_up}/{row.workers}", None),
        Column("regions", "REG", lambda row: row.regions),
        Column("leaders", "LDR", lambda row: row.leaders),
        Column("ops", "OPS/S", lambda row: row.ops_per_s, 0, big=True),
        Column("cpu", "CPU%", lambda row: row.cpu_share * 100),
        Column("rss", "RSSMiB", lambda row: row.rss_bytes / MIB),
        Column("clients", "CLIENTS", lambda row: row.clients),
        Column("frames", "FRAME/S", lambda row: row.frames_per_s, 0, big=True),
        Column("drop", "DROP/S", lambda row: row.dropped_per_s, 1),
        Column("group0", "GROUP0", lambda row: row.control_role, None),
        Column("peers", "PEERms", lambda row: row.peer_age_ms_max),
        Column("note", "NOTE", lambda row: row.note, None),
    ),
    "node",
    lambda board: board.nodes,
)
EVENTS: Final = View(
    "events",
    (
        Column("time", "TIME", lambda row: f"{datetime.fromtimestamp(row.wall_s):%H:%M:%S}", None),
        Column("kind", "KIND", lambda row: row.kind, None),
        Column("node", "NODE", lambda row: row.store_id),
        Column("text", "WHAT HAPPENED", lambda row: row.text, None),
    ),
    "",
    lambda board: (),
)
USERS: Final = View(
    "users",
    (
        Column("user", "USER", lambda row: row.user, None),
        Column("ops", "OPS/S", lambda row: row.reads_per_s + row.writes_per_s, 0, big=True),
        Column("read", "READ/S", lambda row: row.reads_per_s, 0, big=True),
        Column("write", "WRITE/S", lambda row: row.writes_per_s, 0, big=True),
        Column("in", "INMiB/S", lambda row: row.received_bytes_per_s / MIB, 2),
        Column("out", "OUTMiB/S", lambda row: row.sent_bytes_per_s / MIB, 2),
        Column("throttled", "THROTTLED/S", lambda row: row.throttled_per_s, 0, big=True),
        Column("refused", "REFUSED/S", lambda row: row.refused_per_s, 0, big=True),
    ),
    "-ops",
    lambda board: board.users,
)
VIEWS: Final = {view.name: view for view in (WORKERS, REGIONS, TXNS, NODES, EVENTS, USERS)}


# ---- order and choice -----------------------------------------------------------------------------------------------


def arrange[SomeRow: Row](view: View, rows: Sequence[SomeRow], *, sort: str, wanted: str) -> list[SomeRow]:
    """The rows that pass the filter `wanted`, sorted by the column `sort` ("-name": descending, "": unchanged).

    Raises:
        FilterError: a name is not that of a column, or a value has the wrong type.
    """
    passes = parse_filter(view, wanted)
    chosen = [row for row in rows if passes(row)]
    if not sort:
        return chosen
    column = view.column(sort.removeprefix("-"))
    return sorted(chosen, key=lambda row: _sortable(column.of(row)), reverse=sort.startswith("-"))


def _sortable(value: Value) -> tuple[int, float, str]:
    return (1, 0.0, value) if isinstance(value, str) else (0, value, "")


_OPERATORS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    ">=": operator.ge,
    "<=": operator.le,
    "!=": operator.ne,
    ">": operator.gt,
    "<": operator.lt,
    "=": operator.eq,
    "~": lambda shown, part: str(part).lower() in str(shown).lower(),
}
"""Longer operators come first, so that ">=" is not read as ">"."""


def parse_filter(view: View, text: str) -> Callable[[object], bool]:
    """A function that tells whether a row of `view` passes the filter.

    Raises:
        FilterError: a name is not that of a column, or a value has the wrong type.
    """
    tests = [_condition(view, part.strip()) for part in text.split(",") if part.strip()]
    return lambda row: all(test(row) for test in tests)


def _condition(view: View, text: str) -> Callable[[object], bool]:
    for sign, compare in _OPERATORS.items():
        name, mark, wanted = text.partition(sign)
        if mark and name.strip():
            return _comparison(view.column(name.strip()), sign, compare, wanted.strip())
    low = text.lower()
    return lambda row: any(low in column.show(row, raw=True).lower() for column in view.columns)


def _comparison(
    column: Column, sign: str, compare: Callable[[Any, Any], bool], wanted: str
) -> Callable[[object], bool]:
    if column.digits is None or sign == "~":
        return lambda row: compare(column.show(row, raw=True), wanted)
    try:
        number = float(wanted)
    except ValueError:
        raise FilterError(f"{wanted!r:.80} is not a number: compare {column.name} with a number") from None
    return lambda row: compare(round(float(column.of(row)), 6), number)


# ---- output ---------------------------------------------------------------------------------------------------------


def as_csv(columns: Sequence[Column], rows: Sequence[Row], *, header: bool = True, ts: str = "") -> str:
    """The rows as CSV, without units or abbreviations such as 1.4k. If `ts` is given, it fills an additional first
    column."""
    lines = [[*(["ts"] if ts else []), *(column.name for column in columns)]] if header else []
    lines += ([*([ts] if ts else []), *(_plain(column.of(row)) for column in columns)] for row in rows)
    return "".join(Writer("csv").row([text or None for text in line]) for line in lines)


def _plain(value: Value) -> str:
    return value if isinstance(value, str) else f"{value:g}" if abs(value) < 1e6 else f"{value:.0f}"
