"""Backups and restores of a table with local and global indexes."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.renaming import Renaming
from nokv.backup.restore import restore
from nokv.backup.selection import Selection
from nokv.testing import AsyncMemoryClient
from tests.cli.backup.following import following, state_of

INDEXES = {
    "state": nokv.Index("shop", "state", local=True),
    "number": nokv.Index("shop", "number", unique=True, local=True),
    "payment": nokv.Index("payment", unique=True),
}
SAVED = [{"shop": shop, "id": 1, "state": "open", "number": 1, "payment": shop} for shop in "ab"]
CHANGED = SAVED[0] | {"state": "paid", "number": 7, "payment": "c"}
NEWER = {"shop": "a", "id": 2, "state": "open", "number": 2, "payment": "d"}


def orders(db: nokv.AsyncClient, name: str = "orders", **more: nokv.Index[Any]) -> nokv.AsyncTable[Any, Any]:
    return nokv.AsyncTable(db, name, nokv.Json(dict), key=("shop", "id"), indexes=INDEXES | more)


async def assert_has(table: nokv.AsyncTable[Any, Any], records: list[Any]) -> None:
    report = await table.check()
    assert report.ok and report.entries == dict.fromkeys(INDEXES, len(records))
    assert await table.scan().all() == records
    assert await table.find("number").all() == sorted(records, key=lambda one: (one["shop"], one["number"]))


@pytest.fixture
async def db(tmp_path: Path) -> AsyncIterator[AsyncMemoryClient]:
    """A table in which one record has changed since its backup, and one record is new."""
    async with AsyncMemoryClient() as db:
        await orders(db).create()
        await orders(db).put_many(SAVED)
        await back_up(db, tmp_path / "saved")
        await orders(db).put_many([CHANGED, NEWER])
        yield db


async def test_overwrite_keeps_newer_records_and_removes_stale_entries(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    await assert_has(orders(db), [SAVED[0], NEWER, SAVED[1]])


async def test_a_job_that_overwrite_has_undone_begins_again(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await orders(db).scan().update(lambda order: order | {"state": "wrong"}, job="fix")
    await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    await orders(db).scan().update(lambda order: order | {"state": "right"}, job="fix")
    assert [order["state"] for order in await orders(db).scan().all()] == ["right"] * 3


@pytest.mark.parametrize("option", ["overwrite", "replace"])
async def test_a_newer_local_index_leaves_no_entries(db: AsyncMemoryClient, tmp_path: Path, option: str) -> None:
    await orders(db, later=nokv.Index("shop", "payment", local=True)).create()
    await restore(db, Directory(tmp_path / "saved"), **{option: True})
    assert [key for key in await state_of(db) if b"later" in key] == []
    await assert_has(orders(db), SAVED if option == "replace" else [SAVED[0], NEWER, SAVED[1]])


async def test_overwrite_removes_the_entries_of_another_placement(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await orders(db).drop_index("state")
    await orders(db).drop_index("payment")
    await orders(db, state=nokv.Index("shop", "state"), payment=nokv.Index("shop", "payment", local=True)).create()
    with pytest.raises(BackupRefusedError, match=r"record \('a', 2\): .*definition has changed"):
        await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    await nokv.AsyncTable(db, "orders", nokv.Json(dict), key=("shop", "id")).delete(("a", 2))

    await restore(db, Directory(tmp_path / "saved"), overwrite=True)

    await assert_has(orders(db), SAVED)
    assert [key for key in await state_of(db) if b"i/state/" in key or b"\0payment/" in key] == []


async def test_overwrite_refuses_a_duplicate_in_a_local_index(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await orders(db).put(NEWER | {"number": 1})
    with pytest.raises(BackupRefusedError, match=r"record \('a', 2\): .*unique value"):
        await restore(db, Directory(tmp_path / "saved"), overwrite=True)


async def test_a_past_moment_is_restored_under_another_name(db: AsyncMemoryClient, tmp_path: Path) -> None:
    async with following(db, tmp_path / "archive") as follower:
        await orders(db).delete(("b", 1))
        moment = await follower.caught_up()
        await orders(db).drop_index("state")
        await orders(db).delete(("a", 2))

    selection, renaming = Selection(tables=["orders"]), Renaming.of_table("orders", "past")
    await restore(db, Directory(tmp_path / "archive"), at=moment, selection=selection, renaming=renaming)

    await assert_has(orders(db, "past"), [CHANGED, NEWER])
    assert await orders(db).scan().all() == [CHANGED]
