"""Commands that change regions check their arguments first, and return when the directory shows the change."""

from collections.abc import Iterator
from threading import Timer
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from click import BadParameter

from nokv.cli.cluster.regions import need_keys_inside, need_store, online_row, row_of, wait_until_listed
from nokv.cli.common.entry import CommandError
from nokv.cli.common.output import key_from_argument
from nokv.proto.control import RegionRoute, StoreInfo
from nokv.proto.ids import StoreId, WorkerId
from nokv.proto.key_text import encode
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import printable
from nokv.proto.stores import StoreState, StoreView
from tests.cli.fake_node import FakeNode
from tests.server.control.builders import region, store


def client_with(**states: StoreState) -> Any:
    """A client of a cluster with these stores: s1=StoreState.UP."""
    views = tuple(StoreView(store(int(name[1:])), state, 0, 0, 0, "voter", 0, 0, "") for name, state in states.items())
    return SimpleNamespace(cluster=SimpleNamespace(stores=lambda gone: views))


def test_a_replica_is_added_only_on_a_store_that_exists_and_stays() -> None:
    client = client_with(s1=StoreState.UP, s2=StoreState.LEAVING, s3=StoreState.TOMBSTONE)
    need_store(client, 1)
    for store_id, cause in ((9, "there is no store 9"), (2, "store 2 is LEAVING"), (3, "store 3 is TOMBSTONE")):
        with pytest.raises(CommandError, match=cause) as refused:
            need_store(client, store_id)
        assert refused.value.ending == 2


BOUNDARIES = (
    region(1, b"", b"c"),
    region(2, b"c", b"h"),
    msgspec.structs.replace(region(3, b"h", b"m"), automatic_start=True),
    msgspec.structs.replace(region(4, b"m", b"t"), automatic_start=True),
    region(5, b"t", b""),
)


def test_the_list_shows_which_boundaries_are_fixed() -> None:
    rows = [row_of(one, 0, (), state="running") for one in BOUNDARIES]
    assert [row.boundary for row in rows] == ["-", "fixed", "automatic", "automatic", "fixed"]


def test_the_list_shows_the_size_that_the_leader_reports() -> None:
    route = RegionRoute(BOUNDARIES[0], StoreId(1))
    load = RegionLoad(route.region.id, WorkerId(0), leads=True, size_bytes=3 << 19, keys=7)
    assert [online_row(route, (), one).size for one in (load, None)] == [("1.5", "7"), ("-", "-")]


@pytest.mark.parametrize("region_id", [2, 3, 4])
def test_the_keys_of_a_split_lie_between_the_fixed_boundaries_around_the_named_region(region_id: int) -> None:
    need_keys_inside(BOUNDARIES, region_id, [b"d", b"h", b"i", b"m", b"s"])
    for key in (b"", b"b", b"c", b"t", b"z"):
        with pytest.raises(CommandError, match="does not lie inside"):
            need_keys_inside(BOUNDARIES, region_id, [key])


@pytest.mark.parametrize("key", [b"user:m", b"\xff\x00", b"hex:6d", "käse".encode(), b"b64:AA==", b"\xff" * 100])
def test_a_key_can_be_copied_from_a_list_of_regions_or_an_exported_file(key: bytes) -> None:
    assert key_from_argument(printable(key).strip('"'), as_hex=False) == key
    assert key_from_argument(encode(key), as_hex=False) == key
    assert key_from_argument(key.hex(), as_hex=True) == key


@pytest.mark.parametrize("text", ["hex:6", "b64:A"])
def test_invalid_digits_after_a_prefix_are_refused(text: str) -> None:
    with pytest.raises(BadParameter, match=text):
        key_from_argument(text, as_hex=False)


@pytest.fixture
def fake() -> Iterator[FakeNode]:
    made = FakeNode()
    yield made
    made.close()


def test_a_command_waits_until_the_directory_shows_its_change(fake: FakeNode) -> None:
    fake.stores = (StoreInfo(StoreId(1), fake.address, ""),)
    fake.routes = (RegionRoute(region(1), StoreId(1)),)
    after = (RegionRoute(region(1, version=2), StoreId(1)),)
    change = Timer(0.2, lambda: setattr(fake, "routes", after))
    change.start()
    place = {"url": f"nokv://{fake.address}", "topology": ""}
    seen: list[int] = []
    wait_until_listed(place, lambda rows: bool(seen.append(rows[0].version) or rows[0].version == 2))
    change.join()
    assert seen[-1] == 2
