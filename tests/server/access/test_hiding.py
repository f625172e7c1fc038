"""Sets of keys agree with their prefixes, and routes without the boundaries of others still lead to the right
regions."""

from itertools import pairwise, product
from random import Random
from typing import Final

import pytest

from nokv.access.hiding import HIDDEN, shown_region, shown_report, shown_routes
from nokv.access.rights import KeySet, Rights
from nokv.proto.access import Role
from nokv.proto.control import RegionRoute
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import FIRST_EPOCH, Region
from nokv.proto.stats import Event, HotKey, NodeSummary
from nokv.region.route_table import RouteTable, tiling_fault

KEYS: Final = sorted(bytes(key) for size in (1, 2, 3) for key in product(b"\0\1(ab\xff", repeat=size))


def prefixes_of(random: Random) -> tuple[bytes, ...]:
    return tuple(random.choice(KEYS)[: random.choice((1, 1, 2, 3))] for _ in range(random.randrange(5)))


def test_a_set_has_exactly_the_keys_with_one_of_its_prefixes() -> None:
    random = Random(1)
    for prefixes in [(b"",), (b"", b"a"), (b"a", b"b"), *(prefixes_of(random) for _ in range(100))]:
        keys = KeySet(prefixes)
        assert [key for key in KEYS if keys.has(key)] == [key for key in KEYS if key.startswith(prefixes)]
        for _ in range(10):
            start, end = random.choice(KEYS), random.choice([b"", *KEYS])
            if keys.has_range(start, end):
                assert all(keys.has(key) for key in KEYS if start <= key and (not end or key < end))
    assert KeySet((b"a", b"b")).has_range(b"a", b"c")


@pytest.mark.parametrize("monitor", [False, True])
def test_shown_routes_cover_all_keys_lead_to_the_same_regions_and_depend_on_no_foreign_boundary(monitor: bool) -> None:
    random = Random(2)
    for _ in range(100):
        rights = Rights([Role("r", prefixes_of(random), monitor=monitor)])
        boundaries = [b"", *sorted(key + b"secret" * (not rights.read.has(key)) for key in random.sample(KEYS, 9)), b""]
        routes = [
            RegionRoute(Region(RegionId(at), *span, FIRST_EPOCH, ())) for at, span in enumerate(pairwise(boundaries))
        ]

        shown = list(shown_routes(routes, rights))

        assert tiling_fault([route.region for route in shown]) is None
        assert shown[-1].region.id == routes[-1].region.id
        assert not any(b"secret" in key and not rights.read.has(key) for one in shown for key in (one.region.start,))
        real, seen = RouteTable(routes), RouteTable(shown)
        for key in filter(rights.read.has, KEYS):
            route, same = real.lookup(key), seen.lookup(key)
            assert route is not None and same is not None and same.region.id == route.region.id
            in_error = shown_region(route.region, rights.read)
            assert in_error is not None and in_error.covers(key)


def test_monitoring_lists_all_regions_with_placeholders() -> None:
    boundaries = pairwise([b"", b"a/ada", b"b/bob", b""])
    routes = [RegionRoute(Region(RegionId(at), *span, FIRST_EPOCH, ())) for at, span in enumerate(boundaries)]
    shown = shown_routes(routes, Rights([Role("r", monitor=True)]))
    assert [route.region.start for route in shown] == [b"", b"(hidden 0000001)", b"(hidden 0000002)"]


def test_a_report_keeps_only_readable_keys() -> None:
    readable, region = KeySet((b"a/",)), RegionId(1)
    text = 'new: region 1 ["a/x", hex:622f00) and "b/cut'
    summary = NodeSummary(
        0,
        events=(Event(1, 0, StoreId(1), "info", "region", text),),
        hot=(HotKey('"b/hot"', region), HotKey('"a/hot"', region)),
    )
    shown = shown_report(summary, readable)
    assert shown.events[0].text == 'new: region 1 ["a/x", (hidden)) and (hidden)'
    assert [one.key for one in shown.hot] == ["(hidden)", '"a/hot"']
    load = shown_report(RegionLoad(region, WorkerId(0), middle_key=b"a/m", load_key=b"b/l"), readable)
    assert (load.middle_key, load.load_key) == (b"a/m", HIDDEN)
