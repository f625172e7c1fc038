"""The heat map: its size is limited, it loses no traffic, and each column refers to the regions of its time."""

from nokv.proto.control import RegionRoute
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.stats import RegionTraffic
from nokv.status.history import COLUMNS_MAX, ROWS_MAX, HeatMap
from nokv.status.view import escape_key
from tests.server.status.node_maker import region


def routes(count: int, first_id: int = 1) -> list[RegionRoute]:
    bounds = [b"", *(b"%05d" % at for at in range(1, count)), b""]
    return [RegionRoute(region(first_id + at, bounds[at], bounds[at + 1]), StoreId(1)) for at in range(count)]


def traffic(region_id: int, reads: int) -> RegionTraffic:
    return RegionTraffic(RegionId(region_id), WorkerId(0), reads, 1, 2, 3)


def test_a_column_has_a_value_for_each_region_in_key_order() -> None:
    heat = HeatMap()
    column = heat.add(1000, routes(3), [traffic(2, 7), traffic(99, 5)], ["leader", "leader"])
    assert column.values["reads"] == (0, 7, 0)
    assert column.values["conflicts"] == (0, 3, 0)
    assert column.ticks == ("leader",)
    rows = heat.newest_rows()
    assert rows is not None
    assert rows.starts == ("-inf", "00001", "00002")


def test_with_too_many_regions_neighbours_share_a_row() -> None:
    heat = HeatMap()
    count = 3 * ROWS_MAX + 5
    column = heat.add(1000, routes(count), [traffic(at, 1) for at in range(1, count + 1)], [])
    assert len(column.values["reads"]) <= ROWS_MAX
    assert sum(column.values["reads"]) == count


def test_rows_are_kept_as_long_as_a_column_refers_to_them() -> None:
    heat = HeatMap()
    heat.add(1000, routes(2), [], [])
    heat.add(2000, routes(3, 10), [], [])
    assert [rows.number for rows in heat.rows()] == [1, 2]
    for second in range(COLUMNS_MAX):
        heat.add(3000 + second, routes(3, 10), [], [])
    assert len(heat.columns) == COLUMNS_MAX
    assert [rows.number for rows in heat.rows()] == [2]


def test_keys_are_shown_as_escaped_text() -> None:
    assert escape_key(b"user:7") == "user:7"
    assert escape_key(b"\x00\xffa\\") == "\\x00\\xffa\\x5c"
