"""The last six minutes of the cluster, one entry each second: the key heat map and the charts of the status page.

The history is always recorded, because an operator wants to see what happened before a problem was noticed. For longer
periods use Prometheus.

Each column of the heat map is one second, and each row is a region, in key order. A column refers to the set of rows
that was valid in its second, so a split shows as a new row.

- With more than ROWS_MAX regions, neighbouring regions share a row, and their traffic is added up.
- A second without requests gets percentiles of 0 instead of a gap, so that every chart has a point for every second.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct

from nokv.proto.control import RegionRoute
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.stats import RegionTraffic
from nokv.status.buckets import percentile_us
from nokv.status.view import ClusterView, Leader, escape_key

COLUMNS_MAX: Final = 360
"""Number of columns that are kept, one for each second."""
ROWS_MAX: Final = 512
METRICS: Final = ("reads", "writes", "bytes", "conflicts")


class Column(Struct, frozen=True):
    """The traffic of one second.

    `rows` is the number that identifies the column's set of rows. `values` maps each metric to the rate of each row.
    """

    wall_ms: int
    rows: int
    values: dict[str, tuple[int, ...]]
    ticks: tuple[str, ...] = ()
    """The kinds of region events in this second: "leader" for a new leader, "region" for a new or removed region."""
    leaders: tuple[Leader | None, ...] = ()
    """The leader of each row in this second. Empty if rows have several regions."""


class Rows(Struct, frozen=True):
    """A set of rows. Each row is a region, or several neighbouring ones."""

    number: int
    regions: tuple[tuple[int, ...], ...]
    starts: tuple[str, ...]
    """The start key of each row as text; "-inf" for the first."""


class HeatMap:
    """The columns of the last six minutes and their rows."""

    def __init__(self) -> None:
        self.columns: deque[Column] = deque(maxlen=COLUMNS_MAX)
        self.added = 0
        """The number of columns that were ever added."""
        self._rows: dict[int, Rows] = {}
        self._routes: Sequence[RegionRoute] | None = None
        self._ids: tuple[int, ...] = ()
        self._row_of: dict[int, int] = {}
        """Maps each region id to the index of its row in the newest set of rows."""
        self._number = 0

    def add(
        self,
        wall_ms: int,
        routes: Sequence[RegionRoute],
        traffic: Iterable[RegionTraffic],
        ticks: Iterable[str],
        leaders: Mapping[RegionId, Leader] = frozendict(),
    ) -> Column:
        """Add a column. If `routes` is the same object as before, the rows are not computed again."""
        ids = self._ids if routes is self._routes else tuple(route.region.id for route in routes)
        self._routes = routes
        if ids != self._ids or not self._rows:
            self._number += 1
            self._ids = ids
            rows = self._rows[self._number] = _rows_of(self._number, routes)
            self._row_of = {region_id: row for row, members in enumerate(rows.regions) for region_id in members}
        rows = self._rows[self._number]
        row_of = self._row_of
        values = {metric: [0] * len(rows.regions) for metric in METRICS}
        for one in traffic:
            row = row_of.get(one.region_id)
            if row is not None:
                values["reads"][row] += one.reads
                values["writes"][row] += one.writes
                values["bytes"][row] += one.bytes
                values["conflicts"][row] += one.conflicts
        packed = {metric: tuple(found) for metric, found in values.items()}
        led_by = tuple(leaders.get(route.region.id) for route in routes) if len(routes) <= ROWS_MAX else ()
        if self.columns and self.columns[-1].leaders == led_by:
            led_by = self.columns[-1].leaders  # saves memory
        column = Column(wall_ms, self._number, packed, tuple(sorted(set(ticks))), led_by)
        self.columns.append(column)
        self.added += 1
        oldest = self.columns[0].rows
        self._rows = {number: kept for number, kept in self._rows.items() if number >= oldest}
        return column

    def rows(self) -> list[Rows]:
        """All sets of rows that a kept column refers to, in order."""
        return [self._rows[number] for number in sorted(self._rows)]

    def newest_rows(self) -> Rows | None:
        """The rows (groups of regions) of the heat map's newest column, which shows the latest second. Returns None if
        no column was added yet."""
        return self._rows.get(self._number)


def _rows_of(number: int, routes: Sequence[RegionRoute]) -> Rows:
    per_row = -(-len(routes) // ROWS_MAX) if routes else 1
    groups = [routes[at : at + per_row] for at in range(0, len(routes), per_row)]
    return Rows(
        number,
        tuple(tuple(route.region.id for route in group) for group in groups),
        tuple(escape_key(group[0].region.start) or "-inf" for group in groups),
    )


# ---- points of the charts -------------------------------------------------------------------------------------------


POINTS_MAX: Final = 360
"""Number of points that are kept, one for each second."""


class Point(Struct, frozen=True):
    """The metrics of the whole cluster in one second. Latencies are in microseconds; `queue_us` to `apply_us` are the
    means of the stages of a write."""

    wall_ms: int
    reads_per_s: float
    writes_per_s: float
    read_p50_us: int
    read_p99_us: int
    read_p999_us: int
    write_p50_us: int
    write_p99_us: int
    write_p999_us: int
    queue_us: int
    propose_us: int
    sync_us: int
    apply_us: int
    committed_per_s: float
    conflicts_per_s: float
    rolled_back_per_s: float
    unknown_per_s: float


class Series:
    """The points of the last six minutes."""

    def __init__(self) -> None:
        self.points: deque[Point] = deque(maxlen=POINTS_MAX)
        self._txns: dict[StoreId, dict[str, int]] = {}
        self._wall_ms = 0

    def add(self, view: ClusterView) -> Point:
        """Add a point."""
        reads = view.reads()
        writes = view.writes()
        summaries = view.summaries
        txns = {node.info.id: node.summary.txns for node in view.nodes if node.alive and node.summary is not None}
        seconds = (view.wall_ms - self._wall_ms) / 1000 if self._wall_ms else 0.0

        def rate(name: str) -> float:
            """The rate of transactions with this outcome. Only nodes that were alive a second ago are included, because
            the counters of a node that has just returned include older transactions."""
            known = [(now, self._txns[store_id]) for store_id, now in txns.items() if store_id in self._txns]
            gained = sum(max(0, now.get(name, 0) - was.get(name, 0)) for now, was in known)
            return round(gained / seconds, 1) if seconds > 0 else 0.0

        writing = [summary for summary in summaries if summary.writes.count] or summaries

        def mean(name: str) -> int:
            values = [getattr(summary, name) for summary in writing]
            return round(sum(values) / len(values)) if values else 0

        point = Point(
            wall_ms=view.wall_ms,
            reads_per_s=round(sum(worker.reads_per_s for node in view.nodes for worker in node.workers), 1),
            writes_per_s=round(sum(worker.writes_per_s for node in view.nodes for worker in node.workers), 1),
            read_p50_us=round(percentile_us(reads, 50)),
            read_p99_us=round(percentile_us(reads, 99)),
            read_p999_us=round(percentile_us(reads, 99.9)),
            write_p50_us=round(percentile_us(writes, 50)),
            write_p99_us=round(percentile_us(writes, 99)),
            write_p999_us=round(percentile_us(writes, 99.9)),
            queue_us=mean("queue_us"),
            propose_us=mean("propose_us"),
            sync_us=mean("sync_us"),
            apply_us=mean("apply_us"),
            committed_per_s=rate("committed"),
            conflicts_per_s=rate("conflict"),
            rolled_back_per_s=rate("rolled_back"),
            unknown_per_s=rate("unknown"),
        )
        self._txns = txns
        self._wall_ms = view.wall_ms
        self.points.append(point)
        return point
