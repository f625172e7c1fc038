"""Loaders, imports and restores create their regions in advance, and only automatic boundaries are merged again."""

import asyncio
import io
from pathlib import Path

import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.config import MIB
from nokv.control.schedulers.bulk_loads import WHY
from nokv.exchange.keys import KeyImport
from nokv.exchange.text import Source
from nokv.proto.key_text import encode
from nokv.proto.placement.scheduling import OperationKind
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300), pytest.mark.xdist_group("scheduling")]

SETTINGS = {
    "schedule.split_by_size": True,
    "schedule.split_by_load": False,
    "schedule.balance_workers": True,
    "schedule.merge_small": False,
    "schedule.split_bytes": 8 * MIB,
    "schedule.merge_bytes": 1 * MIB,
    "schedule.merge_after_s": 1.0,
}
PAIRS = [(b"key:%06d" % number, bytes(250)) for number in range(50_000)]
"""Enough for three regions."""


def prepared(db: nokv.Client) -> set[OperationKind]:
    return {one.kind for one in db.cluster.operations(history=100).operations if one.why == WHY}


def boundaries(db: nokv.Client) -> dict[bytes, bool]:
    """Boundary -> whether it is automatic."""
    return {route.region.start: route.region.automatic_start for route in db.cluster.regions()[1:]}


async def copy(source_url: str, target_url: str, path: Path) -> None:
    async with nokv.AsyncClient(source_url, timeout=30) as source, nokv.AsyncClient(target_url, timeout=30) as target:
        await back_up(source, path)
        await restore(target, Directory(path))


def test_an_import_and_a_restore_write_into_prepared_regions(tmp_path: Path) -> None:
    with (
        LocalCluster(nodes=1, workers=2, regions=1, settings=SETTINGS) as source,
        LocalCluster(nodes=1, workers=2, regions=1, settings=SETTINGS) as target,
    ):
        with nokv.Client(source.url, timeout=30) as db:
            rows = "".join(f"{encode(key)},{encode(value)}\n" for key, value in PAIRS)
            file = io.BufferedReader(io.BytesIO(f"key,value\n{rows}".encode()))
            KeyImport(db, print, ("key", "value"), None, 0).run(file, Source())
        asyncio.run(copy(source.url, target.url, tmp_path))
        for cluster, count in ((source, 3), (target, 2)):  # an import splits only between its batches
            with nokv.Client(cluster.url, timeout=30) as db:
                assert list(boundaries(db).values()) == [True] * count
                assert prepared(db) == {OperationKind.SPLIT, OperationKind.MOVE_WORKER}
                assert list(db.scan()) == PAIRS


def test_a_load_splits_nothing_if_the_scheduler_is_off() -> None:
    settings = {**SETTINGS, "schedule.split_by_size": False}
    with LocalCluster(nodes=1, workers=2, regions=1, settings=settings) as cluster, nokv.Client(cluster.url) as db:
        db.loader(PAIRS).run()
        assert boundaries(db) == {}


def test_the_scheduler_merges_only_automatic_boundaries() -> None:
    with LocalCluster(nodes=3, workers=2, regions=1, settings=SETTINGS) as cluster, nokv.Client(cluster.url) as db:
        with pytest.raises(TypeError, match="the key is a str"):
            db.cluster.prepare_load("b")
        assert not db.cluster.prepare_load(b"b", b"c", b"d", patience=30).pending
        db.cluster.split(b"c", b"e")
        wait_until(lambda: boundaries(db) == {b"b": True, b"c": False, b"d": True, b"e": False}, "the boundaries", 30)
        db.cluster.switch_scheduler("split-by-size", on=False)  # ends the hold
        db.cluster.switch_scheduler("merge-small", on=True)
        wait_until(lambda: boundaries(db) == {b"c": False, b"e": False}, "automatic boundaries to be removed", 120)
