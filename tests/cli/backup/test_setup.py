"""A restore adds the users and settings of the backup, and never opens protected keys by default."""

import asyncio
from pathlib import Path

import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.locations.local import located
from nokv.backup.restore import restore
from nokv.backup.selection import Selection
from nokv.backup.setup import SETUP_NAME, Setup, read_setup
from nokv.backup.setup_restore import UNFINISHED, SetupOptions, plan_setup
from nokv.gateway.security.passwords import hash_password
from nokv.proto.access import AccessPolicy, AddRole, AddUser, Role, SwitchAccess, User
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users

PRODUCTION = Setup(access_enabled=True, settings={"gc.lifetime_ms": 60_000, "schedule.leader_zone": "b"})


@pytest.mark.parametrize("is_protected", [True, False])
@pytest.mark.parametrize("content", [b"{\xff", b"{}", b'{"acbess_enabled": true}'])
def test_a_backup_with_a_damaged_setup_still_knows_whether_it_was_protected(tmp_path, is_protected, content):
    Setup(is_protected, {}).write(located(tmp_path))
    (tmp_path / SETUP_NAME).write_bytes(content)
    setup, fault = read_setup(located(tmp_path), nokv.__version__)
    assert setup == Setup(is_protected)
    assert "cluster.json cannot be read" in fault


def test_a_backup_that_has_lost_its_setup_counts_as_protected_unless_its_version_wrote_none(tmp_path):
    assert read_setup(located(tmp_path), "0.10.0")[0].access_enabled
    assert read_setup(located(tmp_path), "0.2.0") == (Setup(False), "")


ROLES = Role("admin", admin=True), Role("shop", write=(b"shop/",))
USERS = User("ada", ("key 1",), ("admin",)), User("shop", ("key 2",), ("shop",), "scrypt$hash")
WITH_USERS = Setup(True, PRODUCTION.settings, AccessPolicy(True, USERS, ROLES))


def test_rights_are_enabled_before_the_keys_and_programs_are_admitted_afterwards() -> None:
    plan = plan_setup(WITH_USERS, Setup(False), pytest.fail, users=True, settings=False)
    assert plan.before == [AddRole(ROLES[0]), AddUser(USERS[0]), SwitchAccess(True)]
    assert plan.after == [AddRole(ROLES[1]), AddUser(USERS[1])]
    assert plan_setup(WITH_USERS, WITH_USERS, pytest.fail, users=True, settings=True) == ({}, [], [], False)


def test_users_and_settings_of_the_cluster_stay_and_no_user_gets_other_rights() -> None:
    warnings: list[str] = []
    target = Setup(False, {"gc.lifetime_ms": 1}, AccessPolicy(users=(User("ada"),)))
    plan = plan_setup(WITH_USERS, target, warnings.append, users=True, settings=True)
    assert (plan.users, plan.settings, len(warnings)) == (["shop"], {"schedule.leader_zone": "b"}, 2)
    target = Setup(False, policy=AccessPolicy(roles=(Role("shop", admin=True),)))
    with pytest.raises(BackupRefusedError, match="user shop would get other permissions"):
        plan_setup(WITH_USERS, target, warnings.append, users=True, settings=False)


@pytest.mark.processes
@pytest.mark.slow
def test_a_rebuilt_cluster_gets_its_users_back_and_is_never_open(tmp_path: Path) -> None:
    full, lacking = tmp_path / "full", tmp_path / "lacking"
    warnings: list[str] = []

    async def make_backups(url: str, reader_url: str) -> AccessPolicy:
        async with nokv.AsyncClient(url, timeout=60) as db, nokv.AsyncClient(reader_url, timeout=60) as reader:
            await db.access.set_password_hash("reader", hash_password(b"secret"))
            await db.put(b"large", bytes(1_500_000))
            with pytest.raises(nokv.PermissionDeniedError, match="sees only itself"):
                await back_up(reader, lacking, with_users=True)
            await back_up(reader, lacking, warn=warnings.append)
            await back_up(reader, tmp_path / "part", selection=Selection([b"large"]), warn=pytest.fail)
            await back_up(db, full, warn=pytest.fail)
            policy = await db.access.policy()

            await db.access.remove_user("reader")
            await restore(db, Directory(full), replace=True)
            assert (await db.access.policy()).user("reader") is None, "a restore in place adds no user"
            return policy

    def interrupt(*_progress: object) -> None:
        raise InterruptedError

    async def rebuild(url: str, node_url: str) -> AccessPolicy:
        async with nokv.AsyncClient(url, timeout=60) as db:
            for backup, options, fault in (
                (full, {}, "would lock out its own key"),
                (lacking, {}, "first add the users.*--without-access"),
                (full, {"selection": Selection([b"large"])}, "give --with-users"),
                (full, {"setup": SetupOptions(users=False)}, "not enabled in this cluster"),
            ):
                with pytest.raises(BackupRefusedError, match=fault):
                    await restore(db, Directory(backup), **options)
            assert (await db.access.policy()).roles == ()
            assert await db.cluster.settings() == {}

            await restore(db, Directory(full), setup=SetupOptions(without_access=True))
            assert await db.get(b"large") == bytes(1_500_000)
            assert (await db.access.policy()).users == ()
        async with nokv.AsyncClient(node_url, timeout=60) as db:
            with pytest.raises(InterruptedError):
                await restore(db, Directory(full), overwrite=True, progress=interrupt)
            half = await db.access.policy()
            assert (half.enabled, half.user("reader"), UNFINISHED in half.roles) == (True, None, True)
            await restore(db, Directory(full), overwrite=True, warn=pytest.fail)
            return await db.access.policy()

    with LocalCluster(nodes=1, workers=1, regions=1, curve=True) as cluster, Users(cluster) as users:
        users.admin.cluster.change_settings({"limits.value_bytes_max": 2 << 20})
        before = asyncio.run(make_backups(cluster.url, users.add("reader", read=[b""])))
    with LocalCluster(nodes=1, workers=1, regions=1, curve=True) as cluster:
        node_url = cluster.url.replace(str(cluster.keys.client_file), str(cluster.keys.node_dirs[0] / "node.key"))
        after = asyncio.run(rebuild(cluster.url, node_url))
    assert (after.enabled, after.users, after.roles) == (True, before.users, before.roles)
    assert ["--gateway" in text for text in warnings] == [True]
