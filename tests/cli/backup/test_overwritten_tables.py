"""A restore that keeps newer keys leaves every table consistent, or changes nothing."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.restore import restore
from nokv.testing import AsyncMemoryClient
from tests.cli.backup.following import state_of

ADA = {"id": 1, "name": "ada", "city": "Rome"}
BOB = {"id": 2, "name": "bob", "city": "Oslo"}


def users(db: nokv.AsyncClient, *more: str, **options: Any) -> nokv.AsyncTable[int, Any]:
    indexes = {field: nokv.Index(field, unique=field == "name") for field in ("name", "city", *more)}
    return nokv.AsyncTable(db, "users", nokv.Json(dict), key="id", indexes=indexes, **options)


@pytest.fixture
async def db(tmp_path: Path) -> AsyncIterator[AsyncMemoryClient]:
    """A table whose only record has changed since its backup."""
    async with AsyncMemoryClient() as db:
        await users(db).create()
        await users(db).put(ADA)
        await back_up(db, tmp_path / "saved")
        await users(db).put(ADA | {"name": "eve", "city": "Oslo"})
        yield db


async def assert_refused(db: AsyncMemoryClient, path: Path, reason: str) -> None:
    before = await state_of(db)
    with pytest.raises(BackupRefusedError, match=f"record 2: .*{reason}"):
        await restore(db, Directory(path), overwrite=True)
    assert await state_of(db) == before


async def test_newer_records_stay_and_entries_of_overwritten_records_go(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await users(db).put(BOB)
    await db.put(b"other", b"1")
    done = await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    assert (done.kept, done.deleted, await db.get(b"other")) == (4, 2, b"1")
    assert [await users(db).find("city", city).all() for city in ("Rome", "Oslo")] == [[ADA], [BOB]]
    assert (await users(db).check()).ok


async def test_a_newer_index_leaves_no_entries(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await users(db, "age").create()
    await users(db).put(BOB)
    await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    assert [key for key in await state_of(db) if b"/age" in key] == []
    assert await users(db).get(2) == BOB


async def test_a_duplicate_of_a_unique_value_is_refused(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await users(db).put(BOB | {"name": "ada"})
    await assert_refused(db, tmp_path / "saved", "unique value")


async def test_a_record_that_a_restored_index_would_miss_is_refused(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await users(db).put(BOB)
    await users(db).drop_index("city")
    await assert_refused(db, tmp_path / "saved", "definition")


async def test_an_unconverted_record_in_a_migrated_table_is_refused(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await users(db, migrations={2: nokv.Migration()}).migrate()
    await back_up(db, tmp_path / "migrated")
    await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    await users(db).put(BOB)
    await assert_refused(db, tmp_path / "migrated", "definition")


async def test_a_newer_record_stays_after_the_rename_of_an_indexed_field(db: AsyncMemoryClient, tmp_path: Path) -> None:
    indexes, migrations = {"city": nokv.Index("town")}, {2: nokv.Rename({"city": "town"})}
    renamed = nokv.AsyncTable(db, "users", nokv.Json(dict), key="id", indexes=indexes, migrations=migrations)
    await users(db).put(BOB)
    await renamed.migrate()
    await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    assert await renamed.find("city", "Oslo").all() == [{"id": 2, "name": "bob", "town": "Oslo"}]
    assert (await renamed.check()).ok


async def test_a_newer_record_stays_if_the_backup_was_made_during_a_build(
    db: AsyncMemoryClient, tmp_path: Path
) -> None:
    def interrupt(_progress: object) -> None:
        raise InterruptedError

    with pytest.raises(InterruptedError):
        await users(db, "id").create(on_progress=interrupt)
    await back_up(db, tmp_path / "building")
    await users(db, "id").create()
    await users(db).put(BOB)
    await restore(db, Directory(tmp_path / "building"), overwrite=True)
    with pytest.raises(nokv.IndexNotReadyError):
        await users(db, "id").find("id", 2).all()
    await users(db, "id").create()
    assert await users(db, "id").find("id", 2).all() == [BOB]
    assert (await users(db).check()).ok


async def test_a_record_of_another_index_with_the_same_name_is_refused(db: AsyncMemoryClient, tmp_path: Path) -> None:
    await users(db).put(BOB)
    await users(db).drop_index("city")
    await nokv.AsyncTable(db, "users", nokv.Json(dict), key="id", indexes={"city": nokv.Index("name")}).create()
    await assert_refused(db, tmp_path / "saved", "definition")


async def test_lookups_find_a_kept_record_that_a_migration_changes(db: AsyncMemoryClient, tmp_path: Path) -> None:
    lower = nokv.Migration(lambda user: user | {"name": user["name"].lower()}, lambda user: user)
    newer = users(db, migrations={2: lower})
    await newer.create()
    await users(db).put(BOB | {"name": "Bob"})
    await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    assert await newer.find("name", "bob").all() == [BOB]
    await newer.create()
    await newer.migrate()
    assert (await newer.check()).ok


async def test_a_newer_record_stays_after_a_rename_and_a_new_index(db: AsyncMemoryClient, tmp_path: Path) -> None:
    indexes = {"city": nokv.Index("town"), "both": nokv.Index("town", "name")}
    migrations = {2: nokv.Rename({"city": "town", "id": "number"})}
    renamed = nokv.AsyncTable(db, "users", nokv.Json(dict), key="number", indexes=indexes, migrations=migrations)
    await users(db).put(BOB)
    await renamed.migrate()
    await restore(db, Directory(tmp_path / "saved"), overwrite=True)
    await renamed.create()
    assert await renamed.find("city", "Oslo").all() == [{"number": 2, "name": "bob", "town": "Oslo"}]
    assert (await renamed.check()).ok


async def test_a_replaced_index_is_not_taken_for_a_rename(db: AsyncMemoryClient, tmp_path: Path) -> None:
    indexes, migrations = {"city": nokv.Index("name")}, {2: nokv.Rename({"city": "town"})}
    await users(db).put(BOB)
    await users(db).drop_index("city")
    await nokv.AsyncTable(db, "users", nokv.Json(dict), key="id", indexes=indexes, migrations=migrations).migrate()
    await assert_refused(db, tmp_path / "saved", "definition")
